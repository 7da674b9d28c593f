//! Waits for a cluster to reach a given state, according to its own status reports.

use quorate_cli::internals::health_problems;
use quorate_client::admin::{Admin, ClusterStatus, MembershipState, ReplicaStatus, ShardStatus};
use quorate_core::NodeId;

use crate::harness::Cluster;
use crate::wait::until;
use crate::wait::until_ok;

/// Waits until `quorate cluster health` would report no problem.
pub async fn healthy(admin: &Admin) {
    until_ok("the cluster is healthy", || async {
        let status = admin.status().await.map_err(|error| error.to_string())?;
        let problems: Vec<String> = health_problems(status).into_iter().map(|(_, text)| text).collect();
        if problems.is_empty() { Ok(()) } else { Err(problems.join("; ")) }
    })
    .await;
}

/// Waits until all nodes are reachable and every shard has a leader and three replicas.
pub async fn wait_for_leaders(admin: &Admin) {
    until("every replica follows a leader", || async {
        let status = admin.status().await.ok()?;
        let led = |shard: &ShardStatus| shard.leader.is_some() && shard.replicas.len() == 3;
        (status.nodes.iter().all(|node| node.reachable) && status.shards.iter().all(led)).then_some(())
    })
    .await;
}

/// Waits until some node leads a shard, and returns the node that leads the most.
pub async fn leader(admin: &Admin, cluster: &Cluster) -> usize {
    let places = cluster.endpoints();
    until("a node leads", || async {
        let status = admin.status().await.ok()?;
        let most = status.nodes.iter().filter(|node| node.leads > 0).max_by_key(|node| node.leads)?;
        places.iter().position(|place| *place == most.address)
    })
    .await
}

/// Waits until the replicas of each shard have applied the same index, and returns the cluster's status.
///
/// # Panics
/// Panics if two replicas at the same index have different digests.
pub async fn agree(admin: &Admin) -> ClusterStatus {
    until("all replicas have the same applied index and digest", || async {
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

/// Waits until `nodes` are the only members, and replicas and leaders are spread evenly over them. Without
/// `spread_leaders`, one of three nodes may lead all shards instead, which depends on the load that they have had.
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
        let may_gather = !cluster.spreads_leaders() && nodes.len() == 3;
        let is_gathered = status.nodes.iter().any(|node| node.leads as usize == status.shards.len());
        let is_spread = known == expected
            && status.nodes.iter().all(|node| node.reachable && node.standing == MembershipState::Member)
            && status.shards.iter().all(|shard| shard.leader.is_some() && shard.moving_to.is_empty())
            && status.shards.iter().all(|shard| shard.replicas.len() == 3)
            && level(status.nodes.iter().map(|node| held(node.id)).collect())
            && ((may_gather && is_gathered) || level(status.nodes.iter().map(|node| node.leads as usize).collect()));
        is_spread.then_some(())
    })
    .await;
}

/// Moves all shards' leaders to one node, as the rebalancer of a new cluster of three would a few seconds later.
pub async fn gather(admin: &Admin) {
    until("one node leads all shards", || async {
        let status = admin.status().await.ok()?;
        let host = status.nodes.iter().max_by_key(|node| node.leads)?.id;
        let elsewhere = Vec::from_iter(status.shards.iter().filter(|shard| shard.leader != Some(host)));
        for shard in &elsewhere {
            admin.transfer_leader(shard.id, host).await.ok()?;
        }
        elsewhere.is_empty().then_some(())
    })
    .await;
}

/// Waits until the process `node` is a member, and returns its node ID: the newest, if its address had several.
pub async fn member(admin: &Admin, cluster: &Cluster, node: usize) -> NodeId {
    let address = cluster.endpoints()[node].clone();
    until("the node is a member", || async {
        let status = admin.status().await.ok()?;
        let there =
            status.nodes.iter().filter(|node| node.address == address && node.standing == MembershipState::Member);
        there.map(|node| node.id).max()
    })
    .await
}
