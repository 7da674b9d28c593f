//! Starts a node from its data directory, and starts its member once the node belongs to a cluster.

use std::io;
use std::sync::{Arc, OnceLock};

use futures::future::{BoxFuture, FutureExt as _, ready};
use quorate_client::task;
use quorate_proto::v1::peer_request::Kind;
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;

use super::form::{self, Forming};
use super::member::{MemberError, RunningMember};
use super::readiness::{self, Conditions, Readiness, Stage};
use super::{Environment, Failure, MemberFile, Node, disk_guard, join, rebalancer, serving, upgrade, watchdog};
use crate::clock::{BOTH_CLOCKS_REQUEST, both_clocks_to_wire};
use crate::disk::{Disk, Files, ignore_not_found};
use crate::raft::dispatch::NodeCalls;
use crate::raft::snapshots;
use crate::services::ingress::Ingress;
use crate::services::{Health, Subscribers, peer_calls};
use crate::settings::Settings;
use crate::tls::NodeTls;

impl Node {
    /// Starts a node from the contents of its data directory. It serves with `tls`, and dials other nodes with it if `env` is
    /// from [`Environment::with_tls`].
    ///
    /// # Errors
    ///
    /// Fails if the disk or its contents are unusable, or the node was removed from its cluster. The message includes a
    /// remedy.
    pub async fn start(settings: Settings, env: Environment, tls: NodeTls) -> Result<Arc<Node>, Failure> {
        Node::start_boxed(settings, env, tls).await
    }

    /// Boxes the startup. An `async fn` is compiled in each crate that awaits it, together with every task that it
    /// spawns, which here is the whole node.
    #[inline(never)]
    fn start_boxed(
        settings: Settings,
        env: Environment,
        tls: NodeTls,
    ) -> BoxFuture<'static, Result<Arc<Node>, Failure>> {
        Box::pin(Node::open(settings, env, tls))
    }

    async fn open(settings: Settings, env: Environment, tls: NodeTls) -> Result<Arc<Node>, Failure> {
        clean_and_sync_directories(&env.disk).await.map_err(|error| error.to_string())?;
        let member_file = MemberFile::load(&env.disk).await.map_err(|error| error.to_string())?;
        let health = Health::default();
        let readiness = Readiness::new(health.clone()).await;
        let node = Arc::new_cyclic(|me| Node {
            ingress: Arc::new(Ingress::new(Arc::clone(&env.clock))),
            clients: watch::channel(None).0,
            subscribers: Subscribers::default(),
            health,
            readiness,
            forming: Forming::new(settings.forming.clone()),
            shortage: Default::default(),
            load_percent: Default::default(),
            misses_deadlines: Default::default(),
            repair_obstacle: Default::default(),
            gate: serving::gate(me, &tls),
            tls,
            member: OnceLock::new(),
            reservation: watch::channel(None).0,
            misdirected: watch::channel(None).0,
            assignment_lock: Arc::default(),
            bootstrap_lock: Mutex::default(),
            upgrade_lock: Mutex::default(),
            turn: Default::default(),
            failed: watch::channel(None).0,
            started: env.clock.monotonic(),
            peer_called: Arc::default(),
            reports: Arc::default(),
            process: env.random.next_u64(),
            drained: watch::channel(false).0,
            me: me.clone(),
            settings,
            env,
        });
        node.ingress.forward_through(&node);
        let join: Vec<String> = node.join_addresses().collect();
        if member_file.as_ref().is_none_or(|member_file| !member_file.began) {
            task::spawn(disk_guard::check_unused_disk(node.env.disk.clone()));
        }
        match member_file {
            Some(member_file) if member_file.began => node.become_member(member_file).await?,
            reservation if node.forming.is_enabled() => _ = node.reservation.send_replace(reservation),
            Some(member_file) if member_file.joined() => {
                let others = member_file.members.iter().filter(|address| **address != node.settings.advertise);
                let members = others.cloned().chain(join).collect();
                node.reservation.send_replace(Some(member_file));
                task::spawn(join::join(Arc::clone(&node), members));
            }
            None if !join.is_empty() => {
                tracing::info!(address = node.advertise(), members = node.settings.join, "joining a cluster");
                task::spawn(join::join(Arc::clone(&node), join));
            }
            Some(member_file) => {
                tracing::info!(
                    address = node.advertise(),
                    "this node is reserved for a cluster that is not initialized yet"
                );
                node.readiness.wait("the node is reserved for a cluster; repeat `quorate cluster init`");
                node.reservation.send_replace(Some(member_file));
            }
            None => {
                tracing::info!(
                    address = node.advertise(),
                    "this node is in no cluster yet; run `quorate cluster init`, or set initial_members"
                );
                node.readiness.wait("the node is in no cluster; run `quorate cluster init`, or set initial_members");
            }
        }
        if node.forming.is_enabled() {
            task::spawn(form::run(Arc::clone(&node)));
        }
        Ok(node)
    }

    /// Starts the member and its background tasks, and reports the node as serving once it can.
    pub(super) async fn become_member(&self, member_file: MemberFile) -> Result<(), Failure> {
        let identity = member_file.identity;
        let (env, settings, ingress) = (self.env.clone(), self.settings.clone(), Arc::clone(&self.ingress));
        let (calls, clients) = (self.calls(), self.clients.clone());
        let member =
            Box::pin(RunningMember::start(member_file, env, settings, ingress, clients, calls, self.failed.clone()))
                .await
                .map_err(MemberError::into_failure)?;
        task::spawn(watchdog::monitor_membership(self.me.clone(), Arc::clone(&self.peer_called)));
        task::spawn(watchdog::detect_duplicate_node(self.me.clone()));
        task::spawn(RunningMember::monitor_fitness(Arc::downgrade(&member), self.settings.leader_zone.clone()));
        task::spawn(RunningMember::pace_heartbeats(Arc::downgrade(&member)));
        let dns_cache = self.forming.settings.dns_cache;
        member.set_dns_stale(!dns_cache.is_zero());
        let _ = self.member.set(member);
        self.reservation.send_replace(None);
        if self.forming.is_enabled() || self.forming.settings.rejoin || !dns_cache.is_zero() {
            task::spawn(readiness::await_ready(
                self.me.clone(),
                Conditions::Settled { dns_fresh: Instant::now() + dns_cache },
            ));
        } else if self.tls.is_enabled() {
            task::spawn(readiness::await_ready(self.me.clone(), Conditions::Accepted));
        } else {
            self.readiness.advance(Stage::Ready).await;
        }
        task::spawn(upgrade::reach_serving_version(self.me.clone()));
        task::spawn(rebalancer::run(self.me.clone()));
        task::spawn(super::splits::finish_splits(self.me.clone()));
        tracing::info!(node = identity.node.0, cluster = %identity.cluster, "this node is a member of a cluster");
        Ok(())
    }

    /// Returns the handler for peer calls that address the node rather than one of its Raft groups.
    fn calls(&self) -> NodeCalls {
        let node = self.me.clone();
        Box::new(move |kind, body| match node.upgrade() {
            Some(node) => {
                node.peer_called.notify_one();
                match (kind, node.member.get()) {
                    (Kind::Clock, _) if body == BOTH_CLOCKS_REQUEST => {
                        ready(Ok(both_clocks_to_wire(&*node.env.clock))).boxed()
                    }
                    (Kind::Clock, Some(member)) if !body.is_empty() => ready(Ok(member.answer_probe())).boxed(),
                    (Kind::Relay, Some(member)) => member.relay(body),
                    (Kind::Keys, _) => node.keys().answer(body),
                    (Kind::Monitoring, _) => {
                        let report = crate::services::monitoring::answer(&*node, body);
                        ready(report.map_err(|error| error.to_string())).boxed()
                    }
                    _ => peer_calls::answer(&node, &*node.env.clock, node.env.commands_version, kind, body),
                }
            }
            None => ready(Err("the node is stopping".to_owned())).boxed(),
        })
    }
}

/// Deletes unfinished snapshots and syncs the directories. The previous process may have crashed before syncing them,
/// so a power failure could otherwise remove files that this process relies on.
pub(super) async fn clean_and_sync_directories(disk: &Disk) -> io::Result<()> {
    let sync = |files: &dyn Files| {
        // Delete first, because the disk may be too full for anything else.
        snapshots::clear_unfinished(files)?;
        files.sync_dir("")?;
        ignore_not_found(files.sync_dir(snapshots::DIR))
    };
    disk.run(sync).await
}
