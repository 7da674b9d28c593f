//! The snapshot sections for the records of idempotency keys and handles: one for those without an owner, and in format
//! 4 one for those with one. Each is left out if it would be empty.

use std::io;

use super::block::BlockWriter;
use super::sections::{IDEMPOTENCY, OWNED_RECORDS};
use crate::codec::{DecodeError, Reader};
use crate::shard::Shard;
use crate::shard::idempotency::Record;
use crate::version::ShardVersion;

pub(super) fn write(blocks: &mut BlockWriter<'_>, shard: &Shard) -> io::Result<()> {
    if !shard.records.is_intact() {
        let message = "cannot write a snapshot: the idempotency records in memory do not match their digest; \
                       rebuild this replica from the others";
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    }
    write_section(blocks, shard, IDEMPOTENCY)
}

pub(super) fn write_owned(blocks: &mut BlockWriter<'_>, shard: &Shard) -> io::Result<()> {
    write_section(blocks, shard, OWNED_RECORDS)
}

fn write_section(blocks: &mut BlockWriter<'_>, shard: &Shard, section: u32) -> io::Result<()> {
    if crate::planted!(SnapshotOmitsRecords) {
        return Ok(());
    }
    for record in shard.records.iter().filter(|record| record.owner.is_some() == (section == OWNED_RECORDS)) {
        record.encode(&mut blocks.payload);
        blocks.flush_if_full(section)?;
    }
    blocks.flush(section)
}

/// Loads one block of `section`, strictly whatever the snapshot's label. Returns `false` if it repeats an ID, or if the
/// shard's version has no such records.
pub(super) fn read(shard: &mut Shard, section: u32, payload: &[u8]) -> Result<bool, DecodeError> {
    let (from, is_owned) = (&mut Reader::strict(payload), section == OWNED_RECORDS);
    let mut is_valid = shard.version() >= if is_owned { ShardVersion::SHARES } else { ShardVersion::ESCROW };
    while from.left() > 0 {
        is_valid &= !shard.records.put(Record::decode(from, is_owned)?);
    }
    Ok(is_valid)
}
