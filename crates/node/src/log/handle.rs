//! One Raft group's handle to the shared log.

use std::ops::Range;
use std::sync::Arc;

use quorate_core::{GroupId, Index, Term};
use tokio::sync::oneshot;

use super::Log;
use super::entry::{Ballot, Entry, EntryId};
use super::error::LogError;
use super::group::{Group, GroupState, Source};
use super::marks::Marks;
use super::queue::{Done, Request};
use super::record::record_len;
use super::replay::Location;
use super::shared::Shared;

/// One group's view of the log. Clones refer to the same log.
///
/// Only one task at a time should modify the log, as Raft does; concurrent calls are applied in arrival order. Reads
/// see a change immediately. Each method documents when its change is durable.
#[derive(Clone, Debug)]
pub struct GroupLog {
    log: Log,
    group: Arc<Group>,
}

impl GroupLog {
    pub(crate) fn new(log: Log, group: Arc<Group>) -> Self {
        GroupLog { log, group }
    }

    /// Returns the group's ID.
    pub fn id(&self) -> GroupId {
        self.group.id
    }

    /// Returns the node-wide log that this group is part of.
    pub fn log(&self) -> &Log {
        &self.log
    }

    /// Returns the group's vote, its committed and purged positions, and the range of its entries.
    pub fn marks(&self) -> Marks {
        self.group.lock().marks
    }

    /// Returns the bytes that the group's entries occupy in the log, which is the most that a snapshot could free.
    pub fn bytes(&self) -> u64 {
        self.group.lock().bytes()
    }

    /// Returns how many bytes the entries in `range` count toward the snapshot threshold. Missing entries count as
    /// zero.
    pub fn weight(&self, range: Range<u64>) -> u64 {
        self.group.lock().weight(range)
    }

    /// Returns true if the disk has no space for the next segment and this group has live entries in the oldest one.
    /// The group should then take a snapshot and purge the entries that it covers.
    pub fn blocks_reclamation(&self) -> bool {
        let oldest = self.shared().segments.oldest().filter(|_| self.log.is_out_of_space());
        oldest.is_some_and(|(oldest, _)| !self.group.lock().in_segment(oldest, 0).is_empty())
    }

    /// Appends entries, replacing any existing entries from the first one's index on. Returns once the entries are
    /// queued, which waits if the queue is full. Calls `done` once they are durable; callbacks run in the order of the
    /// appends.
    ///
    /// # Errors
    /// Fails if the entries do not continue the log, or if the log has failed. `done` is then never called.
    pub async fn append(&self, entries: Vec<Entry>, done: Done) -> Result<(), LogError> {
        let cost: usize = entries.iter().map(|entry| record_len(entry.payload.len())).sum();
        let cost = cost.min(self.shared().settings.queue_bytes);
        match self.shared().queue_capacity.acquire_many(cost as u32).await {
            Ok(permits) => permits.forget(),
            Err(_) => return Err(self.closed_error()),
        }
        let mut state = self.group.lock();
        if let Err(error) = state.check_append(&entries) {
            self.shared().queue_capacity.add_permits(cost);
            return Err(LogError::Invalid { group: self.id(), what: error.to_string() });
        }
        let replaced =
            entries.first().filter(|first| state.marks.last.is_some_and(|last| first.id.index <= last.index));
        if let Some(first) = replaced {
            let after = first.id.index.0.checked_sub(1).map(Index);
            let after = after.and_then(|index| state.term_at(index).map(|term| EntryId { term, index }));
            self.truncate(&mut state, after)?;
        }
        let queue = self.shared().queue.lock();
        queue.ensure_open()?;
        state.append(&entries);
        self.shared().queue.push(queue, Request::Append { group: self.group.clone(), entries, cost, done });
        Ok(())
    }

    /// Saves a vote. When this returns, the vote is durable and visible in [`GroupLog::marks`].
    ///
    /// # Errors
    /// Fails if the log has failed.
    pub async fn save_vote(&self, ballot: Ballot) -> Result<(), LogError> {
        self.submit(|done| Request::Vote { group: self.group.clone(), ballot, done }).await
    }

    /// Records that all entries up to `upto` are committed. The mark becomes durable asynchronously, so a crash may
    /// revert it to an older one. The call is ignored if this log does not contain `upto`.
    ///
    /// # Errors
    /// Fails if the log has failed.
    pub fn save_committed(&self, upto: EntryId) -> Result<(), LogError> {
        let mut state = self.group.lock();
        if !state.contains_or_purged(upto)
            || state.marks.committed.is_some_and(|committed| committed.index >= upto.index)
        {
            return Ok(());
        }
        let queue = self.shared().queue.lock();
        queue.ensure_open()?;
        state.marks.committed = Some(upto);
        self.shared().queue.commit(queue, self.id(), upto);
        Ok(())
    }

    /// Returns the first of `entries` that conflicts with an entry committed on this node. `entries` are consecutive
    /// entries from the log of the leader of `term`. A conflict is possible only if disks have lost data that the group
    /// relied on.
    pub fn find_conflict(&self, term: Term, entries: impl IntoIterator<Item = EntryId>) -> Option<EntryId> {
        let state = self.group.lock();
        if state.marks.vote.is_some_and(|vote| vote.term > term) {
            return None;
        }
        let committed = state.marks.committed.max(state.marks.purged)?;
        entries.into_iter().take_while(|id| id.index <= committed.index).find(|id| !state.is_compatible_with(*id))
    }

    /// Returns the index from which this log provably differs from every log that has entry `id`: that of its first entry
    /// up to `id` with a later term, or else that of `id`, if it has another entry there. Committed entries never count.
    pub(crate) fn first_conflict_with(&self, id: EntryId) -> Option<Index> {
        let state = self.group.lock();
        if state.marks.committed >= Some(id) {
            return None;
        }
        let conflicts = |index: &Index| {
            state.term_at(*index).is_some_and(|term| term > id.term || (*index == id.index && term != id.term))
        };
        let end = state.marks.last?.index.min(id.index);
        (0..=end.0).rev().map(Index).take_while(conflicts).last()
    }

    /// Clears the in-memory committed mark until it is saved again. Meanwhile only purged entries, which a snapshot
    /// covers, count as committed.
    pub fn reset_committed(&self) {
        self.group.lock().marks.committed = None;
    }

    /// Removes all entries after `after`, or all entries if `after` is `None`.
    ///
    /// # Errors
    /// Fails if the log has failed.
    pub fn truncate_after(&self, after: Option<EntryId>) -> Result<(), LogError> {
        self.truncate(&mut self.group.lock(), after)
    }

    fn truncate(&self, state: &mut GroupState, after: Option<EntryId>) -> Result<(), LogError> {
        let queue = self.shared().queue.lock();
        queue.ensure_open()?;
        let freed = state.truncate(after);
        self.shared().queue.push(queue, Request::Truncate { group: self.id(), after });
        self.shared().segments.remove_live(&freed);
        Ok(())
    }

    /// Removes all entries up to and including `upto`, which may be beyond the last entry. Their disk space is freed
    /// asynchronously.
    ///
    /// # Errors
    /// Fails if the log has failed.
    pub fn purge(&self, upto: EntryId) -> Result<(), LogError> {
        let mut state = self.group.lock();
        let queue = self.shared().queue.lock();
        queue.ensure_open()?;
        let freed = state.purge(upto);
        self.shared().queue.push(queue, Request::Purge { group: self.id(), upto });
        self.shared().segments.remove_live(&freed);
        Ok(())
    }

    /// Waits until all earlier requests to this log are durable.
    ///
    /// # Errors
    /// Fails if the log has failed.
    pub async fn flush(&self) -> Result<(), LogError> {
        self.submit(|done| Request::Flush { done }).await
    }

    /// Queues a request, and waits until it is durable.
    async fn submit(&self, request: impl FnOnce(Done) -> Request) -> Result<(), LogError> {
        let (sender, receiver) = oneshot::channel();
        // The caller may have stopped waiting.
        let done = Box::new(move |result| drop(sender.send(result)));
        {
            let queue = self.shared().queue.lock();
            queue.ensure_open()?;
            self.shared().queue.push(queue, request(done));
        }
        receiver.await.unwrap_or(Err(LogError::Closed))
    }

    /// Returns the live entries in `range`, in order and without gaps, up to `budget` bytes but at least one entry.
    ///
    /// # Errors
    /// Fails if the disk fails or returns corrupt data. Either fails the whole log.
    pub async fn read(&self, range: Range<u64>, budget: usize) -> Result<Vec<Entry>, LogError> {
        loop {
            let found = self.group.lock().find(range.clone(), budget);
            let locations: Vec<(EntryId, Location)> = found.iter().filter_map(Source::location).collect();
            if locations.is_empty() {
                return Ok(found.into_iter().filter_map(Source::entry).collect());
            }
            match self.shared().read_locations(self.id(), locations).await {
                Ok(read) => {
                    let mut read = read.into_iter();
                    return Ok(found.into_iter().filter_map(|source| source.entry().or_else(|| read.next())).collect());
                }
                // The entries' segment was removed after the lookup. Retry.
                Err(LogError::Invalid { .. }) => {}
                Err(error) => return Err(error),
            }
        }
    }

    fn shared(&self) -> &Arc<Shared> {
        self.log.shared()
    }

    fn closed_error(&self) -> LogError {
        self.shared().queue.lock().ensure_open().err().unwrap_or(LogError::Closed)
    }
}

impl Source {
    fn location(&self) -> Option<(EntryId, Location)> {
        if let Source::Segment(id, location) = self { Some((*id, *location)) } else { None }
    }

    fn entry(self) -> Option<Entry> {
        if let Source::Tail(entry) = self { Some(entry) } else { None }
    }
}
