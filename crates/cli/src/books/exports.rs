//! The times at which one policy was exported.

use std::collections::BTreeMap;

use jiff::Timestamp;
use jiff::civil::Date;
use jiff::tz::Offset;

/// The longest time between two exports after which the second still has everything that has ended since the first.
pub(super) const GAP_DAYS: i64 = 39;
const DAY_US: i64 = 86_400_000_000;
/// The resolution of the times that are kept.
const SLOT_US: i64 = 600_000_000;
/// Rows that are more slots apart than this, with none between them, are of two exports. Files that were joined or sorted
/// have no other boundary.
const PAUSE_SLOTS: i64 = 3;

#[derive(Default)]
pub(super) struct Exports {
    /// The earliest row of each slot, in microseconds.
    slots: BTreeMap<i64, i64>,
    /// The earliest row of the export that is being read.
    start_of_current: Option<i64>,
    /// The latest of those.
    latest_start: Option<i64>,
}

impl Exports {
    /// Adds the time of a row, and returns whether that takes memory.
    pub(super) fn add(&mut self, at_us: i64) -> bool {
        self.start_of_current = Some(self.start_of_current.map_or(at_us, |start| start.min(at_us)));
        let known = self.slots.len();
        let earliest = self.slots.entry(at_us.div_euclid(SLOT_US)).or_insert(at_us);
        *earliest = at_us.min(*earliest);
        self.slots.len() > known
    }

    pub(super) fn end_export(&mut self) {
        self.latest_start = self.latest_start.max(self.start_of_current.take());
    }

    /// Returns the time of the earliest row of the latest export. A key that has only earlier rows is not in that one.
    pub(super) fn start_of_latest(&self) -> i64 {
        let mut pairs = self.slots.iter().rev().zip(self.slots.keys().rev().skip(1));
        let after_pause = pairs.find(|((slot, _), before)| **slot - **before > PAUSE_SLOTS);
        after_pause.map(|((_, at_us), _)| *at_us).max(self.latest_start).unwrap_or(i64::MIN)
    }

    /// Returns the last day before each time without an export that is longer than [`GAP_DAYS`].
    pub(super) fn gaps(&self) -> impl Iterator<Item = Date> {
        let days = || self.slots.values().map(|at_us| at_us.div_euclid(DAY_US));
        let gaps = days().zip(days().skip(1)).filter(|(day, next)| next - day > GAP_DAYS);
        let starts = gaps.filter_map(|(day, _)| Timestamp::from_microsecond(day * DAY_US).ok());
        starts.map(|start| Offset::UTC.to_datetime(start).date())
    }
}
