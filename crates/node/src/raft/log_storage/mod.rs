//! Adapts a group's log to openraft's storage traits.
//!
//! An append returns once it is queued, and its callback runs, in order, once it is durable. Saving a vote returns once
//! the vote is durable. All other writes are only queued. Reads are limited by size in bytes.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::time::Duration;

use futures::{Stream, StreamExt, stream};
use openraft::OptionalSend;
use openraft::errors::LeaderChanged;
use openraft::storage::{LeaderBoundedStreamError, LeaderBoundedStreamResult, RaftLogReader, RaftLogStorage};
use quorate_core::{NodeId, Term};

use super::codec::{from_entry_id, from_log, to_entry_id, to_log};
use super::election_hold::ElectionHold;
use super::types::{Entry, IoFlushed, LeaderId, LogId, LogState, TypeConfig, Vote};
use crate::caps;
use crate::log::{Ballot, Done, GroupLog};

/// One group's openraft log storage and log reader. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct LogStorage {
    log: GroupLog,
    hold: ElectionHold,
}

impl LogStorage {
    /// Creates the storage for a group's log.
    pub(crate) fn new(log: GroupLog) -> Self {
        LogStorage { log, hold: ElectionHold::default() }
    }

    /// Makes the storage extend `hold` whenever it has synced a vote.
    pub(super) fn with_hold(self, hold: ElectionHold) -> Self {
        LogStorage { hold, ..self }
    }

    /// Truncates the log if its entry at the last applied index differs from the entry that was applied.
    ///
    /// A node may apply an entry that a majority has before the entry is on its own disk, and the resulting state may
    /// become durable first. After a power failure in between, the log holds an earlier leader's proposal at that
    /// index. The applied entry was committed and is in the state, but openraft would treat the mismatch as corruption.
    /// The same goes for the purged mark that a replica recorded when it left this node, if the replica returns with
    /// state from the other nodes.
    ///
    /// A snapshot is durable before Raft learns of it, so a crash can also leave it beside a shorter log that ends in a
    /// later term, or beside a vote of an earlier term. openraft corrects neither, so this purges that log, and raises
    /// that vote.
    ///
    /// # Errors
    ///
    /// Fails if the log has failed, or if the group has lost the applied entry and since committed a different one at
    /// or before its index.
    pub(crate) async fn reconcile_with_applied(&self, applied: Option<LogId>) -> io::Result<()> {
        let Some(applied) = applied else { return Ok(()) };
        let id = to_entry_id(applied);
        let marks = self.log.marks();
        if marks.vote.map_or(Term(0), |vote| vote.term) < id.term {
            let node = self.log.log().identity().node;
            self.log.save_vote(Ballot { term: id.term, node, committed: false }).await?;
        }
        if marks.purged.is_some_and(|purged| purged.index == id.index && purged < id) {
            return Ok(self.log.purge(id)?);
        }
        if marks.last.is_some_and(|last| last.index < id.index && last > id) {
            if let Some(committed) = marks.committed.filter(|committed| *committed > id) {
                return Err(lost_entry(applied, from_entry_id(committed)));
            }
            tracing::info!(group = self.log.id().0, %applied, "purging the log, which conflicts with the last applied entry");
            return Ok(self.log.purge(id)?);
        }
        let found = self.read(applied.index.saturating_sub(1), applied.index + 1, usize::MAX).await?;
        let conflicts = |logged: &LogId| logged.index == applied.index && *logged != applied;
        let Some(logged) = found.last().map(|last| last.log_id).filter(conflicts) else { return Ok(()) };
        let is_committed = self.log.marks().committed.is_some_and(|committed| committed.index >= id.index);
        if logged > applied && is_committed {
            return Err(lost_entry(applied, logged));
        }
        let before = found.iter().map(|entry| entry.log_id).find(|before| before.index < applied.index);
        let after = before.map(to_entry_id).or(self.log.marks().purged);
        tracing::info!(group = self.log.id().0, %applied, "truncating the log, which conflicts with the last applied entry");
        Ok(self.log.truncate_after(after)?)
    }

    fn vote(&self) -> Option<Vote> {
        self.log.marks().vote.map(|ballot| Vote {
            leader_id: LeaderId { term: ballot.term.0, voted_for: ballot.node },
            committed: ballot.committed,
        })
    }

    async fn read(&self, start: u64, end: u64, budget: usize) -> io::Result<Vec<Entry>> {
        let entries = self.log.read(start..end, budget).await?;
        entries.into_iter().map(|entry| from_log(entry).map_err(io::Error::other)).collect()
    }
}

fn lost_entry(applied: LogId, committed: LogId) -> io::Error {
    io::Error::other(format!(
        "this replica has applied entry {applied}, but its group has since committed {committed} instead: replace this \
         node under a new ID; the other replicas have its data"
    ))
}

/// Converts a range of indexes to an inclusive start and an exclusive end.
fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(before) => before.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(last) => last.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    (start, end)
}

impl RaftLogReader<TypeConfig> for LogStorage {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> Result<Vec<Entry>, io::Error>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (start, end) = bounds(&range);
        self.read(start, end, usize::MAX).await
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.vote())
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        self.read(start, end, caps::LOG_READ_BYTES).await
    }

    async fn entries_stream<RB>(&mut self, range: RB) -> impl Stream<Item = Result<Entry, io::Error>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (start, end) = bounds(&range);
        stream_chunks(self.clone(), start, end, |_| Ok(()))
    }

    async fn leader_bounded_stream<RB>(
        &mut self,
        leader: LeaderId,
        range: RB,
    ) -> impl Stream<Item = LeaderBoundedStreamResult<TypeConfig>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (start, end) = bounds(&range);
        stream_chunks(self.clone(), start, end, move |vote: Option<Vote>| match vote {
            Some(vote) if vote.committed && vote.leader_id == leader => Ok(()),
            vote => Err(LeaderBoundedStreamError::LeaderChanged(LeaderChanged::new(leader, vote))),
        })
    }
}

/// Streams the entries of a range in size-limited chunks. `check_vote` must accept the current vote both before and
/// after each chunk is read.
fn stream_chunks<E: From<io::Error> + Send + 'static>(
    log: LogStorage,
    start: u64,
    end: u64,
    check_vote: impl Fn(Option<Vote>) -> Result<(), E> + Send + 'static,
) -> impl Stream<Item = Result<Entry, E>> + Send {
    let chunk = stream::try_unfold((log, start, check_vote), move |(log, start, check_vote)| async move {
        check_vote(log.vote())?;
        if start >= end {
            return Ok(None);
        }
        let entries = log.read(start, end, caps::LOG_READ_BYTES).await?;
        check_vote(log.vote())?;
        // Purging removes only a prefix of the range, so an empty read means that the range is exhausted.
        let Some(last) = entries.last() else { return Ok(None) };
        let next = last.log_id.index + 1;
        Ok(Some((stream::iter(entries.into_iter().map(Ok)), (log, next, check_vote))))
    });
    Box::pin(chunk.flat_map(|chunk: Result<_, E>| match chunk {
        Ok(entries) => entries.left_stream(),
        Err(error) => stream::iter([Err(error)]).right_stream(),
    }))
}

impl RaftLogStorage<TypeConfig> for LogStorage {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState, io::Error> {
        let marks = self.log.marks();
        Ok(LogState { last_purged_log_id: marks.purged.map(from_entry_id), last_log_id: marks.last.map(from_entry_id) })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let LeaderId { term, voted_for } = vote.leader_id;
        let ballot = Ballot { term: Term(term), node: NodeId(voted_for.0), committed: vote.committed };
        self.log.save_vote(ballot).await?;
        // The election timer has kept running during the sync, and is checked as soon as this returns.
        self.hold.extend(Duration::ZERO);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        match committed {
            Some(committed) => Ok(self.log.save_committed(to_entry_id(committed))?),
            None => Ok(()),
        }
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.log.marks().committed.map(from_entry_id))
    }

    async fn append<I>(&mut self, entries: I, callback: IoFlushed) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries = entries.into_iter().map(to_log).collect();
        if quorate_core::planted!(AnswerBeforeSync) {
            callback.io_completed(Ok(()));
            return Ok(self.log.append(entries, Box::new(|_| {})).await?);
        }
        let done: Done = Box::new(move |result| callback.io_completed(result.map_err(io::Error::from)));
        Ok(self.log.append(entries, done).await?)
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        Ok(self.log.truncate_after(last_log_id.map(to_entry_id))?)
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        Ok(self.log.purge(to_entry_id(log_id))?)
    }
}

#[cfg(test)]
mod tests;
