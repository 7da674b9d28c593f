//! Finds the reason why a node's removal cannot make progress.

use quorate_client::admin::MembershipState;

use super::node_messages::{first_warning, warns_only_of_links};
use super::wording::node_names;
use crate::views::cluster::{NodeView, ShardView, StatusView};
use crate::views::health::Problem;

/// Returns the problem that keeps the replicas on `node` from moving to other nodes, or `None` if the cluster can move
/// them without help.
pub(crate) fn removal_blocker(status: &StatusView, node: u64) -> Option<Problem> {
    let shards: Vec<&ShardView> = status.shards_on(node).collect();
    if shards.is_empty() {
        return None;
    }
    if status.control.as_ref().is_some_and(|control| control.leader == 0) {
        return Some(blocked(
            "the control group has no leader, so it cannot approve replica moves",
            "bring back a majority of its replicas",
        ));
    }
    if shards.iter().all(|shard| shard.leader == 0) {
        return Some(blocked(
            "its shards have no leader and cannot move without one",
            "bring back the other nodes that hold them",
        ));
    }
    stalled_move(status, node, &shards).or_else(|| no_destination(status, node, &shards))
}

fn blocked(problem: impl Into<String>, remedy: impl Into<String>) -> Problem {
    Problem::new("removal_blocked", problem, remedy)
}

/// Returns a problem if one of `shards`, which are on `node`, is moving to another node that is unreachable.
fn stalled_move(status: &StatusView, node: u64, shards: &[&ShardView]) -> Option<Problem> {
    let down = status.unreachable();
    // A destination that is already a voter has caught up, so the move does not wait for it.
    let is_voter =
        |shard: &ShardView, to: u64| shard.replicas.iter().any(|replica| replica.node == to && replica.voter);
    let unreachable_destination = |shard: &ShardView| {
        shard.moving_to.iter().copied().find(|to| *to != node && down.contains(to) && !is_voter(shard, *to))
    };
    let (shard, to) = shards.iter().find_map(|shard| Some((shard, unreachable_destination(shard)?)))?;
    let problem = format!("{} is moving to {}, but n{to} is unreachable", shard.title(), node_names(&shard.moving_to));
    let remedy = match status.is_leaving(to) {
        true => format!("start n{to}, or start another node with --join"),
        false => format!("start n{to}; if it is permanently lost, remove it too: quorate node remove n{to}"),
    };
    Some(blocked(problem, remedy))
}

/// Returns a problem if none of `shards`, which are on `node`, is moving and no other node is ready to receive one.
fn no_destination(status: &StatusView, node: u64, shards: &[&ShardView]) -> Option<Problem> {
    let could_receive = |other: &NodeView, shard: &ShardView| {
        let has_replica = shard.replicas.iter().any(|replica| replica.node == other.id);
        other.id != node && other.standing != MembershipState::Leaving && !has_replica
    };
    let candidates: Vec<&NodeView> =
        status.nodes.iter().filter(|other| shards.iter().any(|shard| could_receive(other, shard))).collect();
    // The cluster moves no replicas to a node that has a warning, unless it is of links and they come from a dead node.
    let is_dead = status.unreachable().contains(&node);
    let is_fit = |other: &NodeView| other.warnings.is_empty() || (is_dead && warns_only_of_links(other));
    let is_ready = |other: &&NodeView| other.reachable && other.standing == MembershipState::Member && is_fit(other);
    if shards.iter().any(|shard| !shard.moving_to.is_empty()) || candidates.iter().any(is_ready) {
        return None;
    }
    if candidates.is_empty() && shards.iter().all(|shard| can_spare_replica(shard)) {
        return None;
    }
    Some(match candidates.first() {
        Some(candidate) if candidate.standing == MembershipState::Joining => blocked(
            format!("n{} could receive the replicas but has not finished joining", candidate.id),
            "wait a moment; if it is not running, start it",
        ),
        Some(candidate) => match first_warning(candidate) {
            Some(warning) => blocked(
                format!("n{} cannot receive replicas while it has a warning ({warning})", candidate.id),
                "resolve the warning, or start another node with --join",
            ),
            None => blocked(
                format!("n{} could receive the replicas but is unreachable", candidate.id),
                "start it, or start another node with --join",
            ),
        },
        None => {
            let which = if shards.len() == 1 { "this shard" } else { "these shards" };
            blocked(format!("every other node already has a replica of {which}"), "start another node with --join")
        }
    })
}

/// Returns whether the shard tolerates as many failures with one replica fewer.
fn can_spare_replica(shard: &ShardView) -> bool {
    shard.replicas.len().is_multiple_of(2)
}
