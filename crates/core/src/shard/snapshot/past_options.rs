//! The snapshot sections for the options of past generations. Each is left out if it would be empty.
//!
//! ```text
//! past options = (policy:uint  count:uint  options?*)*      one `options?` per past generation
//! ```

use std::io;

use super::block::BlockWriter;
use super::sections::PAST_OPTIONS;
use crate::codec::options::{get_past_options, put_past_options};
use crate::codec::{DecodeError, Reader};
use crate::ids::PolicyId;
use crate::shard::Shard;
use crate::shard::history::PolicyHistory;
use crate::varint::put_uint;
use crate::version::ShardVersion;

/// Writes the past options of `histories`, as `version` stores them, into `section`.
pub(super) fn write_past_options<'a>(
    blocks: &mut BlockWriter<'_>,
    section: u32,
    histories: impl Iterator<Item = &'a PolicyHistory>,
    version: ShardVersion,
) -> io::Result<()> {
    for history in histories {
        put_uint(&mut blocks.payload, history.id.0.into());
        put_uint(&mut blocks.payload, history.past.len() as u64);
        for past in &history.past {
            put_past_options(&mut blocks.payload, &past.policy.at_version(version));
        }
        blocks.flush_if_full(section)?;
    }
    blocks.flush(section)
}

/// Writes the section of format 3.
pub(super) fn write(blocks: &mut BlockWriter<'_>, shard: &Shard) -> io::Result<()> {
    let histories = shard.keys.installed.histories().iter().filter(|history| history.has_past_options());
    write_past_options(blocks, PAST_OPTIONS, histories, ShardVersion::V3)
}

/// Loads the options of one policy's past generations. Returns `false` if they do not fit the policy.
pub(super) fn read_past_options(shard: &mut Shard, from: &mut Reader<'_>) -> Result<bool, DecodeError> {
    let policy = PolicyId(from.uint32("a policy ID")?);
    let count = from.count(1)?;
    let Some(generations) = shard.keys.installed.past_mut(policy).filter(|past| past.len() == count) else {
        from.take(from.left())?;
        return Ok(false);
    };
    let mut fits = true;
    for past in generations {
        fits &= get_past_options(from, &past.policy)?.map(|policy| past.policy = policy).is_some();
    }
    Ok(fits)
}
