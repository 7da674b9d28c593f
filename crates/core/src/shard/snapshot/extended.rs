//! The snapshot sections for the states that release 0.1.0 cannot read: calendar windows, permits and annotations. Each
//! is left out if it would be empty.
//!
//! ```text
//! past options  = (policy:uint  count:uint  options?*)*      one `options?` per past generation
//! extended keys = entry*                                     as in the section of the other keys
//! ```
//!
//! The stored digest leaves these keys out, so that release 0.1.0 can verify a backup from the sections that it knows.

use std::collections::BTreeMap;
use std::io;

use super::block::BlockWriter;
use super::plans::LaterKeys;
use super::sections::{EXTENDED_KEYS, PAST_OPTIONS};
use crate::codec::options::{get_past_options, put_past_options};
use crate::codec::state::put_entry;
use crate::codec::{DecodeError, Reader};
use crate::digest::{Digest, Sum};
use crate::ids::PolicyId;
use crate::policy::PolicyDef;
use crate::shard::Shard;
use crate::shard::history::PolicyHistory;
use crate::table::{Entry, Key, Table};
use crate::varint::put_uint;

/// The contribution of a shard's extended keys to its digest.
#[derive(Default)]
pub(super) struct ExtendedKeys {
    sum: Sum,
    /// The number of keys of each policy and generation.
    counts: BTreeMap<(PolicyId, u8), u64>,
}

impl ExtendedKeys {
    pub(super) fn add(&mut self, key: Key, entry: &Entry<'_>) {
        self.sum.add(Table::hash(key, entry));
        *self.counts.entry((key.policy, entry.generation)).or_default() += 1;
    }

    /// Removes the keys' contribution from `digest`, the contents digest of `shard`.
    pub(super) fn subtract_from(&self, digest: Digest, shard: &Shard) -> Digest {
        if self.counts.is_empty() {
            return digest;
        }
        let mut installed = shard.installed.clone();
        for (&(policy, generation), &keys) in &self.counts {
            installed.subtract_keys(policy, generation, keys);
        }
        let mut sum = Sum(digest.0);
        sum.remove(self.sum.0);
        sum.remove(shard.head_hash(&shard.installed));
        sum.add(shard.head_hash(&installed));
        Digest(sum.0)
    }
}

/// Writes the past options of `histories`, as `view` has them, into `section`.
pub(super) fn write_past_options<'a>(
    blocks: &mut BlockWriter<'_>,
    section: u32,
    histories: impl Iterator<Item = &'a PolicyHistory>,
    view: fn(&PolicyDef) -> PolicyDef,
) -> io::Result<()> {
    for history in histories {
        put_uint(&mut blocks.payload, history.id.0.into());
        put_uint(&mut blocks.payload, history.past.len() as u64);
        for past in &history.past {
            put_past_options(&mut blocks.payload, &view(&past.policy));
        }
        blocks.flush_if_full(section)?;
    }
    blocks.flush(section)
}

pub(super) fn write(
    blocks: &mut BlockWriter<'_>,
    shard: &Shard,
    keys: &ExtendedKeys,
    later: &LaterKeys,
) -> io::Result<()> {
    let histories = shard.installed.histories().iter().filter(|history| history.has_past_options());
    write_past_options(blocks, PAST_OPTIONS, histories, PolicyDef::at_version_3)?;
    if !keys.counts.is_empty() {
        let belongs = |(key, entry): &(Key, Entry<'_>)| {
            entry.state.is_extended() && !entry.state.needs_version_5() && !later.contains(*key, entry)
        };
        for (key, entry) in shard.table.from(Key::default()).filter(belongs) {
            put_entry(&mut blocks.payload, key, &entry);
            blocks.flush_if_full(EXTENDED_KEYS)?;
        }
    }
    blocks.flush(EXTENDED_KEYS)
}

/// Loads the options of one policy's past generations. Returns `false` if they do not fit the policy.
pub(super) fn read_past_options(shard: &mut Shard, from: &mut Reader<'_>) -> Result<bool, DecodeError> {
    let policy = PolicyId(from.uint32("a policy ID")?);
    let count = from.count(1)?;
    let Some(generations) = shard.installed.past_mut(policy).filter(|past| past.len() == count) else {
        from.take(from.left())?;
        return Ok(false);
    };
    let mut fits = true;
    for past in generations {
        fits &= get_past_options(from, &past.policy)?.map(|policy| past.policy = policy).is_some();
    }
    Ok(fits)
}
