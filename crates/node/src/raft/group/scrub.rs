//! A group's part in scrubbing: it drops the entries and the snapshots that are older than an erasure.

use std::io;

use openraft::async_runtime::WatchReceiver;
use openraft::storage::RaftStateMachine;
use quorate_core::Index;
use tokio::time::{Instant, sleep};

use super::Group;
use crate::caps;
use crate::raft::snapshots::SnapshotHandle;
use crate::raft::types::{LogId, TypeConfig};

impl<M> Group<M>
where
    M: RaftStateMachine<TypeConfig, SnapshotData = SnapshotHandle>,
{
    /// Returns an index that covers all that the group had committed an election timeout ago, or `None` if this replica
    /// hears from no leader in time.
    pub(crate) async fn recent_commit(&self) -> Option<Index> {
        let deadline = Instant::now() + caps::SCRUB_LEADER_TIMEOUT;
        while Instant::now() < deadline && self.is_running() {
            if let Some(index) = self.known_commit() {
                return Some(index);
            }
            sleep(caps::SCRUB_POLL_INTERVAL).await;
        }
        None
    }

    fn known_commit(&self) -> Option<Index> {
        let status = self.status();
        // A new leader has every committed entry, but neither it nor a follower knows which until one of its term is.
        if status.leadership.is_self {
            return self.has_lease(status.leadership.term).then_some(status.last);
        }
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let committed = metrics.cluster_committed.filter(|id| id.leader_id.term == metrics.current_term)?;
        status.follows_leader.then_some(Index(committed.index))
    }

    /// Takes a snapshot that covers `upto`, purges the log up to there, and removes the snapshots that end before it.
    /// Returns false if that takes too long, or if the group stops.
    ///
    /// # Errors
    ///
    /// Fails if the disk fails.
    pub(crate) async fn drop_history(&self, upto: Index) -> io::Result<bool> {
        let covers = |id: Option<LogId>| id.is_some_and(|id| id.index >= upto.0);
        let deadline = Instant::now() + caps::SCRUB_STEP_TIMEOUT;
        while Instant::now() < deadline && self.is_running() {
            let (applied, snapshot) = {
                let metrics = self.raft.metrics();
                let metrics = metrics.borrow_watched();
                (metrics.last_applied, metrics.snapshot)
            };
            // Raft counts the first snapshot of a split's child before it is written.
            let is_saved = covers(snapshot) && covers(self.files.latest().await?.and_then(|it| it.meta().last_log_id));
            if is_saved && self.log.marks().purged.is_some_and(|purged| purged.index >= upto) {
                self.files.remove_before(upto.0).await?;
                return Ok(true);
            }
            // A request fails only if the group has stopped, which ends the loop.
            if is_saved {
                let _ = self.raft.trigger().purge_log(upto.0).await;
            } else if covers(applied) {
                let _ = self.raft.trigger().snapshot().await;
            }
            sleep(caps::SCRUB_POLL_INTERVAL).await;
        }
        Ok(false)
    }
}
