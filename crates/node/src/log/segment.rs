//! The format of a segment: one preallocated log file, named by its number, whose header identifies its owner.
//!
//! ```text
//!  0  magic         "QUORWAL\n"
//!  8  version       u32
//! 12  base          u32   offset of the first appended record; the state of every group precedes it
//! 16  cluster       u128
//! 32  node          u64
//! 40  segment       u64
//! 48  previous_end  u32   end offset of the previous segment; 0 in the first segment
//! 52  size          u32   preallocated bytes; a shorter file has been truncated
//! 56  zero          u32
//! 60  crc           u32   of the 60 bytes before it
//! 64  records
//! ```
//!
//! The header and the group states are synced before the file gets its final name, and only after the previous segment
//! is fully synced. A named segment thus proves that its own start and all of its predecessor were durable. The newest
//! segment has no successor, so a marker file that is renamed with each new segment (`0000001a.newest`) reveals if the
//! newest segment is deleted. The marker also holds the *sync checkpoint*: the offset up to which the segment was
//! synced, updated with a delay of a few seconds. The checkpoint reveals a lost tail that reads as zeros.

use quorate_core::{GroupId, NodeId};

use super::error::LogError;
use super::integers::{u32_at, u64_at};
use super::marks::Marks;
use super::record::{Record, SegmentId};
use crate::identity::{ClusterId, Identity};

/// The directory that holds the segments.
pub(crate) const DIR: &str = "log";
/// The path of the file that is being preallocated as the next segment.
pub(crate) const SPARE_PATH: &str = "log/spare";
/// The format version that this program writes, and the newest that it reads.
pub(crate) const VERSION: u32 = 1;
/// The size of a sync checkpoint: the segment number, the synced offset and a checksum, 4 bytes each.
pub(crate) const CHECKPOINT_BYTES: usize = 12;
/// The size of a segment header, in bytes.
pub(crate) const HEADER_BYTES: usize = 64;

const MAGIC: &[u8; 8] = b"QUORWAL\n";
const SUFFIX: &str = ".wal";
const NEWEST: &str = ".newest";

/// A decoded segment header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SegmentHeader {
    pub(crate) identity: Identity,
    pub(crate) segment: SegmentId,
    pub(crate) base: u32,
    pub(crate) previous_end: u32,
    /// The preallocated size, which is the file's minimum length.
    pub(crate) size: u32,
}

impl SegmentId {
    /// Returns the segment's path, relative to the data directory.
    pub fn path(self) -> String {
        format!("{DIR}/{}", self.name())
    }

    pub(crate) fn name(self) -> String {
        format!("{:08x}{SUFFIX}", self.0)
    }

    /// Parses a segment's file name. Returns `None` for any other name.
    pub(crate) fn from_name(name: &str) -> Option<Self> {
        let number = u32::from_str_radix(name.strip_suffix(SUFFIX)?, 16).ok()?;
        Some(SegmentId(number)).filter(|segment| segment.name() == name && number > 0)
    }

    /// Parses the name of a `.newest` marker file. Returns `None` for any other name.
    pub(crate) fn from_newest(name: &str) -> Option<Self> {
        SegmentId::from_name(&format!("{}{SUFFIX}", name.strip_suffix(NEWEST)?))
    }

    /// Returns the path of the marker file that names this segment as the newest, relative to the data directory.
    pub(crate) fn newest_path(self) -> String {
        format!("{DIR}/{:08x}{NEWEST}", self.0)
    }

    /// Encodes the sync checkpoint which states that this segment is synced up to offset `synced`.
    pub(crate) fn encode_checkpoint(self, synced: u32) -> [u8; CHECKPOINT_BYTES] {
        let mut checkpoint = [0; CHECKPOINT_BYTES];
        checkpoint[..4].copy_from_slice(&self.0.to_le_bytes());
        checkpoint[4..8].copy_from_slice(&synced.to_le_bytes());
        let crc = crc32fast::hash(&checkpoint[..8]);
        checkpoint[8..].copy_from_slice(&crc.to_le_bytes());
        checkpoint
    }

    /// Decodes a sync checkpoint and returns this segment's synced offset. Returns 0 if the checkpoint is empty or
    /// belongs to an earlier segment, and `None` if it is corrupt.
    pub(crate) fn decode_checkpoint(self, checkpoint: &[u8]) -> Option<u32> {
        let Some(whole) = checkpoint.first_chunk::<CHECKPOINT_BYTES>() else {
            return checkpoint.is_empty().then_some(0);
        };
        let (of, synced) = (SegmentId(u32_at(whole, 0)), u32_at(whole, 4));
        (of.encode_checkpoint(synced) == checkpoint).then_some(if of == self { synced } else { 0 })
    }

    pub(crate) fn next(self) -> SegmentId {
        SegmentId(self.0 + 1)
    }
}

/// Encodes the start of a new segment: the header and the state of every group. The result's length is the segment's
/// `base`.
pub(crate) fn encode_start<'a>(
    identity: Identity,
    segment: SegmentId,
    size: u32,
    previous_end: u32,
    groups: impl Iterator<Item = (GroupId, &'a Marks)>,
) -> Vec<u8> {
    let mut bytes = vec![0; HEADER_BYTES];
    for (group, marks) in groups {
        let offset = bytes.len() as u32;
        Record::State(Box::new(*marks)).encode(group, segment, offset, offset, &mut bytes);
    }
    let header = SegmentHeader { identity, segment, base: bytes.len() as u32, previous_end, size };
    bytes[..HEADER_BYTES].copy_from_slice(&header.encode());
    bytes
}

impl SegmentHeader {
    fn encode(&self) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        bytes[..8].copy_from_slice(MAGIC);
        bytes[8..12].copy_from_slice(&VERSION.to_le_bytes());
        bytes[12..16].copy_from_slice(&self.base.to_le_bytes());
        bytes[16..32].copy_from_slice(&self.identity.cluster.0.to_le_bytes());
        bytes[32..40].copy_from_slice(&self.identity.node.0.to_le_bytes());
        bytes[40..48].copy_from_slice(&u64::from(self.segment.0).to_le_bytes());
        bytes[48..52].copy_from_slice(&self.previous_end.to_le_bytes());
        bytes[52..56].copy_from_slice(&self.size.to_le_bytes());
        let crc = crc32fast::hash(&bytes[..60]);
        bytes[60..].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Decodes the header of the file named for `segment`. If `expected` is given, the segment must belong to that
    /// identity.
    pub(crate) fn decode(bytes: &[u8], segment: SegmentId, expected: Option<Identity>) -> Result<Self, LogError> {
        let corrupt = |why: &str| LogError::Rotten { file: segment.path(), offset: 0, why: why.to_string() };
        let header: &[u8; HEADER_BYTES] =
            bytes.first_chunk().ok_or_else(|| corrupt("the file is shorter than a segment header"))?;
        if &header[..8] != MAGIC {
            return Err(corrupt("wrong magic bytes for a log segment"));
        }
        let version = u32_at(header, 8);
        if version > VERSION {
            return Err(LogError::Newer { file: segment.path(), found: version, known: VERSION });
        }
        if crc32fast::hash(&header[..60]) != u32_at(header, 60) {
            return Err(corrupt("header checksum mismatch"));
        }
        let mut cluster = [0; 16];
        cluster.copy_from_slice(&header[16..32]);
        let cluster = ClusterId(u128::from_le_bytes(cluster));
        let identity = Identity { cluster, node: NodeId(u64_at(header, 32)) };
        if let Some(expected) = expected.filter(|expected| *expected != identity) {
            return Err(LogError::Foreign { file: segment.path(), found: identity, expected });
        }
        if u64_at(header, 40) != u64::from(segment.0) {
            return Err(corrupt("the header has another segment's number"));
        }
        let (base, previous_end, size) = (u32_at(header, 12), u32_at(header, 48), u32_at(header, 52));
        Ok(SegmentHeader { identity, segment, base, previous_end, size })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_name_encodes_the_segment_number() {
        assert_eq!(SegmentId(0x1f).path(), "log/0000001f.wal");
        assert_eq!(SegmentId::from_name("0000001f.wal"), Some(SegmentId(0x1f)));
        for other in ["1f.wal", "0000001F.wal", "spare", "00000000.wal", "0000001f.wal.old"] {
            assert_eq!(SegmentId::from_name(other), None);
        }
    }

    #[test]
    fn header_round_trips_and_rejects_foreign_newer_or_corrupt_segments() {
        let identity = Identity { cluster: ClusterId(7 << 90), node: NodeId(3) };
        let marks = Marks::default();
        let bytes = encode_start(identity, SegmentId(9), 4096, 1234, [(GroupId(1), &marks)].into_iter());
        let header = SegmentHeader::decode(&bytes, SegmentId(9), Some(identity)).unwrap();
        assert_eq!(
            header,
            SegmentHeader { identity, segment: SegmentId(9), base: bytes.len() as u32, previous_end: 1234, size: 4096 }
        );
        assert!(matches!(SegmentHeader::decode(&bytes, SegmentId(8), Some(identity)), Err(LogError::Rotten { .. })));
        let other = Identity { node: NodeId(4), ..identity };
        let foreign = SegmentHeader::decode(&bytes, SegmentId(9), Some(other)).unwrap_err();
        assert!(foreign.to_string().contains("belongs to node 3 of cluster"), "{foreign}");
        let mut newer = bytes.clone();
        newer[8] = 2;
        let refused = SegmentHeader::decode(&newer, SegmentId(9), Some(identity)).unwrap_err();
        assert!(refused.to_string().contains("format 2"), "{refused}");
        assert!(refused.to_string().contains("the file is corrupt"), "a flipped bit looks the same: {refused}");
        for bit in 0..HEADER_BYTES * 8 {
            let mut bytes = bytes.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(SegmentHeader::decode(&bytes, SegmentId(9), Some(identity)).is_err(), "bit {bit}");
        }
    }
}
