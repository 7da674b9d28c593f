//! The reference model of calendar windows. It reads the time zone database directly, and tries one date at a time.

#![allow(clippy::unwrap_used, reason = "test support code fails by panicking")]

use jiff::Timestamp;
use jiff::civil::{self, Date, DateTime};
use jiff::tz::{AmbiguousOffset, TimeZone, TimeZoneDatabase};
use quorate_core::{Anchor, Period};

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
/// assert_eq!(Calendar { period: Period::Day, zone: "America/New_York", anchor: None }.end_after(0), 5 * 3_600_000_000);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Calendar {
    /// The dates on which a window starts.
    pub period: Period,
    /// One of [`ZONES`].
    pub zone: &'static str,
    /// The local start of one window, which replaces the period's usual start.
    pub anchor: Option<DateTime>,
}

impl From<&quorate_core::Calendar> for Calendar {
    /// Takes only the period, the anchor and the zone's name. Panics if the zone is not one of [`ZONES`].
    fn from(calendar: &quorate_core::Calendar) -> Calendar {
        let zone = ZONES.iter().find(|zone| **zone == calendar.timezone()).unwrap();
        Calendar { period: calendar.period(), zone, anchor: None }.anchored(calendar.anchor())
    }
}

impl Calendar {
    /// Returns the calendar with `anchor`, if there is one.
    pub fn anchored(self, anchor: Option<Anchor>) -> Calendar {
        let Some(anchor) = anchor else { return self };
        let zone = TimeZoneDatabase::bundled().get(if anchor.is_instant() { self.zone } else { "UTC" }).unwrap();
        let period = match self.period {
            Period::Week { .. } => Period::Week { starts_on: 1 },
            Period::Month { .. } => Period::Month { starts_on: 1 },
            other => other,
        };
        Calendar { period, anchor: Some(zone.to_datetime(Timestamp::from_second(anchor.seconds()).unwrap())), ..self }
    }

    /// Returns the end of the window that contains `t`.
    pub fn end_after(&self, t: Time) -> Time {
        // The database ends in the year 9999.
        let skipped = (t / CYCLE - 1).max(0) * CYCLE;
        let (zone, t) = (TimeZoneDatabase::bundled().get(self.zone).unwrap(), i64::try_from(t - skipped).unwrap());
        let today = zone.to_datetime(Timestamp::from_microsecond(t).unwrap()).date();
        let time = self.anchor.map_or(civil::Time::midnight(), DateTime::time);
        let first = self.first_date();
        let starts =
            std::iter::successors(Some(today), |date| date.tomorrow().ok()).filter(|date| self.starts(first, *date));
        skipped
            + Time::from(
                starts.map(|date| first_instant(&zone, date.to_datetime(time))).find(|start| *start > t).unwrap(),
            )
    }

    /// Returns the start and the end of the window that contains `t`.
    pub(crate) fn bounds(&self, t: Time) -> (Time, Time) {
        let end = self.end_after(t);
        let (mut outside, mut inside) = (t - 400 * 86_400_000_000, t);
        while inside - outside > 1 {
            let middle = outside + (inside - outside) / 2;
            if self.end_after(middle) == end {
                inside = middle;
            } else {
                outside = middle;
            }
        }
        (inside, end)
    }

    /// Returns the first boundary that is not before `t`.
    pub(crate) fn boundary_from(&self, t: Time) -> Time {
        self.end_after(t - 1)
    }

    /// Returns the instant of the anchor.
    pub(crate) fn anchor_instant(&self) -> Option<Time> {
        Some(first_instant(&TimeZoneDatabase::bundled().get(self.zone).unwrap(), self.anchor?).into())
    }

    /// Returns a date on which a window starts.
    fn first_date(&self) -> Date {
        let usual = |day: u8| civil::date(2024, 1, day as i8);
        self.anchor.map(DateTime::date).unwrap_or(match self.period {
            // January 2024 starts on a Monday.
            Period::Week { starts_on } | Period::Month { starts_on } => usual(starts_on),
            _ => usual(1),
        })
    }

    fn starts(&self, first: Date, date: Date) -> bool {
        let every = |months: i8| {
            (date.month() - first.month()) % months == 0 && date.day() == date.days_in_month().min(first.day())
        };
        match self.period {
            Period::Day => true,
            Period::Week { .. } => date.weekday() == first.weekday(),
            Period::Month { .. } => every(1),
            Period::Quarter => every(3),
            Period::Year => every(12),
            other => panic!("the model does not know the period {other:?}"),
        }
    }
}

fn first_instant(zone: &TimeZone, time: DateTime) -> i64 {
    let local = zone.to_ambiguous_timestamp(time);
    let is_skipped = matches!(local.offset(), AmbiguousOffset::Gap { .. });
    let earlier = local.earlier().unwrap();
    let first = if is_skipped { zone.following(earlier).next().unwrap().timestamp() } else { earlier };
    first.as_microsecond()
}
