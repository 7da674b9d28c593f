//! Prepares this node's replica of a shard that a split has created. This is the only place that creates a child.
//!
//! ```text
//!  has a snapshot? ─ yes ─► start from it
//!     │ no
//!  the parent's replica here has a seed? ─ yes ─► start from it, and write the first snapshot in the background
//!     │ no
//!  that replica has yet to reach the split? ─ yes ─► wait
//!     │ no: it skipped the split by a snapshot, or it is not on this node
//!  get a snapshot from the child's other replicas, like any replica that is moved here
//! ```
//!
//! Invariant: a seed only ever stands in for the child's first snapshot. The child's log and vote stay as they are.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use openraft::storage::RaftSnapshotBuilder as _;
use quorate_client::task;
use quorate_core::{ShardId, Term};
use tokio::time::Instant;

use super::RunningMember;
use super::error::MemberError;
use super::recovery::is_snapshot_missing;
use crate::control::{ControlState, ShardInfo, Split};
use crate::log::{Ballot, GroupLog};
use crate::node::replica::Replica;
use crate::raft::snapshots::SnapshotFiles;
use crate::raft::{Seed, ShardMachine};

/// The source of a child's state on this node.
enum Origin {
    Seed(Box<Seed>),
    /// The parent's replica has yet to apply the split.
    Parent,
    /// A snapshot, from this node's disk or from another replica.
    Snapshot,
}

impl RunningMember {
    /// Starts the child of `split` from its seed, if it needs that and the seed is here. Gives `machine` back if the
    /// child is to start like any other shard.
    pub(super) async fn start_child(
        self: &Arc<Self>,
        state: &ControlState,
        (child, split): (&ShardInfo, Split),
        mut machine: ShardMachine,
        files: &SnapshotFiles,
        mut last_active: Instant,
    ) -> Result<Option<ShardMachine>, MemberError> {
        let (parent, log) = (self.replicas().get(&split.parent).cloned(), self.log.group(child.id.into()));
        let seed = match self.origin(state, split, parent.as_ref(), &machine) {
            Origin::Seed(seed) => seed,
            Origin::Parent => return Ok(None),
            Origin::Snapshot => {
                if machine.applied().is_some() {
                    self.release_child(split);
                }
                return Ok(Some(machine));
            }
        };
        if quorate_core::planted!(SplitReplayedOverChild) {
            files.remove_all().await?;
            log.truncate_after(None)?;
        }
        let mut first_snapshot = machine.start_from(*seed);
        if is_snapshot_missing(machine.applied(), &log) {
            return Ok(Some(machine));
        }
        let term = Term(machine.applied().map_or(0, |id| id.leader_id.term));
        if log.marks().vote.is_none() {
            // A replica that has never voted has granted no leader lease that it could have forgotten.
            let election_max = self.settings.raft.election_max;
            last_active = last_active.checked_sub(election_max).unwrap_or(last_active);
        }
        self.continue_term(&log, term).await?;
        let replica = self.start_replica(state, child, machine, files.clone(), last_active).await?;
        tracing::info!(node = self.identity().node.0, group = child.id.0, parent = split.parent.0, "started a child");
        if parent.is_some_and(|parent| parent.group().leads()) {
            task::spawn(replica.group().clone().campaign_after(term));
        }
        let member = Arc::clone(self);
        task::spawn(async move {
            match first_snapshot.build_snapshot().await {
                Ok(_) => member.release_child(split),
                // A replica that has stopped writes no snapshot.
                Err(_) if replica.group().files().is_closed() => {}
                Err(error) => member.fail(format!("cannot write the first snapshot of {}: {error}", split.child)),
            }
        });
        Ok(None)
    }

    fn origin(&self, state: &ControlState, split: Split, parent: Option<&Replica>, machine: &ShardMachine) -> Origin {
        let seed = || parent.and_then(|parent| parent.children().take(split.child)).map(Box::new);
        if quorate_core::planted!(SplitReplayedOverChild)
            && let Some(seed) = seed()
        {
            return Origin::Seed(seed);
        }
        if machine.applied().is_some() {
            return Origin::Snapshot;
        }
        // Look at the range first: the parent adds the seed before it shows the narrower range.
        let is_behind = match parent {
            Some(parent) => parent.owns(split.at),
            None => state.shards_of(self.identity().node).any(|shard| shard.id == split.parent),
        };
        if quorate_core::planted!(ChildStartsBeforeSplit) && is_behind {
            return Origin::Snapshot;
        }
        if quorate_core::planted!(SkippedSplitLosesChild) && parent.is_some() {
            return seed().map_or(Origin::Parent, Origin::Seed);
        }
        if is_behind { Origin::Parent } else { seed().map_or(Origin::Snapshot, Origin::Seed) }
    }

    /// Saves a vote in the `term` of the split, unless the child has a later one. Its first leader then gets a higher
    /// term than any entry before it.
    async fn continue_term(&self, log: &GroupLog, term: Term) -> Result<(), MemberError> {
        let ballot = Ballot { term, node: self.identity().node, committed: false };
        if quorate_core::planted!(SplitOverwritesVote) {
            return Ok(log.save_vote(ballot).await?);
        }
        if log.marks().vote.is_none_or(|vote| vote.term < term) {
            log.save_vote(ballot).await?;
        }
        Ok(())
    }

    /// Lets the parent of `split` write snapshots again, because the child has one.
    fn release_child(&self, split: Split) {
        if quorate_core::planted!(ChildNeverReleased) {
            return;
        }
        if let Some(parent) = self.replicas().get(&split.parent) {
            parent.children().release(|child, _| child == split.child);
        }
    }

    /// Releases the children that run without their seed, or that this node does not hold.
    pub(super) fn release_unneeded_children(&self) {
        let (state, replicas, me) = (self.state(), self.replicas(), self.identity().node);
        let is_elsewhere = |child: ShardId| {
            let is_held = state.shard(child).map(|shard| shard.holders().any(|node| node == me));
            self.is_current.load(Ordering::Relaxed) && is_held == Some(false)
        };
        for parent in replicas.values() {
            parent
                .children()
                .release(|child, is_taken| (!is_taken && replicas.contains_key(&child)) || is_elsewhere(child));
        }
    }

    /// Waits until this node leads `shard`.
    pub(in crate::node) async fn await_leadership(&self, shard: ShardId) {
        let mut replicas = self.replicas.subscribe();
        loop {
            let leadership = replicas.borrow_and_update().get(&shard).map(|replica| replica.group().leadership());
            if let Some(mut leadership) = leadership
                && leadership.wait_for(|now| now.is_self).await.is_ok()
            {
                return;
            }
            // This cannot fail, because `self` has the sender.
            let _ = replicas.changed().await;
        }
    }
}
