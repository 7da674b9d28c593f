//! The in-memory state of one group's log: its marks, the location of each entry, and a cache of the newest entries.
//!
//! ```text
//!   purged │ slots ────────────────────────────────► last      one location per live entry
//!          │                     tail ─────────────► last      the newest entries, cached for reads
//!          │                            not written ► last     pinned in the tail until written to a segment
//! ```
//!
//! Memory is ahead of the segments: each call updates memory immediately and queues the record. An entry is evicted
//! from the tail only after it has been written to a segment and synced.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Mutex, MutexGuard};

use quorate_core::{GroupId, Index, Term};

use super::entry::{Entry, EntryId};
use super::error::SequenceError;
use super::marks::Marks;
use super::record::{SegmentId, record_len};
use super::replay::{Location, ReplayedGroup};
use crate::caps;
use crate::mutex::locked;

/// A group's ID and its in-memory log state.
#[derive(Debug)]
pub(crate) struct Group {
    pub(crate) id: GroupId,
    state: Mutex<GroupState>,
}

#[derive(Debug, Default)]
pub(crate) struct GroupState {
    pub(crate) marks: Marks,
    /// One slot per entry from `marks.first` to `marks.last`.
    slots: VecDeque<Slot>,
    /// The newest entries, with their payloads.
    tail: VecDeque<Entry>,
    tail_bytes: usize,
    bytes: u64,
}

#[derive(Clone, Copy, Debug)]
struct Slot {
    term: Term,
    /// The length of the entry's record, in bytes.
    len: u32,
    /// The segment that holds the entry. `None` until the entry is written.
    segment: Option<SegmentId>,
    offset: u32,
}

// A slot's memory must be a small fraction of what its entry counts toward the snapshot threshold, even if the deque
// has twice the capacity that it needs.
const _: () = assert!(40 * size_of::<Slot>() as u64 <= caps::LOG_ENTRY_OVERHEAD_BYTES);

/// Record bytes per segment, with one sum for each run of consecutive records in the same segment.
#[derive(Debug, Default)]
pub(crate) struct Runs(pub(crate) Vec<(SegmentId, u64)>);

/// The source from which an entry can be read.
#[derive(Debug)]
pub(crate) enum Source {
    /// The entry is cached in memory.
    Tail(Entry),
    /// The entry must be read from a segment.
    Segment(EntryId, Location),
}

impl Group {
    pub(crate) fn new(id: GroupId, replayed: ReplayedGroup) -> Self {
        let slots = replayed.entries.since(Index(0)).map(|(id, location)| Slot {
            term: id.term,
            len: location.len,
            segment: Some(location.segment),
            offset: location.offset,
        });
        let slots: VecDeque<Slot> = slots.collect();
        let bytes = slots.iter().map(|slot| u64::from(slot.len)).sum();
        let state = GroupState { marks: replayed.marks, slots, bytes, ..GroupState::default() };
        state.assert_consistent();
        Group { id, state: Mutex::new(state) }
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, GroupState> {
        locked(&self.state)
    }
}

impl Slot {
    fn location(&self) -> Option<Location> {
        self.segment.map(|segment| Location { segment, offset: self.offset, len: self.len })
    }
}

impl Runs {
    pub(crate) fn add(&mut self, location: Location) {
        match self.0.last_mut() {
            Some((last, bytes)) if *last == location.segment => *bytes += u64::from(location.len),
            _ => self.0.push((location.segment, u64::from(location.len))),
        }
    }
}

impl GroupState {
    /// Asserts that each live entry has one slot. It holds both for what is written and for what a restart reads back.
    fn assert_consistent(&self) {
        assert_eq!(self.slots.len() as u64, self.marks.len(), "the slots must match {:?}", self.marks);
        assert!(self.tail.len() <= self.slots.len(), "only live entries are cached");
    }

    /// Returns the total size of the live entries' records, in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the size of the live entries in `range`, plus a fixed overhead of [`caps::LOG_ENTRY_OVERHEAD_BYTES`] per
    /// entry.
    pub(crate) fn weight(&self, range: Range<u64>) -> u64 {
        let at = |index: u64| index.saturating_sub(self.marks.first.0).min(self.slots.len() as u64) as usize;
        let slots = self.slots.range(at(range.start.min(range.end))..at(range.end));
        slots.map(|slot| u64::from(slot.len) + caps::LOG_ENTRY_OVERHEAD_BYTES).sum()
    }

    /// Returns the bytes that the live entries occupy in each segment.
    pub(crate) fn runs(&self) -> Runs {
        let mut runs = Runs::default();
        self.slots.iter().filter_map(Slot::location).for_each(|location| runs.add(location));
        runs
    }

    /// Checks that `entries` are consecutive, leave no gap after the last entry, and have not been purged.
    pub(crate) fn check_append(&self, entries: &[Entry]) -> Result<(), SequenceError> {
        let mut next = self.marks.next();
        for (position, entry) in entries.iter().enumerate() {
            let index = entry.id.index;
            match next {
                Some(next) if index > next => return Err(SequenceError::Gap { id: entry.id, next }),
                Some(next) if position > 0 && index != next => {
                    return Err(SequenceError::Gap { id: entry.id, next });
                }
                Some(_) if self.marks.purged.is_some_and(|purged| index <= purged.index) => {
                    return Err(SequenceError::Purged(entry.id));
                }
                _ => next = Some(Index(index.0 + 1)),
            }
        }
        Ok(())
    }

    /// Appends entries that passed [`GroupState::check_append`]. The caller must first truncate the entries that they
    /// replace.
    pub(crate) fn append(&mut self, entries: &[Entry]) {
        for entry in entries {
            if self.marks.next().is_none() {
                self.marks.first = entry.id.index;
            }
            self.marks.last = Some(entry.id);
            let len = record_len(entry.payload.len()) as u32;
            self.slots.push_back(Slot { term: entry.id.term, len, segment: None, offset: 0 });
            self.bytes += u64::from(len);
            self.tail_bytes += entry.payload.len();
            self.tail.push_back(entry.clone());
        }
        self.assert_consistent();
    }

    /// Removes all entries after `after`, and returns the segment bytes that they occupied.
    pub(crate) fn truncate(&mut self, after: Option<EntryId>) -> Runs {
        self.marks.truncate(after);
        let mut freed = Runs::default();
        while self.slots.len() as u64 > self.marks.len() {
            let Some(slot) = self.slots.pop_back() else { break };
            self.bytes -= u64::from(slot.len);
            slot.location().into_iter().for_each(|location| freed.add(location));
            self.drop_tail(VecDeque::pop_back);
        }
        self.assert_consistent();
        freed
    }

    /// Removes all entries up to and including `upto`, and returns the segment bytes that they occupied.
    pub(crate) fn purge(&mut self, upto: EntryId) -> Runs {
        self.marks.purge(upto);
        let mut freed = Runs::default();
        while self.slots.len() as u64 > self.marks.len() {
            let Some(slot) = self.slots.pop_front() else { break };
            self.bytes -= u64::from(slot.len);
            slot.location().into_iter().for_each(|location| freed.add(location));
            if self.tail.len() > self.slots.len() {
                self.drop_tail(VecDeque::pop_front);
            }
        }
        self.assert_consistent();
        freed
    }

    fn drop_tail(&mut self, pop: impl Fn(&mut VecDeque<Entry>) -> Option<Entry>) {
        if let Some(entry) = pop(&mut self.tail) {
            self.tail_bytes -= entry.payload.len();
        }
    }

    /// Returns true if the log contains entry `id`, or if its index has been purged.
    pub(crate) fn contains_or_purged(&self, id: EntryId) -> bool {
        self.marks.purged.is_some_and(|purged| id.index <= purged.index) || self.term_at(id.index) == Some(id.term)
    }

    /// Returns true unless entry `id` conflicts with a live entry or with the last purged entry.
    pub(crate) fn is_compatible_with(&self, id: EntryId) -> bool {
        match (self.term_at(id.index), self.marks.purged) {
            (Some(term), _) => id.term == term,
            (None, Some(purged)) if id.index <= purged.index => {
                id <= purged && (id.index < purged.index || id == purged)
            }
            (None, _) => true,
        }
    }

    /// Returns the term of the live entry at `index`, if any.
    pub(crate) fn term_at(&self, index: Index) -> Option<Term> {
        self.slot(index).and_then(|position| self.slots.get(position)).map(|slot| slot.term)
    }

    fn slot(&self, index: Index) -> Option<usize> {
        self.marks.holds(index).then(|| (index.0 - self.marks.first.0) as usize)
    }

    /// Changes the location of entry `id` from `from` to `location`. Returns false if the entry was removed or replaced
    /// in the meantime.
    pub(crate) fn relocate(&mut self, id: EntryId, from: Option<Location>, location: Location) -> bool {
        let slot = self.slot(id.index).and_then(|at| self.slots.get_mut(at));
        let same = |slot: &&mut Slot| slot.term == id.term && slot.len == location.len && slot.location() == from;
        let Some(slot) = slot.filter(same) else { return false };
        slot.segment = Some(location.segment);
        slot.offset = location.offset;
        true
    }

    /// Evicts the oldest cached entries until the tail holds at most `budget` bytes. Entries that are not yet written
    /// are never evicted.
    pub(crate) fn trim_tail(&mut self, budget: usize) {
        while self.tail_bytes > budget {
            let oldest = self.slots.len() - self.tail.len();
            if self.slots.get(oldest).is_none_or(|slot| slot.segment.is_none()) {
                return;
            }
            self.drop_tail(VecDeque::pop_front);
        }
    }

    /// Returns the source of each live entry in `range`, up to `budget` bytes of records but at least one entry.
    pub(crate) fn find(&self, range: Range<u64>, budget: usize) -> Vec<Source> {
        let first = range.start.max(self.marks.first.0);
        let end = range.end.min(self.marks.next().map_or(0, |next| next.0));
        let tail_first = self.slots.len() - self.tail.len();
        let mut found = Vec::new();
        let mut bytes = 0;
        for index in first..end {
            let at = (index - self.marks.first.0) as usize;
            let Some(slot) = self.slots.get(at) else { break };
            bytes += slot.len as usize;
            if bytes > budget && !found.is_empty() {
                break;
            }
            let id = EntryId { term: slot.term, index: Index(index) };
            match (at.checked_sub(tail_first).and_then(|at| self.tail.get(at)), slot.location()) {
                (Some(entry), _) => found.push(Source::Tail(entry.clone())),
                (None, Some(location)) => found.push(Source::Segment(id, location)),
                (None, None) => break,
            }
        }
        found
    }

    /// Returns the first live entries stored in `segment`, up to `budget` bytes but at least one entry.
    pub(crate) fn in_segment(&self, segment: SegmentId, budget: usize) -> Vec<(EntryId, Location)> {
        let mut found = Vec::new();
        let mut bytes = 0;
        for (at, slot) in self.slots.iter().enumerate().filter(|(_, slot)| slot.segment == Some(segment)) {
            bytes += slot.len as usize;
            if bytes > budget && !found.is_empty() {
                break;
            }
            let id = EntryId { term: slot.term, index: Index(self.marks.first.0 + at as u64) };
            found.extend(slot.location().map(|location| (id, location)));
        }
        found
    }
}
