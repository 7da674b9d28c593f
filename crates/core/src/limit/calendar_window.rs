//! The fixed window algorithm with windows that follow a [`Calendar`].
//!
//! A state holds the end of its window instead of a window number, so only the first charge in a window consults the
//! calendar, and the sweep never does.

use super::fixed_window::{FixedWindow, WindowUsage};
use super::state::State;
use super::verdict::{LimitStatus, Verdict};
use crate::policy::Calendar;
use crate::units::{Cost, Stamp};

/// The parameters of a calendar window: at most `limit` units in each window of `calendar`.
#[derive(Clone, Copy)]
pub(super) struct CalendarWindow<'a> {
    pub(super) limit: u64,
    pub(super) calendar: &'a Calendar,
}

impl CalendarWindow<'_> {
    /// Returns the end of the window that contains `t`, and the units used in it.
    fn at(self, state: &State, t: Stamp) -> (Stamp, u64) {
        match *state {
            State::Calendar { end, used } if t < end => (end, used),
            _ => (self.calendar.next_reset(t), 0),
        }
    }

    /// Returns a fixed window that behaves like this one at `t`: its first window ends when the current one does.
    fn as_fixed(self, state: &State, t: Stamp) -> (FixedWindow, WindowUsage) {
        let (end, used) = self.at(state, t);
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

    /// Adds `units` to the current window. A negative number gives units back.
    pub(super) fn add(self, state: &mut State, t: Stamp, units: i128) {
        let (end, used) = self.at(state, t);
        *state = State::Calendar { end, used: (i128::from(used) + units).clamp(0, u64::MAX.into()) as u64 };
    }

    /// Refunds `units` of a charge made at `at`, if its window is still the current one. Returns whether the state
    /// changed.
    pub(super) fn refund(self, state: &mut State, t: Stamp, at: Stamp, units: u64) -> bool {
        let (end, used) = self.at(state, t);
        let is_refunded = used > 0 && units > 0 && self.calendar.next_reset(at) == end;
        if is_refunded {
            self.add(state, t, -i128::from(units));
        }
        is_refunded
    }
}
