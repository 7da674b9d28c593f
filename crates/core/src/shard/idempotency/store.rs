//! A shard's idempotency records, by ID and in order of expiry.
//!
//! Invariants:
//! - No record is dropped before its expiry, unless a split has given all its homes to other shards.
//! - An expired record never counts, even if it is still stored.
//! - Records are dropped in order of expiry and ID, so all replicas hold the same ones.

use std::collections::VecDeque;
use std::sync::Arc;

use super::pool::RecordPool;
use super::record::{Pool, Record};
use crate::command::RecordClass;
use crate::digest::{Hash, Part, Sum};
use crate::invariant::InvariantError;
use crate::ring::HashRange;
use crate::shard::keys::shares::BudgetUse;
use crate::units::{Micros, Stamp};

/// The number of recent records whose ring hashes are remembered.
const SAMPLED_HOMES: usize = 256;
/// The maximum number of expired records that one log entry drops from a pool, unless it needs their memory.
const MAX_DROPS_PER_ENTRY: usize = 4096;
/// The time in which the sweep after a split visits one record of each pool, and its most visits in one log entry.
const SWEEP_INTERVAL: Micros = Micros(40);
const MAX_VISITS_PER_ENTRY: i64 = 2500;

/// The expiry and the ID of the next record that a sweep visits.
pub(crate) type Cursor = (Stamp, [u8; 16]);

/// The number and size of a shard's idempotency records, including expired ones that are not yet dropped.
///
/// Keys and handles each have a [budget](crate::Budget).
///
/// ```
/// use quorate_core::{HashRange, Shard, ShardId};
/// assert_eq!(Shard::new(ShardId(1), HashRange::WHOLE).inspect().idempotency_usage().keys, 0);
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

/// The numbers of the records that have snapshot sections of their own, so that an empty section takes no scan.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct SectionCounts {
    not_compact: usize,
    corrections: usize,
    with_attempts: usize,
}

impl SectionCounts {
    fn add(&mut self, record: &Record) {
        self.not_compact += usize::from(!record.is_compact);
        self.corrections += usize::from(!record.charged.is_empty());
        self.with_attempts += usize::from(!record.attempts.is_empty());
    }

    fn remove(&mut self, record: &Record) {
        self.not_compact -= usize::from(!record.is_compact);
        self.corrections -= usize::from(!record.charged.is_empty());
        self.with_attempts -= usize::from(!record.attempts.is_empty());
    }
}

/// The idempotency records of a shard.
#[derive(Clone, Debug, Default)]
pub(crate) struct Records {
    pools: [RecordPool; 2],
    sum: Sum,
    counts: SectionCounts,
    /// The position in each pool of the sweep that drops the other side's records after a split.
    pub(crate) cursors: [Option<Cursor>; 2],
    /// An estimate of each pool's bytes that the other side of a split shares. Not replicated state.
    shared_bytes: [u64; 2],
    /// The ring hashes of each pool's latest records. Not replicated state.
    homes: [VecDeque<u64>; 2],
}

impl Records {
    /// Returns a copy that shares its memory and can only be iterated and hashed.
    pub(crate) fn fork(&self) -> Records {
        Records {
            pools: self.pools.each_ref().map(RecordPool::fork),
            sum: self.sum,
            counts: self.counts,
            cursors: self.cursors,
            ..Records::default()
        }
    }

    /// Returns a full copy for the other side of a split.
    pub(crate) fn split(&mut self) -> Records {
        self.shared_bytes = self.pools.each_ref().map(RecordPool::bytes);
        self.homes = Default::default();
        self.clone()
    }

    pub(crate) fn start_sweep(&mut self) {
        self.cursors = self.pools.each_ref().map(|pool| Some((pool.first_expiry()?, [0; 16])));
    }

    #[inline]
    pub(crate) fn is_sweeping(&self) -> bool {
        self.cursors.iter().any(Option::is_some)
    }

    /// Continues the sweep after `elapsed`, and drops the records without a home in `owned`. It ends with those that
    /// expire at `last`.
    #[cold]
    pub(crate) fn sweep(&mut self, elapsed: Micros, owned: HashRange, last: Stamp) {
        let visits = (elapsed.0 / SWEEP_INTERVAL.0).clamp(1, MAX_VISITS_PER_ENTRY) as usize;
        for pool in Pool::ALL {
            let Some((until, id)) = self.cursors[pool as usize] else { continue };
            let pending = self.pools[pool as usize].from(until, id).take_while(|record| record.until <= last);
            let records: Vec<Record> = pending.take(visits + 1).collect();
            self.cursors[pool as usize] = records.get(visits).map(|next| (next.until, next.id));
            for record in records.iter().take(visits).filter(|record| record.homes.are_known()) {
                self.unshare(record);
                if !record.homes.overlap(owned) {
                    self.remove(record);
                }
            }
        }
    }

    fn unshare(&mut self, record: &Record) {
        self.shared_bytes[record.pool as usize] = self.shared_bytes(record.pool).saturating_sub(record.bytes());
    }

    pub(in crate::shard) fn shared_bytes(&self, pool: Pool) -> u64 {
        self.shared_bytes[pool as usize]
    }

    pub(super) fn note_home(&mut self, pool: Pool, home: u64) {
        let homes = &mut self.homes[pool as usize];
        homes.truncate(SAMPLED_HOMES - 1);
        homes.push_front(home);
    }

    /// Iterates over the ring hashes of the latest records of `pool`.
    pub(in crate::shard) fn homes(&self, pool: Pool) -> impl Iterator<Item = u64> {
        self.homes[pool as usize].iter().copied()
    }

    pub(crate) fn sum(&self) -> Sum {
        let mut sum = self.sum;
        for pool in Pool::ALL {
            if let Some((until, id)) = &self.cursors[pool as usize] {
                sum.add(Hash::of(Part::Idempotency).word(pool as u64).word(until.0 as u64).bytes(id).end());
            }
        }
        sum
    }

    /// Returns whether the records in memory match their digest and their counts.
    pub(crate) fn is_intact(&self) -> bool {
        let mut sum = Sum::default();
        let mut counts = SectionCounts::default();
        for record in self.iter() {
            sum.add(record.hash());
            counts.add(&record);
        }
        sum == self.sum && counts == self.counts
    }

    /// Checks each pool's index and totals against the records.
    pub(crate) fn verify(&self) -> Result<(), InvariantError> {
        self.pools.iter().try_for_each(RecordPool::verify)
    }

    pub(super) fn usage(&self) -> IdempotencyUsage {
        let [keys, handles] = &self.pools;
        IdempotencyUsage {
            keys: keys.len(),
            key_bytes: keys.bytes(),
            handles: handles.len(),
            handle_bytes: handles.bytes(),
        }
    }

    /// Iterates over the records in order of pool, expiry and ID.
    pub(crate) fn iter(&self) -> impl Iterator<Item = Record> {
        self.pools.iter().flat_map(RecordPool::iter)
    }

    /// Like [`iter`](Self::iter), for the corrections that list what stays charged.
    pub(crate) fn corrections(&self) -> impl Iterator<Item = Record> {
        self.iter().filter(|record| !record.charged.is_empty()).take(self.counts.corrections)
    }

    /// Like [`iter`](Self::iter), for the request IDs that have attempts.
    pub(crate) fn with_attempts(&self) -> impl Iterator<Item = Record> {
        self.iter().filter(|record| !record.attempts.is_empty()).take(self.counts.with_attempts)
    }

    /// Iterates over the non-compact records that `select` accepts, in the order of the snapshot formats 3 and 4.
    pub(crate) fn by_id(&self, select: impl Fn(&Record) -> bool) -> impl Iterator<Item = Record> {
        let records = self.iter().filter(|record| !record.is_compact).take(self.counts.not_compact);
        let mut selected: Vec<_> =
            records.filter(select).map(|record| (record.id, record.until, record.pool)).collect();
        selected.sort_unstable_by_key(|(id, ..)| u128::from_le_bytes(*id).rotate_left(64));
        selected.into_iter().filter_map(|(id, until, pool)| self.pools[pool as usize].get_expiring(until, id))
    }

    /// Returns the record of `id`, unless it has expired by `now`.
    pub(super) fn get(&self, id: [u8; 16], now: Stamp) -> Option<Record> {
        self.find(id).filter(|record| now < record.until)
    }

    fn find(&self, id: [u8; 16]) -> Option<Record> {
        self.pools.iter().find_map(|pool| pool.get(id))
    }

    /// Stores a record. Returns whether it replaced one with the same ID.
    pub(crate) fn put(&mut self, record: &Record) -> bool {
        let replaced = self.find(record.id).inspect(|old| self.remove(old));
        self.pools[record.pool as usize].insert(record);
        self.sum.add(record.hash());
        self.counts.add(record);
        replaced.is_some()
    }

    fn remove(&mut self, record: &Record) {
        self.pools[record.pool as usize].remove(record);
        self.sum.remove(record.hash());
        self.counts.remove(record);
    }

    /// Iterates over the owners that have records in `pool`.
    pub(in crate::shard) fn owners(&self, pool: Pool) -> impl Iterator<Item = &Arc<str>> {
        self.pools[pool as usize].owners()
    }

    /// Returns the share of `owner` in `pool`, whose budget is `bound`.
    pub(in crate::shard) fn share(&self, pool: Pool, owner: &str, bound: u64) -> BudgetUse {
        let pool = &self.pools[pool as usize];
        BudgetUse { held: pool.held_by(owner).iter().sum(), used: pool.bytes(), bound }
    }

    /// Returns the bytes of the records of `owner` in `pool` that have this `class`.
    pub(super) fn class_bytes(&self, pool: Pool, owner: &str, class: RecordClass) -> u64 {
        self.pools[pool as usize].held_by(owner)[class as usize]
    }

    /// Drops a bounded number of the records that have expired by `now`.
    #[inline]
    pub(crate) fn expire(&mut self, now: Stamp) {
        if self.pools.iter().all(|pool| pool.len() == 0) {
            return;
        }
        for pool in Pool::ALL {
            for _ in 0..MAX_DROPS_PER_ENTRY {
                if !self.drop_oldest(pool, now) {
                    break;
                }
            }
        }
    }

    /// Drops the record of `pool` that expires first. Returns `false` instead if none has expired by `now`.
    pub(super) fn drop_oldest(&mut self, pool: Pool, now: Stamp) -> bool {
        let records = &self.pools[pool as usize];
        if records.first_expiry().is_none_or(|until| now < until) {
            return false;
        }
        let oldest = records.iter().next().expect("the pool has an expiry");
        self.remove(&oldest);
        let is_unswept = self.cursors[pool as usize].is_some_and(|cursor| cursor <= (oldest.until, oldest.id));
        if is_unswept || !oldest.homes.are_known() {
            self.unshare(&oldest);
        }
        true
    }

    /// Returns the latest expiry of any record.
    pub(crate) fn last_expiry(&self) -> Option<Stamp> {
        self.pools.iter().filter_map(RecordPool::last_expiry).max()
    }

    /// Returns the earliest expiry of any record.
    pub(crate) fn expires_at(&self) -> Option<Stamp> {
        self.pools.iter().filter_map(RecordPool::first_expiry).min()
    }
}
