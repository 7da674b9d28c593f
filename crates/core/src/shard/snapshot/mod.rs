//! Snapshots: a shard's state as a stream of checksummed blocks.
//!
//! ```text
//! snapshot = "QSNP"  version:u32  block*
//! block    = length:u32  section:u32  number:u32  crc:u32  payload
//! ```
//!
//! The CRC covers the length, section, number and payload. Blocks are numbered from 0, which detects lost, duplicated
//! and reordered blocks. A section is the concatenated payloads of all blocks with its number. Sections must appear in
//! ascending order, because each is validated against the earlier ones; the head and the policies take one block each.
//!
//! The format version is the shard's version. Format 3 adds a section that records it under a checksum, followed by
//! those in [`escrow`], [`past_options`], [`keys`] and [`idempotency`], and is read strictly: an unknown section or
//! trailing field is an error. In formats 1 and 2, both are skipped.
//!
//! Format 4 leaves those sections as they are, so the first of them still says 3. It appends its version and its own
//! sections, which lets release 0.2.0 verify a [backup](label_snapshot_for_backup). Formats 5 to 9 do the same for
//! 0.3.0 to 0.7.0.
//!
//! The last block holds the digest. The reader recomputes it from the loaded state and fails if the two differ, so a
//! truncated, corrupt or misassembled snapshot is always an error. Format version 1 used a different digest, so those
//! snapshots are verified by their checksums alone. So are the sections of format 3, which this digest leaves out so
//! that release 0.1.0 can verify a backup.
//!
//! Sections are written in key and ID order, so equal states produce identical snapshots. Besides the state itself, the
//! writer and the reader hold only one block and a list of the sessions in memory.

mod block;
mod capture;
mod error;
mod escrow;
mod fractions;
mod idempotency;
mod keys;
mod lineage;
mod lowered_capacities;
mod past_options;
mod plans;
mod restore;
mod sections;
#[cfg(test)]
mod tests;

pub use block::{label_snapshot_for_backup, snapshot_range};
pub use capture::CapturedState;
pub use error::SnapshotError;
