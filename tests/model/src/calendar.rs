//! The reference model of calendar windows. It reads the time zone database directly, and tries one date at a time.

#![allow(clippy::unwrap_used, reason = "test support code fails by panicking")]

use jiff::Timestamp;
use jiff::civil::Date;
use jiff::tz::{AmbiguousOffset, TimeZone, TimeZoneDatabase};
use quorate_core::Period;

use crate::numbers::Time;

/// The time zones that the model knows. They include zones that skip or repeat midnight, shift by 30 minutes or two
/// hours, have a negative daylight saving time, or have skipped a whole date.
pub const ZONES: [&str; 13] = [
    "UTC",
    "Africa/Casablanca",
    "America/Havana",
    "America/New_York",
    "America/Nuuk",
    "America/Santiago",
    "Antarctica/Troll",
    "Asia/Beirut",
    "Asia/Kathmandu",
    "Australia/Lord_Howe",
    "Europe/Dublin",
    "Europe/London",
    "Pacific/Apia",
];

/// The length of 400 years, after which dates, weekdays and daylight saving rules repeat.
const CYCLE: Time = 146_097 * 86_400_000_000;

/// The windows of a calendar quota.
///
/// ```
/// use quorate_core::Period;
/// use quorate_law::Calendar;
/// assert_eq!(Calendar { period: Period::Day, zone: "America/New_York" }.end_after(0), 5 * 3_600_000_000);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Calendar {
    /// The dates on which a window starts.
    pub period: Period,
    /// One of [`ZONES`].
    pub zone: &'static str,
}

impl From<&quorate_core::Calendar> for Calendar {
    /// Takes only the period and the zone's name. Panics if the zone is not one of [`ZONES`].
    fn from(calendar: &quorate_core::Calendar) -> Calendar {
        Calendar { period: calendar.period(), zone: ZONES.iter().find(|zone| **zone == calendar.timezone()).unwrap() }
    }
}

impl Calendar {
    /// Returns the end of the window that contains `t`.
    pub fn end_after(&self, t: Time) -> Time {
        // The database ends in the year 9999.
        let skipped = (t / CYCLE - 1).max(0) * CYCLE;
        let (zone, t) = (TimeZoneDatabase::bundled().get(self.zone).unwrap(), i64::try_from(t - skipped).unwrap());
        let today = zone.to_datetime(Timestamp::from_microsecond(t).unwrap()).date();
        let starts = std::iter::successors(Some(today), |date| date.tomorrow().ok()).filter(|date| self.starts(*date));
        skipped + Time::from(starts.map(|date| first_instant(&zone, date)).find(|start| *start > t).unwrap())
    }

    fn starts(&self, date: Date) -> bool {
        match self.period {
            Period::Day => true,
            Period::Week { starts_on } => date.weekday().to_monday_one_offset() == starts_on as i8,
            Period::Month { starts_on } => date.day() == date.days_in_month().min(starts_on as i8),
            Period::Year => (date.month(), date.day()) == (1, 1),
            other => panic!("the model does not know the period {other:?}"),
        }
    }
}

fn first_instant(zone: &TimeZone, date: Date) -> i64 {
    let midnight = zone.to_ambiguous_timestamp(date.at(0, 0, 0, 0));
    let is_skipped = matches!(midnight.offset(), AmbiguousOffset::Gap { .. });
    let earlier = midnight.earlier().unwrap();
    let first = if is_skipped { zone.following(earlier).next().unwrap().timestamp() } else { earlier };
    first.as_microsecond()
}
