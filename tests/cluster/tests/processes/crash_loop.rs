//! A node that keeps crashing waits longer and longer for its leaderships, and an orderly restart counts as no crash.

use std::time::Duration;

use quorate_client::admin::Admin;
use quorate_proto::v1::{self, admin_client::AdminClient};
use quorate_tests::harness::Cluster;
use quorate_tests::harness::health::{healthy, member};
use quorate_tests::harness::operator::{FEW_SHARDS, init_cluster};
use quorate_tests::wait::until;

use crate::restarts::TIMINGS;

/// Returns the status of the cluster, or `None` if the process `node` does not answer.
async fn status(cluster: &Cluster, node: usize) -> Option<v1::ClusterStatusResponse> {
    let mut admin = AdminClient::connect(format!("http://{}", cluster.endpoints()[node])).await.ok()?;
    Some(admin.cluster_status(v1::ClusterStatusRequest {}).await.ok()?.into_inner())
}

/// Waits until the status of the process `node` satisfies `condition`, and returns it.
async fn node_status(cluster: &Cluster, node: usize, condition: fn(&v1::NodeStatus) -> bool) -> v1::NodeStatus {
    let address = &cluster.endpoints()[node];
    until("the node has the expected status", || async {
        let mut nodes = status(cluster, node).await?.nodes.into_iter();
        nodes.find(|one| one.address == *address && one.reachable && one.id != 0 && condition(one))
    })
    .await
}

/// Kills the node, and starts it again once others lead its shards.
async fn crash(cluster: &mut Cluster, admin: &Admin, node: usize) {
    let id = member(admin, cluster, node).await;
    cluster.kill(node);
    until("other nodes lead every shard", || async {
        let shards = admin.status().await.ok()?.shards;
        shards.iter().all(|shard| shard.leader.is_some_and(|leader| leader != id)).then_some(())
    })
    .await;
    cluster.restart(node);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn second_crash_delays_the_leaderships_and_an_orderly_restart_is_no_crash() {
    // Only spread leaderships return to a node.
    let mut cluster = Cluster::planned(3).with_flags(&TIMINGS).with_spread_leaders().started();
    let admin = init_cluster(cluster.endpoints(), Some(FEW_SHARDS)).await;
    healthy(&admin).await;
    // The control group's leader counts the crashes, so it keeps running.
    let control = status(&cluster, 0).await.and_then(|status| status.control).expect("the control group's status");
    let node = usize::from(member(&admin, &cluster, 0).await.0 == control.leader);
    let leads = |status: &v1::NodeStatus| status.leads > 0;

    assert_eq!(node_status(&cluster, node, leads).await.crash_id, None);
    assert!(cluster.stopped(node).await, "the node did not shut down cleanly: {}", cluster.log(node));
    cluster.restart(node);
    assert_eq!(node_status(&cluster, node, leads).await.crash_id, None, "it handed over its leaderships");

    crash(&mut cluster, &admin, node).await;
    let first = node_status(&cluster, node, leads).await;
    crash(&mut cluster, &admin, node).await;
    let second = node_status(&cluster, node, leads).await;
    assert!(first.crash_id.is_some() && second.crash_id.is_some() && first.crash_id != second.crash_id);
    assert!(
        Duration::from_micros(second.uptime_us) >= 2 * quorate_node::internals::caps::LEADER_MIN_UPTIME,
        "{second:?}"
    );
    let warnings = (0..cluster.len()).map(|node| cluster.log(node).matches("a node keeps crashing").count());
    assert_eq!(warnings.sum::<usize>(), 1);
}
