//! Passes the child of a split from its parent's state machine to the node, which starts it as a group of its own.
//!
//! A child starts from memory, and writes its first snapshot in the background. Until that is durable, a restarted node
//! gets the child back only by replaying the split in the parent's log.
//!
//! Invariant: a parent writes no snapshot that covers a split until the node has released that split's child.

use std::collections::BTreeMap;
use std::io;

use quorate_core::{Shard, ShardId};
use tokio::sync::watch;

use super::types::SnapshotMeta;

/// The first state of a child.
#[derive(Debug)]
pub(crate) struct Seed {
    pub(super) shard: Shard,
    /// The parent's split entry, and the membership at that entry.
    pub(super) meta: SnapshotMeta,
}

/// The children of one replica that still depend on its log, each with its seed until that is taken. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Children(watch::Sender<BTreeMap<ShardId, Option<Seed>>>);

impl Children {
    pub(super) fn add(&self, seed: Seed) {
        self.0.send_modify(|children| drop(children.insert(seed.shard.id(), Some(seed))));
    }

    /// Wakes the subscribers, because a snapshot may have taken the parent past a split.
    pub(super) fn notify(&self) {
        self.0.send_modify(|_| {});
    }

    /// Returns a channel that changes whenever the parent may have passed a split, or a child is released.
    pub(crate) fn subscribe(&self) -> watch::Receiver<BTreeMap<ShardId, Option<Seed>>> {
        self.0.subscribe()
    }

    /// Returns the seed of `child`, once. The child still depends on the parent.
    pub(crate) fn take(&self, child: ShardId) -> Option<Seed> {
        let mut seed = None;
        self.0.send_if_modified(|children| {
            seed = children.get_mut(&child).and_then(Option::take);
            false
        });
        seed
    }

    /// Releases the children for which `is_independent` returns true. It also learns whether their seed was taken.
    pub(crate) fn release(&self, is_independent: impl Fn(ShardId, bool) -> bool) {
        self.0.send_if_modified(|children| {
            let before = children.len();
            children.retain(|child, seed| !is_independent(*child, seed.is_none()));
            children.len() < before
        });
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.borrow().is_empty()
    }

    /// Returns a wait for the release of the current children.
    pub(super) fn releases(&self) -> Releases {
        Releases { awaited: self.0.borrow().keys().copied().collect(), children: self.subscribe() }
    }
}

/// The children that a snapshot of their parent has to wait for.
#[derive(Debug)]
pub(super) struct Releases {
    awaited: Vec<ShardId>,
    children: watch::Receiver<BTreeMap<ShardId, Option<Seed>>>,
}

impl Releases {
    /// Waits for the releases. Fails if the parent's replica stops first.
    pub(super) async fn wait(&mut self) -> io::Result<()> {
        if quorate_core::planted!(ParentCompactedEarly) {
            return Ok(());
        }
        let released =
            self.children.wait_for(|children| self.awaited.iter().all(|id| !children.contains_key(id))).await;
        released.map(drop).map_err(|_| io::Error::other("cannot write the snapshot: its replica has stopped"))
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use quorate_core::HashRange;

    use super::*;

    #[test]
    fn snapshot_waits_for_the_release_of_earlier_children_only() {
        let children = Children::default();
        let add =
            |id| children.add(Seed { shard: Shard::new(ShardId(id), HashRange::WHOLE), meta: SnapshotMeta::default() });
        add(2);
        let mut releases = children.releases();
        add(3);
        assert!(children.take(ShardId(2)).is_some());
        assert!(releases.wait().now_or_never().is_none(), "the child has started, but has no snapshot");
        children.release(|child, _| child == ShardId(2));
        releases.wait().now_or_never().unwrap().unwrap();
    }
}
