//! A cluster rebuilds the replicas of lost nodes without an operator, and leaves those of restarting nodes alone.

use std::time::Duration;

use quorate_client::Client;
use quorate_client::admin::{Admin, AuditQuery};
use quorate_core::NodeId;
use quorate_tests::harness::Cluster;
use quorate_tests::harness::health::{agree, healthy, member, spread};
use quorate_tests::harness::operator::{apply, yearly};
use quorate_tests::load::background::{LIMIT, Load, POLICY, verify_limits};
use quorate_tests::wait::until;

/// Waits until `lost` has neither a shard nor a vote, and every shard has a leader and three working replicas.
async fn repaired(admin: &Admin, lost: NodeId) {
    until("the lost node's replicas are rebuilt", || async {
        let status = admin.status().await.ok()?;
        let votes = status.control?.replicas.iter().any(|replica| replica.node == lost && replica.voter);
        let is_whole = status.shards.iter().all(|shard| {
            shard.leader.is_some()
                && shard.replicas.len() == 3
                && shard.replicas.iter().all(|replica| replica.node != lost && replica.voter)
        });
        (is_whole && !votes).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn five_nodes_under_load_lose_two_in_turn_and_a_rolling_restart_moves_nothing() {
    let mut cluster = Cluster::start_with(5, &["--repair-after-ms=8000"]);
    let admin = cluster.init(Some(5)).await;
    apply(&admin, &yearly(POLICY, LIMIT)).await;
    let client = Client::builder().endpoints(cluster.endpoints()).deadline(Duration::from_secs(30));
    let client = client.connect().await.expect("the cluster is reached");
    let load = Load::start(&client, 50);

    healthy(&admin).await;
    let epoch = admin.status().await.expect("a status").epoch;
    for node in 0..5 {
        assert!(cluster.stopped(node).await);
        cluster.restart(node);
        healthy(&admin).await;
    }
    assert_eq!(admin.status().await.expect("a status").epoch, epoch, "a restart must not change the placement");

    let lost = [member(&admin, &cluster, 0).await, member(&admin, &cluster, 1).await];
    for (node, id) in lost.into_iter().enumerate() {
        cluster.kill(node);
        repaired(&admin, id).await;
    }
    // Every group has three voters among the three that are left, so it survives one more failure.
    cluster.kill(2);
    load.answers(100).await;
    assert_eq!(verify_limits(&client, &load.end().await).await, Ok(()));

    (0..3).for_each(|node| cluster.restart(node));
    spread(&admin, &cluster, &[0, 1, 2, 3, 4]).await;
    agree(&admin).await;
    let log = admin.audit(AuditQuery::default()).await.expect("the audit log");
    for id in lost {
        let actions = log.iter().rev().filter(|entry| entry.target == id.to_string()).map(|entry| &*entry.action);
        assert_eq!(Vec::from_iter(actions), ["node.lost", "node.return"]);
    }
}
