use std::sync::atomic::{AtomicU64, Ordering};

use futures::StreamExt as _;
use quorate_core::{AlgorithmDef, Micros, OnUnavailable, PolicyDef, PolicyId, Portion};
use quorate_proto::convert::def_to_wire;
use tokio::time::timeout;

use super::*;

/// Returns a snapshot with an empty policy set of the given `version`.
fn snapshot_with(epoch: u64, live_clients: u64, version: u64) -> Option<Arc<TopologySnapshot>> {
    let cluster_id = vec![7; 16].into();
    let topology = v1::TopologyUpdate { epoch, cluster_id, live_clients, ..Default::default() };
    let policies = PolicyDefs::new(PolicyVersion(version), []);
    Some(Arc::new(TopologySnapshot { topology, policies }))
}

/// Opens a stream as a client that is counted by `cluster` and has `policy_version`. The cluster under test is 7.
async fn open_stream(
    service: &Topology,
    cluster: u8,
    policy_version: u64,
) -> <Topology as v1::topology_server::Topology>::WatchStream {
    let request =
        v1::WatchTopologyRequest { counted_by: vec![cluster; 16].into(), policy_version, ..Default::default() };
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
        (epoch > 0).then(|| TopologySnapshot { topology, policies: Default::default() })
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
    assert_eq!(service.subscribers.count_by_group().0, 2);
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
    assert_eq!(service.subscribers.count_by_group().0, 0);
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
async fn each_stream_gets_the_policies_that_its_client_can_read() {
    let window = AlgorithmDef::FixedWindow { limit: 5, window: Micros(1_000_000) };
    let mut policy = PolicyDef::new("api", window).with_id(PolicyId(1));
    (policy.on_unavailable, policy.escrow) = (OnUnavailable::Local { share_ppm: None }, Some(Portion::Units(2)));
    let policies = PolicyDefs::new(PolicyVersion(1), [policy.clone()]);
    let snapshot = TopologySnapshot { topology: v1::TopologyUpdate::default(), policies };
    let (_sender, topology) = watch::channel(Some(Arc::new(snapshot)));
    for (capabilities, expected) in
        [(Capabilities::current(), def_to_wire(&policy)), (Capabilities::named([]), def_to_wire(&policy.basic()))]
    {
        let (subscription, readable) = (Subscribers::default().subscribe(Scope::default()), Scope::default());
        let mut topology = topology.clone();
        topology.mark_changed();
        let watcher = Watcher {
            topology,
            known: None,
            accepts_differences: false,
            base: None,
            capabilities,
            counted: None,
            readable,
            subscription,
            sets: Arc::default(),
            pacer: Pacer::default(),
        };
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

#[tokio::test]
async fn client_that_accepts_differences_gets_only_the_changed_policies() {
    let snapshot = |version, limits: &[(u32, u64)]| {
        let policy = |&(id, limit): &(u32, u64)| {
            let window = AlgorithmDef::FixedWindow { limit, window: Micros(1_000_000) };
            PolicyDef::new(format!("p{id}"), window).with_id(PolicyId(id))
        };
        let policies = PolicyDefs::new(PolicyVersion(version), limits.iter().map(policy));
        let topology = v1::TopologyUpdate { cluster_id: vec![7; 16].into(), ..Default::default() };
        Some(Arc::new(TopologySnapshot { topology, policies }))
    };
    let ids = |set: v1::PolicySet| (set.version, Vec::from_iter(set.policies.iter().map(|policy| policy.id)));
    let (sender, topology) = watch::channel(snapshot(5, &[(1, 1), (2, 1), (3, 1)]));
    let service = Topology::new(topology, Subscribers::default());
    let request =
        v1::WatchTopologyRequest { counted_by: vec![7; 16].into(), policy_version: 5, accepts_differences: true };
    let mut new = v1::topology_server::Topology::watch(&service, Request::new(request)).await.unwrap().into_inner();
    let mut released = open_stream(&service, 7, 5).await;
    let first = new.next().await.unwrap().unwrap();
    assert_eq!((first.policies, first.policy_difference), (None, None));

    sender.send_replace(snapshot(7, &[(1, 1), (3, 2), (4, 1)]));
    let update = new.next().await.unwrap().unwrap();
    let v1::PolicyDifference { after, changed, removed, count } = update.policy_difference.unwrap();
    assert_eq!((update.policies, after, ids(changed.unwrap()), removed, count), (None, 5, (7, vec![3, 4]), vec![2], 3));
    let update = released.next().await.unwrap().unwrap();
    assert_eq!((ids(update.policies.unwrap()), update.policy_difference), ((7, vec![1, 3, 4]), None));
}
