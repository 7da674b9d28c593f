//! The framing of a snapshot: numbered blocks with checksums.

use std::io::{self, Read, Write};

use super::error::SnapshotError;
use crate::caps;
use crate::codec::Reader;
use crate::ring::HashRange;
use crate::shard::installed::MAX_PAST_GENERATIONS;
use crate::version::ShardVersion;

pub(super) const MAGIC: [u8; 4] = *b"QSNP";

/// The newest format version that this build reads and writes.
const NEWEST_VERSION: u32 = ShardVersion::NEWEST.get();

/// The first format version that records the shard's version and is read strictly.
pub(super) const FIRST_STRICT_VERSION: u32 = 3;

/// The first format version that uses the current digest function.
pub(super) const FIRST_VERSION_WITH_CURRENT_DIGEST: u32 = 2;

/// The payload size at which a block is written. One key's log or one frame's answers can make a block larger.
pub(super) const BLOCK_TARGET_BYTES: usize = 64 << 10;

/// The largest payload that the reader accepts.
pub(super) const BLOCK_MAX_BYTES: u32 = 64 << 20;

// One key's sliding log fits in a block: each entry is two varints of at most 10 bytes.
const _: () = assert!(2 * BLOCK_TARGET_BYTES as u64 + 20 * caps::SLIDING_LOG_KEPT < BLOCK_MAX_BYTES as u64);

// All policies and their past generations fit in one block.
const _: () = assert!(
    (MAX_PAST_GENERATIONS + caps::POLICIES) * (caps::POLICY_NAME_BYTES + 128)
        + caps::POLICIES * (caps::POLICY_NAME_BYTES + caps::DESCRIPTION_BYTES + 128)
        < BLOCK_MAX_BYTES as usize
);

/// Labels a snapshot of format 3 or later, whose first bytes are `start`, as format 2. Leaves any other data unchanged.
///
/// `quorate snapshot save` of an earlier release discards a backup whose shards it cannot read. With this label it
/// verifies them and skips the sections that it does not know, from which [`Shard::restore`](crate::Shard::restore)
/// still recovers the exact state. Use it only beside a control state of at least the shard's version, which stops that
/// release from restoring the backup.
///
/// ```
/// let mut start = *b"QSNP\x03\0\0\0";
/// quorate_core::label_snapshot_for_backup(&mut start);
/// assert_eq!(&start, b"QSNP\x02\0\0\0");
/// ```
pub fn label_snapshot_for_backup(start: &mut [u8]) {
    if let Some((magic, rest)) = start.split_first_chunk_mut::<4>()
        && let Some(version) = rest.first_chunk_mut::<4>()
        && *magic == MAGIC
        && (FIRST_STRICT_VERSION..=NEWEST_VERSION).contains(&u32::from_le_bytes(*version))
    {
        *version = ShardVersion::FIRST.get().to_le_bytes();
    }
}

/// Returns the range of the shard whose snapshot begins with `start`, or `None` if those bytes do not show it. Nothing is
/// verified.
///
/// ```
/// use quorate_core::{HashRange, Shard, ShardId, snapshot_range};
/// let (range, mut bytes) = (HashRange { start: 5, end_inclusive: 9 }, Vec::new());
/// Shard::new(ShardId(300), range).capture().write(&mut bytes).unwrap();
/// assert_eq!((snapshot_range(&bytes), snapshot_range(&bytes[..30])), (Some(range), None));
/// ```
pub fn snapshot_range(start: &[u8]) -> Option<HashRange> {
    // The format version and a block's header precede the head section, which begins with the shard's ID.
    let mut head = Reader::new(start.strip_prefix(&MAGIC)?.get(4 + 16..)?);
    head.uint().ok()?;
    Some(HashRange { start: head.fixed().ok()?, end_inclusive: head.fixed().ok()? })
}

pub(super) struct BlockWriter<'a> {
    pub(super) to: &'a mut dyn Write,
    pub(super) payload: Vec<u8>,
    pub(super) number: u32,
}

impl BlockWriter<'_> {
    pub(super) fn flush_if_full(&mut self, section: u32) -> io::Result<()> {
        if self.payload.len() >= BLOCK_TARGET_BYTES { self.flush(section) } else { Ok(()) }
    }

    pub(super) fn flush(&mut self, section: u32) -> io::Result<()> {
        if self.payload.is_empty() {
            return Ok(());
        }
        let length = u32::try_from(self.payload.len()).unwrap_or(u32::MAX);
        if length > BLOCK_MAX_BYTES {
            let message = format!(
                "block {} of the snapshot exceeds the size that can be restored: report this as a bug",
                self.number
            );
            return Err(io::Error::other(message));
        }
        let header = header(length, section, self.number);
        self.to.write_all(&header)?;
        self.to.write_all(&crc(&header, &self.payload).to_le_bytes())?;
        self.to.write_all(&self.payload)?;
        self.payload.clear();
        self.payload.shrink_to(2 * BLOCK_TARGET_BYTES);
        self.number += 1;
        Ok(())
    }
}

fn header(length: u32, section: u32, number: u32) -> [u8; 12] {
    let mut header = [0; 12];
    header[..4].copy_from_slice(&length.to_le_bytes());
    header[4..8].copy_from_slice(&section.to_le_bytes());
    header[8..].copy_from_slice(&number.to_le_bytes());
    header
}

fn crc(header: &[u8], payload: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(header);
    crc.update(payload);
    crc.finalize()
}

pub(super) struct BlockReader<'a> {
    from: &'a mut dyn Read,
    pub(super) version: u32,
    pub(super) payload: Vec<u8>,
    pub(super) number: u32,
}

impl<'a> BlockReader<'a> {
    pub(super) fn new(from: &'a mut dyn Read) -> Result<Self, SnapshotError> {
        let mut reader = BlockReader { from, version: 0, payload: Vec::new(), number: 0 };
        if reader.array::<4>()? != MAGIC {
            return Err(SnapshotError::NotASnapshot);
        }
        reader.version = u32::from_le_bytes(reader.array()?);
        match reader.version {
            1..=NEWEST_VERSION => Ok(reader),
            other => Err(SnapshotError::Version(other)),
        }
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], SnapshotError> {
        let mut bytes = [0; N];
        self.from.read_exact(&mut bytes).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => SnapshotError::Cut(self.number),
            _ => SnapshotError::Io(error),
        })?;
        Ok(bytes)
    }

    /// Reads and verifies the next block into `payload`. Returns its section number.
    pub(super) fn next(&mut self) -> Result<u32, SnapshotError> {
        let read: [u8; 12] = self.array()?;
        let word = |at: usize| u32::from_le_bytes([read[at], read[at + 1], read[at + 2], read[at + 3]]);
        let (length, section, number) = (word(0), word(4), word(8));
        let stored_crc = u32::from_le_bytes(self.array()?);
        if length > BLOCK_MAX_BYTES || number != self.number {
            return Err(SnapshotError::Damaged(self.number));
        }
        self.payload.clear();
        // Grow the buffer as bytes arrive, so that a forged length cannot force a large allocation.
        self.from.take(length.into()).read_to_end(&mut self.payload).map_err(SnapshotError::Io)?;
        if self.payload.len() < length as usize {
            return Err(SnapshotError::Cut(self.number));
        }
        if crc(&read, &self.payload) != stored_crc {
            return Err(SnapshotError::Damaged(self.number));
        }
        self.number += 1;
        Ok(section)
    }
}
