//! The windows of a key whose plan or anchor has changed, until it follows its calendar again.
//!
//! ```text
//!  ─ calendar ─┤ running window ├─ windows of the lost plan ─┤ rest of a calendar window ├─ calendar ─►
//!            start             end                         until                      expires
//! ```

use std::sync::Arc;

use super::{Anchor, Calendar};
use crate::units::Stamp;

/// The part of a key's windows that its calendar does not give.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OwnPeriod {
    /// The start of the running count.
    pub(crate) start: Stamp,
    /// The time that a new anchor must follow to start another period: `start`, or the anchor that has started this one.
    pub(crate) since: Stamp,
    pub(crate) end: Stamp,
    /// Later than `end` only if the key has lost its plan, and has a longer period under another policy.
    pub(crate) until: Stamp,
    /// The calendar's first boundary from `until` on.
    pub(crate) expires: Stamp,
    /// The anchor of the windows up to `until`, if the key has lost a plan that had one.
    pub(crate) anchor: Option<Anchor>,
    /// Whether that anchor was the key's own, which a return to a plan keeps.
    pub(crate) is_keys_anchor: bool,
}

impl OwnPeriod {
    /// Returns the anchor that the key still has at `t`, although it has lost its plan.
    pub(crate) fn kept_anchor(&self, t: Stamp) -> Option<Anchor> {
        if crate::planted!(CancellationForgetsAnchor) {
            return None;
        }
        self.anchor.filter(|_| self.is_keys_anchor && t < self.until)
    }

    /// Returns whether the times are in order, and the period has started by `t`.
    pub(crate) fn is_possible(&self, t: Stamp) -> bool {
        self.start <= t && [self.start, self.since, self.end, self.until, self.expires].is_sorted()
    }

    /// Returns the window that contains `t`, for a key that otherwise follows `calendar`.
    pub(super) fn window_at(&self, calendar: &Calendar, t: Stamp) -> (Stamp, Stamp) {
        let (calendar, earliest, latest) = match self.anchor {
            _ if t < self.start => (calendar.clone(), Stamp(i64::MIN), self.start),
            _ if t < self.end => return (self.start, self.end),
            Some(anchor) if t < self.until => (calendar.clone().anchored(anchor), self.end, self.until),
            _ if t < self.until => (calendar.clone(), self.end, self.until),
            _ => (calendar.clone(), self.until, Stamp(i64::MAX)),
        };
        let (start, end) = calendar.regular_window_at(t);
        (start.max(earliest), end.min(latest))
    }
}

impl Calendar {
    /// Returns the calendar with a key's own period.
    pub(crate) fn with_own_period(self, period: Arc<OwnPeriod>) -> Calendar {
        Calendar { own_period: Some(period), ..self }
    }

    /// Returns the instant of the calendar's anchor, if it has one.
    pub(crate) fn anchor_instant(&self) -> Option<Stamp> {
        self.anchor.map(|_| self.start_of(self.period().grid(self.anchor), 0))
    }

    /// Returns the first boundary that is not before `t`.
    pub(crate) fn boundary_from(&self, t: Stamp) -> Stamp {
        self.next_reset(Stamp(t.0 - 1))
    }
}
