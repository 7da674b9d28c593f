//! Decides when a group takes a snapshot and purges its log.

use std::time::Duration;

use openraft::LogIndexOptionExt as _;
use openraft::async_runtime::WatchReceiver;
use openraft::storage::RaftStateMachine;

use super::Group;
use crate::raft::snapshots::SnapshotHandle;
use crate::raft::types::{LogId, TypeConfig};

impl<M> Group<M>
where
    M: RaftStateMachine<TypeConfig, SnapshotData = SnapshotHandle>,
{
    /// Compacts the log until the group stops. Checks every `period`, and takes a snapshot once the log has grown by
    /// `threshold()` bytes since the last one; each entry counts `caps::LOG_ENTRY_OVERHEAD_BYTES` in addition to its
    /// size. Purges only the entries covered by the second-newest snapshot. The log thus stays within about twice the
    /// threshold, and a follower that receives a snapshot can still get the entries after it. If the disk is full and
    /// this group pins the oldest segment, it takes a snapshot and purges up to it without waiting.
    ///
    /// Only applied entries count toward the threshold, because a snapshot covers no others. They keep counting until a
    /// snapshot covers them, because a snapshot request is ignored while another snapshot is being written.
    pub(crate) async fn run_compaction(self, period: Duration, threshold: impl Fn() -> u64) {
        let marks = || {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            let index = |id: &Option<LogId>| id.as_ref().map(LogId::index);
            (index(&metrics.snapshot), index(&metrics.purged), index(&metrics.last_applied))
        };
        let ((mut last, ..), mut previous, mut purge_requested) = (marks(), None, 0);
        let (mut counted_upto, mut growth) = (last, 0);
        // `threshold` may keep the whole state in memory, so an idle group's stop must end the loop too.
        let mut stopped = std::pin::pin!(self.stopped());
        while tokio::time::timeout(period, &mut stopped).await.is_err() {
            let (now, purged, applied) = marks();
            if now > last {
                (previous, last) = (last, now);
                (counted_upto, growth) = (now, 0);
            }
            let blocks_reclamation = self.log.blocks_reclamation();
            let covered = if blocks_reclamation { last } else { previous };
            let mut due = covered.filter(|upto| purged < Some(*upto));
            if quorate_core::planted!(LogNeverPurged) {
                due = None;
            }
            if let Some(upto) = due {
                // A leader postpones purging entries that it is about to replicate. If it then loses leadership,
                // openraft forgets the postponed purge until it is asked for a higher index, so each retry asks for one
                // more.
                purge_requested = upto.max(purge_requested + 1).min(last.unwrap_or(upto));
                if self.raft.trigger().purge_log(purge_requested).await.is_err() {
                    return;
                }
            }
            if quorate_core::planted!(NeverCompacted) {
                continue;
            }
            growth += self.log.weight(counted_upto.next_index()..applied.next_index());
            counted_upto = counted_upto.max(applied);
            // On a full disk no more entries may arrive until space is freed, so any newly applied entry justifies a
            // snapshot.
            let is_due = if blocks_reclamation { applied > last } else { growth >= threshold() };
            if is_due && self.raft.trigger().snapshot().await.is_err() {
                return;
            }
        }
    }
}
