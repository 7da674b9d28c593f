//! Plans the moves that rebuild the replicas of lost nodes.
//!
//! A repair is an ordinary move that nobody watches, so it takes more care than a removal: only one replica is copied at
//! a time, and a shard rather stays short of a replica than any shard runs out of memory.

use std::cmp::Reverse;

use quorate_core::{Bounds, NodeId, ShardId};
use quorate_proto::v1;

use super::{CrashBackoff, Planner};
use crate::caps;
use crate::control::{ControlCommand, ControlState, ShardInfo};

/// Returns the capacity that a shard has under a placement.
type Capacity<'a> = &'a dyn Fn(&ControlState, ShardId) -> Option<Bounds>;

/// The move of one replica away from a lost node.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Move {
    pub(crate) shard: ShardId,
    pub(crate) from: NodeId,
    pub(crate) to: NodeId,
    /// The shard's replicas after the move.
    pub(crate) replicas: Vec<NodeId>,
}

/// A replica of a lost node that no node can take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Obstacle {
    pub(crate) shard: ShardId,
    pub(crate) lost: NodeId,
    /// Whether a node could take it with more memory.
    pub(crate) lacks_memory: bool,
}

/// The shards that have fewer replicas than they should, and that no further node can take.
#[derive(Debug, Default)]
pub(crate) struct Shortage {
    pub(crate) shards: Vec<ShardId>,
    /// Whether a node could take one of them with more memory.
    pub(crate) lacks_memory: bool,
}

/// The codes of the warnings of a node that can store nothing.
pub(crate) const DISK_HUNG: &str = "disk_hung";
pub(crate) const DISK_FULL: &str = "disk_full";
/// The code of the warning of a node that will soon be unable to store entries.
pub(crate) const DISK_NEARLY_FULL: &str = "disk_nearly_full";

/// Returns whether the node's replicas count toward no quorum.
pub(crate) fn is_down(node: &v1::NodeStatus) -> bool {
    !node.reachable || node.warning_details.iter().any(|warning| warning.code == DISK_HUNG)
}

pub(crate) fn shortage(state: &ControlState, status: &v1::ClusterStatusResponse) -> Shortage {
    let backoff = CrashBackoff::default();
    let planner = Planner::new(state, status, &backoff);
    let (mut shortage, wanted) = (Shortage::default(), state.wanted_replicas());
    for shard in state.shards.iter().filter(|shard| shard.replicas.len() < wanted) {
        if planner.least_loaded(shard, &shard.replicas, &shard.replicas).is_none() {
            shortage.shards.push(shard.id);
            shortage.lacks_memory |= !planner.candidates(&shard.replicas, &shard.replicas).is_empty();
        }
    }
    shortage
}

/// Returns the move to start now, if any. Fails if replicas wait for a repair, and none of them has a place to go.
pub(crate) fn next(
    state: &ControlState,
    status: &v1::ClusterStatusResponse,
    capacity: Capacity<'_>,
) -> Result<Option<Move>, Obstacle> {
    let backoff = CrashBackoff::default();
    let planner = Planner::new(state, status, &backoff);
    if state.lost.is_empty() || state.shards.iter().any(|shard| planner.is_copying(shard)) {
        return Ok(None);
    }
    let mut damaged: Vec<_> =
        state.shards.iter().filter_map(|shard| Some((shard, planner.lost_replica(shard)?))).collect();
    damaged.sort_by_key(|(shard, _)| Reverse(shard.replicas.iter().filter(|node| planner.is_down(**node)).count()));
    let mut first_obstacle = None;
    for (shard, lost) in damaged {
        match planner.rebuild(shard, lost, capacity) {
            Ok(planned) => return Ok(Some(planned)),
            Err(obstacle) => first_obstacle = first_obstacle.or(Some(obstacle)),
        }
    }
    first_obstacle.map_or(Ok(None), Err)
}

impl Planner<'_> {
    /// Returns whether a replica of a lost node is being rebuilt.
    pub(super) fn is_repairing(&self) -> bool {
        let leaves_lost_node = |shard: &&ShardInfo| shard.leaving.iter().any(|node| self.state.lost.contains(node));
        self.state.shards.iter().filter(leaves_lost_node).any(|shard| self.is_copying(shard))
    }

    /// Returns whether the shard is moving, and its move can go on.
    fn is_copying(&self, shard: &ShardInfo) -> bool {
        shard.moving && self.leader(shard.id).is_some() && !shard.replicas.iter().any(|node| self.stalls(shard, *node))
    }

    /// Returns whether the shard's move waits for `node`, which is down and has yet to become a voter.
    fn stalls(&self, shard: &ShardInfo, node: NodeId) -> bool {
        let votes = |leader: &v1::ReplicaStatus| leader.voters.iter().any(|set| set.nodes.contains(&node.0));
        self.is_down(node) && self.leading_replica(shard.id).is_some_and(|leader| !votes(leader))
    }

    pub(super) fn is_down(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_none_or(|status| is_down(status))
    }

    fn leading_replica(&self, shard: ShardId) -> Option<&v1::ReplicaStatus> {
        self.replica(shard, self.leader(shard)?)
    }

    /// Returns a lost node whose replica of the shard can be given to another now.
    fn lost_replica(&self, shard: &ShardInfo) -> Option<NodeId> {
        let mut lost =
            shard.replicas.iter().copied().filter(|node| self.state.lost.contains(node) && !self.is_leaving(*node));
        lost.find(|node| self.is_at_rest(shard) || (shard.moving && self.stalls(shard, *node)))
    }

    /// Selects the least loaded node that has the memory, among those that spread the shard best over the zones.
    fn rebuild(&self, shard: &ShardInfo, lost: NodeId, capacity: Capacity<'_>) -> Result<Move, Obstacle> {
        let others: Vec<NodeId> = shard.replicas.iter().copied().filter(|node| *node != lost).collect();
        let mut candidates = self.candidates(&shard.replicas, &others);
        if candidates.is_empty() {
            candidates = self.stand_ins(shard, lost, &others);
        }
        let best = candidates.first().map(|node| self.zone_peers(*node, &others));
        let in_best_zones = candidates.into_iter().filter(|node| Some(self.zone_peers(*node, &others)) == best);
        let mut moves = in_best_zones.map(|to| {
            let replicas = shard.replicas.iter().map(|node| if *node == lost { to } else { *node }).collect();
            Move { shard: shard.id, from: lost, to, replicas }
        });
        moves.find(|planned| self.has_memory_for(planned, capacity)).ok_or(Obstacle {
            shard: shard.id,
            lost,
            lacks_memory: best.is_some(),
        })
    }

    /// Returns whether all shards on the move's target keep some headroom, although they then share its memory.
    fn has_memory_for(&self, planned: &Move, capacity: Capacity<'_>) -> bool {
        let shard = self.state.shard(planned.shard);
        if let Some(fits) = shard.and_then(|shard| self.fits_pool(shard, planned.to, caps::REPAIR_USAGE_PERCENT)) {
            return fits;
        }
        let mut moved = self.state.clone();
        moved.apply(ControlCommand::PlaceShard(planned.shard, planned.replicas.clone()));
        moved.shards_of(planned.to).all(|shard| {
            let Some((before, after)) = capacity(self.state, shard.id).zip(capacity(&moved, shard.id)) else {
                return false;
            };
            let fits = |percent: u32, before: u64, after: u64| {
                after >= before || u64::from(percent) * before <= caps::REPAIR_USAGE_PERCENT * after
            };
            shard.holders().filter_map(|node| self.replica(shard.id, node)).all(|replica| {
                fits(replica.keys_percent, before.keys, after.keys)
                    && fits(replica.sliding_logs_percent, before.log_bytes, after.log_bytes)
                    && fits(replica.idempotency_percent, before.session_bytes, after.session_bytes)
            })
        })
    }
}
