//! The fixed window algorithm with windows that start at a key's first use.
//!
//! Invariant: a window runs exactly while it has not ended and has usage.

use super::fixed_window::{FixedWindow, WindowUsage};
use super::state::State;
use super::verdict::{LimitStatus, Verdict};
use crate::units::{Cost, Micros, Stamp};

/// The parameters of such a window: at most `limit` units in the time `window` from the first of them.
#[derive(Clone, Copy)]
pub(super) struct FirstUseWindow {
    pub(super) limit: u64,
    pub(super) window: Micros,
}

impl FirstUseWindow {
    /// Returns the start, the end and the usage of the running window, or of the one that a charge at `t` would start.
    pub(super) fn at(self, state: &State, t: Stamp) -> (Stamp, Stamp, u64) {
        match *state {
            State::FirstUse { start, end, used: used @ 1.. } if t < end => (start, end, used),
            _ => (t, Stamp(t.0 + self.window.0), 0),
        }
    }

    /// Returns a fixed window that behaves like this one at `t`: its first window ends when the running one does.
    fn as_fixed(self, state: &State, t: Stamp) -> (FixedWindow, WindowUsage) {
        let (_, end, used) = self.at(state, t);
        (FixedWindow { limit: self.limit, window: end.0 }, WindowUsage { window: 0, used })
    }

    pub(super) fn verdict(self, state: &State, t: Stamp, cost: Cost) -> Verdict {
        let (rule, usage) = self.as_fixed(state, t);
        rule.verdict(usage, t, cost)
    }

    pub(super) fn status(self, state: &State, t: Stamp) -> LimitStatus {
        let (rule, usage) = self.as_fixed(state, t);
        rule.status(usage, t)
    }

    /// Adds `units` to the running window, or starts one. A negative number gives units back.
    pub(super) fn add(self, state: &mut State, t: Stamp, units: i128) {
        let (start, end, used) = self.at(state, t);
        *state = match (i128::from(used) + units).clamp(0, u64::MAX.into()) as u64 {
            0 => State::NEW,
            used => State::FirstUse { start, end, used },
        };
    }

    /// Refunds `units` of a charge made at `at`, if its window still runs. Returns whether the state changed.
    pub(super) fn refund(self, state: &mut State, t: Stamp, at: Stamp, units: u64) -> bool {
        let (start, _, used) = self.at(state, t);
        let is_refunded = used > 0 && units > 0 && start <= at;
        if is_refunded {
            self.add(state, t, -i128::from(units));
        }
        is_refunded
    }
}
