//! The snapshot section for the policies whose capacity was lowered while keys had usage. It is left out if it would be empty.
//!
//! ```text
//! lowered capacities = (policy:uint  refundable_until:int)*
//! ```

use std::io;

use super::block::BlockWriter;
use super::sections::LOWERED_CAPACITIES;
use crate::codec::fields::get_time;
use crate::codec::{DecodeError, Reader};
use crate::ids::PolicyId;
use crate::shard::Shard;
use crate::units::Stamp;
use crate::varint::{put_int, put_uint};

pub(super) fn write(blocks: &mut BlockWriter<'_>, shard: &Shard) -> io::Result<()> {
    for history in shard.keys.installed.histories().iter().filter(|history| history.refundable_until > Stamp(0)) {
        put_uint(&mut blocks.payload, history.id.0.into());
        put_int(&mut blocks.payload, history.refundable_until.0);
        blocks.flush_if_full(LOWERED_CAPACITIES)?;
    }
    blocks.flush(LOWERED_CAPACITIES)
}

/// Loads the time of one policy. Returns `false` if that is not installed.
pub(super) fn read_lowered_capacity(shard: &mut Shard, from: &mut Reader<'_>) -> Result<bool, DecodeError> {
    let (policy, until) = (PolicyId(from.uint32("a policy ID")?), get_time(from)?);
    let installed = &mut shard.keys.installed;
    Ok(installed.find(policy).map(|at| installed.note_refundable_until(at, until)).is_some())
}
