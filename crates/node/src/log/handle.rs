//! One Raft group's handle to the shared log.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use quorate_core::{GroupId, Term};
use tokio::sync::oneshot;

use super::entry::{Ballot, Entry, EntryId};
use super::error::LogError;
use super::group::{Group, GroupState, Source};
use super::marks::Marks;
use super::queue::{Done, Request};
use super::record::{Record, decode, record_len};
use super::replay::Place;
use super::{Log, Shared};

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
    pub fn is_in_the_way(&self) -> bool {
        let oldest = self.shared().segments.oldest().filter(|_| self.log.is_short());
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
        match self.shared().room.acquire_many(cost as u32).await {
            Ok(room) => room.forget(),
            Err(_) => return Err(self.why_closed()),
        }
        let mut state = self.group.lock();
        if let Err(what) = state.check_append(&entries) {
            self.shared().room.add_permits(cost);
            return Err(LogError::Invalid { group: self.id(), what });
        }
        let replaced =
            entries.first().filter(|first| state.marks.last.is_some_and(|last| first.id.index <= last.index));
        if let Some(first) = replaced {
            let after = first.id.index.0.checked_sub(1).map(quorate_core::Index);
            let after = after.and_then(|index| state.term_at(index).map(|term| EntryId { term, index }));
            self.truncate(&mut state, after)?;
        }
        let queue = self.shared().queue.lock();
        queue.open()?;
        state.append(&entries);
        self.shared().queue.push(queue, Request::Append { group: self.group.clone(), entries, cost, done });
        Ok(())
    }

    /// Saves a vote. When this returns, the vote is durable and visible in [`GroupLog::marks`].
    ///
    /// # Errors
    /// Fails if the log has failed.
    pub async fn save_vote(&self, ballot: Ballot) -> Result<(), LogError> {
        let (sender, receiver) = oneshot::channel();
        {
            let queue = self.shared().queue.lock();
            queue.open()?;
            self.shared().queue.push(queue, Request::Vote { group: self.group.clone(), ballot, done: tell(sender) });
        }
        receiver.await.unwrap_or(Err(LogError::Closed))
    }

    /// Records that all entries up to `upto` are committed. The mark becomes durable asynchronously, so a crash may
    /// revert it to an older one. The call is ignored if this log does not contain `upto`.
    ///
    /// # Errors
    /// Fails if the log has failed.
    pub fn save_committed(&self, upto: EntryId) -> Result<(), LogError> {
        let mut state = self.group.lock();
        if !state.knows(upto) || state.marks.committed.is_some_and(|committed| committed.index >= upto.index) {
            return Ok(());
        }
        let queue = self.shared().queue.lock();
        queue.open()?;
        state.marks.committed = Some(upto);
        self.shared().queue.commit(queue, self.id(), upto);
        Ok(())
    }

    /// Returns the first of `entries` that conflicts with an entry committed on this node. `entries` are consecutive
    /// entries from the log of the leader of `term`. A conflict is possible only if disks have lost data that the group
    /// relied on.
    pub fn refuted(&self, term: Term, entries: impl IntoIterator<Item = EntryId>) -> Option<EntryId> {
        let state = self.group.lock();
        if state.marks.vote.is_some_and(|vote| vote.term > term) {
            return None;
        }
        let committed = state.marks.committed.max(state.marks.purged)?;
        entries.into_iter().take_while(|id| id.index <= committed.index).find(|id| !state.allows(*id))
    }

    /// Clears the in-memory committed mark until it is saved again. Meanwhile only purged entries, which a snapshot
    /// covers, count as committed.
    pub fn doubt_committed(&self) {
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
        queue.open()?;
        let freed = state.truncate(after);
        self.shared().queue.push(queue, Request::Truncate { group: self.id(), after });
        self.shared().segments.free(&freed);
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
        queue.open()?;
        let freed = state.purge(upto);
        self.shared().queue.push(queue, Request::Purge { group: self.id(), upto });
        self.shared().segments.free(&freed);
        Ok(())
    }

    /// Waits until all earlier requests to this log are durable.
    ///
    /// # Errors
    /// Fails if the log has failed.
    pub async fn flush(&self) -> Result<(), LogError> {
        let (sender, receiver) = oneshot::channel();
        {
            let queue = self.shared().queue.lock();
            queue.open()?;
            self.shared().queue.push(queue, Request::Flush { done: tell(sender) });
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
            let places: Vec<(EntryId, Place)> = found.iter().filter_map(Source::place).collect();
            if places.is_empty() {
                return Ok(found.into_iter().filter_map(Source::entry).collect());
            }
            match self.shared().read_places(self.id(), places).await {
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

    fn why_closed(&self) -> LogError {
        self.shared().queue.lock().open().err().unwrap_or(LogError::Closed)
    }
}

fn tell(sender: oneshot::Sender<Result<(), LogError>>) -> Done {
    Box::new(move |result| {
        // The caller may have stopped waiting.
        let _ = sender.send(result);
    })
}

impl Source {
    fn place(&self) -> Option<(EntryId, Place)> {
        if let Source::Segment(id, place) = self { Some((*id, *place)) } else { None }
    }

    fn entry(self) -> Option<Entry> {
        if let Source::Tail(entry) = self { Some(entry) } else { None }
    }
}

impl Shared {
    /// Reads entries from their segments and verifies them.
    pub(crate) async fn read_places(
        self: &Arc<Self>,
        group: GroupId,
        places: Vec<(EntryId, Place)>,
    ) -> Result<Vec<Entry>, LogError> {
        let mut files = std::collections::BTreeMap::new();
        for (_, place) in &places {
            if let std::collections::btree_map::Entry::Vacant(vacant) = files.entry(place.segment) {
                let file = self.segments.file(place.segment);
                let gone = || LogError::Invalid { group, what: "these entries were purged".into() };
                vacant.insert(file.ok_or_else(gone)?);
            }
        }
        let read = self.disk.run(move |_| {
            let mut entries = Vec::with_capacity(places.len());
            for (id, place) in places {
                let bytes = files[&place.segment].read_exact_at(u64::from(place.offset), place.len as usize)?;
                entries.push(checked(group, id, place, bytes));
            }
            Ok(entries)
        });
        let read = read.await.map_err(LogError::disk("reading entries"));
        let entries = read.and_then(|entries| entries.into_iter().collect::<Result<Vec<_>, _>>());
        if let Err(error) = &entries {
            self.fail(error.clone());
        }
        entries
    }
}

/// Decodes the record in `bytes`, and verifies that it is entry `id` of `group`.
pub(crate) fn checked(group: GroupId, id: EntryId, place: Place, bytes: Vec<u8>) -> Result<Entry, LogError> {
    let rotten = |why: &str| LogError::Rotten {
        file: place.segment.path(),
        offset: u64::from(place.offset),
        why: why.to_string(),
    };
    let found = decode(&bytes, place.segment, place.offset).map_err(rotten)?;
    match found.record {
        Record::Entry { id: there, kind, payload } if there == id && found.group == group => {
            let from = payload.as_ptr() as usize - bytes.as_ptr() as usize;
            let upto = from + payload.len();
            Ok(Entry { id, kind, payload: Bytes::from(bytes).slice(from..upto) })
        }
        _ => Err(rotten("found a different record than was written")),
    }
}
