//! The snapshot section of a shard that has taken part in a split.
//!
//! ```text
//! lineage = flags:byte  shares records until:int  count:uint  (shard:uint  first:fixed  last:fixed  until:uint)*
//! ```

use std::io;

use super::block::BlockWriter;
use super::sections::LINEAGE;
use crate::codec::{DecodeError, Reader, put_fixed};
use crate::ids::{Index, ShardId};
use crate::ring::HashRange;
use crate::shard::Shard;
use crate::shard::split::{Ancestor, Lineage};
use crate::units::Stamp;
use crate::varint::{put_int, put_uint};

const FOREIGN_KEYS: u8 = 1;
const FOREIGN_RESETS: u8 = 2;
const MIN_ANCESTOR_BYTES: usize = 18;

pub(super) fn write(blocks: &mut BlockWriter<'_>, shard: &Shard) -> io::Result<()> {
    let (lineage, out) = (&shard.lineage, &mut blocks.payload);
    if lineage.ancestors.is_empty() {
        return Ok(());
    }
    let sweep = &shard.keys.sweep;
    let flag = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
    out.push(flag(sweep.has_foreign_keys, FOREIGN_KEYS) | flag(sweep.has_foreign_resets, FOREIGN_RESETS));
    put_int(out, lineage.shares_records_until.0);
    put_uint(out, lineage.ancestors.len() as u64);
    for Ancestor { shard, range, until } in &lineage.ancestors {
        put_uint(out, shard.0.into());
        put_fixed(out, range.start);
        put_fixed(out, range.end_inclusive);
        put_uint(out, until.0);
    }
    blocks.flush(LINEAGE)
}

/// Loads the section, strictly whatever the snapshot's label. Returns `false` unless each range contains the next.
pub(super) fn read(shard: &mut Shard, payload: &[u8]) -> Result<bool, DecodeError> {
    let from = &mut Reader::strict(payload);
    let (flags, until) = (from.flags(FOREIGN_KEYS | FOREIGN_RESETS, "a lineage's flags")?, Stamp(from.int()?));
    let ancestors = (0..from.count(MIN_ANCESTOR_BYTES)?).map(|_| get_ancestor(from)).collect::<Result<Vec<_>, _>>()?;
    from.end()?;
    let ranges = ancestors.iter().map(|ancestor| ancestor.range).chain([shard.arc]);
    let is_valid = shard.keys.has_shares()
        && !ancestors.is_empty()
        && ancestors.is_sorted_by_key(|ancestor| ancestor.until)
        && ranges.is_sorted_by(|outer, inner| outer.contains(inner.start) && outer.contains(inner.end_inclusive));
    shard.lineage = Lineage { ancestors, shares_records_until: until };
    shard.keys.sweep.has_foreign_keys = flags & FOREIGN_KEYS != 0;
    shard.keys.sweep.has_foreign_resets = flags & FOREIGN_RESETS != 0;
    if crate::planted!(RestoredShardOwnsMovedKeys) {
        return Ok(is_valid);
    }
    shard.narrow(shard.arc);
    Ok(is_valid)
}

fn get_ancestor(from: &mut Reader<'_>) -> Result<Ancestor, DecodeError> {
    Ok(Ancestor {
        shard: ShardId(from.uint32("a shard ID")?),
        range: HashRange { start: from.fixed()?, end_inclusive: from.fixed()? },
        until: Index(from.uint()?),
    })
}
