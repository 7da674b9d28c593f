//! A whole node: the services that it offers from startup, and the components that it runs once it is a cluster member.
//!
//! ```text
//!  Node ─ services: checks, topology, health, admin calls, peer calls
//!    │ assigned to a cluster: first reserved, then activated
//!    └► RunningMember ─ log, control group, shard groups, links to the other members
//! ```
//!
//! | Module | Purpose |
//! |---|---|
//! | [`process`] | runs a node as a process, with signals and listeners |
//! | `environment` | the injected clock, randomness, disk and network |
//! | `startup` | starting a node from its data directory |
//! | `member_file` | the file that records the node's identity |
//! | `spec`, `bootstrap` | validating the parameters of a new cluster, and creating it |
//! | `join`, `admission` | joining a cluster: the new node's side and the members' side |
//! | `form`, `replacement` | bootstrapping or joining without an operator; replacing a member that lost its data |
//! | `candidate` | asking a node who it is |
//! | `readiness` | whether the node serves, and the reason if it does not |
//! | `assignment` | reserving and activating a node's membership |
//! | `member`, `replica` | the components of a running member, and one shard replica |
//! | `upgrade` | raising the cluster version |
//! | `rebalancer` | moving replicas and leaderships |
//! | `splits` | starting and finishing splits of shards |
//! | `watchdog`, `disk_guard` | detecting removal, unreachability, duplicates and disk problems |
//! | `serving` | the gRPC services, TLS and authorization on the node's port |
//! | `peer`, `admin` | the node's side of the peer and admin services |
//! | `monitoring`, `unserved`, `deadlines` | the node's reports on itself, on callers that get no decision, and on late answers |
//! | `failure` | fatal errors |

mod admin;
mod admission;
mod assignment;
mod bootstrap;
mod candidate;
mod deadlines;
mod disk_guard;
mod environment;
mod failure;
mod form;
mod join;
mod member;
mod member_file;
mod monitoring;
mod peer;
pub(crate) mod process;
mod readiness;
mod rebalancer;
mod repair;
mod replacement;
mod replica;
mod resizer;
mod serving;
pub(crate) mod spec;
mod splits;
mod startup;
mod unserved;
mod upgrade;
mod watchdog;

use std::future::Future;
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::sync::{Arc, OnceLock, Weak};

use quorate_proto::v1;
use tokio::sync::{Mutex, Notify, watch};
use tokio::time::Instant;
use tonic::Status;

use self::failure::Failed;
use self::form::Forming;
use self::member::{MemberError, RunningMember};
use self::readiness::{Readiness, Stage};
use crate::auth::{Access, Gate};
use crate::caps;
use crate::clock::Monotonic;
use crate::control::placement::repair::{Obstacle, Shortage};
use crate::identity::{ClusterId, Identity};
use crate::log::Log;
use crate::metrics::Reading;
use crate::services::ingress::Ingress;
use crate::services::topology::{TopologyReceiver, TopologySender};
use crate::services::{Health, Reports, Subscribers};
use crate::settings::Settings;
use crate::tls::NodeTls;
use crate::transport::Handler;

pub use self::environment::Environment;
pub(crate) use self::failure::Failure;
pub use self::member_file::MemberFile;
pub(crate) use crate::control::CONTROL_DIR;

/// A Quorate node. Its tasks run on the tokio runtime that started it.
pub struct Node {
    settings: Settings,
    env: Environment,
    ingress: Arc<Ingress>,
    clients: TopologySender,
    subscribers: Subscribers,
    health: Health,
    readiness: Readiness,
    forming: Forming,
    /// The latest load, if the process measures it.
    load_percent: AtomicU32,
    /// Whether the last status had advice on missed deadlines.
    misses_deadlines: AtomicBool,
    /// The reason why the last rebalancing round of this node could not repair a shard.
    repair_obstacle: std::sync::Mutex<Option<Obstacle>>,
    /// The shards to which that round could not add the replicas that they lack.
    shortage: std::sync::Mutex<Shortage>,
    tls: NodeTls,
    gate: Gate,
    member: OnceLock<Arc<RunningMember>>,
    /// The node's assignment while it is reserved but not yet activated.
    reservation: watch::Sender<Option<MemberFile>>,
    /// The cluster whose members call this node as one of their own although it has no assignment, and the time of the
    /// last such call.
    misdirected: watch::Sender<Option<(ClusterId, Instant)>>,
    /// Serializes changes to the node's assignment.
    assignment_lock: Arc<Mutex<()>>,
    /// Serializes bootstrap requests.
    bootstrap_lock: Mutex<()>,
    /// Serializes raising the cluster version with adding nodes.
    upgrade_lock: Mutex<()>,
    /// Serializes drains, removals and moves.
    turn: crate::services::admin::Turn,
    failed: Failed,
    started: Monotonic,
    /// Notified whenever another member calls this node.
    peer_called: Arc<Notify>,
    reports: Arc<Reports>,
    /// A random ID that distinguishes this process from others that run with the same node identity.
    process: u64,
    /// Set when an operator drains the node.
    drained: watch::Sender<bool>,
    me: Weak<Node>,
}

impl Node {
    /// Returns the entry point for clients' frames.
    pub fn ingress(&self) -> &Arc<Ingress> {
        &self.ingress
    }

    /// Subscribes to the topology that the node publishes to its clients.
    pub fn topology(&self) -> TopologyReceiver {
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
        let member = self.member().map(|member| {
            let mut reading = member.reading();
            reading.status.cluster_version = member.state().cluster_version;
            reading.status.false_positives = self.reports.counts().into_iter().collect();
            reading.status.broken_links = member.broken_links();
            self.add_advice(&mut reading.status);
            reading
        });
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
        admission::admit(self, request, &Access::default()).await
    }

    /// Returns whether the node is a member, runs its shards and is not stopping.
    pub fn is_serving(&self) -> bool {
        *self.readiness.watch().borrow() == Stage::Ready
    }

    fn fail(&self, why: impl Into<Failure>) {
        failure::fail(&self.failed, why);
    }

    /// Reports the node as not serving and transfers all its leaderships. The node keeps answering calls until
    /// [`shutdown`](Self::shutdown).
    pub async fn transfer_leaderships(&self) {
        self.readiness.advance(Stage::Stopping).await;
        if let Some(member) = self.member() {
            member.prepare_to_stop().await;
        }
    }

    /// Stops every group, then the log. When this returns, every logged entry is durable.
    pub async fn shutdown(&self) {
        if let Some(member) = self.member() {
            member.shutdown().await;
        }
    }

    fn member(&self) -> Option<Arc<RunningMember>> {
        self.member.get().cloned()
    }

    fn joined(&self) -> Result<Arc<RunningMember>, MemberError> {
        self.member().ok_or(MemberError::NoCluster)
    }

    fn env(&self) -> &Environment {
        &self.env
    }

    fn advertise(&self) -> String {
        self.settings.advertise.clone()
    }

    /// Returns the addresses in the `join` setting.
    fn join_addresses(&self) -> impl Iterator<Item = String> {
        self.settings.join.split(',').filter(|address| !address.is_empty()).map(str::to_owned)
    }

    /// Returns the node's address, version and cluster assignment.
    pub fn identify(&self) -> v1::IdentifyResponse {
        let mut answer = v1::IdentifyResponse {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            address: self.advertise(),
            zone: self.settings.zone.clone(),
            commands_version: self.env.commands_version,
            process: self.process,
            forming: self.forming.to_wire(),
            ..v1::IdentifyResponse::default()
        };
        let misdirected = *self.misdirected.borrow();
        if let Some((cluster, _)) = misdirected.filter(|(_, called)| called.elapsed() < caps::MISDIRECTED_CALL_TTL) {
            answer.missed_by = cluster.0.to_be_bytes().to_vec().into();
        }
        if let Some(member_file) = self.member_file() {
            answer.cluster_id = member_file.identity.cluster.0.to_be_bytes().to_vec().into();
            answer.node_id = member_file.identity.node.0;
            answer.joined = member_file.joined();
            answer.members = member_file.members;
            answer.cluster_name = member_file.cluster_name;
            answer.began = member_file.began;
        }
        if let Some(member) = self.member() {
            answer.nodes = member.state().nodes.values().map(|node| node.to_wire()).collect();
        }
        answer
    }

    /// Returns the node's assignment, whether it is reserved or active.
    fn member_file(&self) -> Option<MemberFile> {
        match self.member() {
            Some(member) => Some(member.member_file().clone()),
            None => self.reservation.borrow().clone(),
        }
    }
}

#[cfg(test)]
mod tests;
#[cfg(test)]
mod version_tests;
