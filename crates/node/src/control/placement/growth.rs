//! Decides when a cluster splits a shard by itself: when it has too few for all members to share the deciding, and when
//! a shard grows large. Shards cost CPU and cannot be merged, so it splits no more than that needs.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap};

use quorate_core::{NodeId, ShardId};
use quorate_proto::v1;

use super::{CrashBackoff, Planner};
use crate::caps;
use crate::control::{ControlState, ShardInfo};

/// Returns the fewest shards with which every member can lead some, and none has to lead more than
/// [`caps::MAX_LEADER_LOAD_PERCENT`] of an even share. It is the current number if that suffices.
pub(crate) fn shards_needed(state: &ControlState) -> usize {
    shards_for(state.shards.iter().map(ShardInfo::weight).collect(), state.live_members().count())
}

fn shards_for(mut weights: Vec<u64>, nodes: usize) -> usize {
    let even = weights.iter().sum::<u64>() / nodes.max(1) as u64;
    loop {
        weights.sort_unstable_by_key(|weight| Reverse(*weight));
        if weights.is_empty() || weights.len() >= caps::SHARDS as usize || can_be_shared(&weights, nodes, even) {
            return weights.len();
        }
        weights[0] /= 2;
        weights.push(weights[0]);
    }
}

/// Returns whether a node that leads `load` is close enough to an `even` share.
pub(super) fn is_acceptable(load: u64, even: u64) -> bool {
    load * 100 <= even * caps::MAX_LEADER_LOAD_PERCENT
}

/// Deals the shards, widest first, to the node that has the least so far.
fn can_be_shared(weights: &[u64], nodes: usize, even: u64) -> bool {
    let mut loads: BinaryHeap<Reverse<u64>> = vec![Reverse(0); nodes].into();
    for weight in weights {
        let Reverse(least) = loads.pop().unwrap_or_default();
        loads.push(Reverse(least + weight));
    }
    weights.len() >= nodes && loads.iter().all(|Reverse(load)| is_acceptable(*load, even))
}

/// Returns the widest shard of a set of nodes that share shards only with each other, and cannot share the deciding of
/// those evenly enough without a split. Leaderships never leave such a set.
fn widest_of_uneven_island(state: &ControlState) -> Option<&ShardInfo> {
    let even = state.shards.iter().map(ShardInfo::weight).sum::<u64>() / state.live_members().count().max(1) as u64;
    let mut islands: Vec<(BTreeSet<NodeId>, Vec<&ShardInfo>)> = Vec::new();
    for shard in &state.shards {
        let (mut nodes, mut shards) = (BTreeSet::from_iter(shard.replicas.iter().copied()), vec![shard]);
        for island in islands.extract_if(.., |(others, _)| shard.replicas.iter().any(|node| others.contains(node))) {
            nodes.extend(island.0);
            shards.extend(island.1);
        }
        islands.push((nodes, shards));
    }
    islands.into_iter().find_map(|(nodes, mut shards)| {
        shards.sort_by_key(|shard| Reverse(shard.weight()));
        let weights: Vec<u64> = shards.iter().map(|shard| shard.weight()).collect();
        // No split helps an island that holds too much of the ring, as its zones can force it to.
        let can_split_help = weights.iter().sum::<u64>() / nodes.len().max(1) as u64 <= even + even / 8;
        (can_split_help && !can_be_shared(&weights, nodes.len(), even)).then(|| shards[0])
    })
}

/// Returns whether a split of `shard` would finish at once: it is at rest, and all its replicas are up and current.
pub(crate) fn can_split(state: &ControlState, status: &v1::ClusterStatusResponse, shard: &ShardInfo) -> bool {
    let backoff = CrashBackoff::default();
    let planner = Planner::new(state, status, &backoff);
    planner.is_at_rest(shard) && planner.is_fully_healthy(shard, None)
}

/// Returns the shard to split now and the reason, if there is one. The number of members counts only `for_members`.
pub(crate) fn next_split(
    state: &ControlState,
    status: &v1::ClusterStatusResponse,
    for_members: bool,
) -> Option<(ShardId, &'static str)> {
    if state.splits.pending.is_some() || state.shards.len() >= caps::SHARDS as usize {
        return None;
    }
    let is_nearly_full = |shard: &ShardInfo| {
        let replicas = status.shards.iter().filter(|found| found.id == shard.id.0).flat_map(|found| &found.replicas);
        replicas.filter(|replica| replica.node == replica.leader).any(|leader| leader.needs_split)
    };
    let nearly_full = state.shards.iter().filter(|shard| is_nearly_full(shard));
    let nearly_full = nearly_full.map(|shard| (shard, "it is close to the most that one shard should hold"));
    let widest = state.shards.iter().map(|shard| shard.weight().ilog2()).max();
    let is_short = for_members && shards_needed(state) > state.shards.len();
    let wide = state.shards.iter().filter(|shard| is_short && Some(shard.weight().ilog2()) == widest);
    let is_placed = || {
        let backoff = CrashBackoff::default();
        let planner = Planner::new(state, status, &backoff);
        state.live_members().all(|node| planner.is_healthy(node.id))
            && state.shards.iter().all(|shard| can_split(state, status, shard))
            && planner.placement().is_none()
    };
    let wide = wide.chain(widest_of_uneven_island(state).filter(|_| for_members && !is_short && is_placed()));
    let mut candidates = nearly_full.chain(wide.map(|shard| (shard, "the cluster has too few shards for its nodes")));
    candidates.find(|(shard, _)| can_split(state, status, shard)).map(|(shard, why)| (shard.id, why))
}

/// Returns the advice for a saturated `node` with `threads`, if further shards could use idle threads or nodes. The cluster never
/// splits for load by itself, because that cannot be undone.
pub(crate) fn advice(state: &ControlState, node: &v1::NodeStatus, threads: usize) -> Option<v1::NodeProblem> {
    let leads = node.replicas.iter().any(|replica| replica.shard != 0 && replica.leader == node.id);
    let useful = state.live_members().count().max(threads);
    (leads && node.load_percent >= caps::SATURATED_PERCENT && state.shards.len() < useful).then(|| {
        v1::NodeProblem::new(
            "too_few_shards",
            format!("it is {}% busy, and the cluster has too few shards to share that load", node.load_percent),
            &format!("if that lasts, run `quorate cluster reshard --shards {useful}`, which cannot be undone"),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_shard_grows_only_as_far_as_the_nodes_need() {
        assert_eq!([4, 5, 6, 9, 12].map(|nodes| shards_for(vec![1 << 24], nodes)), [4, 5, 10, 9, 20]);
    }

    #[test]
    fn three_shards_grow_only_as_far_as_the_nodes_need() {
        let needed = |nodes| shards_for(vec![(1 << 24) / 3; 3], nodes);
        assert_eq!([1, 2, 3, 4, 5, 6, 9, 12].map(needed), [3, 3, 3, 4, 7, 6, 15, 12]);
        assert_eq!([23, 45, 64].map(needed), [50, 102, 64]);
        assert!((1..=caps::NODES).all(|nodes| needed(nodes) >= nodes));
    }
}
