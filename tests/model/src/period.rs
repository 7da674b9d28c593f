//! A key's own billing period.

use quorate_core::Anchor;

use crate::calendar::Calendar;
use crate::numbers::Time;

/// The windows of a key that has changed its plan or anchor, until it follows its calendar again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OwnPeriod {
    /// The start of the running count.
    pub(crate) start: Time,
    /// The later of that, and of the anchors that the key has got since.
    pub(crate) since: Time,
    pub(crate) end: Time,
    /// The time up to which a lost plan's `anchor` gives the windows.
    pub(crate) until: Time,
    pub(crate) anchor: Option<Anchor>,
    pub(crate) is_keys_anchor: bool,
    /// The first of the calendar's boundaries from `until` on.
    pub(crate) expires: Time,
}

impl OwnPeriod {
    pub(crate) fn end_after(&self, calendar: &Calendar, t: Time) -> Time {
        match t {
            _ if t < self.start => calendar.end_after(t).min(self.start),
            _ if t < self.end => self.end,
            _ if t < self.until => calendar.anchored(self.anchor).end_after(t).min(self.until),
            _ => calendar.end_after(t),
        }
    }

    pub(crate) fn start_at(&self, calendar: &Calendar, t: Time) -> Time {
        match t {
            _ if t < self.end => self.start,
            _ if t < self.until => calendar.anchored(self.anchor).bounds(t).0.max(self.end),
            _ => calendar.bounds(t).0.max(self.until),
        }
    }

    pub(crate) fn has_expired(&self, t: Time) -> bool {
        self.expires <= t
    }
}
