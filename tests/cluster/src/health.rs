//! Whether a cluster is well again, as it says itself.

use quorate_cli::views::cluster::StatusView;
use quorate_cli::views::health::HealthView;
use quorate_client::admin::{Admin, ClusterStatus, ReplicaStatus, ShardStatus, Standing};
use quorate_core::NodeId;

use crate::wait::until_ok;
use crate::{Cluster, until};

/// Waits until `quorate cluster health` would have nothing to say.
pub async fn healthy(admin: &Admin) {
    until_ok("the cluster is healthy", || async {
        let status = admin.status().await.map_err(|error| error.to_string())?;
        let health = HealthView::from(&StatusView::from(status));
        let problems: Vec<String> = health.problems.into_iter().map(|one| one.problem).collect();
        if health.healthy { Ok(()) } else { Err(problems.join("; ")) }
    })
    .await;
}

/// Waits until every replica of every shard follows a leader.
pub async fn has_recovered(admin: &Admin) {
    until("every replica follows a leader", || async {
        let status = admin.status().await.ok()?;
        let led = |shard: &ShardStatus| shard.leader.is_some() && shard.replicas.len() == 3;
        (status.nodes.iter().all(|node| node.reachable) && status.shards.iter().all(led)).then_some(())
    })
    .await;
}

/// The node that leads most shards, once one leads any.
pub async fn leader(admin: &Admin, cluster: &Cluster) -> usize {
    let places = cluster.endpoints();
    until("a node leads", || async {
        let status = admin.status().await.ok()?;
        let most = status.nodes.iter().filter(|node| node.leads > 0).max_by_key(|node| node.leads)?;
        places.iter().position(|place| *place == most.address)
    })
    .await
}

/// Waits until all replicas of each shard have applied the same, and returns how the cluster is then.
///
/// # Panics
/// When two that have applied the same are not equal.
pub async fn agree(admin: &Admin) -> ClusterStatus {
    until("all replicas have applied the same and are equal", || async {
        let status = admin.status().await.ok()?;
        let equal = status.shards.iter().all(|shard| {
            let same = |pair: &[ReplicaStatus]| {
                if pair[0].applied_index == pair[1].applied_index {
                    assert_eq!(
                        pair[0].digest, pair[1].digest,
                        "replicas of {} differ at {}",
                        shard.id, pair[0].applied_index
                    );
                }
                pair[0].applied_index == pair[1].applied_index
            };
            shard.replicas.len() == 3 && shard.replicas.windows(2).all(same)
        });
        (equal && !status.shards.is_empty()).then_some(status)
    })
    .await
}

/// Waits until all replicas and leaderships are spread over the nodes at these places, and no other is known.
pub async fn spread(admin: &Admin, cluster: &Cluster, nodes: &[usize]) {
    let mut expected: Vec<String> = nodes.iter().map(|node| cluster.endpoints()[*node].clone()).collect();
    expected.sort();
    until("replicas and leaderships are spread", || async {
        let status = admin.status().await.ok()?;
        let mut known: Vec<String> = status.nodes.iter().map(|node| node.address.clone()).collect();
        known.sort();
        let held = |node: NodeId| {
            status.shards.iter().filter(|shard| shard.replicas.iter().any(|replica| replica.node == node)).count()
        };
        let level = |counts: Vec<usize>| counts.iter().max().zip(counts.iter().min()).is_some_and(|(a, b)| a - b < 2);
        let is_spread = known == expected
            && status.nodes.iter().all(|node| node.reachable && node.standing == Standing::Member)
            && status.shards.iter().all(|shard| shard.leader.is_some() && shard.moving_to.is_empty())
            && status.shards.iter().all(|shard| shard.replicas.len() == 3)
            && level(status.nodes.iter().map(|node| held(node.id)).collect())
            && level(status.nodes.iter().map(|node| node.leads as usize).collect());
        is_spread.then_some(())
    })
    .await;
}

/// The number of the newest node at that place, once it is a member.
pub async fn member(admin: &Admin, cluster: &Cluster, node: usize) -> NodeId {
    let address = cluster.endpoints()[node].clone();
    until("the node is a member", || async {
        let status = admin.status().await.ok()?;
        let there = status.nodes.iter().filter(|node| node.address == address && node.standing == Standing::Member);
        there.map(|node| node.id).max()
    })
    .await
}
