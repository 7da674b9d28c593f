//! The bounds on the slices of a lease: how large one may be, and how long it may be spent.

use std::ops::RangeInclusive;
use std::time::Duration;

use quorate_core::{AlgorithmDef, Calendar, PolicyVersion, Stamp};

use crate::caps;
use crate::time::to_duration;
use crate::types::policies::{Policies, ResolvedPolicy};

/// The settings that a lease is taken under. They hold for one version of one cluster's policies.
#[derive(Clone, Debug)]
pub(crate) struct Terms {
    pub(crate) policy: ResolvedPolicy,
    pub(super) version: PolicyVersion,
    /// The most units that all unsettled slices may add up to.
    units: u64,
    /// The most units of one slice: the cluster applies `max_cost` to reservations too.
    max_cost: u64,
    /// The length of the policy's windows, or `None` for a token bucket.
    window: Option<Duration>,
    /// The calendar that ends the windows, if any. `window` is then only their nominal length.
    calendar: Option<Calendar>,
    lifetime: Duration,
}

/// The checks of a key during some time, whether or not the lease covered them.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Demand {
    pub(super) checks: u64,
    pub(super) units: u64,
}

impl Terms {
    /// Returns the terms for the policy called `name`, or `None` if its keys cannot be leased.
    pub(super) fn of(policies: &Policies, name: &str, lifetime: Duration) -> Option<Terms> {
        let policy = policies.leased(name)?;
        let window = match policy.algorithm {
            AlgorithmDef::SlidingLog { .. } | AlgorithmDef::LeakyBucket { .. } | AlgorithmDef::Concurrency { .. } => {
                return None;
            }
            _ => policy.algorithm.window().map(to_duration),
        };
        let max_cost = policy.max_cost.unwrap_or(quorate_core::Cost::MAX).get();
        let (version, units, calendar) =
            (policies.set.version(), policy.lease_units(), policy.algorithm.calendar().cloned());
        Some(Terms { policy: policies.find(name)?, version, units, max_cost, window, calendar, lifetime })
    }

    /// Returns whether a check may cost this much.
    pub(super) fn allows(&self, cost: u64) -> bool {
        cost <= self.max_cost
    }

    /// Returns the time to live of a slice's reservation.
    pub(crate) fn ttl(&self) -> Duration {
        self.lifetime + caps::LEASE_SETTLE_TIMEOUT
    }

    /// Returns the longest time that a slice can be spent, without the drift margin.
    pub(super) fn lifetime(&self) -> Duration {
        self.lifetime
    }

    /// Returns how long a slice is meant to last at the client's rate.
    pub(super) fn renewal_interval(&self) -> Duration {
        self.window.unwrap_or(Duration::MAX).min(self.lifetime) / 4
    }

    /// Returns the time from `stamp` to the end of its window, or `None` for a token bucket.
    pub(super) fn window_left(&self, stamp: Stamp) -> Option<Duration> {
        if let Some(calendar) = &self.calendar {
            return Some(Duration::from_micros(calendar.next_reset(stamp).0.abs_diff(stamp.0)));
        }
        let window = u64::try_from(self.window?.as_micros()).ok()?;
        let elapsed = u64::try_from(stamp.0).ok()?.checked_rem(window)?;
        Some(Duration::from_micros(window - elapsed))
    }

    /// Returns how long a slice that was charged at `stamp` may be spent, counted from before it was requested.
    pub(super) fn spendable_for(&self, stamp: Stamp) -> Duration {
        let span = self.window_left(stamp).unwrap_or(Duration::MAX).min(self.lifetime);
        span.saturating_sub(span / caps::LEASE_DRIFT_DIVISOR + caps::LEASE_CLOCK_MARGIN)
    }

    /// Returns whether a slice that was charged has to be settled. A token bucket holds the units until then, while a
    /// window has counted them already.
    pub(super) fn needs_settlement(&self, unspent: u64) -> bool {
        unspent > 0 || self.window.is_none()
    }

    /// Returns the smallest slice that is worth its commands and the size to ask for, or `None` if there is no such
    /// slice. `demand` was seen during `elapsed`, and `reserved` units are in unsettled slices.
    pub(super) fn slice_size(&self, demand: Demand, elapsed: Duration, reserved: u64) -> Option<RangeInclusive<u64>> {
        let mean_cost = (demand.checks > 0).then(|| demand.units.div_ceil(demand.checks))?;
        let least = mean_cost.max(1).saturating_mul(caps::LEASE_MIN_CHECKS);
        // A short burst suggests a high rate, so the size also depends on how many units were really asked for.
        let wanted =
            demand.during(self.renewal_interval(), elapsed).min(demand.units.saturating_mul(caps::LEASE_GROWTH));
        // Half of the lease stays free for the next slice.
        let size = wanted.min(self.units / 2).max(least).min(self.units.saturating_sub(reserved)).min(self.max_cost);
        (least <= size).then_some(least..=size)
    }
}

impl Demand {
    /// Returns the units to expect during `span`, if this demand was seen during `elapsed`.
    pub(super) fn during(self, span: Duration, elapsed: Duration) -> u64 {
        let units = u128::from(self.units) * span.as_micros() / elapsed.as_micros().max(1);
        u64::try_from(units).unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use quorate_core::{Period, PolicyId};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn terms(window: Option<Duration>) -> Terms {
        let policy =
            ResolvedPolicy { cluster: Default::default(), id: PolicyId(1), name: "p".into(), has_escrow: false };
        Terms {
            policy,
            version: PolicyVersion(1),
            units: 1_000,
            max_cost: 10_000,
            window,
            calendar: None,
            lifetime: SECOND,
        }
    }

    #[test]
    fn slice_follows_the_rate_within_the_bounds_of_the_policy() {
        let size = |terms: &Terms, units, elapsed, reserved| {
            terms.slice_size(Demand { checks: units, units }, elapsed, reserved).map(|sizes| *sizes.end())
        };
        let bucket = terms(None);
        assert_eq!(size(&bucket, 400, SECOND, 0), Some(100));
        assert_eq!(size(&bucket, 8, Duration::ZERO, 0), Some(32), "a burst is no evidence of a rate");
        assert_eq!(size(&bucket, 1 << 60, SECOND, 0), Some(500));
        assert_eq!(size(&bucket, 1 << 60, SECOND, 900), Some(100));
        assert_eq!(size(&bucket, 400, SECOND, 997), None);
        assert_eq!(size(&bucket, 0, SECOND, 0), None);
        assert_eq!(size(&Terms { max_cost: 10, ..bucket }, 400, SECOND, 0), Some(10));
        assert_eq!(size(&terms(Some(SECOND / 10)), 400, SECOND, 0), Some(10));
    }

    #[test]
    fn slice_ends_before_its_lifetime_and_its_window() {
        let (bucket, windows) = (terms(None), terms(Some(SECOND * 10)));
        assert_eq!(bucket.spendable_for(Stamp(19_900_000)), Duration::from_millis(978));
        assert_eq!(windows.spendable_for(Stamp(10_000_000)), Duration::from_millis(978));
        assert_eq!(windows.spendable_for(Stamp(19_900_000)), Duration::from_millis(96));
        assert_eq!(windows.spendable_for(Stamp(19_999_000)), Duration::ZERO);
    }

    #[test]
    fn slice_ends_before_local_midnight() {
        let calendar = Calendar::new(Period::Day, "America/New_York").ok();
        let daily = Terms { calendar, ..terms(Some(SECOND * 86_400)) };
        assert_eq!(daily.spendable_for(Stamp(5 * 3_600_000_000 - 100_000)), Duration::from_millis(96));
        assert_eq!(daily.spendable_for(Stamp(24 * 3_600_000_000 - 100_000)), Duration::from_millis(978));
    }
}
