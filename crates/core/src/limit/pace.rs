//! The arithmetic shared by token and leaky buckets: a backlog of work that drains at a steady rate.
//!
//! A bucket is stored as one time, `until`, at which everything charged has drained: a token bucket is then full, and a
//! leaky bucket's queue is empty. For a rate of R units per P microseconds, time is measured in *ticks* of 1/R
//! microseconds. A unit takes exactly P ticks and a microsecond is exactly R ticks, so every charge, wait and refund is
//! a whole number and only answers are rounded.
//!
//! Bounds: a stamp is below 2^62, R and any unit count are below 2^42, and P is below 2^45, so `until` stays below
//! 2^106.

use super::exact::{div_up, scale_up, span};
use crate::units::{Micros, Rate, Stamp};

/// A bucket's drain rate and its maximum backlog in units.
#[derive(Clone, Copy)]
pub(super) struct Pace {
    pub(super) capacity: u64,
    pub(super) rate: Rate,
}

impl Pace {
    fn per_us(self) -> i128 {
        i128::from(self.rate.units)
    }

    fn per_unit(self) -> i128 {
        i128::from(self.rate.period.0)
    }

    /// Converts a stamp to ticks (1/R microseconds).
    pub(super) fn moment(self, t: Stamp) -> i128 {
        i128::from(t.0) * self.per_us()
    }

    /// Converts a duration to ticks (1/R microseconds).
    pub(super) fn ticks(self, span: Micros) -> i128 {
        i128::from(span.0) * self.per_us()
    }

    /// Returns the time that `units` take to drain, in ticks.
    pub(super) fn work(self, units: u64) -> i128 {
        i128::from(units) * self.per_unit()
    }

    /// Returns the work that has not drained by `t`, in ticks.
    pub(super) fn backlog(self, until: i128, t: Stamp) -> i128 {
        (until - self.moment(t)).max(0)
    }

    /// Returns the new drain time after charging `units` at `t` to a bucket that drains at `until`.
    pub(super) fn charged(self, until: i128, t: Stamp, units: u64) -> i128 {
        until.max(self.moment(t)) + self.work(units)
    }

    /// Converts ticks to a duration, rounded up.
    pub(super) fn span(self, ticks: i128) -> Micros {
        span(div_up(ticks.max(0), self.per_us()))
    }

    /// Converts a time in ticks to the first whole microsecond at or after it.
    pub(super) fn microsecond(self, moment: i128) -> i128 {
        div_up(moment.max(0), self.per_us())
    }

    /// Converts ticks of work to units, rounded up.
    pub(super) fn units_up(self, ticks: i128) -> i128 {
        div_up(ticks.max(0), self.per_unit())
    }

    /// Returns how many whole units fit in `capacity` on top of `backlog`. `capacity` is negative if reservations hold
    /// more than the bucket's size.
    pub(super) fn remaining(self, capacity: i128, backlog: i128) -> u64 {
        (capacity - self.units_up(backlog)).clamp(0, i128::from(u64::MAX)) as u64
    }

    /// Converts the time `until` to the ticks of the rate `new`, rounding up.
    pub(super) fn same_moment(self, new: Pace, until: i128) -> i128 {
        scale_up(until, new.per_us(), self.per_us())
    }
}
