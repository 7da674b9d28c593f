//! The snapshot sections for keys. A key is in the first one whose readers all understand it.
//!
//! | section | format | keys |
//! |---|---|---|
//! | [`KEYS`] | 1 | plain states of the first five algorithms |
//! | [`ANNOTATED_KEYS`] | 3 | annotated states, calendar windows and permits |
//! | [`PLANNED_KEYS`] | 4 | keys of policies with plans, usage records, anchors and first-use windows |
//! | [`FINAL_KEYS`] | 5 | keys with a forfeited fraction of their own, or with totals that follow their charges |
//! | [`CREDITED_KEYS`] | 6 | keys with credits, or with more than three final totals |
//! | [`ORDERED_KEYS`] | 7 | keys whose credits, or whose many reservations, have changed at version 7 |
//! | [`PERIOD_KEYS`] | 9 | keys with a period of their own, a count that is aside, or an override or a total of another plan |

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use super::block::BlockWriter;
use super::sections::{ANNOTATED_KEYS, CREDITED_KEYS, FINAL_KEYS, KEYS, ORDERED_KEYS, PERIOD_KEYS, PLANNED_KEYS};
use crate::codec::state::{get_entry, put_entry};
use crate::codec::{DecodeError, Reader};
use crate::digest::{Digest, Sum};
use crate::ids::PolicyId;
use crate::limit::EffectiveLimit;
use crate::shard::Shard;
use crate::table::{Entry, Key, Table};
use crate::units::Cost;

/// Writes each key of a shard into its section.
pub(super) struct KeyWriter<'a> {
    table: &'a Table,
    /// The policies under which a key may have a plan's numbers, in ascending order.
    planned: Vec<PolicyId>,
    /// The sections that have keys, and are not written yet.
    pending: BTreeSet<u32>,
    pub(super) omitted: OmittedKeys,
}

impl<'a> KeyWriter<'a> {
    /// Writes the first section. Fails if the keys do not match their digest.
    pub(super) fn start(blocks: &mut BlockWriter<'_>, shard: &'a Shard) -> io::Result<Self> {
        let policies = shard.policy_defs().iter().enumerate();
        let planned = policies.filter(|(at, _)| shard.keys.installed.is_planned(*at)).map(|(_, it)| it.id).collect();
        let table = shard.keys.table();
        let mut writer = KeyWriter { table, planned, pending: BTreeSet::new(), omitted: OmittedKeys::default() };
        let mut sum = Sum::default();
        for (key, entry) in table.from(Key::default()) {
            sum.add(Table::hash(key, &entry));
            let section = writer.section_of(key, &entry);
            if section == KEYS {
                put_entry(&mut blocks.payload, key, &entry);
                blocks.flush_if_full(KEYS)?;
            } else {
                writer.pending.insert(section);
                writer.omitted.add(key, &entry);
            }
        }
        blocks.flush(KEYS)?;
        if sum != table.sum() {
            let message = "cannot write a snapshot: the keys in memory do not match their digest; \
                           rebuild this replica from the others";
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
        Ok(writer)
    }

    /// Writes one of the other sections, unless it would be empty.
    pub(super) fn write(&mut self, blocks: &mut BlockWriter<'_>, section: u32) -> io::Result<()> {
        if !self.pending.remove(&section) {
            return Ok(());
        }
        let table = self.table;
        for (key, entry) in table.from(Key::default()).filter(|(key, entry)| self.section_of(*key, entry) == section) {
            put_entry(&mut blocks.payload, key, &entry);
            blocks.flush_if_full(section)?;
        }
        blocks.flush(section)
    }

    fn section_of(&self, key: Key, entry: &Entry<'_>) -> u32 {
        if entry.state.needs_version_9() {
            PERIOD_KEYS
        } else if entry.state.needs_version_7() {
            ORDERED_KEYS
        } else if entry.state.needs_version_6() {
            CREDITED_KEYS
        } else if entry.state.needs_version_5() {
            FINAL_KEYS
        } else if entry.state.needs_version_4() || self.planned.binary_search(&key.policy).is_ok() {
            PLANNED_KEYS
        } else if entry.state.needs_version_3() {
            ANNOTATED_KEYS
        } else {
            KEYS
        }
    }
}

/// The contribution to a shard's digest of its keys outside the first section. The stored digest leaves them out, so that
/// release 0.1.0 can verify a backup.
#[derive(Default)]
pub(super) struct OmittedKeys {
    sum: Sum,
    /// The number of keys of each policy and generation.
    counts: BTreeMap<(PolicyId, u8), u64>,
}

impl OmittedKeys {
    pub(super) fn add(&mut self, key: Key, entry: &Entry<'_>) {
        self.sum.add(Table::hash(key, entry));
        *self.counts.entry((key.policy, entry.generation)).or_default() += 1;
    }

    /// Removes the keys' contribution from `digest`, the contents digest of `shard`.
    pub(super) fn subtract_from(&self, digest: Digest, shard: &Shard) -> Digest {
        if self.counts.is_empty() {
            return digest;
        }
        let mut installed = shard.keys.installed.clone();
        for (&(policy, generation), &keys) in &self.counts {
            installed.subtract_keys(policy, generation, keys);
        }
        let mut sum = Sum(digest.0);
        sum.remove(self.sum.0);
        sum.remove(shard.head_hash(&shard.keys.installed));
        sum.add(shard.head_hash(&installed));
        Digest(sum.0)
    }
}

/// Loads one key and its state from `section`. Returns `false` if the key is a duplicate, impossible in this shard, or
/// in the wrong section.
pub(super) fn read_key(
    shard: &mut Shard,
    from: &mut Reader<'_>,
    section: u32,
    omitted: &mut OmittedKeys,
) -> Result<bool, DecodeError> {
    let (key, entry) = get_entry(from)?;
    // A key of a deleted policy is valid, because it is swept before that ID can be reused. A key with an ID that was
    // never installed would not be swept in time, so it is invalid.
    if shard.keys.table().has(key) || key.policy > shard.keys.installed.highest() {
        return Ok(false);
    }
    if entry.state.needs_version_9() != (section == PERIOD_KEYS)
        || (section < PERIOD_KEYS && entry.state.needs_version_7() != (section == ORDERED_KEYS))
        || (section < ORDERED_KEYS && entry.state.needs_version_6() != (section == CREDITED_KEYS))
        || (section < CREDITED_KEYS && entry.state.needs_version_5() != (section == FINAL_KEYS))
    {
        return Ok(false);
    }
    if section < PLANNED_KEYS
        && (entry.state.needs_version_4() || entry.state.needs_version_3() != (section == ANNOTATED_KEYS))
    {
        return Ok(false);
    }
    if let Some(at) = shard.keys.installed.find(key.policy) {
        // A change that is due has not reached the stored state yet.
        let assignment = shard.keys.member(&shard.keys.resolved(at, key, Cost::ZERO)).and_then(|it| it.current());
        // A foreign key is never evaluated, and its assignment may be gone.
        let is_possible = |policy| {
            let limit = EffectiveLimit::of(policy, assignment);
            !shard.keys.owns(key.fingerprint)
                || (entry.state.is_possible(&limit.base(), shard.stamp())
                    && limit.follows_previous_window(&entry.state))
        };
        if !shard.keys.installed.policy_in(at, entry.generation).is_some_and(is_possible) {
            return Ok(false);
        }
    }
    if crate::planted!(RestoreSkipsPeriodKeys) && section == PERIOD_KEYS {
        return Ok(true);
    }
    if section != KEYS {
        omitted.add(key, &entry);
    }
    shard.keys.restore(key, entry);
    Ok(true)
}
