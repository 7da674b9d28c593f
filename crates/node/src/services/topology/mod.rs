//! The `Topology` gRPC service: streams the nodes, shards, leaders and policies to clients whenever they change.
//!
//! One task builds a snapshot for all streams. Changes in quick succession, such as elections in several shards, are
//! merged into one update, and a slow stream skips to the latest. A client is sent the policies only if they are newer
//! than its own: they can make up nearly all of an update, and a failover updates every client and makes many of them
//! reconnect to another node. A client that accepts differences gets only those. A client gets a placeholder for each
//! policy that needs a capability which it lacks.

mod pacer;
mod policy_sets;
#[cfg(test)]
mod tests;
mod watcher;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, Mutex};

use futures::future::BoxFuture;
use futures::{FutureExt, Stream};
use quorate_core::{PolicyDefs, PolicyVersion};
use quorate_proto::capabilities::Capabilities;
use quorate_proto::{NODE, v1};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tonic::{Request, Response, Status};

use self::pacer::Pacer;
use self::policy_sets::PolicySets;
use self::watcher::Watcher;
use super::client_groups;
use super::errors::NO_CLUSTER;
use crate::auth::{Access, Scope};
use crate::caps;
use crate::mutex::locked;

/// The topology and the policies at one point in time, as published to clients.
#[derive(Debug, PartialEq)]
pub struct TopologySnapshot {
    /// The topology. Its `policies` field is unset.
    pub topology: v1::TopologyUpdate,
    /// The current policies.
    pub policies: PolicyDefs,
}

impl TopologySnapshot {
    /// Returns the version of this cluster's policies that the requesting client already has, if any.
    pub fn client_policy_version(&self, client: &v1::WatchTopologyRequest) -> Option<PolicyVersion> {
        let has_some = client.counted_by == self.topology.cluster_id && client.policy_version > 0;
        has_some.then_some(PolicyVersion(client.policy_version))
    }

    /// Returns the next update for a client that has the policy version `known`. The update includes the policies only
    /// if they are newer, and `known` is then advanced.
    pub fn message(&self, known: &mut Option<PolicyVersion>) -> v1::TopologyUpdate {
        let version = Some(self.policies.version());
        let policies = (*known < version).then(|| quorate_proto::convert::defs_to_wire(&self.policies));
        *known = version.max(*known);
        v1::TopologyUpdate { policies, ..self.topology.clone() }
    }
}

/// The sending side of the channel with the current topology. The value is `None` while the node is in no cluster.
pub(crate) type TopologySender = watch::Sender<Option<Arc<TopologySnapshot>>>;

/// The receiving side of the channel with the current topology. The value is `None` while the node is in no cluster.
pub(crate) type TopologyReceiver = watch::Receiver<Option<Arc<TopologySnapshot>>>;

/// Counts the clients that watch the topology on this node. Each client has one stream, to one of the nodes. Clones
/// share the count.
#[derive(Clone, Debug, Default)]
pub(crate) struct Subscribers(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    /// The number of streams with each set of policy patterns, including the empty one.
    by_patterns: Mutex<BTreeMap<Vec<String>, u64>>,
    /// The last time that the control group's leader sent the cluster-wide total.
    total_received_at: watch::Sender<Option<Instant>>,
}

impl Subscribers {
    /// Returns the number of open topology streams on this node, and the groups of those whose clients have policy patterns.
    pub(crate) fn count_by_group(&self) -> (u64, Vec<v1::ClientGroup>) {
        let by_patterns = locked(&self.0.by_patterns);
        let groups = by_patterns.iter().filter(|(patterns, _)| !patterns.is_empty());
        let groups =
            groups.map(|(patterns, clients)| v1::ClientGroup { patterns: patterns.clone(), clients: *clients });
        (by_patterns.values().sum(), client_groups::sum(groups))
    }

    /// Records that the control group's leader has just sent the cluster-wide number of clients.
    pub(crate) fn note_total_received(&self) {
        self.0.total_received_at.send_replace(Some(Instant::now()));
    }

    fn subscribe(&self, scope: Scope) -> Subscription {
        *locked(&self.0.by_patterns).entry(scope.patterns()).or_default() += 1;
        Subscription { subscribers: self.clone(), scope }
    }

    /// Returns a future that resolves once a client that subscribes now is included in the cluster-wide total, and the
    /// other clients have received that total. It stays pending while no totals arrive, as during an outage.
    fn wait_until_counted(&self) -> BoxFuture<'static, ()> {
        let (mut received_at, subscribed_at) = (self.0.total_received_at.subscribe(), Instant::now());
        async move {
            // This cannot fail, because the waiting stream keeps the sender alive.
            let _ =
                received_at.wait_for(|at| at.is_some_and(|at| at >= subscribed_at + caps::CLIENT_COUNT_MAX_LAG)).await;
            sleep(caps::CLIENT_COUNT_PROPAGATION_DELAY).await;
        }
        .boxed()
    }
}

/// Counts as one subscriber until it is dropped.
struct Subscription {
    subscribers: Subscribers,
    /// The policies that the client may use.
    scope: Scope,
}

impl Drop for Subscription {
    fn drop(&mut self) {
        if let Entry::Occupied(mut count) = locked(&self.subscribers.0.by_patterns).entry(self.scope.patterns()) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}

/// The `Topology` gRPC service.
pub(crate) struct Topology {
    topology: TopologyReceiver,
    subscribers: Subscribers,
    sets: Arc<PolicySets>,
    pacer: Pacer,
    /// Returns whether the node has the newest policies.
    is_up_to_date: Box<dyn Fn() -> bool + Send + Sync>,
}

impl fmt::Debug for Topology {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Topology").field("subscribers", &self.subscribers).finish_non_exhaustive()
    }
}

impl Topology {
    /// Creates a service that streams the snapshots from `topology`, and counts its streams in `subscribers`.
    pub(crate) fn new(topology: TopologyReceiver, subscribers: Subscribers) -> Topology {
        let (sets, pacer) = Default::default();
        Topology { topology, subscribers, sets, pacer, is_up_to_date: Box::new(|| true) }
    }

    pub(crate) fn with_freshness(self, is_up_to_date: impl Fn() -> bool + Send + Sync + 'static) -> Topology {
        Topology { is_up_to_date: Box::new(is_up_to_date), ..self }
    }

    /// Waits briefly while this node is stale. A client takes the policies of the first node that answers, and would report
    /// a newer policy as missing.
    async fn yield_to_current_nodes(&self) {
        let until = Instant::now() + caps::STALE_TOPOLOGY_DELAY;
        while !(self.is_up_to_date)() && Instant::now() < until {
            sleep(caps::CATCH_UP_INTERVAL).await;
        }
    }
}

#[tonic::async_trait]
impl v1::topology_server::Topology for Topology {
    type WatchStream = Pin<Box<dyn Stream<Item = Result<v1::TopologyUpdate, Status>> + Send>>;

    async fn watch(&self, request: Request<v1::WatchTopologyRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let (capabilities, access) = (Capabilities::of(request.metadata()), Access::of(request.extensions()));
        let is_node = request.metadata().contains_key(NODE);
        let (mut topology, client) = (self.topology.clone(), request.into_inner());
        let snapshot = topology.borrow().clone().ok_or_else(|| Status::failed_precondition(NO_CLUSTER))?;
        let known = snapshot.client_policy_version(&client);
        if known.is_none() && !is_node {
            self.yield_to_current_nodes().await;
        }
        topology.mark_changed();
        let counted =
            (client.counted_by != snapshot.topology.cluster_id).then(|| self.subscribers.wait_until_counted());
        let watcher = Watcher {
            topology,
            known,
            accepts_differences: client.accepts_differences,
            base: None,
            sets: Arc::clone(&self.sets),
            pacer: self.pacer.clone(),
            capabilities,
            counted,
            readable: access.readable(),
            subscription: self.subscribers.subscribe(access.scope()),
        };
        Ok(Response::new(Box::pin(futures::stream::unfold(watcher, Watcher::next))))
    }
}

/// Builds a snapshot now and after each signal on `changes`, and publishes it if it differs from the last one. Returns
/// when `changes` closes.
pub(crate) async fn publish_topology(
    mut changes: watch::Receiver<u64>,
    build: impl Fn() -> Option<TopologySnapshot> + Send + 'static,
    topology: watch::Sender<Option<Arc<TopologySnapshot>>>,
) {
    loop {
        changes.borrow_and_update();
        let snapshot = build();
        topology.send_if_modified(|before| {
            let differs = before.as_deref() != snapshot.as_ref();
            if differs {
                *before = snapshot.map(Arc::new);
            }
            differs
        });
        if changes.changed().await.is_err() {
            return;
        }
        tokio::time::sleep(caps::TOPOLOGY_DEBOUNCE).await;
    }
}
