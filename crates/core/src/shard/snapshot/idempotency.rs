//! The snapshot sections for the records of idempotency keys and handles: one for those without an owner, and in format
//! 4 one for those with one. Format 5 adds one for the compact records, one for the bounds of a resized shard, and one
//! for the sweep after a split. Format 6 adds one for the corrections that list what stays charged, and format 7 one
//! for the request IDs that have attempts. Each is left out if it would be empty.

use std::io;

use super::block::BlockWriter;
use super::sections::{
    ATTEMPTS, COMPACT_RECORDS, CORRECTIONS, IDEMPOTENCY, OWNED_RECORDS, RECORD_BOUNDS, RECORD_SWEEP, get_count,
};
use crate::codec::{DecodeError, Reader, put_optional};
use crate::shard::Shard;
use crate::shard::budgets::Resized;
use crate::shard::idempotency::Record;
use crate::units::Stamp;
use crate::varint::{put_int, put_uint};
use crate::version::ShardVersion;

pub(super) fn write(blocks: &mut BlockWriter<'_>, shard: &Shard) -> io::Result<()> {
    if !shard.records.is_intact() {
        let message = "cannot write a snapshot: the idempotency records in memory do not match their digest; \
                       rebuild this replica from the others";
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    }
    write_section(blocks, IDEMPOTENCY, shard.records.by_id(|record| record.owner.is_none()))
}

pub(super) fn write_owned(blocks: &mut BlockWriter<'_>, shard: &Shard) -> io::Result<()> {
    write_section(blocks, OWNED_RECORDS, shard.records.by_id(|record| record.owner.is_some()))
}

pub(super) fn write_compact(blocks: &mut BlockWriter<'_>, shard: &Shard) -> io::Result<()> {
    write_section(
        blocks,
        COMPACT_RECORDS,
        shard
            .records
            .iter()
            .filter(|record| record.is_compact && record.charged.is_empty() && record.attempts.is_empty()),
    )?;
    if crate::planted!(SnapshotOmitsResize) {
        return Ok(());
    }
    if let Some(Resized { generation, key_bytes, handle_bytes }) = shard.keys.resized {
        for number in [generation, key_bytes, handle_bytes] {
            put_uint(&mut blocks.payload, number);
        }
    }
    blocks.flush(RECORD_BOUNDS)?;
    if shard.records.is_sweeping() {
        for cursor in shard.records.cursors {
            put_optional(&mut blocks.payload, cursor, |out, (until, id)| {
                put_int(out, until.0);
                out.extend_from_slice(&id);
            });
        }
    }
    blocks.flush(RECORD_SWEEP)
}

pub(super) fn write_corrections(blocks: &mut BlockWriter<'_>, shard: &Shard) -> io::Result<()> {
    write_section(blocks, CORRECTIONS, shard.records.corrections())
}

pub(super) fn write_attempts(blocks: &mut BlockWriter<'_>, shard: &Shard) -> io::Result<()> {
    write_section(blocks, ATTEMPTS, shard.records.with_attempts())
}

fn write_section(blocks: &mut BlockWriter<'_>, section: u32, records: impl Iterator<Item = Record>) -> io::Result<()> {
    if crate::planted!(SnapshotOmitsRecords) {
        return Ok(());
    }
    for record in records {
        record.encode(&mut blocks.payload);
        blocks.flush_if_full(section)?;
    }
    blocks.flush(section)
}

/// Loads one block of `section`, strictly whatever the snapshot's label. Returns `false` if it repeats an ID, or if the
/// shard's version has no such records.
pub(super) fn read(shard: &mut Shard, section: u32, payload: &[u8]) -> Result<bool, DecodeError> {
    let from = &mut Reader::strict(payload);
    let version = match section {
        IDEMPOTENCY => ShardVersion::V3,
        OWNED_RECORDS => ShardVersion::V4,
        CORRECTIONS => ShardVersion::V6,
        ATTEMPTS => ShardVersion::V7,
        _ => ShardVersion::V5,
    };
    let mut is_valid = shard.version() >= version;
    if section == RECORD_BOUNDS {
        shard.keys.resized =
            Some(Resized { generation: get_count(from)?, key_bytes: from.uint()?, handle_bytes: from.uint()? });
        from.end()?;
    }
    if section == RECORD_SWEEP {
        for cursor in &mut shard.records.cursors {
            *cursor = from.optional(|from| Ok((Stamp(from.int()?), from.array()?)))?;
        }
        from.end()?;
    }
    while from.left() > 0 {
        let record = match section {
            COMPACT_RECORDS | CORRECTIONS | ATTEMPTS => Record::decode_compact(from)?,
            _ => Record::decode(from, section == OWNED_RECORDS)?,
        };
        is_valid &= record.charged.is_empty() != (section == CORRECTIONS);
        is_valid &= record.attempts.is_empty() != (section == ATTEMPTS);
        is_valid &= !shard.records.put(&record);
    }
    Ok(is_valid)
}
