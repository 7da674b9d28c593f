//! A group's log metadata: its vote, its committed and purged positions, and the range of its entries.
//!
//! The writer tracks the marks so that each segment can start with the state of every group, and replay rebuilds them
//! when the log is opened. Both apply records with [`Marks::apply`], so they cannot disagree.

use quorate_core::{Index, NodeId, Term};

use super::entry::{Ballot, EntryId};
use super::error::SequenceError;
use super::integers::u64_at;

/// A group's log metadata: its vote, its committed and purged positions, and the range of its entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Marks {
    /// The last vote.
    pub vote: Option<Ballot>,
    /// The last entry that is known to be committed.
    pub committed: Option<EntryId>,
    /// The last purged entry. It and all earlier entries have been removed.
    pub purged: Option<EntryId>,
    /// The index of the first live entry, if there is one.
    pub first: Index,
    /// The last live entry, or the last purged entry if no entry is live.
    pub last: Option<EntryId>,
}

impl Marks {
    /// Returns the index of the next entry. Returns `None` if the log never had an entry, in which case it may start at
    /// any index.
    pub fn next(&self) -> Option<Index> {
        self.last.map(|last| Index(last.index.0 + 1))
    }

    /// Returns true if the log has a live entry at `index`.
    pub fn holds(&self, index: Index) -> bool {
        self.first <= index && self.last.is_some_and(|last| index <= last.index)
    }

    /// Returns the number of live entries.
    pub fn len(&self) -> u64 {
        self.last.map_or(0, |last| (last.index.0 + 1).saturating_sub(self.first.0))
    }

    /// Returns true if the log has no live entries.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(crate) fn append(&mut self, id: EntryId) -> Result<(), SequenceError> {
        match self.next() {
            None => {
                self.first = id.index;
                self.last = Some(id);
            }
            Some(next) if next == id.index => self.last = Some(id),
            // A copy of an earlier entry, rewritten to free an old segment.
            Some(next) if id.index < next => {}
            Some(next) => return Err(SequenceError::Gap { id, next }),
        }
        Ok(())
    }

    pub(crate) fn commit(&mut self, upto: EntryId) {
        if self.committed.is_none_or(|committed| committed.index < upto.index) {
            self.committed = Some(upto);
        }
    }

    pub(crate) fn purge(&mut self, upto: EntryId) {
        // If two purged entries have the same index, the one with the later term was committed. A replica that had left
        // the group may have recorded the other.
        if self.purged.is_some_and(|purged| (purged.index, purged.term) >= (upto.index, upto.term)) {
            return;
        }
        self.purged = Some(upto);
        self.first = Index(upto.index.0 + 1);
        if self.last.is_none_or(|last| last.index <= upto.index) {
            self.last = Some(upto);
        }
    }

    pub(crate) fn truncate(&mut self, after: Option<EntryId>) {
        let after = match (after, self.purged) {
            (Some(after), Some(purged)) if after.index < purged.index => Some(purged),
            (None, purged) => purged,
            (after, _) => after,
        };
        let shortened = match (after, self.last) {
            (Some(after), Some(last)) => after.index < last.index,
            (None, Some(_)) => true,
            (_, None) => false,
        };
        if shortened {
            self.last = after;
            // A truncated entry does not count as committed: the group has lost it.
            if self.committed.map(|committed| committed.index) > after.map(|after| after.index) {
                self.committed = after;
            }
        }
        // If all entries were truncated, the next entry may have a lower index than the previous first one.
        self.first = self.first.min(self.next().unwrap_or_default());
    }

    /// Returns true if a real log could have these marks: the live entries directly follow the purged ones, and the
    /// next index does not overflow.
    fn is_consistent(&self) -> bool {
        let has_next = |id: &EntryId| id.index.0 < u64::MAX;
        let numbers = [self.committed, self.purged, self.last].iter().flatten().all(has_next);
        numbers
            && match (self.purged, self.last) {
                (Some(purged), Some(last)) => purged.index <= last.index && self.first.0 == purged.index.0 + 1,
                (Some(_), None) => false,
                (None, Some(last)) => self.first.0 <= last.index.0 + 1,
                (None, None) => self.first == Index(0),
            }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(ENCODED_BYTES);
        let flags = [self.vote.is_some(), self.committed.is_some(), self.purged.is_some(), self.last.is_some()];
        bytes.extend(flags.map(u8::from));
        bytes.extend([self.vote.is_some_and(|vote| vote.committed).into(), 0, 0, 0]);
        let vote = self.vote.map_or((0, 0), |vote| (vote.term.0, vote.node.0));
        let numbers = [vote, pair(self.committed), pair(self.purged), pair(self.last)];
        for number in numbers.into_iter().flat_map(|(term, index)| [term, index]).chain([self.first.0]) {
            bytes.extend_from_slice(&number.to_le_bytes());
        }
        bytes
    }

    /// Decodes marks. Returns `None` if the input is too short or the marks are inconsistent.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        // Longer input is accepted, because later versions only append fields.
        if bytes.len() < ENCODED_BYTES {
            return None;
        }
        let number = |field: usize| u64_at(bytes, 8 + 8 * field);
        let id = |flag: usize, field| (bytes[flag] != 0).then(|| EntryId::new(number(field), number(field + 1)));
        let marks = Marks {
            vote: (bytes[0] != 0).then(|| Ballot {
                term: Term(number(0)),
                node: NodeId(number(1)),
                committed: bytes[4] != 0,
            }),
            committed: id(1, 2),
            purged: id(2, 4),
            last: id(3, 6),
            first: Index(number(8)),
        };
        Some(marks).filter(Marks::is_consistent)
    }
}

const ENCODED_BYTES: usize = 8 + 9 * 8;

fn pair(id: Option<EntryId>) -> (u64, u64) {
    id.map_or((0, 0), |id| (id.term.0, id.index.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_round_trip() {
        let id = |n| Some(EntryId::new(n, n + 1));
        let vote = Some(Ballot { term: Term(4), node: NodeId(2), committed: true });
        let full = Marks { vote, committed: id(1), purged: id(2), first: Index(4), last: id(3) };
        for marks in [full, Marks::default(), Marks { purged: None, ..full }, Marks { vote: None, ..full }] {
            assert_eq!(Marks::decode(&marks.encode()), Some(marks));
            assert_eq!(marks.encode().len(), ENCODED_BYTES);
        }
        assert_eq!(Marks::decode(&full.encode()[1..]), None);
    }

    #[test]
    fn inconsistent_marks_do_not_decode() {
        let id = |index| Some(EntryId::new(1, index));
        let impossible = [
            Marks { last: id(u64::MAX), ..Marks::default() },
            Marks { first: Index(5), last: id(3), ..Marks::default() },
            Marks { first: Index(5), ..Marks::default() },
            Marks { purged: id(4), first: Index(5), ..Marks::default() },
            Marks { purged: id(4), first: Index(5), last: id(3), ..Marks::default() },
            Marks { purged: id(4), first: Index(6), last: id(9), ..Marks::default() },
        ];
        for marks in impossible {
            assert_eq!(Marks::decode(&marks.encode()), None, "{marks:?}");
        }
    }
}
