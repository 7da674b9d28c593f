//! The snapshot section for the records of idempotency keys and spent handles. It is left out if there are none.

use std::io;

use super::block::BlockWriter;
use super::sections::IDEMPOTENCY;
use crate::codec::{DecodeError, Reader};
use crate::entry::ShardVersion;
use crate::shard::Shard;
use crate::shard::idempotency::Record;

pub(super) fn write(blocks: &mut BlockWriter<'_>, shard: &Shard) -> io::Result<()> {
    if !shard.records.is_intact() {
        let message = "cannot write a snapshot: the idempotency records in memory do not match their digest; \
                       rebuild this replica from the others";
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    }
    for record in shard.records.iter().filter(|_| !crate::planted!(SnapshotOmitsRecords)) {
        record.encode(&mut blocks.payload);
        blocks.flush_if_full(IDEMPOTENCY)?;
    }
    blocks.flush(IDEMPOTENCY)
}

/// Loads one block, strictly whatever the snapshot's label. Returns `false` if it repeats an ID, or if the shard's
/// version has no such records.
pub(super) fn read(shard: &mut Shard, payload: &[u8]) -> Result<bool, DecodeError> {
    let from = &mut Reader::strict(payload);
    let mut is_valid = shard.version >= ShardVersion::ESCROW;
    while from.left() > 0 {
        is_valid &= !shard.records.put(Record::decode(from)?);
    }
    Ok(is_valid)
}
