//! A shard's idempotency records, by ID and in order of expiry.
//!
//! Invariants:
//! - No record is dropped before its expiry. An expired record never counts, even if it is still stored.
//! - Records are dropped in order of expiry and ID, so all replicas hold the same ones.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::record::{Pool, Record};
use crate::digest::Sum;
use crate::ids::PolicyId;
use crate::invariant::{InvariantError, ensure_equal};
use crate::key::Fingerprint;
use crate::shard::keys::shares::BudgetUse;
use crate::table::Key;
use crate::table::pages::{Pages, Slot};
use crate::units::Stamp;

/// The maximum number of expired records that one log entry drops from a pool, unless it needs their memory.
const MAX_DROPS_PER_ENTRY: usize = 4096;

/// The number and size of a shard's idempotency records, including expired ones that are not yet dropped.
///
/// Keys and handles may each use [`Bounds::session_bytes`](crate::Bounds::session_bytes).
///
/// ```
/// use quorate_core::{HashRange, Shard, ShardId};
/// assert_eq!(Shard::new(ShardId(1), HashRange::WHOLE).idempotency_usage().keys, 0);
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct IdempotencyUsage {
    /// The number of records of callers' keys, including claims.
    pub keys: u64,
    /// The bytes that those records use.
    pub key_bytes: u64,
    /// The number of records of handles: the spent ones, and from shard version 4 on also the unspent ones.
    pub handles: u64,
    /// The bytes that those records use.
    pub handle_bytes: u64,
}

#[derive(Clone, Debug)]
struct RecordSlot {
    id: [u8; 16],
    record: Option<Arc<Record>>,
}

impl Slot for RecordSlot {
    fn key(&self) -> Key {
        key(self.id)
    }

    fn unused() -> Self {
        RecordSlot { id: [0; 16], record: None }
    }
}

fn key(id: [u8; 16]) -> Key {
    let id = u128::from_le_bytes(id);
    Key { fingerprint: Fingerprint { table: id as u64, ring: (id >> 64) as u64 }, policy: PolicyId(0) }
}

#[derive(Clone, Debug, Default)]
struct PoolIndex {
    by_expiry: BTreeSet<(Stamp, [u8; 16])>,
    bytes: u64,
    /// The bytes of each owner that has any. Records without an owner count under the empty name.
    by_owner: BTreeMap<Arc<str>, u64>,
}

/// The idempotency records of a shard.
#[derive(Clone, Debug, Default)]
pub(crate) struct Records {
    all: Pages<RecordSlot>,
    pools: [PoolIndex; 2],
    sum: Sum,
}

impl Records {
    /// Returns a copy that shares its memory and can only be iterated and hashed.
    pub(crate) fn fork(&self) -> Records {
        Records { all: self.all.clone(), pools: Default::default(), sum: self.sum }
    }

    pub(crate) fn sum(&self) -> Sum {
        self.sum
    }

    /// Returns whether the records in memory match their digest.
    pub(crate) fn is_intact(&self) -> bool {
        let mut sum = Sum::default();
        self.iter().for_each(|record| sum.add(record.hash()));
        sum == self.sum
    }

    /// Checks each pool's index and totals against the records.
    pub(crate) fn verify(&self) -> Result<(), InvariantError> {
        let mut pools: [PoolIndex; 2] = Default::default();
        for record in self.iter() {
            let pool = &mut pools[record.pool as usize];
            pool.by_expiry.insert((record.until, record.id));
            *pool.by_owner.entry(record.owner.clone().unwrap_or_default()).or_default() += record.bytes();
        }
        for (kept, recounted) in self.pools.iter().zip(&pools) {
            ensure_equal("the bytes of the records", kept.bytes, recounted.by_owner.values().sum())?;
            ensure_equal("the bytes of each principal", &kept.by_owner, &recounted.by_owner)?;
            ensure_equal("the records in order of expiry", &kept.by_expiry, &recounted.by_expiry)?;
        }
        Ok(())
    }

    pub(super) fn usage(&self) -> IdempotencyUsage {
        let [(keys, key_bytes), (handles, handle_bytes)] =
            self.pools.each_ref().map(|pool| (pool.by_expiry.len() as u64, pool.bytes));
        IdempotencyUsage { keys, key_bytes, handles, handle_bytes }
    }

    /// Iterates over the records in an order that depends only on their IDs.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Record> {
        self.all.from(Key::default()).filter_map(|slot| slot.record.as_deref())
    }

    /// Returns the record of `id`, unless it has expired by `now`.
    pub(super) fn get(&self, id: [u8; 16], now: Stamp) -> Option<&Record> {
        self.all.get(key(id))?.record.as_deref().filter(|record| now < record.until)
    }

    /// Stores a record. Returns whether it replaced one with the same ID.
    pub(crate) fn put(&mut self, mut record: Record) -> bool {
        let has_replaced = self.remove(record.id);
        let pool = &mut self.pools[record.pool as usize];
        let share = pool.by_owner.entry(record.owner.clone().unwrap_or_default());
        // All records of an owner share one copy of its name.
        record.owner = record.owner.map(|_| Arc::clone(share.key()));
        *share.or_default() += record.bytes();
        pool.by_expiry.insert((record.until, record.id));
        pool.bytes += record.bytes();
        self.sum.add(record.hash());
        self.all.put(RecordSlot { id: record.id, record: Some(Arc::new(record)) });
        has_replaced
    }

    fn remove(&mut self, id: [u8; 16]) -> bool {
        let Some(record) = self.all.remove(key(id)).and_then(|slot| slot.record) else { return false };
        let pool = &mut self.pools[record.pool as usize];
        pool.by_expiry.remove(&(record.until, id));
        pool.bytes -= record.bytes();
        let owner = record.owner.as_deref().unwrap_or_default();
        match pool.by_owner.get_mut(owner) {
            Some(held) if *held > record.bytes() => *held -= record.bytes(),
            _ => drop(pool.by_owner.remove(owner)),
        }
        self.sum.remove(record.hash());
        true
    }

    /// Iterates over the owners that have records in `pool`.
    pub(in crate::shard) fn owners(&self, pool: Pool) -> impl Iterator<Item = &Arc<str>> {
        self.pools[pool as usize].by_owner.keys()
    }

    /// Returns the share of `owner` in `pool`, whose budget is `bound`.
    pub(in crate::shard) fn share(&self, pool: Pool, owner: &str, bound: u64) -> BudgetUse {
        let pool = &self.pools[pool as usize];
        BudgetUse { held: pool.by_owner.get(owner).copied().unwrap_or_default(), used: pool.bytes, bound }
    }

    /// Drops a bounded number of the records that have expired by `now`.
    #[inline]
    pub(crate) fn expire(&mut self, now: Stamp) {
        if self.all.len() == 0 {
            return;
        }
        for pool in [Pool::Keys, Pool::Handles] {
            for _ in 0..MAX_DROPS_PER_ENTRY {
                if !self.drop_oldest(pool, now) {
                    break;
                }
            }
        }
    }

    /// Drops the record of `pool` that expires first. Returns `false` instead if none has expired by `now`.
    pub(super) fn drop_oldest(&mut self, pool: Pool, now: Stamp) -> bool {
        let oldest = self.pools[pool as usize].by_expiry.first().copied();
        oldest.is_some_and(|(until, id)| until <= now && self.remove(id))
    }

    /// Returns the latest expiry of any record.
    pub(crate) fn last_expiry(&self) -> Option<Stamp> {
        self.pools.iter().filter_map(|pool| pool.by_expiry.last()).map(|(until, _)| *until).max()
    }

    /// Returns the earliest expiry of any record.
    pub(crate) fn expires_at(&self) -> Option<Stamp> {
        self.pools.iter().filter_map(|pool| pool.by_expiry.first()).map(|(until, _)| *until).min()
    }
}
