//! Decides when a cluster splits a shard by itself: when it has too few for all members to share the deciding, and before
//! a shard reaches a fixed limit. Shards cost CPU and cannot be merged, so it splits no more than that needs.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use quorate_core::ShardId;
use quorate_proto::v1;

use super::{CrashBackoff, Planner};
use crate::caps;
use crate::control::{ControlState, ShardInfo};

/// Returns the fewest shards with which every member can lead some, and none has to lead more than
/// [`caps::MAX_LEADER_LOAD_PERCENT`] of an even share. It is the current number if that suffices.
pub(crate) fn shards_needed(state: &ControlState) -> usize {
    shards_for(state.shards.iter().map(ShardInfo::weight).collect(), state.members().count())
}

fn shards_for(mut weights: Vec<u64>, nodes: usize) -> usize {
    loop {
        weights.sort_unstable_by_key(|weight| Reverse(*weight));
        if weights.is_empty() || weights.len() >= caps::SHARDS as usize || can_be_shared(&weights, nodes) {
            return weights.len();
        }
        weights[0] /= 2;
        weights.push(weights[0]);
    }
}

/// Deals the shards, widest first, to the node that has the least so far.
fn can_be_shared(weights: &[u64], nodes: usize) -> bool {
    let mut loads: BinaryHeap<Reverse<u64>> = vec![Reverse(0); nodes].into();
    for weight in weights {
        let Reverse(least) = loads.pop().unwrap_or_default();
        loads.push(Reverse(least + weight));
    }
    let (most, total) = (loads.iter().map(|load| load.0).max().unwrap_or_default(), weights.iter().sum::<u64>());
    weights.len() >= nodes && most * nodes as u64 * 100 <= total * caps::MAX_LEADER_LOAD_PERCENT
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
    let nearly_full = nearly_full.map(|shard| (shard, "it is close to the most that one shard can hold"));
    let widest = state.shards.iter().map(|shard| shard.weight().ilog2()).max();
    let is_short = for_members && shards_needed(state) > state.shards.len();
    let wide = state.shards.iter().filter(|shard| is_short && Some(shard.weight().ilog2()) == widest);
    let mut candidates = nearly_full.chain(wide.map(|shard| (shard, "the cluster has too few shards for its nodes")));
    candidates.find(|(shard, _)| can_split(state, status, shard)).map(|(shard, why)| (shard.id, why))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn three_shards_grow_only_as_far_as_the_nodes_need() {
        let needed = |nodes| shards_for(vec![(1 << 24) / 3; 3], nodes);
        assert_eq!([1, 2, 3, 4, 5, 6, 9, 12].map(needed), [3, 3, 3, 4, 7, 6, 15, 12]);
        assert_eq!([23, 45, 64].map(needed), [50, 102, 64]);
        assert!((1..=caps::NODES).all(|nodes| needed(nodes) >= nodes));
    }
}
