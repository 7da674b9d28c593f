//! The control state's record of splits, and the commands that start and finish one.
//!
//! ```text
//!  SplitShard ─► pending: the parent's leader logs the split, ─ ShardSplit ─► the child is in the topology
//!                and its replicas start the child                (sent by the child's leader)
//! ```
//!
//! Invariants:
//! - At most one split is pending, and it is never canceled. Meanwhile the parent's replicas do not change.
//! - Splits are never forgotten. A *layout* is a number of finished splits, and stands for the ring as it was then.

use quorate_core::{HashRange, NodeId, ShardId};
use quorate_proto::v1;

use super::refusal::ControlRefusal;
use super::state::{ControlAnswer, ControlState};
use super::topology::ShardInfo;
use crate::caps;

/// The division of one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Split {
    pub(crate) parent: ShardId,
    pub(crate) child: ShardId,
    /// The first hash of the child.
    pub(crate) at: u64,
}

/// All splits of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Splits {
    /// In the order in which they finished, which is that of their children's IDs.
    pub(crate) finished: Vec<Split>,
    pub(crate) pending: Option<Split>,
    /// The number of nodes with which the cluster was created, or 0 if its version then had no splits.
    pub(crate) initial_nodes: u32,
}

impl Splits {
    fn all(&self) -> impl DoubleEndedIterator<Item = &Split> {
        self.finished.iter().chain(&self.pending)
    }

    /// Returns the split, finished or pending, that creates `child`.
    pub(crate) fn creating(&self, child: ShardId) -> Option<Split> {
        self.all().find(|split| split.child == child).copied()
    }

    /// Returns whether `shard` is the parent of the pending split.
    pub(crate) fn is_splitting(&self, shard: ShardId) -> bool {
        self.pending.is_some_and(|split| split.parent == shard)
    }

    /// Returns `shard`, its parent, and so on.
    pub(crate) fn ancestry(&self, shard: ShardId) -> impl Iterator<Item = ShardId> {
        std::iter::successors(Some(shard), |shard| self.creating(*shard).map(|split| split.parent))
    }

    pub(super) fn to_wire(&self) -> impl Iterator<Item = v1::Split> {
        self.all().map(|&split| v1::Split {
            parent: split.parent.0,
            child: split.child.0,
            at: split.at,
            pending: self.pending == Some(split),
        })
    }

    /// Decodes splits that are sorted by child. Returns `None` if they do not fit `shards`.
    pub(super) fn from_wire(wire: Vec<v1::Split>, initial_nodes: u32, shards: &[ShardInfo]) -> Option<Splits> {
        let mut splits = Splits { initial_nodes, ..Splits::default() };
        let range_of = |id: u32| shards.iter().find(|shard| shard.id.0 == id).map(|shard| shard.arc);
        for v1::Split { parent, child, at, pending } in wire {
            if quorate_core::planted!(PendingSplitNotLoaded) && pending {
                continue;
            }
            let range = range_of(parent).filter(|range| parent < child && range.start < at)?;
            let split = Split { parent: ShardId(parent), child: ShardId(child), at };
            match range_of(child) {
                _ if splits.pending.is_some() => return None,
                None if pending && range.contains(at) => splits.pending = Some(split),
                Some(range) if !pending && range.start == at => splits.finished.push(split),
                _ => return None,
            }
        }
        Some(splits)
    }
}

impl ControlState {
    /// Returns the current layout.
    pub(crate) fn layout(&self) -> u32 {
        self.splits.finished.len() as u32
    }

    /// Returns the shard that owns `hash`, or `None` before the cluster is initialized.
    pub(crate) fn owner(&self, hash: u64) -> Option<&ShardInfo> {
        self.shards[..self.shards.partition_point(|shard| shard.arc.start <= hash)].last()
    }

    /// Returns the shard that owned `hash` in an earlier or the current `layout`.
    pub(crate) fn owner_in(&self, layout: u32, hash: u64) -> Option<ShardId> {
        let later = self.splits.finished.iter().skip(layout as usize).rev();
        Some(later.fold(self.owner(hash)?.id, |owner, split| if owner == split.child { split.parent } else { owner }))
    }

    /// Returns the range that the oldest ancestor of `shard` had when the cluster was created.
    pub(crate) fn original_range(&self, shard: &ShardInfo) -> HashRange {
        let Some(root) = self.splits.ancestry(shard.id).last().and_then(|root| self.shard(root)) else {
            return shard.arc;
        };
        let is_descendant = |shard: &&ShardInfo| self.splits.ancestry(shard.id).last() == Some(root.id);
        let last = self.shards.iter().skip_while(|shard| shard.id != root.id).take_while(is_descendant).last();
        HashRange { start: root.arc.start, end_inclusive: last.unwrap_or(root).arc.end_inclusive }
    }

    /// Returns the ID that the next split gives to its child.
    pub(crate) fn next_shard(&self) -> ShardId {
        ShardId(self.shards.iter().map(|shard| shard.id.0).max().unwrap_or_default().saturating_add(1))
    }

    /// Returns the child of the pending split, as it will enter the topology.
    pub(crate) fn pending_child(&self) -> Option<ShardInfo> {
        let Split { parent, child, at } = self.splits.pending?;
        let parent = self.shard(parent)?;
        let range = HashRange { start: at, ..parent.arc };
        Some(ShardInfo { moved: true, ..ShardInfo::new(child, range, parent.replicas.clone()) })
    }

    /// Returns the shards that `node` runs a replica of, including the child of a pending split. A parent precedes its
    /// children.
    pub(crate) fn replicas_on(&self, node: NodeId) -> Vec<ShardInfo> {
        let child = self.pending_child().filter(|child| child.replicas.contains(&node));
        self.shards_of(node).cloned().chain(child).collect()
    }

    /// Starts to halve `parent`. A repeat changes nothing.
    pub(super) fn start_split(&mut self, parent: ShardId, child: ShardId) -> Result<ControlAnswer, ControlRefusal> {
        let conflict = |why: String| Err(ControlRefusal::Conflict(format!("cannot split {parent}: {why}")));
        if self.splits.creating(child).is_some_and(|split| split.parent == parent) {
            return Ok(ControlAnswer::Done);
        }
        let ShardInfo { arc, mut moving, .. } = *self.shard_mut(parent)?;
        if quorate_core::planted!(SplitDuringMove) {
            moving = false;
        }
        if let Some(other) = self.splits.pending {
            return conflict(format!("{} is being split; wait for that to finish", other.parent));
        }
        if child != self.next_shard() {
            return conflict(format!("the new shard would be {}, not {child}; look at the shards", self.next_shard()));
        }
        if moving {
            return conflict("it is being moved; wait for that to finish".to_owned());
        }
        if self.shards.len() >= caps::SHARDS as usize {
            return conflict(format!("a cluster has at most {} shards", caps::SHARDS));
        }
        if arc.start == arc.end_inclusive {
            return conflict("it owns a single hash".to_owned());
        }
        self.splits.pending = Some(Split { parent, child, at: arc.start.midpoint(arc.end_inclusive) + 1 });
        Ok(ControlAnswer::Done)
    }

    /// Adds the child of the pending split to the topology, if there is one.
    pub(crate) fn finish_split(&mut self) {
        let (Some(child), Some(split)) = (self.pending_child(), self.splits.pending.take()) else { return };
        let after_parent = self.shards.partition_point(|shard| shard.arc.start < split.at);
        self.shards[after_parent - 1].arc.end_inclusive = split.at - 1;
        if quorate_core::planted!(TopologyKeepsParentRange) {
            self.shards[after_parent - 1].arc.end_inclusive = child.arc.end_inclusive;
        }
        self.shards.insert(after_parent, child);
        self.splits.finished.push(split);
    }

    /// Finishes a split that a backup's shards show and this state lacks. Does nothing if it does not fit.
    pub(crate) fn adopt_split(&mut self, split: Split) {
        let fits = |parent: &ShardInfo| parent.arc.start < split.at && parent.arc.contains(split.at);
        if split.child >= self.next_shard() && self.shard(split.parent).is_some_and(fits) {
            self.splits.pending = Some(split);
            self.finish_split();
        }
    }
}

#[cfg(test)]
mod tests;
