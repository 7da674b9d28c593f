//! Determines whether a group has a quorum. Throughout, `down` holds the IDs of the nodes to count as unavailable.

use std::collections::BTreeSet;

use crate::views::cluster::{ReplicaView, ShardView, StatusView};

/// Returns true if the replica has no problem and its node is not down.
pub(super) fn is_up(replica: &ReplicaView, down: &BTreeSet<u64>) -> bool {
    replica.problem.is_empty() && !down.contains(&replica.node)
}

/// Returns true if the replica is the destination of a move and has not started yet, though its node is up. That is
/// normal, so such a replica counts neither as failed nor as a voter.
pub(super) fn is_pending(group: &ShardView, replica: &ReplicaView, down: &BTreeSet<u64>) -> bool {
    group.moving_to.contains(&replica.node) && replica.term == 0 && !down.contains(&replica.node)
}

/// Returns the number of the group's voters that are up, and the total number of its voters.
pub(super) fn count_voters(group: &ShardView, down: &BTreeSet<u64>) -> (usize, usize) {
    let voters = group.replicas.iter().filter(|replica| replica.voter && !is_pending(group, replica, down));
    voters.fold((0, 0), |(up, total), replica| (up + usize::from(is_up(replica, down)), total + 1))
}

/// Returns true if a majority of the group's voters is up.
pub(super) fn has_quorum(group: &ShardView, down: &BTreeSet<u64>) -> bool {
    let (up, total) = count_voters(group, down);
    up * 2 > total
}

/// Returns the node IDs of the voters that the group's leader reports as lagging.
pub(super) fn lagging_voters(group: &ShardView) -> impl Iterator<Item = u64> {
    let leader = group.replicas.iter().find(|replica| replica.node == group.leader);
    leader.into_iter().flat_map(|leader| leader.lagging.iter().copied())
}

/// Returns the groups on `node` that would have no quorum if it stopped. Nodes that are shutting down and voters that
/// are lagging do not count toward the quorum.
pub(crate) fn groups_needing(status: &StatusView, node: u64) -> Vec<&ShardView> {
    let stopping = status.nodes.iter().filter(|other| other.stops).map(|other| other.id);
    let down: BTreeSet<u64> = status.unreachable().into_iter().chain(stopping).chain([node]).collect();
    let needs_node = |group: &&ShardView| {
        let down: BTreeSet<u64> = down.iter().copied().chain(lagging_voters(group)).collect();
        let is_on_node = group.replicas.iter().any(|replica| replica.node == node);
        is_on_node && !has_quorum(group, &down)
    };
    status.groups().filter(needs_node).collect()
}
