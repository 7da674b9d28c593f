//! The leader answers repeated denials and peeks without writing to the Raft log.

use std::time::Duration;

use quorate_client::admin::ClusterStatus;
use quorate_client::{Client, limit};
use quorate_tests::harness::Cluster;
use quorate_tests::harness::health::leader;
use quorate_tests::harness::operator::{apply, init_cluster, wait_for_policies, yearly};
use quorate_tests::wait::until;

/// Returns the applied index of each replica of the only shard.
fn applied(status: &ClusterStatus) -> Vec<quorate_client::Index> {
    status.shards.iter().flat_map(|shard| shard.replicas.iter().map(|replica| replica.applied_index)).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn denials_and_peeks_write_nothing_to_the_log() {
    let mut cluster = Cluster::start(3);
    let admin = init_cluster(cluster.endpoints(), Some(1)).await;
    apply(&admin, &yearly("yearly", 10)).await;
    let client = Client::builder()
        .endpoints(cluster.endpoints())
        .deadline(Duration::from_secs(60))
        .remember_denials(Duration::ZERO)
        .connect()
        .await
        .expect("the cluster can be reached");
    wait_for_policies(&client).await;

    let granted = client.check("yearly", "alice").cost(10).await.expect("a decision");
    assert!(granted.allowed && granted.receipt.is_logged());
    // The first denial marks the key as exhausted. After that, the leader denies from its own state while its leader
    // lease holds.
    until("a denial is answered without the log", || async {
        let denied = client.check("yearly", "alice").await.expect("a decision");
        assert!(!denied.allowed && denied.retry_after.is_some());
        (!denied.receipt.is_logged()).then_some(())
    })
    .await;

    // On a busy machine the leader lease can lapse, and denials then correctly go through the log. So retry until one
    // whole flood has avoided the log.
    until("a whole flood is denied without log entries", || async {
        let before = admin.status().await.ok()?;
        for decision in client.check_many((0..2_000).map(|_| limit("yearly", "alice"))).await {
            assert!(!decision.expect("a decision").allowed);
        }
        let after = admin.status().await.ok()?;
        let (before, after) = (applied(&before), applied(&after));
        (before.len() == 3 && before == after).then_some(())
    })
    .await;
    let others = client.check("yearly", "bob").await.expect("a decision");
    assert!(others.allowed && others.receipt.is_logged());

    let peeked = until("a peek is answered without the log", || async {
        Some(client.peek("yearly", "bob").cost(0).await.expect("a decision"))
            .filter(|peeked| !peeked.receipt.is_logged())
    })
    .await;
    assert_eq!(peeked.remaining, 9);
    // The leader lease still holds for a moment, but a peek does not rest on it.
    let leader = leader(&admin, &cluster).await;
    (0..3).filter(|node| *node != leader).for_each(|node| cluster.kill(node));
    assert!(client.peek("yearly", "bob").deadline(Duration::from_millis(200)).await.is_err());
}
