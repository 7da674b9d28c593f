//! Rebuilds each group's marks and entry locations from the log's records.

use std::collections::{BTreeMap, VecDeque};

use quorate_core::{GroupId, Index, Term};

use super::entry::EntryId;
use super::error::{LogError, SequenceError};
use super::marks::Marks;
use super::record::{DecodedRecord, Record, SegmentId};

/// The location of an entry's record in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Location {
    pub(crate) segment: SegmentId,
    pub(crate) offset: u32,
    /// The length of the record, in bytes.
    pub(crate) len: u32,
}

/// A group's state after the records replayed so far.
#[derive(Debug, Default)]
pub(crate) struct ReplayedGroup {
    pub(crate) marks: Marks,
    pub(crate) entries: Entries,
}

/// The locations of a group's entries, stored as gapless runs keyed by their first index. There is only one run, unless
/// an old segment was deleted and its entries were rewritten later in the log. Replaying a long log therefore takes no
/// more memory than a running node needs for it.
#[derive(Debug, Default)]
pub(crate) struct Entries(BTreeMap<u64, VecDeque<(Term, Location)>>);

/// The state of all groups after the records replayed so far.
#[derive(Debug, Default)]
pub(crate) struct Replay {
    pub(crate) groups: BTreeMap<GroupId, ReplayedGroup>,
}

impl Replay {
    /// Applies the next record of the log.
    ///
    /// # Errors
    /// Fails if the record is inconsistent with the earlier ones.
    pub(crate) fn apply(&mut self, segment: SegmentId, found: &DecodedRecord<'_>) -> Result<(), SequenceError> {
        if found.record == Record::Mark {
            return Ok(());
        }
        let group = self.groups.entry(found.group).or_default();
        group.marks.apply(&found.record)?;
        match &found.record {
            Record::Entry { id, .. } if group.marks.holds(id.index) => {
                let location = Location { segment, offset: found.offset, len: found.len };
                let before = group.entries.put(id.index, (id.term, location));
                if before.is_some_and(|(term, _)| term != id.term) {
                    return Err(SequenceError::Conflict { id: *id, group: found.group });
                }
            }
            Record::Purged(_) | Record::Truncated(_) | Record::State(_) | Record::Cleared => {
                group.entries.retain_live(&group.marks);
            }
            _ => {}
        }
        Ok(())
    }

    /// Verifies that every group is complete. Call this after the last record.
    ///
    /// # Errors
    /// Fails if an entry within a group's range is missing.
    pub(crate) fn check(&mut self) -> Result<(), LogError> {
        for (id, group) in &mut self.groups {
            let marks = &mut group.marks;
            // `entries` holds nothing outside the marks' range, so comparing the counts is enough.
            let count = group.entries.count();
            if count != marks.len() {
                let (from, upto) = (marks.first.0, marks.last.map_or(0, |last| last.index.0));
                let what = format!("group {id} should have entries {from} to {upto}, but only {count} were found");
                return Err(LogError::Incomplete { what });
            }
            // Drop a committed mark whose entry is not in this log. It would cause other entries at those indexes to be
            // applied.
            let within = |id: &EntryId| {
                marks.purged.is_some_and(|purged| id.index <= purged.index)
                    || group.entries.since(id.index).next().is_some_and(|(there, _)| there == *id)
            };
            marks.committed = marks.committed.filter(within);
        }
        Ok(())
    }
}

impl Entries {
    /// Returns the entries from `index` on.
    pub(crate) fn since(&self, index: Index) -> impl Iterator<Item = (EntryId, Location)> {
        let first = self.0.range(..=index.0).next_back().map_or(index.0, |(first, _)| *first);
        self.0.range(first..).flat_map(move |(first, run)| {
            let before = index.0.saturating_sub(*first).min(run.len() as u64);
            let numbered = run.range(before as usize..).zip(first + before..);
            numbered.map(|((term, location), index)| (EntryId { term: *term, index: Index(index) }, *location))
        })
    }

    fn count(&self) -> u64 {
        self.0.values().map(|run| run.len() as u64).sum()
    }

    /// Stores the entry at `index`, and returns the entry that it replaces, if any.
    fn put(&mut self, index: Index, entry: (Term, Location)) -> Option<(Term, Location)> {
        let before = self.0.range(..=index.0).next_back();
        let joined = before.filter(|(first, run)| index.0 - **first <= run.len() as u64);
        let first = joined.map_or(index.0, |(first, _)| *first);
        // Runs are never adjacent. So if a run starts at the next index, this entry is new, and that run is merged into
        // this one.
        let next = self.0.remove(&(index.0 + 1));
        let run = self.0.entry(first).or_default();
        if let Some(there) = run.get_mut((index.0 - first) as usize) {
            return Some(std::mem::replace(there, entry));
        }
        run.push_back(entry);
        run.extend(next.into_iter().flatten());
        None
    }

    /// Removes the entries outside the range of `marks`, without visiting the entries that remain.
    fn retain_live(&mut self, marks: &Marks) {
        let (first, end) = (marks.first.0, marks.next().map_or(0, |next| next.0));
        for (from, mut run) in std::mem::take(&mut self.0) {
            run.truncate(end.saturating_sub(from) as usize);
            let before = first.saturating_sub(from).min(run.len() as u64);
            run.drain(..before as usize);
            if !run.is_empty() {
                self.0.insert(from + before, run);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::super::entry::EntryKind;
    use super::*;

    #[test]
    fn long_log_replays_into_a_single_run() {
        let (id, mut replay) = (GroupId(1), Replay::default());
        let mut apply = |segment, record| {
            let found = DecodedRecord { offset: 64, len: 36, synced: 0, group: id, record };
            replay.apply(SegmentId(segment), &found).unwrap();
            let group = &replay.groups[&id];
            (group.marks, group.entries.0.len())
        };
        let entry = |index| Record::Entry { id: EntryId::new(1, index), kind: EntryKind::Blank, payload: &[] };
        // The segments that held entries 1 to 100 were deleted, and those entries were rewritten at the end of the log.
        let mut marks = Marks { first: Index(1), last: Some(EntryId::new(1, 100)), ..Marks::default() };
        for segment in 1..=100 {
            apply(segment, Record::State(Box::new(marks)));
            for more in 1..=100 {
                let (now, runs) = apply(segment, entry(u64::from(segment) * 100 + more));
                assert_eq!(runs, 1);
                marks = now;
            }
        }
        let runs: Vec<usize> = (1..=100).map(|index| apply(100, entry(index)).1).collect();
        assert_eq!(runs, [vec![2; 99], vec![1]].concat());
        replay.check().unwrap();
        assert_eq!(replay.groups[&id].entries.count(), 10_100);
    }

    #[test]
    fn runs_match_a_reference_map() {
        let mut random = SmallRng::seed_from_u64(1);
        for _ in 0..200 {
            let (mut entries, mut map) = (Entries::default(), BTreeMap::new());
            for term in 1..200 {
                let index = random.random_range(0..40);
                if random.random_ratio(1, 20) {
                    let last = Some(EntryId::new(1, random.random_range(index..=40)));
                    let marks = Marks { first: Index(index), last, ..Marks::default() };
                    entries.retain_live(&marks);
                    map.retain(|index, _| marks.holds(*index));
                } else {
                    let entry = (Term(term), Location { segment: SegmentId(1), offset: 64, len: 36 });
                    assert_eq!(entries.put(Index(index), entry), map.insert(Index(index), entry));
                }
                let from = Index(random.random_range(0..=40));
                let expected = map
                    .range(from..)
                    .map(|(index, (term, location))| (EntryId { term: *term, index: *index }, *location));
                assert!(entries.since(from).eq(expected));
                assert_eq!(entries.count(), map.len() as u64);
            }
        }
    }
}
