//! A token bucket's open reservations, with the sums that a check needs, so that its work does not grow with their number.
//!
//! Invariants:
//! - The holds are sorted by expiry, then by receipt.
//! - The sums follow from the holds, and are not stored.

use std::ops::Deref;
use std::sync::OnceLock;

use super::pace::Pace;
use crate::digest::{Hash, Part, Sum};
use crate::ids::Position;
use crate::units::{Cost, Stamp};

/// The number of holds from which a shard of version 7 sums their digests.
const SUMMED_FROM: usize = 4;

/// The units of a token bucket that one reservation holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Hold {
    /// The log position from the reservation's receipt.
    pub(crate) id: Position,
    /// The number of units held.
    pub(crate) cost: Cost,
    /// The time at which the hold, if still unsettled, counts as fully used.
    pub(crate) expires: Stamp,
}

impl Hold {
    fn add_to(&self, hash: Hash) -> Hash {
        hash.word(self.id.index.0).word(self.id.place.into()).word(self.cost.get()).word(self.expires.0 as u64)
    }

    fn digest(&self) -> u128 {
        self.add_to(Hash::of(Part::Holds)).end()
    }
}

/// Returns `full_at` after each of `holds` has been charged at its expiry.
pub(super) fn after_expiries(pace: Pace, full_at: i128, holds: &[Hold]) -> i128 {
    holds.iter().fold(full_at, |full_at, hold| pace.charged(full_at, hold.expires, hold.cost.get()))
}

/// The open reservations of one bucket.
#[derive(Clone, Debug, Default)]
pub(crate) struct Holds {
    all: Vec<Hold>,
    units: u64,
    /// The sum of the holds' digests. Below version 7, and for few holds, the digest is a chain instead.
    digest: Option<Sum>,
    /// The `full_at` that the expiries alone lead to, with the units and the period of the rate that it is for.
    cached_full_at: OnceLock<((u64, i64), i128)>,
}

impl PartialEq for Holds {
    fn eq(&self, other: &Holds) -> bool {
        self.all == other.all && self.is_summed() == other.is_summed()
    }
}

impl Eq for Holds {}

impl Deref for Holds {
    type Target = [Hold];

    fn deref(&self) -> &[Hold] {
        &self.all
    }
}

impl Holds {
    /// Creates the holds from a snapshot. Returns `None` if they are out of order, or too few to be summed ones.
    pub(crate) fn restored(all: Vec<Hold>, is_summed: bool) -> Option<Holds> {
        let units = all.iter().map(|hold| hold.cost.get()).sum();
        let mut holds = Holds { all, units, ..Holds::default() };
        if is_summed {
            holds.upgrade();
        }
        (holds.is_sorted_by_key(|hold| (hold.expires, hold.id)) && holds.is_summed() == is_summed).then_some(holds)
    }

    /// Returns whether the holds have the digest of version 7.
    pub(crate) fn is_summed(&self) -> bool {
        self.digest.is_some()
    }

    /// Changes to the digest of version 7, if there are enough holds.
    pub(crate) fn upgrade(&mut self) {
        if self.digest.is_none() && self.len() >= SUMMED_FROM {
            let mut sum = Sum::default();
            self.iter().for_each(|hold| sum.add(hold.digest()));
            self.digest = Some(sum);
        }
    }

    /// Adds the holds to `hash`.
    pub(crate) fn hash(&self, hash: Hash) -> Hash {
        match self.digest {
            Some(Sum(sum)) => hash.word(sum as u64).word((sum >> 64) as u64),
            None => self.iter().fold(hash, |hash, hold| hold.add_to(hash)),
        }
    }

    #[cfg(test)]
    pub(super) fn capacity(&self) -> usize {
        self.all.capacity()
    }

    pub(super) fn units(&self) -> u64 {
        debug_assert_eq!(self.units, self.iter().map(|hold| hold.cost.get()).sum::<u64>(), "the sum is out of date");
        self.units
    }

    /// Returns the number of holds that have not expired at `t`.
    pub(super) fn live_at(&self, t: Stamp) -> usize {
        self.len() - self.partition_point(|hold| hold.expires <= t)
    }

    /// Like [`after_expiries`], for all holds.
    pub(super) fn after_expiries(&self, pace: Pace, full_at: i128) -> i128 {
        let rate = (pace.rate.units, pace.rate.period.0);
        let (cached_rate, alone) = *self.cached_full_at.get_or_init(|| (rate, after_expiries(pace, i128::MIN, self)));
        if cached_rate != rate {
            return after_expiries(pace, full_at, self);
        }
        // Either the bucket is full at some expiry, and its earlier level does not matter, or all units add up.
        let after = alone.max(full_at + pace.work(self.units));
        debug_assert_eq!(after, after_expiries(pace, full_at, self), "the cached time is out of date");
        after
    }

    /// Drops what is cached for the bucket's rate.
    pub(super) fn forget_rate(&mut self) {
        self.cached_full_at.take();
    }

    pub(super) fn add(&mut self, hold: Hold) {
        let place = self.partition_point(|other| (other.expires, other.id) <= (hold.expires, hold.id));
        // The memory budget counts 64 bytes for each.
        if self.all.len() == self.all.capacity() {
            self.all.reserve_exact(1 + self.all.len() / 4);
        }
        self.all.insert(place, hold);
        self.units += hold.cost.get();
        if let Some(digest) = &mut self.digest {
            digest.add(hold.digest());
        }
        self.forget_rate();
    }

    /// Removes the holds of the reservation with this receipt.
    pub(super) fn remove(&mut self, id: Position) {
        while let Some(at) = self.iter().position(|hold| hold.id == id) {
            self.remove_range(at..at + 1);
        }
    }

    /// Removes all but the last `count` holds.
    pub(super) fn keep_last(&mut self, count: usize) {
        if count < self.len() {
            self.remove_range(0..self.len() - count);
        }
    }

    fn remove_range(&mut self, range: std::ops::Range<usize>) {
        for hold in self.all.drain(range) {
            self.units -= hold.cost.get();
            if let Some(digest) = &mut self.digest {
                digest.remove(hold.digest());
            }
        }
        if self.len() < SUMMED_FROM {
            self.digest = None;
        }
        // The memory budget counts only the remaining holds.
        if self.all.capacity() > 2 * self.len() + 8 {
            self.all.shrink_to_fit();
        }
        self.forget_rate();
    }
}
