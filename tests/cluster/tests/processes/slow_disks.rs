//! Slow disks on all nodes make a cluster slow, but it warns, keeps its leaders, and replaces a killed one.
//!
//! The short form slows the disks of a running cluster. `QUORATE_LONG=1` also creates clusters on slow disks.

use std::future::ready;
use std::time::Duration;

use quorate_client::Client;
use quorate_client::admin::Admin;
use quorate_core::{NodeId, Term};
use quorate_tests::faults::faulty_node::Fault;
use quorate_tests::harness::Cluster;
use quorate_tests::harness::health::{gather, healthy, leader, wait_for_leaders};
use quorate_tests::harness::operator::{FEW_SHARDS, MANY_SHARDS, apply, init_cluster, yearly};
use quorate_tests::load::background::{CheckResult, LIMIT, Load, POLICY};
use quorate_tests::random::times;
use quorate_tests::wait::until;

const LOG_LINE: &str = "the disk is slow";
const CALLERS: usize = 8;
/// Client deadline, which outlasts an election on the slowest disks.
const DEADLINE: Duration = Duration::from_secs(30);

/// Returns the leader and the term of every group.
async fn leaders(admin: &Admin) -> Vec<(Option<NodeId>, Term)> {
    let status = admin.status().await.expect("the cluster reports its status");
    status.shards.iter().chain(&status.control).map(|group| (group.leader, group.term)).collect()
}

/// Checks that the cluster warns, keeps its leaders under load, and serves all checks although a leader is killed.
async fn assert_slow_but_available(mut cluster: Cluster, admin: &Admin) {
    let before = leaders(admin).await;
    let client = Client::builder().endpoints(cluster.endpoints()).deadline(DEADLINE).connect().await;
    let load = Load::closed_loop(&client.expect("the cluster is reached"), CALLERS);
    until("every node warns of its disk", || async {
        let nodes = admin.status().await.ok()?.nodes;
        nodes.iter().all(|node| node.warning_details.iter().any(|warning| warning.code == "disk_slow")).then_some(())
    })
    .await;
    let is_logged = || (0..3).all(|node| cluster.log(node).contains(LOG_LINE));
    until("every node logs the warning", || ready(is_logged().then_some(()))).await;
    // Each round takes a sync, so this spans a round of the rebalancer.
    load.answers(6 * CALLERS).await;
    assert_eq!(leaders(admin).await, before);

    let killed = leader(admin, &cluster).await;
    cluster.kill(killed);
    until("every group has a leader again", || async {
        leaders(admin).await.iter().all(|(leader, _)| leader.is_some()).then_some(())
    })
    .await;
    load.answers(2 * CALLERS).await;
    let checks = load.end().await;
    let failed = checks.iter().find(|check| matches!(check.said, CheckResult::Failed(..)));
    assert!(failed.is_none(), "{failed:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_on_slow_disks_warns_keeps_its_leaders_and_fails_over() {
    let mut cluster = Cluster::planned(3).faulty().started();
    let admin = init_cluster(cluster.endpoints(), Some(FEW_SHARDS)).await;
    apply(&admin, &yearly(POLICY, LIMIT)).await;
    gather(&admin).await;
    healthy(&admin).await;
    (0..3).for_each(|node| cluster.inject(node, Fault::SlowSync(Duration::from_millis(400))));
    assert_slow_but_available(cluster, &admin).await;

    for latency in [400, 1_000].map(Duration::from_millis).into_iter().take(times(0, 2) as usize) {
        let mut cluster = Cluster::planned(3).faulty();
        (0..3).for_each(|node| cluster.restart_with(node, Fault::SlowSync(latency)));
        until("a node in no cluster warns", || ready(cluster.log(0).contains(LOG_LINE).then_some(()))).await;
        let admin = init_cluster(cluster.endpoints(), Some(MANY_SHARDS)).await;
        apply(&admin, &yearly(POLICY, LIMIT)).await;
        wait_for_leaders(&admin).await;
        assert_slow_but_available(cluster, &admin).await;
    }
}
