//! Waits until a cluster has finished the splits, moves and leadership transfers that new nodes cause.
//!
//! The status does not show what the rebalancer is going to do. So a cluster counts as settled once nothing holds the
//! rebalancer back, and it has changed nothing for several rounds.

use std::time::Duration;

use quorate_client::admin::{Admin, ClusterStatus, MembershipState, NodeStatus, ShardStatus};
use quorate_core::{NodeId, ShardId, Term};
use quorate_node::internals::caps::{LEADER_MIN_UPTIME, REBALANCE_INTERVAL};
use tokio::time::{Instant, sleep};

use crate::quorate::client_error;

/// Interval between status requests, which use some of the nodes' quota.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time without a change after which the cluster counts as settled. It covers two rounds of the rebalancer.
const STABLE_DURATION: Duration = Duration::from_secs(2 * REBALANCE_INTERVAL.as_secs() + 1);
/// The nodes' private `SPLIT_SETTLE_DELAY`: the control group's leader starts no split until it has seen the same
/// number of members for this long.
const SPLIT_DELAY: Duration = Duration::from_secs(15);

/// The leader, term and nodes of a shard.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Placement {
    shard: ShardId,
    leader: Option<NodeId>,
    term: Term,
    nodes: Vec<NodeId>,
}

/// Returns the placement of every shard.
pub(super) fn placements(status: &ClusterStatus) -> Vec<Placement> {
    let placement = |shard: &ShardStatus| {
        let mut nodes: Vec<NodeId> = shard.replicas.iter().map(|replica| replica.node).collect();
        nodes.sort_unstable();
        Placement { shard: shard.id, leader: shard.leader, term: shard.term, nodes }
    };
    status.shards.iter().map(placement).collect()
}

/// Waits until the cluster has settled with `nodes` members, and returns the time of its last change.
pub(super) async fn wait(admin: &Admin, nodes: usize, has_grown: bool, timeout: Duration) -> Result<Instant, String> {
    let began = Instant::now();
    let (mut placed, mut changed_at) = (Vec::new(), began);
    let (mut control, mut control_changed_at) = (None, began);
    let mut reason = "it has only just started".to_owned();
    loop {
        let status = admin.status().await.map_err(client_error);
        let now = Instant::now();
        if let Ok(status) = &status {
            let members = status.nodes.iter().filter(|node| node.standing == MembershipState::Member).count();
            let seen = Some((members, status.control.as_ref().and_then(|group| group.leader)));
            if seen != control {
                (control, control_changed_at) = (seen, now);
            }
        }
        match status.and_then(|status| placements_at_rest(&status, nodes)) {
            Err(problem) => (reason, changed_at) = (problem, now),
            Ok(seen) if seen != placed => {
                (placed, changed_at) = (seen, now);
                reason = "leaders or replicas were still changing".to_owned();
            }
            Ok(_) if now < changed_at + STABLE_DURATION => {}
            Ok(_) if has_grown && now < control_changed_at + SPLIT_DELAY + STABLE_DURATION => {
                reason = "automatic splits could still start".to_owned();
            }
            Ok(_) => return Ok(changed_at),
        }
        if began.elapsed() > timeout {
            return Err(format!(
                "the cluster of {nodes} nodes did not settle within {} s: {reason}; raise --timeout or --cpu-percent",
                timeout.as_secs()
            ));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the placements if the cluster is at rest with `nodes` members, and otherwise the reason why it is not.
fn placements_at_rest(status: &ClusterStatus, nodes: usize) -> Result<Vec<Placement>, String> {
    if status.nodes.len() != nodes {
        return Err(format!("it has {} nodes", status.nodes.len()));
    }
    status.nodes.iter().try_for_each(ensure_node_is_ready)?;
    for shard in status.control.iter().chain(&status.shards) {
        if shard.leader.is_none() {
            return Err(format!("shard {} has no leader", shard.id.0));
        }
        if shard.splitting_into.is_some() || !shard.moving_to.is_empty() {
            return Err(format!("shard {} is splitting or moving", shard.id.0));
        }
    }
    if status.shards.len() < nodes {
        return Err(format!("it has only {} shards", status.shards.len()));
    }
    Ok(placements(status))
}

/// Fails if the rebalancer would give the node no replica or no leadership.
fn ensure_node_is_ready(node: &NodeStatus) -> Result<(), String> {
    let id = node.id;
    if !node.reachable {
        return Err(format!("{id} is unreachable ({})", node.problem));
    }
    if node.standing != MembershipState::Member || node.uptime < LEADER_MIN_UPTIME {
        return Err(format!("{id} is still joining"));
    }
    let slow_disk = node.advice_details.iter().find(|advice| advice.code == "disk_slow");
    match node.warnings.first().or(slow_disk.map(|advice| &advice.summary)) {
        Some(problem) => Err(format!("{id} has a problem ({problem})")),
        None => Ok(()),
    }
}
