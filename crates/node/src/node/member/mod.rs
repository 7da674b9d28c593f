//! The running state of a cluster member: its log, its Raft groups and its links to the other members.
//!
//! ```text
//!  member file ─► log ─► control group ─► control state ─┬► shard registry: ingress, sequencers, clock, clients
//!                                                        ├► directory: the other nodes' addresses
//!                                                        └► one Raft group per shard that this node holds
//! ```
//!
//! `replicas` starts and stops shard replicas, `children` prepares those that a split creates, `recovery` repairs those
//! that lost state, `leadership` changes leaders and voters, `fitness` probes the peers, `disk_probe` the disk,
//! `scrub` removes erased keys from it, and `health` reports status and warnings.
//!
//! Invariant: the failure of any component fails the whole node. A node that kept running without one of its groups
//! would serve stale state.

mod children;
mod disk_probe;
mod error;
mod fitness;
mod health;
mod identity;
mod leadership;
mod recovery;
mod replicas;
mod scrub;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt, join_all};
use openraft::Config;
use quorate_client::task;
use quorate_core::{GroupId, Index, NodeId, ShardId};
use quorate_proto::v1::peer_request::Kind;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use self::identity::ensure_address_unchanged;
use self::recovery::{ended_as_leader, fetch_lost_snapshot, is_snapshot_missing};
use super::disk_guard::DiskGuard;
use super::environment::Environment;
use super::failure::{self, Failed, Failure};
use super::member_file::MemberFile;
use super::replica::Replica;
use crate::clock::{ClockQuery, ClusterClock};
use crate::control::{ControlAnswer, ControlCommand, ControlRefusal, ControlState};
use crate::fitness::Fitness;
use crate::identity::Identity;
use crate::log::{Log, LogSettings};
use crate::metrics::ShardMetrics;
use crate::raft::dispatch::NodeCalls;
use crate::raft::snapshots::SnapshotFiles;
use crate::raft::{Applied, ControlMachine, Dispatch, Group, Leadership, ProposeError, config};
use crate::services::UPGRADING;
use crate::services::ingress::Ingress;
use crate::services::registry::ShardRegistry;
use crate::services::topology::TopologySender;
use crate::settings::Settings;
use crate::transport::{Call, CallError, Directory, Handler as _, SnapshotOut, Transport, relay};
use crate::{caps, memory, settings};

pub(super) use self::error::MemberError;
pub(super) use self::identity::ensure_not_removed;

/// The running components of a cluster member.
pub(super) struct RunningMember {
    member_file: MemberFile,
    env: Environment,
    settings: Settings,
    raft: Arc<Config>,
    log: Log,
    directory: Directory,
    transport: Arc<dyn Transport>,
    dispatch: Arc<Dispatch>,
    control: Group<ControlMachine>,
    state: watch::Receiver<Arc<ControlState>>,
    registry: ShardRegistry,
    replicas: watch::Sender<Arc<BTreeMap<ShardId, Replica>>>,
    /// Shards that are fetching a lost snapshot. Their replicas are not started until the fetch ends.
    fetching_snapshots: Mutex<BTreeSet<ShardId>>,
    /// Lets one shard at a time install a snapshot, which bounds the memory for catching up.
    install_lock: Arc<tokio::sync::Mutex<()>>,
    /// Triggers a reconciliation of the replicas although the control state has not changed.
    reconcile_now: Notify,
    /// Whether the control state is at least as recent as it was before the restart. Until then no replica may be
    /// deleted: the state may show a shard as moved away although it has since moved back.
    is_current: AtomicBool,
    /// The time at which the control group was started.
    started: Instant,
    disk_guard: Mutex<DiskGuard>,
    /// The time of the last requested measurement of the disk, and its result.
    last_probe: Mutex<Option<(Instant, std::time::Duration)>>,
    fitness: Mutex<Fitness>,
    metrics: Arc<ShardMetrics>,
    /// Whether the node is about to stop.
    is_stopping: AtomicBool,
    /// Whether clients and peers may still resolve the node's name to its previous IP address.
    is_dns_stale: AtomicBool,
    /// The reason why the cluster has not reached the version at which this node serves.
    upgrade_obstacle: Mutex<Option<String>>,
    /// Whether the previous process ended without handing over its leaderships.
    has_crashed: bool,
    failed: Failed,
}

impl RunningMember {
    /// Opens the log, and starts the control group and the replicas known from disk. Replicas assigned later are
    /// started in the background.
    ///
    /// # Errors
    ///
    /// Fails if the disk or its contents are unusable, or the node was removed from its cluster.
    pub(super) async fn start(
        mut member_file: MemberFile,
        env: Environment,
        settings: Settings,
        ingress: Arc<Ingress>,
        clients: TopologySender,
        calls: NodeCalls,
        failed: Failed,
    ) -> Result<Arc<RunningMember>, MemberError> {
        let (me, began) = (member_file.identity, Instant::now());
        let sync_every = (settings.log.sync == settings::Sync::Interval).then_some(settings.log.sync_interval);
        let raft = config::config(&me.cluster.to_string(), &settings.raft).map_err(MemberError::Raft)?;
        let segment_bytes = u32::try_from(settings.log.segment_bytes).map_err(|_| MemberError::SegmentTooLarge)?;
        let may_create = !member_file.began;
        let log_settings = LogSettings { segment_bytes, sync_every, may_create, ..LogSettings::default() };
        let log = Log::open(env.disk.clone(), me, log_settings).await?;
        let has_crashed = ended_as_leader(&log);
        if !member_file.began {
            member_file.began = true;
            member_file.save(&env.disk).await?;
        }
        let directory = Directory::default();
        directory.set(member_file.members_with_ids().map(|(node, address)| (node, address.clone())));
        let transport = (env.transport)(me, directory.clone());
        let dispatch = Arc::new(Dispatch::new(calls));

        let files = SnapshotFiles::new(env.disk.clone(), me.cluster, GroupId::CONTROL);
        let store = (env.store)().await?;
        let group_log = log.group(GroupId::CONTROL);
        let open = async || ControlMachine::open(Arc::clone(&store), files.clone(), env.commands_version).await;
        let mut machine = open().await?;
        if is_snapshot_missing(machine.applied(), &group_log) {
            let members: Vec<NodeId> = member_file.members_with_ids().map(|(node, _)| node).collect();
            tracing::error!(
                node = me.node.0,
                group = 0,
                "this replica's snapshot is lost; fetching one from another replica"
            );
            fetch_lost_snapshot(me.node, &members, &files, &group_log, &*transport).await?;
            machine = open().await?;
        }
        let state = machine.watch();
        // Check before the control group starts, so that a removed or copied node never votes.
        ensure_not_removed(me.node, &state.borrow())?;
        ensure_address_unchanged(me.node, &member_file, &state.borrow(), &settings.advertise)?;
        let (group_transport, local_clock) = (Arc::clone(&transport), Arc::clone(&env.clock));
        let control = Group::start(group_log, files, machine, group_transport, local_clock, Arc::clone(&raft), began)
            .await
            .map_err(MemberError::Raft)?;
        dispatch.add(&control);

        let clock = ClusterClock::new(me.node, Arc::clone(&env.clock));
        clock.support_round_trip(config::supported_round_trip(&settings.raft));
        let (ask, group) = (ask_clock(&clock, Arc::clone(&transport)), control.clone());
        let voters = move || group.voters();
        let registry = ShardRegistry::start(ingress, clock, state.clone(), voters, ask, clients, settings.checks.queue);
        let disk_guard = Mutex::new(DiskGuard::new(settings.log.segment_bytes));
        let fitness = Mutex::new(Fitness::new(me.node, env.random.next_u64()));
        let member = Arc::new(RunningMember {
            member_file,
            env,
            settings,
            raft,
            log,
            directory,
            transport,
            dispatch,
            control,
            state,
            registry,
            replicas: watch::Sender::default(),
            fetching_snapshots: Mutex::default(),
            install_lock: Arc::default(),
            reconcile_now: Notify::new(),
            is_current: AtomicBool::new(false),
            started: Instant::now(),
            disk_guard,
            last_probe: Mutex::default(),
            fitness,
            metrics: Arc::default(),
            is_stopping: AtomicBool::new(false),
            is_dns_stale: AtomicBool::new(false),
            upgrade_obstacle: Mutex::default(),
            has_crashed,
            failed,
        });
        member.watch_log();
        let initial_voters = if member.member_file.joined() { 0 } else { caps::CONTROL_VOTERS };
        let initial_voters = member.member_file.members_with_ids().map(|(node, _)| node).take(initial_voters).collect();
        member.spawn_group_tasks(&member.control, initial_voters, || 0);
        member.start_replicas(began).await?;
        member.control.enable_elections();
        task::spawn(Arc::clone(&member).reconcile_replicas());
        task::spawn(Arc::clone(&member).await_control_recovery());
        task::spawn(Arc::clone(&member).reconcile_voters());
        task::spawn(Arc::clone(&member).monitor_disk());
        task::spawn(Arc::clone(&member).scrub_after_erasures(store));
        Ok(member)
    }

    /// Returns the member file that the node started with.
    pub(super) fn member_file(&self) -> &MemberFile {
        &self.member_file
    }

    /// Returns the node's identity.
    pub(super) fn identity(&self) -> Identity {
        self.member_file.identity
    }

    /// Returns whether the previous process ended without handing over its leaderships.
    pub(super) fn has_crashed(&self) -> bool {
        self.has_crashed
    }

    /// Returns the write-ahead log.
    pub(super) fn log(&self) -> &Log {
        &self.log
    }

    /// Returns the handler for calls from other members.
    pub(super) fn dispatch(&self) -> Arc<Dispatch> {
        Arc::clone(&self.dispatch)
    }

    /// Returns the latest control state applied on this node.
    pub(super) fn state(&self) -> Arc<ControlState> {
        Arc::clone(&self.state.borrow())
    }

    /// Subscribes to changes of the control state.
    pub(super) fn watch_state(&self) -> watch::Receiver<Arc<ControlState>> {
        self.state.clone()
    }

    /// Returns the control group's leadership as this node sees it.
    pub(super) fn control_leadership(&self) -> Leadership {
        *self.control.leadership().borrow()
    }

    /// Returns this node's estimate of the cluster clock.
    pub(super) fn clock(&self) -> &ClusterClock {
        self.registry.clock()
    }

    /// Proposes a command to the control group and waits for its result.
    ///
    /// # Errors
    ///
    /// Fails if this node is not the control group's leader, or loses the leadership before the command commits.
    pub(super) async fn propose(&self, command: &ControlCommand) -> Result<ControlAnswer, ProposeError> {
        // A second genesis changes nothing, but it could need a higher version than the cluster's and so end rollback.
        if matches!(command, ControlCommand::Genesis(_)) && self.state().is_initialized() {
            return Ok(ControlAnswer::Done);
        }
        if let Err(disabled) = command.ensure_allowed(self.state().cluster_version) {
            return Ok(ControlAnswer::Refused(ControlRefusal::Conflict(disabled.to_string())));
        }
        if !self.state().is_served() && !command.precedes_service() {
            return Ok(ControlAnswer::Refused(ControlRefusal::Conflict(UPGRADING.to_owned())));
        }
        let proposal = match command {
            // A late entry would bring an erased key back into the log, which may have been scrubbed already.
            ControlCommand::AppendAudit(entries) => {
                let mut entries = entries.clone();
                self.state().remove_erased_keys(&mut entries);
                ControlCommand::AppendAudit(entries).encode()
            }
            command => command.encode(),
        };
        match self.control.propose(proposal.into()).await?.await? {
            Applied::Control(answer) => Ok(answer),
            Applied::None | Applied::Shard(_) => Err(ProposeError::Unknown),
        }
    }

    /// Returns whether a quorum confirms that this node leads the control group. Its state is then up to date.
    pub(super) async fn confirm_control_leadership(&self) -> bool {
        self.control.confirm_leadership(caps::CATCH_UP_TIMEOUT).await
    }

    /// Returns whether the control state may still be that from before a restart of a moment ago.
    pub(super) fn is_starting(&self) -> bool {
        !self.is_current.load(Ordering::Relaxed) && self.started.elapsed() < caps::CONFIRM_TIMEOUT
    }

    /// Returns whether the control state is known to lack no change but the most recent ones.
    pub(super) fn is_up_to_date(&self) -> bool {
        self.control.is_up_to_date()
    }

    /// Returns the IDs of the peers that this node cannot reach directly.
    pub(super) fn broken_links(&self) -> Vec<u64> {
        self.fitness().broken_links().into_iter().map(|peer| peer.0).collect()
    }

    /// Sends a call to another member, through a third one if the link is broken.
    pub(super) fn call(
        &self,
        node: NodeId,
        kind: Kind,
        body: Bytes,
        timeout: std::time::Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        let call = Call { group: GroupId::CONTROL, kind, body };
        let detour = self.fitness().detour(node);
        match detour {
            Some(via) => relay::call_via(&*self.transport, via, node, call, timeout),
            None => self.transport.call(node, call, timeout),
        }
    }

    /// Passes on the call of a member that cannot reach its target.
    pub(super) fn relay(&self, body: Bytes) -> BoxFuture<'static, Result<Bytes, String>> {
        relay::pass_on(&*self.transport, &self.directory, body)
    }

    /// Fetches a snapshot of `group` that includes index `at_least` from `node`, which may be this node. Returns `None`
    /// if that node has no such snapshot yet and is building one.
    pub(super) async fn snapshot(
        &self,
        node: NodeId,
        group: GroupId,
        at_least: Index,
    ) -> Result<Option<SnapshotOut>, CallError> {
        if node != self.identity().node {
            return self.transport.fetch_snapshot(node, group, at_least).await;
        }
        self.dispatch.snapshot(group, at_least).await.map_err(|problem| CallError::Remote { node, problem })
    }

    /// Records the total number of clients connected to all nodes, and the `groups` of them that have policy patterns.
    pub(super) fn set_clients(&self, total: u64, groups: Vec<quorate_proto::v1::ClientGroup>) {
        self.registry.set_clients(total, groups);
    }

    /// Returns the memory budget for the state of all shards on this node.
    pub(super) fn state_bytes(&self) -> u64 {
        self.settings.memory.state_bytes.unwrap_or_else(|| memory::default_state_bytes(self.env.memory))
    }

    /// Stops every group, then the log.
    pub(super) async fn shutdown(&self) {
        // Stop waiting for disk space first, because a group cannot shut down while it is blocked on the log.
        self.log.stop_waiting_for_space();
        self.dispatch.remove_all();
        let replicas = self.replicas();
        join_all(replicas.values().map(|replica| replica.group().shutdown())).await;
        self.control.shutdown().await;
        self.log.close().await;
    }

    /// Returns the running replicas. The map is copy-on-write because it is read often and rarely changes.
    fn replicas(&self) -> Arc<BTreeMap<ShardId, Replica>> {
        Arc::clone(&self.replicas.borrow())
    }

    /// Marks the node as failed.
    fn fail(&self, why: impl Into<Failure>) {
        failure::fail(&self.failed, why);
    }

    /// Spawns a task that fails the node if the log fails.
    fn watch_log(self: &Arc<Self>) {
        let (member, mut failed) = (Arc::clone(self), self.log.failed());
        task::spawn(async move {
            if let Ok(error) = failed.wait_for(Option::is_some).await.map(|error| error.clone()) {
                member.fail(error.map(|error| error.to_string()).unwrap_or_default());
            }
        });
    }
}

/// Returns a function that reads another node's clock through `transport`.
fn ask_clock(clock: &ClusterClock, transport: Arc<dyn Transport>) -> Box<ClockQuery> {
    clock.query(move |node, body| {
        let call = Call { group: GroupId::CONTROL, kind: Kind::Clock, body };
        transport.call(node, call, caps::STATUS_TIMEOUT).map(Result::ok).boxed()
    })
}
