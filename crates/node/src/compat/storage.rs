//! Names from release 0.1.0 for the clock, the disk, the log and Raft.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::time::Duration;

use openraft::storage::RaftStateMachine;
use quorate_core::{Index, Micros, NodeId, Stamp, Term};
use tokio::sync::watch;

use crate::clock::{ClusterClock, Estimator, Monotonic, Sample};
use crate::disk::{Disk, Files, MemoryDisk};
use crate::log::{EntryId, GroupLog, Log};
use crate::raft::group::Group;
use crate::raft::leader_lease::LeaderLease;
use crate::raft::log_storage::LogStorage;
use crate::raft::snapshots::{SnapshotFiles, SnapshotHandle};
use crate::raft::types::{LogId, SnapshotMeta, TypeConfig};

#[doc(hidden)]
#[deprecated(note = "renamed to `raft::snapshots`")]
pub use crate::raft::snapshots as snapshot_files;

impl ClusterClock {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `observe_stamp`")]
    pub fn remember(&self, stamp: Stamp) {
        self.observe_stamp(stamp);
    }
}

impl Estimator {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `set_incoming_voters`")]
    pub fn set_coming(&mut self, coming: BTreeSet<NodeId>) {
        self.set_incoming_voters(coming);
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `record_sample`")]
    pub fn hear(&mut self, voter: NodeId, sample: Sample) {
        self.record_sample(voter, sample);
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `observe_stamp`")]
    pub fn remember(&mut self, now: Monotonic, stamp: Stamp) {
        self.observe_stamp(now, stamp);
    }
}

impl Disk {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `run_in_background`")]
    pub async fn run_at_leisure<T: Send + 'static>(
        &self,
        job: impl FnOnce(&dyn Files) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        self.run_in_background(job).await
    }
}

impl MemoryDisk {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `last_write_offset`")]
    pub fn newest(&self, path: &str) -> usize {
        self.last_write_offset(path)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `corrupt`")]
    pub fn rot(&self, path: &str, change: impl FnOnce(&mut Vec<u8>)) {
        self.corrupt(path, change);
    }
}

impl Log {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `is_out_of_space`")]
    pub fn is_short(&self) -> bool {
        self.is_out_of_space()
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `stop_waiting_for_space`")]
    pub fn stop_waiting(&self) {
        self.stop_waiting_for_space();
    }
}

impl GroupLog {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `blocks_reclamation`")]
    pub fn is_in_the_way(&self) -> bool {
        self.blocks_reclamation()
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `find_conflict`")]
    pub fn refuted(&self, term: Term, entries: impl IntoIterator<Item = EntryId>) -> Option<EntryId> {
        self.find_conflict(term, entries)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `reset_committed`")]
    pub fn doubt_committed(&self) {
        self.reset_committed();
    }
}

impl LogStorage {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `reconcile_with_applied`")]
    pub async fn follow(&self, applied: Option<LogId>) -> io::Result<()> {
        self.reconcile_with_applied(applied).await
    }
}

impl LeaderLease {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `vote_timeout`")]
    pub fn patience(&self) -> Micros {
        self.vote_timeout()
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `revoke`")]
    pub fn give_up(&self, term: Term) {
        self.revoke(term);
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `is_responsive`")]
    pub fn hears(&self, term: Term, follower: NodeId) -> bool {
        self.is_responsive(term, follower)
    }
}

impl SnapshotFiles {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `create_when_space_allows`")]
    pub async fn create_once_it_fits(
        &self,
        meta: SnapshotMeta,
        write: impl Fn(&mut dyn Write) -> io::Result<()> + Send + Sync + 'static,
    ) -> io::Result<SnapshotHandle> {
        self.create_when_space_allows(meta, write).await
    }
}

impl<M> Group<M>
where
    M: RaftStateMachine<TypeConfig, SnapshotData = SnapshotHandle>,
{
    #[doc(hidden)]
    #[deprecated(note = "renamed to `enable_elections`")]
    pub fn stand(&self) {
        self.enable_elections();
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `is_withholding_votes`")]
    pub fn is_silent(&self) -> bool {
        self.is_withholding_votes()
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `divergence`")]
    pub fn refuted(&self) -> watch::Receiver<Option<Index>> {
        self.divergence()
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `change_membership`")]
    pub async fn go_over(&self, voters: &BTreeSet<NodeId>, learners: &BTreeSet<NodeId>) -> Result<bool, String> {
        self.change_membership(voters, learners).await
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `is_ready_to_vote`")]
    pub fn may_vote(&self, node: NodeId) -> bool {
        self.is_ready_to_vote(node)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `set_electable`")]
    pub async fn lead(&self, leads: bool) {
        self.set_electable(leads).await;
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `transfer_leadership`")]
    pub async fn hand_over(&self) {
        self.transfer_leadership().await;
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `transfer_leadership_to`")]
    pub async fn hand_over_to(&self, heir: NodeId) {
        self.transfer_leadership_to(heir).await;
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `run_compaction`")]
    pub async fn keep_compact(self, period: Duration, threshold: impl Fn() -> u64) {
        self.run_compaction(period, threshold).await;
    }
}
