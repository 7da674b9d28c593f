//! A whole node: what it serves from its first moment, and what it runs once it is in a cluster.
//!
//! ```text
//!  Node ─ services: ingress, clients' topology, health, operator's calls, other nodes' calls
//!    │ assigned to a cluster: held until that has begun
//!    └► Member ─ log, control group, shards' groups, links to the other members
//! ```
//!
//! `parts` is what it takes from its machine, `record` whose the data directory is, `member` what runs in a cluster, `replica` a shard
//! of it, `disk_guard` whether its disk is fit for a leader, `found` the making of a cluster, `join` the way into one, `placing` where
//! replicas go, `peer` what other nodes ask, `failure` why a node cannot go on.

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

/// Why a node did not become a member.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AssignError {
    /// The request says what cannot be.
    #[error("{0}")]
    Invalid(String),
    /// It is another member, or its disk failed.
    #[error("{0}")]
    Taken(String),
}

/// A node. It runs on the tokio runtime that it was started on.
pub struct Node {
    settings: Settings,
    parts: Parts,
    ingress: Arc<Ingress>,
    clients: TopologySender,
    followers: Followers,
    health: Health,
    member: OnceLock<Arc<Member>>,
    /// What this node was assigned and has not taken up.
    held: watch::Sender<Option<Record>>,
    /// Which cluster takes this node for one of its own, though it holds no place in it, and when one of its members last called.
    missed: watch::Sender<Option<(ClusterId, Instant)>>,
    /// One at a time changes what this node is.
    joining: Arc<Mutex<()>>,
    /// One at a time makes a cluster.
    founding: Mutex<()>,
    failed: Failed,
    started: Monotonic,
    /// Another member has asked this one something.
    spoken_to: Arc<Notify>,
    reports: Arc<Reports>,
    /// Tells this process from others that run as the same node.
    process: u64,
    /// An operator wants it to stop.
    drained: watch::Sender<bool>,
    me: Weak<Node>,
}

impl Node {
    /// Starts a node on what its data directory holds.
    ///
    /// # Errors
    ///
    /// The disk, or what is on it; in words that say what to do.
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
                tracing::info!(address = node.advertise(), "the cluster that this node is meant for has not begun yet");
                node.held.send_replace(Some(record));
            }
            None => tracing::info!(address = node.advertise(), "this node is in no cluster yet"),
        }
        Ok(node)
    }

    /// Its services, for a server.
    pub fn routes(&self) -> Routes {
        let newest = self.clients.subscribe();
        let checks = Checks::new(Arc::clone(&self.ingress), self.advertise(), Arc::clone(&self.reports), newest);
        let topology = Topology::new(self.clients.subscribe(), self.followers.clone());
        // Whoever has the node has it alive.
        let node = self.me.upgrade().expect("a node outlives the calls on it");
        routes(checks, topology, Admin::new(Arc::clone(&node)), Peers::new(node), &self.health)
    }

    /// Where its clients' frames are taken in.
    pub fn ingress(&self) -> &Arc<Ingress> {
        &self.ingress
    }

    /// What its clients are told of the cluster.
    pub fn topology(&self) -> Newest {
        self.clients.subscribe()
    }

    /// What answers other members; none before it is one.
    pub fn handler(&self) -> Option<Arc<dyn Handler>> {
        self.member().map(|member| member.dispatch() as Arc<dyn Handler>)
    }

    /// Which node of which cluster it is; none before it is a member.
    pub fn identity(&self) -> Option<Identity> {
        self.member().map(|member| member.identity())
    }

    /// Its log; none before it is a member.
    pub fn log(&self) -> Option<Log> {
        self.member().map(|member| member.log().clone())
    }

    /// What its metrics are told from.
    pub fn reading(&self) -> Reading {
        let member = self.member().map(|member| member.reading());
        Reading { refusals: self.ingress.refusals().counts(), member }
    }

    /// Resolves when the node has failed and has to be stopped, with the reason.
    pub fn failed(&self) -> impl Future<Output = Failure> + Send + 'static {
        let mut failed = self.failed.subscribe();
        async move {
            match failed.wait_for(Option::is_some).await.map(|failed| failed.clone()) {
                Ok(Some(why)) => why,
                _ => std::future::pending().await,
            }
        }
    }

    /// Resolves when an operator wants the node to stop.
    pub fn drained(&self) -> impl Future<Output = ()> + Send + 'static {
        let mut drained = self.drained.subscribe();
        async move {
            if drained.wait_for(|drained| *drained).await.is_err() {
                std::future::pending().await
            }
        }
    }

    /// Gives a node that is in no cluster a place in this one, or leave to take it up.
    ///
    /// # Errors
    ///
    /// There is none for it, or none now.
    pub async fn admit(&self, request: v1::JoinRequest) -> Result<v1::JoinResponse, Status> {
        join::admit(self, request).await
    }

    fn fail(&self, why: impl Into<Failure>) {
        member::fail(&self.failed, why);
    }

    /// Takes no more new clients, and hands over every group that it leads. Answers go on until [`shutdown`](Self::shutdown).
    pub async fn hand_over(&self) {
        self.health.set_serving(false).await;
        if let Some(member) = self.member() {
            member.leave().await;
        }
    }

    /// Stops every group, then the log: when this returns, all that was logged is durable.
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

    /// Who it is.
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
        if let Some((cluster, _)) = missed.filter(|(_, called)| called.elapsed() < caps::MISSED) {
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

    /// What this node was assigned, whether it has taken that up or not.
    fn record(&self) -> Option<Record> {
        match self.member() {
            Some(member) => Some(member.record().clone()),
            None => self.held.borrow().clone(),
        }
    }

    /// Holds what whoever makes a cluster assigns to this node, or takes it up.
    ///
    /// # Errors
    ///
    /// Another node is meant, it is another already, or the request says what cannot be.
    pub async fn assign(&self, request: v1::AssignRequest) -> Result<(), AssignError> {
        let begin = request.begin;
        let record = assign_from_wire(request).map_err(|problem| AssignError::Invalid(problem.to_owned()))?;
        let own = self.advertise();
        let meant = record.numbered().find(|(node, _)| *node == record.identity.node).map(|(_, address)| address);
        if meant != Some(&own) {
            let meant = meant.cloned().unwrap_or_default();
            return Err(AssignError::Invalid(format!("this node is {own}, and {meant} is to become a member")));
        }
        let done = if begin { self.follow(record).await } else { self.hold(record).await };
        done.map_err(AssignError::Taken)
    }

    /// Holds an assignment, until it is begun or gives way to one of a cluster with a lower id, made of the same nodes: so
    /// that of two clusters that are made at once, one is. Done twice it is the same as done once.
    ///
    /// # Errors
    ///
    /// It is or holds another, or its disk failed.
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

    /// Takes up what this node holds, as the first of its cluster or after it: all members were seen to hold theirs.
    ///
    /// # Errors
    ///
    /// It holds something else by now, or its disk failed.
    async fn begin(&self, record: &Record) -> Result<(), String> {
        let one = Arc::clone(&self.joining).lock_owned().await;
        match self.record() {
            Some(is) if !is.is_same_as(record) => Err(self.is_another(&is, record)),
            None => Err(self.is_blank(record)),
            Some(is) if is.began => Ok(()),
            Some(is) => self.take_up(is, one).await,
        }
    }

    /// Takes up a place in a cluster that has begun, whatever else of the same nodes this node held. A node that holds
    /// nothing is not the one that the place was given to: that one may have voted, and has lost its memory.
    ///
    /// # Errors
    ///
    /// It is another, or none, or its disk failed.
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
        // Whoever has the node has it alive.
        let node = self.me.upgrade().expect("a node outlives the calls on it");
        let take_up = async move { node.become_member(record).await.map_err(|failure| failure.to_string()) };
        see_through(one, take_up.boxed()).await
    }

    /// A member of that cluster calls this node: takes up the place in it that this node holds, if it was made with it. Only who has
    /// begun calls. A node that joins has to arrive first: else the cluster would wait for that for ever.
    pub async fn called_by_member_of(&self, cluster: ClusterId) {
        let held = self.held.borrow().clone();
        if held.is_none() {
            self.missed.send_replace(Some((cluster, Instant::now())));
        }
        if let Some(record) = held.filter(|held| held.identity.cluster == cluster && !held.joined())
            && let Err(problem) = self.follow(record).await
        {
            tracing::warn!(problem, "the place in the cluster that this node holds cannot be taken up");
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

    /// Answers other members' questions to the node itself.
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

/// Changes what a node is, in a task that alone does so until it is done. A slow disk takes longer than callers wait: whoever hangs up leaves
/// it going, and the next one finds it done.
async fn see_through(one: OwnedMutexGuard<()>, change: BoxFuture<'static, Result<(), String>>) -> Result<(), String> {
    let changed = tokio::spawn(async move {
        let _one = one;
        change.await
    });
    changed.await.unwrap_or_else(|error| Err(error.to_string()))
}

/// Makes durable what files are called, and clears away what was to become a snapshot. The process before this one may have died, or have
/// failed, before it did: what this one reads and relies on could be gone after a loss of power.
async fn settle_names(disk: &Disk) -> io::Result<()> {
    let sync = |files: &dyn Files| {
        // First: nothing else may have room.
        snapshot_files::clear_unfinished(files)?;
        files.sync_dir("")?;
        if_there(files.sync_dir(snapshot_files::DIR))
    };
    disk.run(sync).await
}

#[cfg(test)]
mod tests;
