//! The encoding of the records in a segment.
//!
//! ```text
//!  0  crc     u32   of the rest, padding included, seeded with the segment's number and the record's offset
//!  4  len     u32   of the payload
//!  8  synced  u32   the segment was durable up to this offset before this record was written
//! 12  group   u32
//! 16  term    u64
//! 24  index   u64   (for a vote: the node)
//! 32  kind    u8    never 0
//! 33  flag    u8    (entry: the payload's kind; vote: committed; truncation: whether any entry remains)
//! 34  zero    u16
//! 36  payload, padded with zeros to a multiple of 4
//! ```
//!
//! Seeding the checksum makes a record valid at only one location, so stale data from an older file in a recycled disk
//! block is never mistaken for a record. `synced` distinguishes corruption from a torn write: see
//! [`scan`](super::scan). All numbers are little-endian. The kind numbers must never change.

use quorate_core::{GroupId, Index, NodeId, Term};

use super::entry::{Ballot, EntryId, EntryKind};
use super::error::SequenceError;
use super::integers::{u32_at, u64_at};
use super::marks::Marks;

/// The size of a record's header, in bytes.
pub(crate) const HEADER_BYTES: usize = 36;
/// Every record starts at a multiple of this many bytes.
pub(crate) const ALIGN: usize = 4;

/// The sequence number of a segment. Numbers start at 1, increase by one, and are never reused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SegmentId(pub u32);

/// A record with its payload.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Record<'a> {
    /// An entry, either newly appended or rewritten to free an old segment. Kind 1.
    Entry { id: EntryId, kind: EntryKind, payload: &'a [u8] },
    /// A vote. Kind 2.
    Vote(Ballot),
    /// All entries up to and including this one are committed. Kind 3.
    Committed(EntryId),
    /// All entries up to and including this one are purged. Kind 4.
    Purged(EntryId),
    /// All entries after this one are truncated; with `None`, all entries are. Kind 5.
    Truncated(Option<EntryId>),
    /// The group's marks at the start of a segment, which allow older segments to be deleted. Kind 6.
    State(Box<Marks>),
    /// An empty record, written only for its `synced` field. Kind 7.
    Mark,
    /// Clears everything about the group except its vote. Never written, but older logs may contain it. Kind 8.
    Cleared,
}

/// A record decoded from a segment, with its offset and header fields.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct DecodedRecord<'a> {
    pub(crate) offset: u32,
    /// The record's length in bytes, including padding.
    pub(crate) len: u32,
    pub(crate) synced: u32,
    pub(crate) group: GroupId,
    pub(crate) record: Record<'a>,
}

/// Returns the encoded length of a record with `payload` bytes of payload.
pub(crate) fn record_len(payload: usize) -> usize {
    (HEADER_BYTES + payload).next_multiple_of(ALIGN)
}

impl Record<'_> {
    /// Appends the record's encoding to `into`. The bytes are valid only at `offset` in `segment`.
    pub(crate) fn encode(&self, group: GroupId, segment: SegmentId, offset: u32, synced: u32, into: &mut Vec<u8>) {
        let nothing = EntryId::new(0, 0);
        let state;
        let (kind, flag, id, payload): (u8, u8, EntryId, &[u8]) = match self {
            Record::Entry { id, kind, payload } => (1, *kind as u8, *id, payload),
            Record::Vote(ballot) => (2, ballot.committed.into(), EntryId::new(ballot.term.0, ballot.node.0), &[]),
            Record::Committed(id) => (3, 0, *id, &[]),
            Record::Purged(id) => (4, 0, *id, &[]),
            Record::Truncated(after) => (5, after.is_some().into(), after.unwrap_or(nothing), &[]),
            Record::State(marks) => {
                state = marks.encode();
                (6, 0, nothing, &state)
            }
            Record::Mark => (7, 0, nothing, &[]),
            Record::Cleared => (8, 0, nothing, &[]),
        };
        let start = into.len();
        into.extend_from_slice(&[0; 4]);
        into.extend_from_slice(&(payload.len() as u32).to_le_bytes());
        into.extend_from_slice(&synced.to_le_bytes());
        into.extend_from_slice(&group.0.to_le_bytes());
        into.extend_from_slice(&id.term.0.to_le_bytes());
        into.extend_from_slice(&id.index.0.to_le_bytes());
        into.extend_from_slice(&[kind, flag, 0, 0]);
        into.extend_from_slice(payload);
        into.resize(start + record_len(payload.len()), 0);
        let crc = checksum(segment, offset, &into[start + 4..]);
        into[start..start + 4].copy_from_slice(&crc.to_le_bytes());
    }
}

impl Marks {
    /// Updates the marks for the next record in the log.
    ///
    /// # Errors
    /// Fails if the record is an entry that leaves a gap after the last one.
    pub(crate) fn apply(&mut self, record: &Record<'_>) -> Result<(), SequenceError> {
        match record {
            Record::Entry { id, .. } => return self.append(*id),
            Record::Vote(ballot) => self.vote = Some(*ballot),
            Record::Committed(id) => self.commit(*id),
            Record::Purged(id) => self.purge(*id),
            Record::Truncated(after) => self.truncate(*after),
            Record::State(marks) => *self = **marks,
            Record::Mark => {}
            Record::Cleared => *self = Marks { vote: self.vote, ..Marks::default() },
        }
        Ok(())
    }
}

/// Decodes the record at the start of `bytes`, which were read from `offset` in `segment`.
///
/// # Errors
/// Returns the reason if the bytes are not a valid record.
pub(crate) fn decode(bytes: &[u8], segment: SegmentId, offset: u32) -> Result<DecodedRecord<'_>, &'static str> {
    let header: &[u8; HEADER_BYTES] = bytes.first_chunk().ok_or("record truncated by the end of the segment")?;
    let payload_len = u32_at(header, 4) as usize;
    let [kind, flag, zeros @ ..] = [header[32], header[33], header[34], header[35]];
    if kind == 0 && payload_len == 0 {
        return Err("record missing");
    }
    if !(1..=8).contains(&kind) || zeros != [0, 0] {
        return Err("invalid record header or unknown record kind");
    }
    let len = record_len(payload_len);
    let whole = bytes.get(..len).ok_or("record truncated by the end of the segment")?;
    if checksum(segment, offset, &whole[4..]) != u32_at(header, 0) {
        return Err("record checksum mismatch");
    }
    let payload = &whole[HEADER_BYTES..HEADER_BYTES + payload_len];
    let id = EntryId { term: Term(u64_at(header, 16)), index: Index(u64_at(header, 24)) };
    // Reject the maximum index, so that computing the next index cannot overflow.
    if kind != 2 && id.index == Index(u64::MAX) {
        return Err("entry index out of range");
    }
    let record = match kind {
        1 => Record::Entry { id, kind: EntryKind::from_number(flag).ok_or("unknown entry kind")?, payload },
        2 => Record::Vote(Ballot { term: id.term, node: NodeId(id.index.0), committed: flag != 0 }),
        3 => Record::Committed(id),
        4 => Record::Purged(id),
        5 => Record::Truncated((flag != 0).then_some(id)),
        6 => Record::State(Box::new(Marks::decode(payload).ok_or("invalid group state record")?)),
        7 => Record::Mark,
        _ => Record::Cleared,
    };
    Ok(DecodedRecord { offset, len: len as u32, synced: u32_at(header, 8), group: GroupId(u32_at(header, 12)), record })
}

fn checksum(segment: SegmentId, offset: u32, bytes: &[u8]) -> u32 {
    let mut seed = [0; 8];
    seed[..4].copy_from_slice(&segment.0.to_le_bytes());
    seed[4..].copy_from_slice(&offset.to_le_bytes());
    let mut crc = crc32fast::Hasher::new();
    crc.update(&seed);
    crc.update(bytes);
    crc.finalize()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_record_kind_round_trips_and_detects_corruption() {
        let id = EntryId::new(3, 70);
        let marks = Marks { purged: Some(EntryId::new(1, 4)), first: Index(5), last: Some(id), ..Marks::default() };
        let records = [
            Record::Entry { id, kind: EntryKind::Proposal, payload: b"hello" },
            Record::Entry { id, kind: EntryKind::Blank, payload: b"" },
            Record::Entry { id, kind: EntryKind::Membership, payload: &[0; 9] },
            Record::Vote(Ballot { term: Term(9), node: NodeId(2), committed: true }),
            Record::Vote(Ballot { term: Term(9), node: NodeId(2), committed: false }),
            Record::Committed(id),
            Record::Purged(id),
            Record::Truncated(Some(id)),
            Record::Truncated(None),
            Record::State(Box::new(marks)),
            Record::Mark,
            Record::Cleared,
        ];
        for record in records {
            let mut bytes = vec![];
            record.encode(GroupId(8), SegmentId(2), 400, 44, &mut bytes);
            assert_eq!(bytes.len() % ALIGN, 0);
            let found = decode(&bytes, SegmentId(2), 400).unwrap();
            assert_eq!((found.group, found.synced, found.len as usize), (GroupId(8), 44, bytes.len()));
            assert_eq!(found.record, record);
            // The record does not decode in another segment or at another offset.
            assert!(decode(&bytes, SegmentId(3), 400).is_err());
            assert!(decode(&bytes, SegmentId(2), 404).is_err());
            for bit in 0..bytes.len() * 8 {
                bytes[bit / 8] ^= 1 << (bit % 8);
                assert!(decode(&bytes, SegmentId(2), 400).is_err(), "bit {bit} of {record:?}");
                bytes[bit / 8] ^= 1 << (bit % 8);
            }
            for len in 0..bytes.len() {
                assert!(decode(&bytes[..len], SegmentId(2), 400).is_err());
            }
        }
    }

    #[test]
    fn log_may_start_at_any_index_but_has_no_gaps() {
        let entry = |term, index| Record::Entry { id: EntryId::new(term, index), kind: EntryKind::Blank, payload: &[] };
        let mut marks = Marks::default();
        marks.apply(&entry(1, 5)).unwrap();
        marks.apply(&entry(1, 6)).unwrap();
        assert!(marks.apply(&entry(1, 8)).is_err());
        assert_eq!((marks.first, marks.last, marks.len()), (Index(5), Some(EntryId::new(1, 6)), 2));
        marks.apply(&Record::Truncated(Some(EntryId::new(1, 5)))).unwrap();
        assert_eq!(marks.last, Some(EntryId::new(1, 5)));
        marks.apply(&Record::Purged(EntryId::new(2, 9))).unwrap();
        assert_eq!((marks.first, marks.last, marks.len()), (Index(10), Some(EntryId::new(2, 9)), 0));
        marks.apply(&Record::Truncated(None)).unwrap();
        assert_eq!(marks.last, Some(EntryId::new(2, 9)));
        marks.apply(&entry(3, 10)).unwrap();
        assert!(marks.holds(Index(10)) && !marks.holds(Index(9)) && !marks.holds(Index(11)));
        marks.apply(&Record::Purged(EntryId::new(1, 9))).unwrap();
        assert_eq!(marks.purged, Some(EntryId::new(2, 9)));
        marks.apply(&Record::Purged(EntryId::new(3, 9))).unwrap();
        assert_eq!((marks.purged, marks.last), (Some(EntryId::new(3, 9)), Some(EntryId::new(3, 10))));
    }
}
