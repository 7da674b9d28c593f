//! The permits of a concurrency limit: a sliding log whose entries can be found by their receipts.
//!
//! Invariant: `log`, `by_receipt` and `by_time` hold the same permits. Expired ones are dropped at the next change.

use std::collections::{BTreeMap, BTreeSet};

use super::log::SlidingLog;
use crate::caps;
use crate::digest::{Hash, Part, Sum};
use crate::ids::Position;
use crate::units::Stamp;

/// The permits of one key.
#[derive(Clone, Debug, Default)]
pub(crate) struct Permits {
    /// The times and units of the permits, which decide checks.
    log: SlidingLog,
    /// The time at which each permit was taken or last renewed, and its units.
    by_receipt: BTreeMap<Position, (Stamp, u64)>,
    by_time: BTreeSet<(Stamp, Position)>,
    digest: Sum,
}

fn hash(receipt: Position, at: Stamp, units: u64) -> u128 {
    let words = [receipt.index.0, receipt.place.into(), at.0 as u64, units];
    words.into_iter().fold(Hash::of(Part::Permit), Hash::word).end()
}

impl Permits {
    pub(super) fn log(&self) -> &SlidingLog {
        &self.log
    }

    pub(crate) fn len(&self) -> usize {
        self.by_receipt.len()
    }

    pub(crate) fn digest(&self) -> u128 {
        self.digest.0
    }

    /// Returns the receipt, time and units of each permit, oldest first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (Position, Stamp, u64)> {
        self.by_time.iter().map(|(at, receipt)| (*receipt, *at, self.by_receipt[receipt].1))
    }

    /// Adds a permit, no earlier than the newest one. If `receipt` already has one, the two merge.
    ///
    /// Only settlements can exceed the limit. Beyond [`caps::SLIDING_LOG_KEPT`] permits, their debt is not recorded.
    pub(crate) fn add(&mut self, receipt: Position, at: Stamp, units: u64) {
        if units == 0 || self.len() as u64 >= caps::SLIDING_LOG_KEPT {
            return;
        }
        let units = self.remove(receipt).map_or(units, |(_, before)| before.saturating_add(units));
        self.log.push(at, units);
        self.index(receipt, at, units);
    }

    /// Drops the permits that were taken or last renewed at or before `cutoff`.
    pub(super) fn prune(&mut self, cutoff: Stamp) {
        self.log.prune(cutoff);
        while let Some(&(_, receipt)) = self.by_time.first().filter(|(at, _)| *at <= cutoff) {
            self.unindex(receipt);
        }
    }

    /// Releases up to `units` of a permit that is later than `cutoff`. Returns whether anything was released.
    pub(super) fn release(&mut self, mut receipt: Position, cutoff: Stamp, units: u64) -> bool {
        if crate::planted!(ReleaseIgnoresIdentity) && !self.counts(receipt, cutoff) {
            receipt = self.by_time.last().map_or(receipt, |newest| newest.1);
        }
        if units == 0 || !self.counts(receipt, cutoff) {
            return false;
        }
        let Some((at, held)) = self.unindex(receipt) else { return false };
        self.log.take(at, units.min(held));
        if held > units {
            self.index(receipt, at, held - units);
        }
        true
    }

    /// Moves a permit that is later than `cutoff` to `t`. Returns whether there is one.
    pub(super) fn renew(&mut self, receipt: Position, mut cutoff: Stamp, t: Stamp) -> bool {
        if crate::planted!(RenewRevivesPermit) {
            cutoff = Stamp(0);
        }
        self.prune(cutoff);
        let Some((_, units)) = self.remove(receipt) else { return false };
        self.add(receipt, t, units);
        true
    }

    pub(super) fn counts(&self, receipt: Position, cutoff: Stamp) -> bool {
        self.by_receipt.get(&receipt).is_some_and(|(at, _)| *at > cutoff)
    }

    fn remove(&mut self, receipt: Position) -> Option<(Stamp, u64)> {
        let (at, units) = self.unindex(receipt)?;
        self.log.take(at, units);
        Some((at, units))
    }

    fn index(&mut self, receipt: Position, at: Stamp, units: u64) {
        self.by_receipt.insert(receipt, (at, units));
        self.by_time.insert((at, receipt));
        self.digest.add(hash(receipt, at, units));
    }

    fn unindex(&mut self, receipt: Position) -> Option<(Stamp, u64)> {
        let (at, units) = self.by_receipt.remove(&receipt)?;
        self.by_time.remove(&(at, receipt));
        self.digest.remove(hash(receipt, at, units));
        Some((at, units))
    }
}

/// The log is left out, because it may split the units of permits with the same time in any way.
impl PartialEq for Permits {
    fn eq(&self, other: &Self) -> bool {
        self.by_receipt == other.by_receipt
    }
}

impl Eq for Permits {}
