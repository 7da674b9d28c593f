//! The fixed window algorithm: a counter that restarts at every multiple of the window length.
//!
//! Invariant: `used` applies only to the window whose number is stored with it, and counts as 0 in later windows.
//! `used` exceeds the limit only through debt from a settlement, and saturates at 2^64 - 1.

use super::verdict::{LimitStatus, Verdict};
use crate::units::{Cost, Micros, Stamp};

/// The parameters of a fixed window: at most `limit` units per `window` microseconds.
#[derive(Clone, Copy)]
pub(super) struct FixedWindow {
    pub(super) limit: u64,
    pub(super) window: i64,
}

/// The state of a fixed window: a window number and the units used in that window.
#[derive(Clone, Copy)]
pub(super) struct WindowUsage {
    pub(super) window: i64,
    pub(super) used: u64,
}

impl FixedWindow {
    pub(super) fn window_of(self, t: Stamp) -> i64 {
        t.0.div_euclid(self.window)
    }

    /// Returns the state advanced to the window that contains `t`.
    fn at(self, state: WindowUsage, t: Stamp) -> WindowUsage {
        let window = self.window_of(t);
        if window > state.window { WindowUsage { window, used: 0 } } else { state }
    }

    fn until_next(self, state: WindowUsage, t: Stamp) -> Micros {
        Micros((state.window + 1) * self.window - t.0)
    }

    pub(super) fn verdict(self, state: WindowUsage, t: Stamp, cost: Cost) -> Verdict {
        let state = self.at(state, t);
        if cost == Cost::ZERO || state.used.saturating_add(cost.get()) <= self.limit {
            return Verdict::granted();
        }
        Verdict::denied((cost.get() <= self.limit).then(|| self.until_next(state, t)))
    }

    pub(super) fn charge(self, state: WindowUsage, t: Stamp, units: u64) -> WindowUsage {
        let state = self.at(state, t);
        WindowUsage { used: state.used.saturating_add(units), ..state }
    }

    pub(super) fn status(self, state: WindowUsage, t: Stamp) -> LimitStatus {
        let state = self.at(state, t);
        LimitStatus {
            limit: self.limit,
            remaining: self.limit.saturating_sub(state.used),
            reset_after: if state.used == 0 { Micros(0) } else { self.until_next(state, t) },
        }
    }

    /// Refunds `units` of a charge made at `at`, if the charge's window is still the current one.
    pub(super) fn refund(self, state: WindowUsage, t: Stamp, at: Stamp, units: u64) -> WindowUsage {
        if crate::planted!(RefundCrossesWindow) && at != t {
            return self.refund(state, t, t, units);
        }
        if self.window_of(at) != self.window_of(t) || state.window != self.window_of(t) {
            return state;
        }
        WindowUsage { used: state.used.saturating_sub(units), ..state }
    }

    /// Returns the time in microseconds at which the key has fully recovered, or 0 if nothing is used.
    pub(super) fn recovered_at_us(self, state: WindowUsage) -> i128 {
        if state.used == 0 { 0 } else { (i128::from(state.window) + 1) * i128::from(self.window) }
    }
}
