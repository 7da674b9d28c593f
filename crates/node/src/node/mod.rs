//! A whole node: the services that it offers from startup, and the components that it runs once it is a cluster member.
//!
//! ```text
//!  Node ─ services: checks, topology, health, admin calls, peer calls
//!    │ assigned to a cluster: first reserved, then activated
//!    └► Member ─ log, control group, shard groups, links to the other members
//! ```
//!
//! | Module | Purpose |
//! |---|---|
//! | [`process`] | runs a node as a process, with signals and listeners |
//! | `environment` | the injected clock, randomness, disk and network |
//! | `member_file` | the file that records the node's identity |
//! | `spec`, `bootstrap` | validating the parameters of a new cluster, and creating it |
//! | `join`, `admission` | joining a cluster: the new node's side and the members' side |
//! | `assignment` | reserving and activating a node's membership |
//! | `member`, `replica` | the components of a running member, and one shard replica |
//! | `rebalancer` | moving replicas and leaderships |
//! | `watchdog`, `disk_guard` | detecting removal, unreachability, duplicates and disk problems |
//! | `peer`, `admin` | the node's side of the peer and admin services |
//! | `failure` | fatal errors |

mod disk_guard;
mod failure;
mod found;
mod join;
mod member;
mod parts;
mod peer;
mod placing;
mod record;
mod replica;

use std::future::Future;
use std::io;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt, ready};
use quorate_core::{GroupId, Index, NodeId, ShardId, Stamp};
use quorate_proto::v1;
use quorate_proto::v1::peer_request::Kind;
use tokio::sync::{Mutex, Notify, OwnedMutexGuard, watch};
use tokio::time::Instant;
use tonic::Status;
use tonic::service::Routes;

pub use failure::Failure;
pub(crate) use found::can_be;
pub use parts::{CONTROL_DIR, MakeTransport, OpenStore, Parts};
pub use record::Record;

use crate::caps;
use crate::clock::Monotonic;
use crate::control::{ControlAnswer, ControlCommand, ControlState};
use crate::disk::{Disk, Files, if_there};
use crate::identity::{ClusterId, Identity};
use crate::log::Log;
use crate::metrics::Reading;
use crate::raft::dispatch::NodeCalls;
use crate::raft::{Leadership, ProposeError};
use crate::services::admin::Cluster;
use crate::services::front::TopologySender;
use crate::services::ingress::Ingress;
use crate::services::topology::Newest;
use crate::services::{Admin, Checks, Followers, Health, Reports, Topology, peer_calls, routes};
use crate::settings::Settings;
use crate::snapshot_files;
use crate::transport::{CallError, Handler, SnapshotOut};
use found::assign_from_wire;
use member::{Failed, Member};
use peer::Peers;

/// The reason why a node rejected an assignment to a cluster.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AssignError {
    /// The request is malformed or meant for a different node.
    #[error("{0}")]
    Invalid(String),
    /// The node has a conflicting assignment or none to activate, or its disk failed.
    #[error("{0}")]
    Taken(String),
}

/// A Quorate node. Its tasks run on the tokio runtime that started it.
pub struct Node {
    settings: Settings,
    parts: Parts,
    ingress: Arc<Ingress>,
    clients: TopologySender,
    followers: Followers,
    health: Health,
    member: OnceLock<Arc<Member>>,
    /// The node's assignment while it is reserved but not yet activated.
    held: watch::Sender<Option<Record>>,
    /// The cluster whose members call this node as one of their own although it has no assignment, and the time of the
    /// last such call.
    missed: watch::Sender<Option<(ClusterId, Instant)>>,
    /// Serializes changes to the node's assignment.
    joining: Arc<Mutex<()>>,
    /// Serializes bootstrap requests.
    founding: Mutex<()>,
    failed: Failed,
    started: Monotonic,
    /// Notified whenever another member calls this node.
    spoken_to: Arc<Notify>,
    reports: Arc<Reports>,
    /// A random ID that distinguishes this process from others that run with the same node identity.
    process: u64,
    /// Set when an operator drains the node.
    drained: watch::Sender<bool>,
    me: Weak<Node>,
}

impl Node {
    /// Starts a node from the contents of its data directory.
    ///
    /// # Errors
    ///
    /// Fails if the disk or its contents are unusable, or the node was removed from its cluster. The message includes a
    /// remedy.
    pub async fn start(settings: Settings, parts: Parts) -> Result<Arc<Node>, Failure> {
        settle_names(&parts.disk).await.map_err(|error| error.to_string())?;
        let record = Record::load(&parts.disk).await.map_err(|error| error.to_string())?;
        let node = Arc::new_cyclic(|me| Node {
            ingress: Arc::new(Ingress::new(Arc::clone(&parts.clock))),
            clients: watch::channel(None).0,
            followers: Followers::default(),
            health: Health::default(),
            member: OnceLock::new(),
            held: watch::channel(None).0,
            missed: watch::channel(None).0,
            joining: Arc::default(),
            founding: Mutex::default(),
            failed: watch::channel(None).0,
            started: parts.clock.monotonic(),
            spoken_to: Arc::default(),
            reports: Arc::default(),
            process: parts.random.next_u64(),
            drained: watch::channel(false).0,
            me: me.clone(),
            settings,
            parts,
        });
        node.health.set_serving(false).await;
        let join = node.settings.join.split(',').filter(|one| !one.is_empty());
        let join: Vec<String> = join.map(str::to_owned).collect();
        match record {
            Some(record) if record.began => node.become_member(record).await?,
            Some(record) if record.joined() => {
                let others = record.members.iter().filter(|address| **address != node.settings.advertise);
                let members = others.cloned().chain(join).collect();
                node.held.send_replace(Some(record));
                tokio::spawn(join::join(Arc::clone(&node), members));
            }
            None if !join.is_empty() => {
                tracing::info!(address = node.advertise(), members = node.settings.join, "joining a cluster");
                tokio::spawn(join::join(Arc::clone(&node), join));
            }
            Some(record) => {
                tracing::info!(
                    address = node.advertise(),
                    "this node is reserved for a cluster that is not initialized yet"
                );
                node.held.send_replace(Some(record));
            }
            None => tracing::info!(address = node.advertise(), "this node is in no cluster yet"),
        }
        Ok(node)
    }

    /// Returns the node's gRPC services, ready to be served.
    pub fn routes(&self) -> Routes {
        let newest = self.clients.subscribe();
        let checks = Checks::new(Arc::clone(&self.ingress), self.advertise(), Arc::clone(&self.reports), newest);
        let topology = Topology::new(self.clients.subscribe(), self.followers.clone());
        // The caller's reference keeps the `Arc` alive, so the upgrade cannot fail.
        let node = self.me.upgrade().expect("a node is always inside its Arc");
        routes(checks, topology, Admin::new(Arc::clone(&node)), Peers::new(node), &self.health)
    }

    /// Returns the entry point for clients' frames.
    pub fn ingress(&self) -> &Arc<Ingress> {
        &self.ingress
    }

    /// Subscribes to the topology that the node publishes to its clients.
    pub fn topology(&self) -> Newest {
        self.clients.subscribe()
    }

    /// Returns the handler for calls from other members, or `None` if the node is not a member yet.
    pub fn handler(&self) -> Option<Arc<dyn Handler>> {
        self.member().map(|member| member.dispatch() as Arc<dyn Handler>)
    }

    /// Returns the node's identity, or `None` if it is not a member yet.
    pub fn identity(&self) -> Option<Identity> {
        self.member().map(|member| member.identity())
    }

    /// Returns the write-ahead log, or `None` if the node is not a member yet.
    pub fn log(&self) -> Option<Log> {
        self.member().map(|member| member.log().clone())
    }

    /// Collects the current values for the metrics endpoint.
    pub fn reading(&self) -> Reading {
        let member = self.member().map(|member| member.reading());
        Reading { refusals: self.ingress.refusals().counts(), member }
    }

    /// Resolves with the reason when the node fails. The caller must then stop the node.
    pub fn failed(&self) -> impl Future<Output = Failure> + Send + 'static {
        let mut failed = self.failed.subscribe();
        async move {
            match failed.wait_for(Option::is_some).await.map(|failed| failed.clone()) {
                Ok(Some(why)) => why,
                _ => std::future::pending().await,
            }
        }
    }

    /// Resolves when an operator drains the node. The caller should then stop it.
    pub fn drained(&self) -> impl Future<Output = ()> + Send + 'static {
        let mut drained = self.drained.subscribe();
        async move {
            if drained.wait_for(|drained| *drained).await.is_err() {
                std::future::pending().await
            }
        }
    }

    /// Handles another node's `Join` call: assigns it a node ID, or completes its join.
    ///
    /// # Errors
    ///
    /// Fails if the request is invalid or rejected, or the control group is unavailable.
    pub async fn admit(&self, request: v1::JoinRequest) -> Result<v1::JoinResponse, Status> {
        join::admit(self, request).await
    }

    fn fail(&self, why: impl Into<Failure>) {
        member::fail(&self.failed, why);
    }

    /// Reports the node as not serving and transfers all its leaderships. The node keeps answering calls until
    /// [`shutdown`](Self::shutdown).
    pub async fn hand_over(&self) {
        self.health.set_serving(false).await;
        if let Some(member) = self.member() {
            member.leave().await;
        }
    }

    /// Stops every group, then the log. When this returns, every logged entry is durable.
    pub async fn shutdown(&self) {
        if let Some(member) = self.member() {
            member.shutdown().await;
        }
    }

    fn member(&self) -> Option<Arc<Member>> {
        self.member.get().cloned()
    }

    fn joined(&self) -> Result<Arc<Member>, String> {
        self.member().ok_or_else(|| "this node is in no cluster".to_owned())
    }

    fn parts(&self) -> &Parts {
        &self.parts
    }

    fn advertise(&self) -> String {
        self.settings.advertise.clone()
    }

    /// Returns the node's address, version and cluster assignment.
    pub fn identify(&self) -> v1::IdentifyResponse {
        let mut answer = v1::IdentifyResponse {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            address: self.advertise(),
            zone: self.settings.zone.clone(),
            commands_version: self.parts.commands_version,
            process: self.process,
            ..v1::IdentifyResponse::default()
        };
        let missed = *self.missed.borrow();
        if let Some((cluster, _)) = missed.filter(|(_, called)| called.elapsed() < caps::MISDIRECTED_CALL_TTL) {
            answer.missed_by = cluster.0.to_be_bytes().to_vec().into();
        }
        if let Some(record) = self.record() {
            answer.cluster_id = record.identity.cluster.0.to_be_bytes().to_vec().into();
            answer.node_id = record.identity.node.0;
            answer.members = record.members;
            answer.cluster_name = record.cluster_name;
            answer.began = record.began;
        }
        answer
    }

    /// Returns the node's assignment, whether it is reserved or active.
    fn record(&self) -> Option<Record> {
        match self.member() {
            Some(member) => Some(member.record().clone()),
            None => self.held.borrow().clone(),
        }
    }

    /// Handles a bootstrap coordinator's `Assign` call: reserves this node for a cluster, or activates it if
    /// `request.begin` is set.
    ///
    /// # Errors
    ///
    /// Fails if the request is invalid or meant for another node, or conflicts with this node's assignment.
    pub async fn assign(&self, request: v1::AssignRequest) -> Result<(), AssignError> {
        let begin = request.begin;
        let record = assign_from_wire(request).map_err(|problem| AssignError::Invalid(problem.to_owned()))?;
        let own = self.advertise();
        let meant = record.numbered().find(|(node, _)| *node == record.identity.node).map(|(_, address)| address);
        if meant != Some(&own) {
            let meant = meant.cloned().unwrap_or_default();
            return Err(AssignError::Invalid(format!("the assignment is for {meant}, but this node advertises {own}")));
        }
        let done = if begin { self.follow(record).await } else { self.hold(record).await };
        done.map_err(AssignError::Taken)
    }

    /// Saves `record` as the node's reservation. Idempotent.
    ///
    /// An existing reservation is replaced only by one for the same nodes with a lower cluster ID, so that exactly one
    /// of two concurrent bootstraps wins.
    ///
    /// # Errors
    ///
    /// Fails if the node is already a member or has a reservation that takes precedence, or the disk fails.
    async fn hold(&self, record: Record) -> Result<(), String> {
        let one = Arc::clone(&self.joining).lock_owned().await;
        match self.record() {
            Some(is) if is.is_same_as(&record) => return Ok(()),
            Some(is) if is.began || !is.has_members_of(&record) || is.identity.cluster < record.identity.cluster => {
                return Err(self.is_another(&is, &record));
            }
            _ => {}
        }
        let (disk, held) = (self.parts.disk.clone(), self.held.clone());
        let hold = async move {
            record.save(&disk).await.map_err(|error| error.to_string())?;
            held.send_replace(Some(record));
            Ok::<_, String>(())
        };
        see_through(one, hold.boxed()).await
    }

    /// Activates the node's reservation, which must equal `record`. During a bootstrap, the caller must have seen all
    /// members reserved.
    ///
    /// # Errors
    ///
    /// Fails if the reservation is missing or has been replaced, or the member cannot start.
    async fn begin(&self, record: &Record) -> Result<(), String> {
        let one = Arc::clone(&self.joining).lock_owned().await;
        match self.record() {
            Some(is) if !is.is_same_as(record) => Err(self.is_another(&is, record)),
            None => Err(self.is_blank(record)),
            Some(is) if is.began => Ok(()),
            Some(is) => self.take_up(is, one).await,
        }
    }

    /// Activates this node in a cluster that is already active elsewhere, replacing any reservation for the same nodes.
    ///
    /// A node without a reservation is rejected: it has lost its data directory, and may have voted before.
    ///
    /// # Errors
    ///
    /// Fails if the node has a conflicting assignment or none, or the member cannot start.
    async fn follow(&self, record: Record) -> Result<(), String> {
        let one = Arc::clone(&self.joining).lock_owned().await;
        match self.record() {
            None => Err(self.is_blank(&record)),
            Some(is) if is.began && is.is_same_as(&record) => Ok(()),
            Some(is) if is.began || !is.has_members_of(&record) => Err(self.is_another(&is, &record)),
            Some(_) => self.take_up(record, one).await,
        }
    }

    async fn take_up(&self, record: Record, one: OwnedMutexGuard<()>) -> Result<(), String> {
        // The caller's reference keeps the `Arc` alive, so the upgrade cannot fail.
        let node = self.me.upgrade().expect("a node is always inside its Arc");
        let take_up = async move { node.become_member(record).await.map_err(|failure| failure.to_string()) };
        see_through(one, take_up.boxed()).await
    }

    /// Handles a call from a member of `cluster` to this node before it is a member itself.
    ///
    /// Only active members make calls, so a bootstrap reservation for that cluster is activated. A joining node is not
    /// activated here: it must send its second `Join` call first, or the cluster would wait for that call forever.
    pub async fn called_by_member_of(&self, cluster: ClusterId) {
        let held = self.held.borrow().clone();
        if held.is_none() {
            self.missed.send_replace(Some((cluster, Instant::now())));
        }
        if let Some(record) = held.filter(|held| held.identity.cluster == cluster && !held.joined())
            && let Err(problem) = self.follow(record).await
        {
            tracing::warn!(problem, "cannot activate this node's reserved cluster membership");
        }
    }

    fn is_another(&self, is: &Record, meant: &Record) -> String {
        let how = if is.began { "is" } else { "is held to become" };
        format!("{} {how} {} already, and cannot become {}", self.advertise(), is.identity, meant.identity)
    }

    fn is_blank(&self, meant: &Record) -> String {
        found::lost_its_memory(&self.advertise(), meant.identity.cluster)
    }

    async fn become_member(&self, record: Record) -> Result<(), Failure> {
        let identity = record.identity;
        let (parts, settings, ingress) = (self.parts.clone(), self.settings.clone(), Arc::clone(&self.ingress));
        let (calls, clients) = (self.calls(), self.clients.clone());
        let member = Member::start(record, parts, settings, ingress, clients, calls, self.failed.clone()).await?;
        tokio::spawn(join::keep_place(self.me.clone(), Arc::clone(&self.spoken_to)));
        tokio::spawn(join::keep_alone(self.me.clone()));
        let _ = self.member.set(member);
        self.held.send_replace(None);
        self.health.set_serving(true).await;
        tokio::spawn(placing::keep_placing(self.me.clone()));
        tracing::info!(node = identity.node.0, cluster = %identity.cluster, "this node is a member");
        Ok(())
    }

    /// Returns the handler for peer calls that address the node rather than one of its Raft groups.
    fn calls(&self) -> NodeCalls {
        let node = self.me.clone();
        Box::new(move |kind, body| match node.upgrade() {
            Some(node) => {
                node.spoken_to.notify_one();
                peer_calls::answer(&node, &*node.parts.clock, kind, body)
            }
            None => ready(Err("the node is stopping".to_owned())).boxed(),
        })
    }
}

#[tonic::async_trait]
impl Cluster for Node {
    fn me(&self) -> Option<NodeId> {
        self.member().map(|member| member.identity().node)
    }

    fn state(&self) -> Option<Arc<ControlState>> {
        self.member().map(|member| member.state()).filter(|state| state.is_born())
    }

    fn leadership(&self) -> Leadership {
        self.member().map(|member| member.control_leadership()).unwrap_or_default()
    }

    async fn propose(&self, command: ControlCommand) -> Result<ControlAnswer, ProposeError> {
        match self.member() {
            Some(member) => member.propose(&command).await,
            None => Err(ProposeError::NotLeader { leader: None }),
        }
    }

    fn call(
        &self,
        node: NodeId,
        kind: Kind,
        body: Bytes,
        patience: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        match self.joined() {
            Ok(member) => member.call(node, kind, body, patience),
            Err(problem) => ready(Err(CallError::Unreachable { node, problem })).boxed(),
        }
    }

    fn snapshot(
        &self,
        node: NodeId,
        group: GroupId,
        at_least: Index,
    ) -> BoxFuture<'static, Result<Option<SnapshotOut>, CallError>> {
        match self.joined() {
            Ok(member) => async move { member.snapshot(node, group, at_least).await }.boxed(),
            Err(problem) => ready(Err(CallError::Unreachable { node, problem })).boxed(),
        }
    }

    fn status(&self) -> v1::NodeStatus {
        v1::NodeStatus {
            address: self.advertise(),
            zone: self.settings.zone.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            commands_version: self.parts.commands_version,
            clients: self.followers.count(),
            uptime_us: self.parts.clock.monotonic().since(self.started).0 as u64,
            false_positives: self.reports.counts().into_iter().collect(),
            ..self.member().map(|member| member.status()).unwrap_or_default()
        }
    }

    fn now(&self) -> Stamp {
        match self.member() {
            Some(member) => member.clock().now(),
            None => Stamp(self.parts.clock.wall().0),
        }
    }

    async fn go_over(&self, shard: ShardId, replicas: &[NodeId]) -> Result<bool, String> {
        self.joined()?.go_over(shard, replicas).await
    }

    async fn hand_over_to(&self, group: GroupId, heir: NodeId) -> Result<(), String> {
        self.joined()?.hand_over_to(group, heir).await
    }

    fn hear_of_clients(&self, all: u64) {
        if let Some(member) = self.member() {
            member.hear_of_clients(all);
        }
        self.followers.hear_of_all();
    }

    fn say_it_stops(&self, stops: bool) {
        if let Some(member) = self.member() {
            member.say_it_stops(stops);
        }
    }

    fn drain(&self) {
        self.drained.send_replace(true);
    }

    async fn found(&self, request: v1::ClusterInitRequest) -> Result<v1::ClusterInitResponse, Status> {
        let _one = self.founding.lock().await;
        found::found(self, request).await
    }
}

/// Runs a change of the node's assignment in its own task, which holds the assignment lock until it finishes.
///
/// A slow disk can outlast the caller's timeout. The change then completes anyway, and a retry finds it done.
async fn see_through(one: OwnedMutexGuard<()>, change: BoxFuture<'static, Result<(), String>>) -> Result<(), String> {
    let changed = tokio::spawn(async move {
        let _one = one;
        change.await
    });
    changed.await.unwrap_or_else(|error| Err(error.to_string()))
}

/// Deletes unfinished snapshots and syncs the directories. The previous process may have crashed before syncing them,
/// so a power failure could otherwise remove files that this process relies on.
async fn settle_names(disk: &Disk) -> io::Result<()> {
    let sync = |files: &dyn Files| {
        // Delete first, because the disk may be too full for anything else.
        snapshot_files::clear_unfinished(files)?;
        files.sync_dir("")?;
        if_there(files.sync_dir(snapshot_files::DIR))
    };
    disk.run(sync).await
}

#[cfg(test)]
mod tests;
