//! Tests whether the nodes that would take over replicas have the memory for their present state.

use quorate_core::{NodeId, ShardId};
use quorate_proto::v1;

use super::{CrashBackoff, Planner};
use crate::caps;
use crate::control::{ControlCommand, ControlState, ShardInfo};

/// A node that has too little memory for a replica that it would get.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0} has too little memory for the state that it would hold, so new keys would be refused; restart it with a larger \
     `memory.state_bytes`, or add another node first"
)]
pub(crate) struct TooSmall(pub(crate) NodeId);

/// Fails if one of the moves that empty `leaving` would give a node more than fits. `leaving` is leaving in `state`.
pub(crate) fn ensure_removal_fits(
    state: &ControlState,
    status: &v1::ClusterStatusResponse,
    leaving: NodeId,
) -> Result<(), TooSmall> {
    let (status, backoff, mut moved) = (without_evictable(status), CrashBackoff::default(), state.clone());
    for shard in state.shards.iter().filter(|shard| shard.replicas.contains(&leaving)) {
        let planner = Planner::new(&moved, &status, &backoff);
        let Some(heir) = planner.replacement_for(shard, leaving) else { continue };
        planner.ensure_fits(state, shard, heir)?;
        let replicas = Vec::from_iter(shard.replicas.iter().map(|node| if *node == leaving { heir } else { *node }));
        moved.apply(ControlCommand::PlaceShard(shard.id, replicas.clone()));
        moved.apply(ControlCommand::ShardPlaced(shard.id, replicas));
    }
    Ok(())
}

/// Fails if `to` has too little memory for a replica of `shard`.
pub(crate) fn ensure_move_fits(
    state: &ControlState,
    status: &v1::ClusterStatusResponse,
    shard: ShardId,
    to: NodeId,
) -> Result<(), TooSmall> {
    let Some(shard) = state.shard(shard) else { return Ok(()) };
    Planner::new(state, &without_evictable(status), &CrashBackoff::default()).ensure_fits(state, shard, to)
}

/// Returns `status` without the keys of unenforced policies, which fill any memory and give way to all others.
fn without_evictable(status: &v1::ClusterStatusResponse) -> v1::ClusterStatusResponse {
    let mut status = status.clone();
    let replicas = status.nodes.iter_mut().flat_map(|node| &mut node.replicas);
    for budget in replicas.flat_map(|replica| &mut replica.budgets) {
        budget.held = budget.held.saturating_sub(budget.evictable);
    }
    status
}

impl Planner<'_> {
    /// Fails if `shard` would nearly fill `to`, and would have less memory there than it had `before`.
    fn ensure_fits(&self, before: &ControlState, shard: &ShardInfo, to: NodeId) -> Result<(), TooSmall> {
        if self.shrinks(before, shard, to) && self.fits_pool(shard, to, caps::MOVE_USAGE_PERCENT) == Some(false) {
            Err(TooSmall(to))
        } else {
            Ok(())
        }
    }

    /// Like [`ensure_fits`](Self::ensure_fits), but a shard that has not reported its budgets yet does not count as empty.
    pub(super) fn is_known_to_fit(&self, shard: &ShardInfo, to: NodeId) -> bool {
        let has_report = |shard: &ShardInfo| self.budgets_of(shard).is_some();
        let lacks_report =
            self.state.shards.iter().any(has_report) && !self.state.shards_of(to).chain([shard]).all(has_report);
        !(lacks_report && self.shrinks(self.state, shard, to)) && self.ensure_fits(self.state, shard, to).is_ok()
    }

    fn shrinks(&self, before: &ControlState, shard: &ShardInfo, to: NodeId) -> bool {
        let share =
            |node, held: u64| u128::from(self.state_bytes(node)) * u128::from(shard.weight()) / u128::from(held.max(1));
        let held_by = |state: &ControlState, node| state.shards_of(node).map(ShardInfo::weight).sum::<u64>();
        let present = shard.holders().map(|node| share(node, held_by(before, node))).min().unwrap_or_default();
        share(to, held_by(self.state, to) + shard.weight()) < present
    }
}
