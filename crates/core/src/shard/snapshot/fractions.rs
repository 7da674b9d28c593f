//! The snapshot section for the forfeited fractions that follow keys. It is left out if it would be empty.
//!
//! ```text
//! past fractions = (policy:uint  count:uint  fraction*)*    one per past generation, then one per plan event
//! ```

use std::io;

use super::block::BlockWriter;
use super::sections::PAST_FRACTIONS;
use crate::codec::state::{get_fraction, put_fraction};
use crate::codec::{DecodeError, Reader};
use crate::ids::PolicyId;
use crate::shard::Shard;
use crate::varint::put_uint;

pub(super) fn write(blocks: &mut BlockWriter<'_>, shard: &Shard) -> io::Result<()> {
    for history in shard.keys.installed.histories().iter().filter(|history| history.has_past_fractions()) {
        put_uint(&mut blocks.payload, history.id.0.into());
        put_uint(&mut blocks.payload, history.past_fractions().count() as u64);
        history.past_fractions().for_each(|fraction| put_fraction(&mut blocks.payload, fraction));
        blocks.flush_if_full(PAST_FRACTIONS)?;
    }
    blocks.flush(PAST_FRACTIONS)
}

/// Loads the past fractions of one policy. Returns `false` if they do not fit it.
pub(super) fn read_past_fractions(shard: &mut Shard, from: &mut Reader<'_>) -> Result<bool, DecodeError> {
    let policy = PolicyId(from.uint32("a policy ID")?);
    let fractions = (0..from.count(2)?).map(|_| get_fraction(from)).collect::<Result<Vec<_>, _>>()?;
    Ok(shard.keys.installed.restore_past_fractions(policy, &fractions))
}
