//! Finds the end of a segment's records, and decides whether a bad record there is a torn write or corruption.
//!
//! ```text
//!   ├── batch ──┼── batch ──┼── batch ──┤ zeros …
//!               ▲           ▲
//!               │           └ the third batch records: synced up to here
//!               └ the second batch records: synced up to here
//! ```
//!
//! A batch is written only after the previous one is synced, and each record stores the synced offset. So if a valid
//! record after a bad one shows that the log was synced past the bad one, the bad record had been durable: this is
//! corruption. Otherwise the bad record may be part of an interrupted write that was never acknowledged: a torn write.
//! The log then ends there, and the bytes after it are zeroed before anything is appended, so that they can never
//! reappear as records.
//!
//! No later record proves that the last batch was synced. The writer therefore appends a `Mark` record after a short
//! idle period, unless it has a committed mark to write, which proves the same.

use super::integers::u32_at;
use super::record::{ALIGN, DecodedRecord, HEADER_BYTES, SegmentId, decode};

/// Iterates over a segment's records in order, and stops at the first invalid one.
pub(crate) struct Records<'a> {
    bytes: &'a [u8],
    segment: SegmentId,
    at: usize,
}

/// The classification of the bytes after a segment's last valid record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// Only zeros follow.
    Clean,
    /// An unacknowledged, partly written batch follows, up to offset `upto`.
    Torn { upto: usize },
    /// A record that had been synced is corrupt.
    Corrupt { why: &'static str },
}

impl<'a> Records<'a> {
    /// Starts at offset `base`. `bytes` is the whole segment.
    pub(crate) fn new(bytes: &'a [u8], segment: SegmentId, base: usize) -> Self {
        Records { bytes, segment, at: base }
    }

    /// Returns the next record, or `None` if there is no valid record at the current offset.
    pub(crate) fn next(&mut self) -> Option<DecodedRecord<'a>> {
        let found = decode(self.bytes.get(self.at..)?, self.segment, self.at as u32).ok()?;
        self.at += found.len as usize;
        Some(found)
    }

    /// Returns the offset at which the next record would start.
    pub(crate) fn offset(&self) -> usize {
        self.at
    }

    /// Returns the reason why there is no valid record at [`Records::offset`].
    pub(crate) fn why(&self) -> &'static str {
        let rest = self.bytes.get(self.at..).unwrap_or_default();
        decode(rest, self.segment, self.at as u32).err().unwrap_or("record missing")
    }

    /// Classifies the bytes from [`Records::offset`] on. Call this after `next` has returned `None`.
    pub(crate) fn end(&self) -> End {
        let rest = self.bytes.get(self.at..).unwrap_or_default();
        let Some(upto) = last_nonzero(rest) else {
            return End::Clean;
        };
        if self.is_proven_synced() {
            return End::Corrupt { why: self.why() };
        }
        End::Torn { upto: self.at + upto }
    }

    /// Returns true if a later valid record shows that the log was synced past the current offset. The bad record's
    /// length cannot be trusted, so this tries every aligned offset.
    fn is_proven_synced(&self) -> bool {
        if quorate_core::planted!(CorruptLogTruncated) {
            return false;
        }
        let mut at = self.at + ALIGN;
        while at + HEADER_BYTES <= self.bytes.len() {
            let synced = u32_at(&self.bytes[at..at + HEADER_BYTES], 8) as usize;
            if (self.at + 1..=at).contains(&synced) && decode(&self.bytes[at..], self.segment, at as u32).is_ok() {
                return true;
            }
            at += ALIGN;
        }
        false
    }
}

/// Returns the end offset of the last 4 KiB block that contains a nonzero byte, if any.
fn last_nonzero(bytes: &[u8]) -> Option<usize> {
    const ZEROS: [u8; 4096] = [0; 4096];
    let last = bytes.chunks(ZEROS.len()).rposition(|block| block != &ZEROS[..block.len()])?;
    Some(bytes.len().min((last + 1) * ZEROS.len()))
}

#[cfg(test)]
mod tests {
    use super::super::record::Record;
    use super::*;
    use quorate_core::GroupId;

    fn segment(synced: &[u32]) -> Vec<u8> {
        let mut bytes = vec![];
        for synced in synced {
            let offset = bytes.len() as u32;
            Record::Mark.encode(GroupId(0), SegmentId(1), offset, *synced, &mut bytes);
        }
        bytes.resize(400, 0);
        bytes
    }

    fn end_of(bytes: &[u8]) -> (usize, End) {
        let mut records = Records::new(bytes, SegmentId(1), 0);
        while records.next().is_some() {}
        (records.offset(), records.end())
    }

    #[test]
    fn trailing_zeros_are_a_clean_end() {
        assert_eq!(end_of(&segment(&[0, 36, 36])), (108, End::Clean));
        assert_eq!(end_of(&[]), (0, End::Clean));
    }

    #[test]
    fn bad_record_is_a_torn_write_unless_a_later_record_proves_it_was_synced() {
        // The second and third records are one batch, written when only the first record was synced.
        let mut bytes = segment(&[0, 36, 36]);
        bytes[36 + 20] ^= 1;
        assert_eq!(end_of(&bytes), (36, End::Torn { upto: 400 }));
        // A fourth record was written after that batch was synced.
        let mut bytes = segment(&[0, 36, 36, 108]);
        bytes[36 + 20] ^= 1;
        assert!(matches!(end_of(&bytes), (36, End::Corrupt { .. })));
        // A synced record that reads as all zeros is also corruption.
        bytes[36..72].fill(0);
        assert!(matches!(end_of(&bytes), (36, End::Corrupt { .. })));
    }
}
