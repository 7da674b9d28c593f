//! The sliding counter algorithm: two aligned windows, where the previous window's weight falls linearly as the current
//! one elapses.
//!
//! Invariant: `curr` belongs to the window whose number is stored with it, and `prev` to the window before. After e
//! microseconds of a window of length W, the estimated usage is prev (W - e) / W + curr. Comparisons with the estimate
//! are exact; only answers are rounded. The counts exceed the limit only through debt from a settlement, and saturate
//! at 2^64 - 1.

use super::exact::{div_down, div_up, span};
use super::verdict::{LimitStatus, Verdict};
use crate::units::{Cost, Micros, Stamp};

/// The parameters of a sliding counter: approximately at most `limit` units in any `window` microseconds.
#[derive(Clone, Copy)]
pub(super) struct SlidingCounter {
    pub(super) limit: u64,
    pub(super) window: i64,
}

/// The state of a sliding counter: the current window's number, and the units used in it and in the previous window.
#[derive(Clone, Copy)]
pub(super) struct Counts {
    pub(super) window: i64,
    pub(super) prev: u64,
    pub(super) curr: u64,
}

impl SlidingCounter {
    pub(super) fn window_of(self, t: Stamp) -> i64 {
        t.0.div_euclid(self.window)
    }

    /// Returns the state advanced to the window that contains `t`.
    fn at(self, state: Counts, t: Stamp) -> Counts {
        let window = self.window_of(t);
        match window - state.window {
            ..=0 => state,
            1 => Counts { window, prev: state.curr, curr: 0 },
            _ => Counts { window, prev: 0, curr: 0 },
        }
    }

    /// Returns the microseconds left in the current window.
    fn left(self, state: Counts, t: Stamp) -> i64 {
        ((state.window + 1) * self.window - t.0).clamp(0, self.window)
    }

    /// Returns the estimated usage, rounded up to a whole unit.
    fn estimate_up(self, state: Counts, t: Stamp) -> u64 {
        let faded = div_up(i128::from(state.prev) * i128::from(self.left(state, t)), i128::from(self.window));
        state.curr.saturating_add(faded as u64)
    }

    /// Returns the limit minus the estimated usage, rounded up to a whole unit, or 0 if that is negative.
    pub(super) fn free_up(self, state: Counts, t: Stamp) -> u64 {
        let state = self.at(state, t);
        let faded = div_down(i128::from(state.prev) * i128::from(self.left(state, t)), i128::from(self.window));
        self.limit.saturating_sub(state.curr.saturating_add(faded as u64))
    }

    pub(super) fn verdict(self, state: Counts, t: Stamp, cost: Cost) -> Verdict {
        if cost == Cost::ZERO {
            return Verdict::granted();
        }
        let state = self.at(state, t);
        // The cost and the limit are integers, so rounding the estimate up does not change whether estimate + cost <=
        // limit.
        if self.estimate_up(state, t).saturating_add(cost.get()) <= self.limit {
            return Verdict::granted();
        }
        Verdict::denied(self.limit.checked_sub(cost.get()).map(|budget| self.retry_after(state, t, budget)))
    }

    /// Returns the shortest wait until the estimate, currently above `budget`, is at most `budget`.
    ///
    /// While the key is idle the estimate falls continuously: at a window boundary `prev` has decayed to 0 and `curr`
    /// starts to decay in its place. It therefore crosses `budget` exactly once: in this window if `curr <= budget`,
    /// otherwise in the next window (at its very end if `budget` is 0).
    fn retry_after(self, state: Counts, t: Stamp, budget: u64) -> Micros {
        let (fading, budget, before) = match budget.checked_sub(state.curr) {
            Some(budget) => (state.prev, budget, 0),
            None => (state.curr, budget, self.window),
        };
        // Solve fading * left / window <= budget for `left`, the time left in the window.
        let left = div_down(i128::from(budget) * i128::from(self.window), i128::from(fading.max(1)));
        let begin = i128::from(state.window) * i128::from(self.window) + i128::from(before);
        span(begin + i128::from(self.window) - left - i128::from(t.0))
    }

    pub(super) fn charge(self, state: Counts, t: Stamp, units: u64) -> Counts {
        let state = self.at(state, t);
        Counts { curr: state.curr.saturating_add(units), ..state }
    }

    pub(super) fn status(self, state: Counts, t: Stamp) -> LimitStatus {
        let state = self.at(state, t);
        LimitStatus {
            limit: self.limit,
            remaining: self.limit.saturating_sub(self.estimate_up(state, t)),
            reset_after: span(self.recovered_at_us(state) - i128::from(t.0)),
        }
    }

    /// Refunds `units` of a charge made at `at`, if the charge's window is the current or the previous one.
    pub(super) fn refund(self, state: Counts, t: Stamp, at: Stamp, units: u64) -> Counts {
        let now = self.at(state, t);
        match now.window - self.window_of(at) {
            0 if now.curr > 0 => Counts { curr: now.curr.saturating_sub(units), ..now },
            1 if now.prev > 0 => Counts { prev: now.prev.saturating_sub(units), ..now },
            _ => state,
        }
    }

    /// Takes up to `units` from the current window's count, and the rest from the previous window's.
    pub(super) fn give_back(self, state: Counts, t: Stamp, units: u64) -> Counts {
        let Counts { window, prev, curr } = self.at(state, t);
        if crate::planted!(GiveBackCountedTwice) {
            return Counts { window, prev: prev.saturating_sub(units), curr: curr.saturating_sub(units) };
        }
        let rest = units.saturating_sub(curr);
        Counts { window, prev: prev.saturating_sub(rest), curr: curr.saturating_sub(units) }
    }

    /// Returns the time in microseconds at which the key has fully recovered, or 0 if both counts are 0.
    pub(super) fn recovered_at_us(self, state: Counts) -> i128 {
        let mut windows = match state {
            Counts { curr: 0, prev: 0, .. } => return 0,
            Counts { curr: 0, .. } => 1,
            _ => 2,
        };
        if crate::planted!(CounterSweptEarly) {
            windows = 1;
        }
        (i128::from(state.window) + windows) * i128::from(self.window)
    }

    /// Converts the state to the parameters `new`. If the window length changes, the estimate (rounded up) becomes the
    /// usage of the new current window; otherwise the counts are kept.
    pub(super) fn migrate(self, new: SlidingCounter, state: Counts, t: Stamp) -> Counts {
        let state = self.at(state, t);
        if self.window == new.window {
            return state;
        }
        let mut curr = self.estimate_up(state, t);
        if crate::planted!(NewWindowDropsPrevious) {
            curr = state.curr;
        }
        Counts { window: new.window_of(t), prev: 0, curr }
    }
}
