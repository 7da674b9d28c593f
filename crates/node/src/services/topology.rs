//! The `Topology` gRPC service: streams the nodes, shards, leaders and policies to clients whenever they change.
//!
//! One task builds a snapshot for all streams. Changes in quick succession, such as elections in several shards, are
//! merged into one update, and a slow stream skips to the latest. A client is sent the policies only if they are newer
//! than its own: they can make up nearly all of an update, and a failover updates every client and makes many of them
//! reconnect to another node. A client gets a placeholder for each policy that needs a capability which it lacks.

#![allow(deprecated, reason = "released signatures pass the IDs and names of the policies as a `PolicySet`")]

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fmt;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use futures::future::{BoxFuture, OptionFuture};
use futures::{FutureExt, Stream};
use quorate_core::{PolicyCatalog, PolicyId, PolicyOptions, PolicySet, PolicyVersion};
use quorate_proto::capabilities::Capabilities;
use quorate_proto::convert::catalog_to_wire;
use quorate_proto::{NODE, v1};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tonic::{Request, Response, Status};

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
    pub policies: Arc<PolicySet>,
    /// The options of the policies that have any.
    pub options: Arc<BTreeMap<PolicyId, PolicyOptions>>,
}

impl TopologySnapshot {
    /// Returns the version of this cluster's policies that the requesting client already has, if any.
    pub fn client_policy_version(&self, client: &v1::WatchTopologyRequest) -> Option<PolicyVersion> {
        let has_some = client.counted_by == self.topology.cluster_id && client.policy_version > 0;
        has_some.then_some(PolicyVersion(client.policy_version))
    }

    pub(crate) fn is_concurrency_limit(&self, name: &str) -> bool {
        let mut concurrent = self.options.iter().filter(|(_, options)| options.concurrency);
        concurrent.any(|(id, _)| self.policies.get(*id).is_some_and(|policy| policy.name == name))
    }

    /// Returns the next update for a client that has the policy version `known`. The update includes the policies only
    /// if they are newer, and `known` is then advanced.
    pub fn message(&self, known: &mut Option<PolicyVersion>) -> v1::TopologyUpdate {
        let version = Some(self.policies.version);
        let catalog = || PolicyCatalog::new(Arc::clone(&self.policies), BTreeMap::clone(&self.options));
        let policies = (*known < version).then(|| catalog_to_wire(&catalog()));
        *known = version.max(*known);
        v1::TopologyUpdate { policies, ..self.topology.clone() }
    }
}

/// The sending side of the channel with the current topology. The value is `None` while the node is in no cluster.
pub type TopologySender = watch::Sender<Option<Arc<TopologySnapshot>>>;

/// The receiving side of the channel with the current topology. The value is `None` while the node is in no cluster.
pub type TopologyReceiver = watch::Receiver<Option<Arc<TopologySnapshot>>>;

/// Counts the clients that watch the topology on this node. Each client has one stream, to one of the nodes. Clones
/// share the count.
#[derive(Clone, Debug, Default)]
pub struct Subscribers(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    /// The number of streams with each set of policy patterns, including the empty one.
    by_patterns: Mutex<BTreeMap<Vec<String>, u64>>,
    old_clients: AtomicU64,
    /// The last time that the control group's leader sent the cluster-wide total.
    total_received_at: watch::Sender<Option<Instant>>,
}

impl Subscribers {
    /// Returns the number of open topology streams on this node.
    pub fn count(&self) -> u64 {
        locked(&self.0.by_patterns).values().sum()
    }

    /// Returns that number, and the groups of those streams whose clients have policy patterns.
    pub(crate) fn count_with_groups(&self) -> (u64, Vec<v1::ClientGroup>) {
        let by_patterns = locked(&self.0.by_patterns);
        let groups = by_patterns.iter().filter(|(patterns, _)| !patterns.is_empty());
        let groups =
            groups.map(|(patterns, clients)| v1::ClientGroup { patterns: patterns.clone(), clients: *clients });
        (by_patterns.values().sum(), client_groups::sum(groups))
    }

    /// Returns the number of those streams whose clients announce no capabilities, as release 0.1.0 does. The clients
    /// with which nodes forward checks are left out.
    pub fn old_clients(&self) -> u64 {
        self.0.old_clients.load(Ordering::Relaxed)
    }

    /// Records that the control group's leader has just sent the cluster-wide number of clients.
    pub fn note_total_received(&self) {
        self.0.total_received_at.send_replace(Some(Instant::now()));
    }

    fn subscribe(&self, is_old_client: bool, scope: Scope) -> Subscription {
        *locked(&self.0.by_patterns).entry(scope.patterns()).or_default() += 1;
        self.0.old_clients.fetch_add(is_old_client.into(), Ordering::Relaxed);
        Subscription { subscribers: self.clone(), is_old_client, scope }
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
    is_old_client: bool,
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
        self.subscribers.0.old_clients.fetch_sub(self.is_old_client.into(), Ordering::Relaxed);
    }
}

/// The `Topology` gRPC service.
pub struct Topology {
    topology: TopologyReceiver,
    subscribers: Subscribers,
    /// Returns whether the node has the newest policies.
    is_up_to_date: AssertUnwindSafe<Box<dyn Fn() -> bool + Send + Sync>>,
}

impl fmt::Debug for Topology {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Topology").field("subscribers", &self.subscribers).finish_non_exhaustive()
    }
}

impl Topology {
    /// Creates a service that streams the snapshots from `topology`, and counts its streams in `subscribers`.
    pub fn new(topology: TopologyReceiver, subscribers: Subscribers) -> Topology {
        Topology { topology, subscribers, is_up_to_date: AssertUnwindSafe(Box::new(|| true)) }
    }

    pub(crate) fn with_freshness(self, is_up_to_date: impl Fn() -> bool + Send + Sync + 'static) -> Topology {
        Topology { is_up_to_date: AssertUnwindSafe(Box::new(is_up_to_date)), ..self }
    }

    /// Waits briefly while this node is stale. A client takes the policies of the first node that answers, and would report
    /// a newer policy as missing.
    async fn yield_to_current_nodes(&self) {
        let until = Instant::now() + caps::STALE_TOPOLOGY_DELAY;
        while !(self.is_up_to_date.0)() && Instant::now() < until {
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
        let is_old_client = capabilities.is_empty() && !is_node;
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
            capabilities,
            counted,
            readable: access.readable(),
            subscription: self.subscribers.subscribe(is_old_client, access.scope()),
        };
        Ok(Response::new(Box::pin(futures::stream::unfold(watcher, Watcher::next))))
    }
}

/// The state of one topology stream.
///
/// A new client is sent `live_clients = 0` until the other clients know that it exists. Until then their fallback
/// shares add up to the whole limit, which leaves no share for it.
struct Watcher {
    topology: TopologyReceiver,
    /// The latest policy version that the client has.
    known: Option<PolicyVersion>,
    capabilities: Capabilities,
    /// Resolves once the cluster-wide total includes this client. `None` after that.
    counted: Option<BoxFuture<'static, ()>>,
    /// The policies whose definitions the client is sent.
    readable: Scope,
    subscription: Subscription,
}

impl Watcher {
    async fn next(mut self) -> Option<(Result<v1::TopologyUpdate, Status>, Watcher)> {
        loop {
            let counted = OptionFuture::from(self.counted.as_mut());
            tokio::select! {
                biased;
                Some(()) = counted => self.counted = None,
                changed = self.topology.changed() => changed.ok()?,
            }
            let snapshot = self.topology.borrow_and_update().clone();
            if let Some(snapshot) = snapshot {
                let mut update = snapshot.message(&mut self.known);
                update.policies = update.policies.map(|set| self.capabilities.adapt_set(self.readable.restrict(set)));
                if self.counted.is_some() {
                    (update.live_clients, update.policy_clients) = (0, Vec::new());
                }
                let names = snapshot.policies.policies.iter().map(|policy| (policy.id.0, &*policy.name));
                client_groups::restrict(&mut update, &self.subscription.scope, names);
                return Some((Ok(update), self));
            }
        }
    }
}

/// Builds a snapshot now and after each signal on `changes`, and publishes it if it differs from the last one. Returns
/// when `changes` closes.
pub async fn publish_topology(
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

pub use super::compat::for_topology::*;

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use futures::StreamExt as _;
    use quorate_core::{Algorithm, Micros, OnUnavailable, Policy, PolicySpec, Portion};
    use quorate_proto::capabilities::{CURRENT, HEADER};
    use quorate_proto::convert::{policy_to_wire, spec_to_wire};
    use tokio::time::timeout;

    use super::*;

    /// Returns a snapshot with an empty policy set of the given `version`.
    fn snapshot_with(epoch: u64, live_clients: u64, version: u64) -> Option<Arc<TopologySnapshot>> {
        let cluster_id = vec![7; 16].into();
        let topology = v1::TopologyUpdate { epoch, cluster_id, live_clients, ..Default::default() };
        let policies = Arc::new(PolicySet { version: PolicyVersion(version), policies: Vec::new() });
        Some(Arc::new(TopologySnapshot { topology, policies, options: Arc::default() }))
    }

    /// Opens a stream as a client that is counted by `cluster` and has `policy_version`. The cluster under test is 7.
    async fn open_stream(
        service: &Topology,
        cluster: u8,
        policy_version: u64,
    ) -> <Topology as v1::topology_server::Topology>::WatchStream {
        let request = v1::WatchTopologyRequest { counted_by: vec![cluster; 16].into(), policy_version };
        v1::topology_server::Topology::watch(service, Request::new(request)).await.unwrap().into_inner()
    }

    #[tokio::test(start_paused = true)]
    async fn changes_in_quick_succession_are_merged() {
        let (change, changes) = watch::channel(0);
        let (sender, mut topology) = watch::channel(None);
        let epoch = Arc::new(AtomicU64::new(1));
        let source = Arc::clone(&epoch);
        let build = move || {
            let epoch = source.load(Ordering::Relaxed);
            let topology = v1::TopologyUpdate { epoch, ..Default::default() };
            (epoch > 0).then(|| TopologySnapshot { topology, policies: Arc::default(), options: Arc::default() })
        };
        let task = tokio::spawn(publish_topology(changes, build, sender));
        topology.wait_for(Option::is_some).await.unwrap();
        topology.mark_unchanged();
        for next in 2..5 {
            epoch.store(next, Ordering::Relaxed);
            change.send_replace(next);
            tokio::task::yield_now().await;
        }
        topology.changed().await.unwrap();
        assert_eq!(topology.borrow_and_update().as_ref().unwrap().topology.epoch, 4);
        // An unchanged snapshot is not published again.
        change.send_replace(9);
        tokio::time::sleep(caps::TOPOLOGY_DEBOUNCE * 4).await;
        assert!(!topology.has_changed().unwrap());
        drop(change);
        task.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn new_client_gets_the_client_count_only_after_it_is_counted() {
        let (sender, topology) = watch::channel(snapshot_with(1, 3, 1));
        let service = Topology::new(topology, Subscribers::default());
        let (mut new, mut known) = (open_stream(&service, 8, 0).await, open_stream(&service, 7, 0).await);
        assert_eq!(service.subscribers.count(), 2);
        let mut next_update = async |for_known| {
            let stream = if for_known { &mut known } else { &mut new };
            let update = stream.next().await.unwrap().unwrap();
            (update.epoch, update.live_clients)
        };
        assert_eq!((next_update(false).await, next_update(true).await), ((1, 0), (1, 3)));
        sender.send_replace(snapshot_with(2, 3, 1));
        assert_eq!((next_update(false).await, next_update(true).await), ((2, 0), (2, 3)));
        // A total that arrives immediately cannot include the new client. Without a later one, as in an outage, it
        // stays uncounted.
        service.subscribers.note_total_received();
        assert!(timeout(caps::CLIENT_COUNT_MAX_LAG * 100, next_update(false)).await.is_err());
        let begin = Instant::now();
        service.subscribers.note_total_received();
        assert_eq!(
            (next_update(false).await, begin.elapsed()),
            ((2, 3), caps::CLIENT_COUNT_PROPAGATION_DELAY),
            "becoming counted must trigger an update by itself"
        );
        drop(sender);
        assert!(new.next().await.is_none() && known.next().await.is_none());
        drop((new, known));
        assert_eq!(service.subscribers.count(), 0);
    }

    #[tokio::test]
    async fn policies_are_sent_first_and_then_only_when_they_change() {
        let (sender, topology) = watch::channel(snapshot_with(1, 3, 5));
        let service = Topology::new(topology, Subscribers::default());
        let mut early = open_stream(&service, 7, 0).await;
        let mut next_update = async || {
            let update = early.next().await.unwrap().unwrap();
            (update.epoch, update.live_clients, update.policies.map(|set| set.version))
        };
        assert_eq!(next_update().await, (1, 3, Some(5)));
        sender.send_replace(snapshot_with(2, 3, 5));
        assert_eq!(next_update().await, (2, 3, None));
        sender.send_replace(snapshot_with(2, 4, 5));
        assert_eq!(next_update().await, (2, 4, None));
        let late = open_stream(&service, 7, 0).await.next().await.unwrap().unwrap();
        assert_eq!(late.policies.unwrap().version, 5, "a later subscriber must get the policies too");
        sender.send_replace(snapshot_with(2, 4, 6));
        assert_eq!(next_update().await, (2, 4, Some(6)));
    }

    #[tokio::test]
    async fn reconnecting_client_gets_only_newer_policies() {
        let (sender, topology) = watch::channel(snapshot_with(1, 3, 5));
        let service = Topology::new(topology, Subscribers::default());
        let mut ahead = open_stream(&service, 7, 6).await;
        let mut next_update = async || ahead.next().await.unwrap().unwrap().policies.map(|set| set.version);
        assert_eq!(next_update().await, None, "a node with older policies must not send them");
        let first = async |cluster, version| {
            open_stream(&service, cluster, version).await.next().await.unwrap().unwrap().policies.map(|set| set.version)
        };
        assert_eq!((first(7, 5).await, first(7, 4).await), (None, Some(5)));
        assert_eq!(first(8, 5).await, Some(5), "a version from another cluster must be ignored");
        sender.send_replace(snapshot_with(2, 3, 6));
        assert_eq!(next_update().await, None);
        sender.send_replace(snapshot_with(3, 3, 7));
        assert_eq!(next_update().await, Some(7));
    }

    #[tokio::test]
    async fn open_streams_that_announce_nothing_count_as_old_clients() {
        let (_sender, topology) = watch::channel(snapshot_with(1, 3, 5));
        let service = Topology::new(topology, Subscribers::default());
        let open = async |key: &'static str, value: &str| {
            let mut request = Request::new(v1::WatchTopologyRequest::default());
            request.metadata_mut().insert(key, value.parse().unwrap());
            v1::topology_server::Topology::watch(&service, request).await.unwrap()
        };
        let counts = || (service.subscribers.count(), service.subscribers.old_clients());
        let (new, node) = (open(HEADER, CURRENT).await, open(NODE, "true").await);
        assert_eq!(counts(), (2, 0));
        let old = (open_stream(&service, 7, 0).await, open(HEADER, "").await);
        assert_eq!(counts(), (4, 2));
        drop((new, node));
        assert_eq!(counts(), (2, 2));
        drop(old);
        assert_eq!(counts(), (0, 0));
    }

    #[tokio::test]
    async fn each_stream_gets_the_policies_that_its_client_can_read() {
        let policy = Policy::new("api", Algorithm::FixedWindow { limit: 5, window: Micros(1_000_000) });
        let on_unavailable = OnUnavailable::Local { share_ppm: None };
        let mut spec = PolicySpec::from(Policy { id: PolicyId(1), on_unavailable, ..policy });
        spec.options.escrow = Some(Portion::Units(2));
        let snapshot = TopologySnapshot {
            topology: v1::TopologyUpdate::default(),
            policies: Arc::new(PolicySet { version: PolicyVersion(1), policies: vec![spec.policy.clone()] }),
            options: Arc::new([(spec.id, spec.options.clone())].into()),
        };
        let (_sender, topology) = watch::channel(Some(Arc::new(snapshot)));
        for (capabilities, expected) in
            [(Capabilities::current(), spec_to_wire(&spec)), (Capabilities::named([]), policy_to_wire(&spec))]
        {
            let (subscription, readable) =
                (Subscribers::default().subscribe(false, Scope::default()), Scope::default());
            let mut topology = topology.clone();
            topology.mark_changed();
            let watcher = Watcher { topology, known: None, capabilities, counted: None, readable, subscription };
            let set = watcher.next().await.unwrap().0.unwrap().policies.unwrap();
            assert_eq!(set.policies, [expected]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stale_node_answers_a_new_client_last() {
        let (_sender, topology) = watch::channel(snapshot_with(1, 3, 5));
        for (stale_ms, policy_version, expected_ms) in [(0, 0, 0), (30, 0, 30), (9_000, 0, 250), (9_000, 4, 0)] {
            let start = Instant::now();
            let service = Topology::new(topology.clone(), Subscribers::default())
                .with_freshness(move || start.elapsed().as_millis() >= stale_ms);
            let update = open_stream(&service, 7, policy_version).await.next().await.unwrap().unwrap();
            assert_eq!((start.elapsed().as_millis(), update.policies.unwrap().version), (expected_ms, 5));
        }
    }

    #[tokio::test]
    async fn node_in_no_cluster_rejects_the_stream() {
        let (_sender, topology) = watch::channel(None);
        let service = Topology::new(topology, Subscribers::default());
        let refused =
            v1::topology_server::Topology::watch(&service, Request::new(v1::WatchTopologyRequest::default())).await;
        assert_eq!(refused.err().unwrap().code(), tonic::Code::FailedPrecondition);
    }
}
