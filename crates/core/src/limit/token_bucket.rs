//! The token bucket algorithm: units refill at a steady rate, up to a capacity B.
//!
//! A bucket is stored as the time at which it will be full if left idle, in 1/R microseconds; its level is B minus the
//! outstanding refill. A bucket with open reservations is a [`HeldBucket`]. It refills only to B minus the held units,
//! so that their actual cost can be charged at the time when it becomes known.
//!
//! Invariants:
//! - A held bucket has at least one hold.
//! - An expired hold counts as fully used, charged at its expiry.
//! - With h units held, level = (B - h) - backlog / P. A reservation moves its units from the level into h and leaves
//!   `full_at` unchanged. A settlement moves them back and charges the actual cost.

use super::exact::{div_down, scale_down};
use super::holds::{Hold, Holds, after_expiries};
use super::pace::Pace;
use super::verdict::{LimitStatus, Verdict};
use crate::caps::UNITS;
use crate::units::{Cost, Micros, Stamp};

/// The parameters of a token bucket: its capacity and refill rate.
#[derive(Clone, Copy)]
pub(super) struct TokenBucket(pub(super) Pace);

/// The state of a token bucket with open reservations.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HeldBucket {
    /// The time at which the bucket has refilled to its capacity minus the held units, in 1/R microseconds.
    pub(crate) full_at: i128,
    pub(crate) holds: Holds,
}

/// A read-only view of a token bucket at one time, with the holds that have not expired by then.
#[derive(Clone, Copy)]
pub(super) struct BucketView<'a> {
    full_at: i128,
    live: &'a [Hold],
    held: u64,
    /// The bucket's holds, if all of them are `live`.
    all: Option<&'a Holds>,
}

impl<'a> BucketView<'a> {
    pub(super) fn plain(full_at: i128) -> Self {
        BucketView { full_at, live: &[], held: 0, all: None }
    }

    /// Returns the view in which none of the bucket's holds has expired.
    pub(super) fn before_expiries(bucket: &'a HeldBucket) -> Self {
        BucketView {
            full_at: bucket.full_at,
            live: &bucket.holds,
            held: bucket.holds.units(),
            all: Some(&bucket.holds),
        }
    }

    /// Returns the unexpired holds.
    pub(super) fn live(self) -> &'a [Hold] {
        self.live
    }

    pub(super) fn full_at(self) -> i128 {
        self.full_at
    }
}

impl TokenBucket {
    /// Returns the view at `t`, in which every expired hold has been charged in full.
    pub(super) fn at(self, bucket: &HeldBucket, t: Stamp) -> BucketView<'_> {
        let mut view = BucketView::before_expiries(bucket);
        while let Some((hold, rest)) = view.live.split_first().filter(|(hold, _)| hold.expires <= t) {
            view = BucketView { live: rest, held: view.held - hold.cost.get(), all: None, ..view };
            if crate::planted!(ExpiredHoldRefunded) {
                continue;
            }
            view.full_at = self.0.charged(view.full_at, hold.expires, hold.cost.get());
        }
        view
    }

    /// Returns the level that the bucket refills to: its capacity minus the held units. Negative only if the capacity
    /// was lowered below the held units.
    fn max_level(self, view: BucketView<'_>) -> i128 {
        i128::from(self.0.capacity) - i128::from(view.held)
    }

    /// Returns the level at `t`, rounded up to a whole unit, or 0 if it is negative.
    pub(super) fn level_up(self, view: BucketView<'_>, t: Stamp) -> u64 {
        let missing = div_down(self.0.backlog(view.full_at, t), self.0.work(1));
        (self.max_level(view) - missing).max(0) as u64
    }

    /// Returns the refill time still needed at `t` for `cost` to be available, in 1/R microseconds. At most 0 if it is
    /// available.
    fn shortfall(self, view: BucketView<'_>, t: Stamp, cost: Cost) -> i128 {
        let pace = self.0;
        pace.backlog(view.full_at, t) + pace.work(cost.get()) - self.max_level(view) * i128::from(pace.rate.period.0)
    }

    /// The fast path for a bucket without holds: charges `cost` and returns the new `full_at` and status. Returns
    /// `None` if the cost is not available or an intermediate value exceeds 64 bits, which is rare; the caller then
    /// takes the general path.
    #[inline]
    pub(super) fn grant(self, full_at: i128, t: Stamp, cost: Cost) -> Option<(i128, LimitStatus)> {
        let Pace { capacity, rate } = self.0;
        let (period, now) = (rate.period.0 as u64, self.0.moment(t));
        let backlog = u64::try_from((full_at - now).max(0)).ok()?.checked_add(cost.get().checked_mul(period)?)?;
        let left = capacity.checked_mul(period)?.checked_sub(backlog)?;
        let reset_after = i64::try_from(backlog.div_ceil(rate.units)).ok()?;
        let status = LimitStatus { limit: capacity, remaining: left / period, reset_after: Micros(reset_after) };
        Some((now + i128::from(backlog), status))
    }

    pub(super) fn verdict(self, view: BucketView<'_>, t: Stamp, cost: Cost) -> Verdict {
        if cost == Cost::ZERO || self.shortfall(view, t, cost) <= 0 {
            return Verdict::granted();
        }
        Verdict::denied((cost.get() <= self.0.capacity).then(|| self.retry_after(view, t, cost)))
    }

    /// Returns the shortest wait until `cost` is available. `cost` must be unavailable at `t` and at most the capacity.
    ///
    /// The level of an idle bucket only rises, but it is capped at the capacity minus the held units until the next
    /// hold expires. Each interval between two expiries is therefore tried in turn.
    fn retry_after(self, mut view: BucketView<'_>, t: Stamp, cost: Cost) -> Micros {
        let mut from = t;
        while let Some((next, rest)) = view.live.split_first() {
            let mut can_refill_to_cost = i128::from(cost.get()) <= self.max_level(view);
            if crate::planted!(WaitIgnoresHolds) {
                can_refill_to_cost = true;
            }
            if can_refill_to_cost {
                let wait = self.0.span(self.shortfall(view, from, cost));
                if from.saturating_add(wait) <= next.expires {
                    return Micros(from.0 - t.0 + wait.0);
                }
            }
            from = next.expires;
            let full_at = self.0.charged(view.full_at, next.expires, next.cost.get());
            view = BucketView { full_at, live: rest, held: view.held - next.cost.get(), all: None };
        }
        let wait = self.0.span(self.shortfall(view, from, cost));
        super::exact::span(i128::from(from.0) - i128::from(t.0) + i128::from(wait.0))
    }

    pub(super) fn status(self, view: BucketView<'_>, t: Stamp) -> LimitStatus {
        let backlog = self.0.backlog(view.full_at, t);
        LimitStatus {
            limit: self.0.capacity,
            remaining: self.0.remaining(self.max_level(view), backlog),
            reset_after: self.0.span(self.full_at_after_expiries(view) - self.0.moment(t)),
        }
    }

    /// Returns the whole units by which the level is below 0 at `t`, rounded up.
    pub(super) fn debt(self, view: BucketView<'_>, t: Stamp) -> u64 {
        let debt = self.0.units_up(self.0.backlog(view.full_at, t)) - self.max_level(view);
        debt.clamp(0, u64::MAX.into()) as u64
    }

    /// Returns the time at which the bucket is full if every open hold expires unsettled, in 1/R microseconds.
    pub(super) fn full_at_after_expiries(self, view: BucketView<'_>) -> i128 {
        match view.all {
            Some(all) => all.after_expiries(self.0, view.full_at),
            None => after_expiries(self.0, view.full_at, view.live),
        }
    }

    /// Returns `full_at` after charging a settlement's `actual` cost at `t`. `view` must no longer include the settled
    /// hold. The level never falls below -10^12.
    pub(super) fn settled(self, view: BucketView<'_>, t: Stamp, actual: Cost) -> i128 {
        let lowest = (self.max_level(view) + i128::from(UNITS)) * i128::from(self.0.rate.period.0);
        let now = self.0.moment(t);
        let after = self.0.charged(view.full_at, t, actual.get());
        after.min(now + lowest).max(view.full_at)
    }

    /// Returns `full_at` after refunding, at `t`, `units` that were charged at `at`. Units refilled since `at` are not
    /// refunded again.
    pub(super) fn refunded(self, full_at: i128, t: Stamp, at: Stamp, units: u64) -> i128 {
        let mut back = self.0.work(units) - self.0.ticks(Micros((t.0 - at.0).max(0)));
        if crate::planted!(RefundIgnoresRefill) {
            back = self.0.work(units);
        }
        let now = self.0.moment(t);
        if back <= 0 || full_at <= now { full_at } else { now.max(full_at - back) }
    }

    /// Like [`refunded`](Self::refunded), if at most `taken` units were charged at later stamps than `at`.
    ///
    /// The bucket has lacked at least its present backlog minus `taken` ever since the charge. Without that much of the
    /// charge it would never have been full, so it would have lost none of its refill.
    pub(super) fn rolled_back(self, full_at: i128, t: Stamp, at: Stamp, units: u64, taken: u64) -> i128 {
        let always_lacked = self.0.backlog(full_at, t) - self.0.work(taken);
        let after = self.refunded(full_at, t, at, units).min(full_at - always_lacked.min(self.0.work(units)));
        debug_assert!((0..=self.0.work(units)).contains(&(full_at - after)), "a rollback returns at most its charge");
        after
    }

    /// Returns `full_at` under the parameters `new`. The level is carried over, rounded down to a multiple of 1/P units
    /// of the new rate and capped at the new maximum level.
    pub(super) fn migrate(self, new: TokenBucket, view: BucketView<'_>, t: Stamp) -> i128 {
        if crate::planted!(BucketIgnoresNewCapacity) {
            return self.0.same_moment(new.0, view.full_at);
        }
        let (old_period, new_period) = (i128::from(self.0.rate.period.0), i128::from(new.0.rate.period.0));
        let level = self.max_level(view) * old_period - self.0.backlog(view.full_at, t);
        let level = scale_down(level, new_period, old_period);
        new.0.moment(t) + (new.max_level(view) * new_period - level).max(0)
    }
}
