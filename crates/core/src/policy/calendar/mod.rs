//! Calendar windows: days, weeks, months, quarters and years in a time zone.
//!
//! The time zone database is read once, when a [`Calendar`] is created from a zone's name. The zone's rules then travel
//! with the policy, so replicas agree whatever database they were built with.

mod anchor;
mod date;
mod period;
#[cfg(test)]
mod tests;
mod zone;

use std::fmt;
use std::sync::Arc;

use jiff::tz::TimeZoneDatabase;

pub use self::anchor::{Anchor, InvalidAnchor};
use self::date::{DAY_SECONDS, first_of_month, month_of};
pub(crate) use self::period::OwnPeriod;
use self::zone::Zone;
use super::{FieldProblem, suggest};
use crate::caps;
use crate::units::{Micros, Stamp};

const SECOND: i64 = 1_000_000;

/// The names of the weekdays, from Monday on.
pub(super) const WEEKDAYS: [&str; 7] = ["monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday"];
/// The weekday of 1970-01-01.
const THURSDAY: i64 = 4;

/// The length of a calendar window, and the day on which it starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Period {
    /// One local date.
    Day,
    /// Seven local dates.
    Week {
        /// The first day: 1 for Monday to 7 for Sunday.
        starts_on: u8,
    },
    /// One month.
    Month {
        /// The day of the month on which a window starts: 1 to 31. A shorter month uses its last day.
        starts_on: u8,
    },
    /// One year, from 1 January.
    Year,
    /// Three months, from 1 January, April, July or October.
    Quarter,
}

impl Period {
    /// Returns the period's name in a policy file.
    pub fn name(self) -> &'static str {
        match self {
            Period::Day => "day",
            Period::Week { .. } => "week",
            Period::Month { .. } => "month",
            Period::Year => "year",
            Period::Quarter => "quarter",
        }
    }

    /// Returns the most days that the period has. It affects no decision.
    pub fn nominal_window(self) -> Micros {
        let days = match self {
            Period::Day => 1,
            Period::Week { .. } => 7,
            Period::Month { .. } => 31,
            Period::Year => 366,
            Period::Quarter => 92,
        };
        Micros(days * DAY_SECONDS * SECOND)
    }

    fn validate(self) -> Result<(), FieldProblem> {
        let (day, last, expected) = match self {
            Period::Week { starts_on } => (starts_on, 7, "1 (Monday) to 7 (Sunday)"),
            Period::Month { starts_on } => (starts_on, 31, "1 to 31"),
            Period::Day | Period::Quarter | Period::Year => return Ok(()),
        };
        if (1..=last).contains(&day) {
            return Ok(());
        }
        Err(FieldProblem { field: "starts_on", message: format!("starts_on is {day}; it must be {expected}") })
    }

    /// Returns the windows that repeat from the local time `anchor`, or else from the period's usual start.
    fn grid(self, anchor: Option<Anchor>) -> Grid {
        // 1970-01-01 starts a month, a quarter and a year.
        let usual_day = match self {
            Period::Week { starts_on } => i64::from(starts_on) - THURSDAY,
            Period::Month { starts_on } => i64::from(starts_on) - 1,
            _ => 0,
        };
        let start = anchor.map_or(usual_day * DAY_SECONDS, Anchor::seconds);
        let step = match self {
            Period::Day => Step::Days(1),
            Period::Week { .. } => Step::Days(7),
            Period::Month { .. } => Step::Months(1),
            Period::Quarter => Step::Months(3),
            Period::Year => Step::Months(12),
        };
        Grid { day: start.div_euclid(DAY_SECONDS), second: start.rem_euclid(DAY_SECONDS), step }
    }
}

/// The local times at which windows start. Window 0 starts on `day` at `second`.
#[derive(Clone, Copy)]
struct Grid {
    day: i64,
    second: i64,
    step: Step,
}

#[derive(Clone, Copy)]
enum Step {
    Days(i64),
    Months(i64),
}

impl Grid {
    /// Returns the local second at which the window with this number starts.
    fn start(self, number: i64) -> i64 {
        let day = match self.step {
            Step::Days(days) => self.day + number * days,
            Step::Months(months) => {
                let (first, month) = (month_of(self.day), month_of(self.day) + number * months);
                (first_of_month(month) + self.day - first_of_month(first)).min(first_of_month(month + 1) - 1)
            }
        };
        day * DAY_SECONDS + self.second
    }

    /// Returns the number of the window that contains the `local` second.
    fn number_of(self, local: i64) -> i64 {
        let day = local.div_euclid(DAY_SECONDS);
        let latest = match self.step {
            Step::Days(days) => (day - self.day).div_euclid(days),
            Step::Months(months) => (month_of(day) - month_of(self.day)).div_euclid(months),
        };
        latest - i64::from(local < self.start(latest))
    }
}

/// The windows of a `fixed_window` policy that follows a calendar. Clones are cheap.
///
/// ```
/// use quorate_core::{Calendar, Period, Stamp};
/// let calendar = Calendar::new(Period::Day, "Asia/Tokyo").unwrap();
/// assert_eq!(calendar.next_reset(Stamp(0)), Stamp(15 * 3_600_000_000));
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct Calendar {
    parts: Arc<Parts>,
    /// A local time. Keys with their own anchors share `parts`.
    anchor: Option<Anchor>,
    /// Only the effective numbers of a key have one.
    own_period: Option<Arc<OwnPeriod>>,
}

#[derive(PartialEq, Eq)]
struct Parts {
    period: Period,
    timezone: String,
    zone: Zone,
    /// The encoding of `zone`.
    rules: Vec<u8>,
}

impl Calendar {
    /// Creates a calendar for the IANA zone `timezone`, with the rules in this build's time zone database.
    ///
    /// # Errors
    /// Fails if the zone is unknown, or if the period starts on an invalid day.
    pub fn new(period: Period, timezone: &str) -> Result<Calendar, FieldProblem> {
        let database = TimeZoneDatabase::bundled();
        let Some(zone) = database.get(timezone.trim()).ok().filter(|zone| !zone.is_unknown()) else {
            let names: Vec<String> = database.available().map(|name| name.to_string()).collect();
            let advice = match suggest::timezone(timezone, &names) {
                Some(name) => format!("did you mean {name:?}?"),
                None => "expected an IANA name such as \"UTC\" or \"America/New_York\"".to_owned(),
            };
            let shown: String = timezone.chars().take(caps::TIMEZONE_BYTES).collect();
            return Err(FieldProblem { field: "timezone", message: format!("unknown timezone {shown:?}; {advice}") });
        };
        Calendar::with_rules(period, zone.iana_name().unwrap_or(timezone), &Zone::resolve(&zone).encode())
    }

    /// Creates a calendar from the [`rules`](Self::rules) of another, without a time zone database.
    ///
    /// # Errors
    /// Fails if the zone's name or rules are malformed, or if the period starts on an invalid day.
    pub fn with_rules(period: Period, timezone: &str, rules: &[u8]) -> Result<Calendar, FieldProblem> {
        period.validate()?;
        let is_name = (1..=caps::TIMEZONE_BYTES).contains(&timezone.len())
            && timezone.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/_+-".contains(&byte));
        let Some(zone) = (is_name && rules.len() <= caps::ZONE_RULES_BYTES).then(|| Zone::decode(rules)).flatten()
        else {
            let message = "the timezone's name or rules are malformed; give only an IANA name".to_owned();
            return Err(FieldProblem { field: "timezone", message });
        };
        let parts = Arc::new(Parts { period, timezone: timezone.to_owned(), zone, rules: rules.to_vec() });
        Ok(Calendar { parts, anchor: None, own_period: None })
    }

    /// Returns the calendar with windows that repeat from `anchor`, which replaces the period's `starts_on`.
    ///
    /// ```
    /// use quorate_core::{Calendar, Period, Stamp};
    /// let days = Calendar::new(Period::Day, "UTC").unwrap().anchored("2024-01-31T09:00:00".parse().unwrap());
    /// assert_eq!(days.next_reset(Stamp(0)), Stamp(9 * 3_600_000_000));
    /// ```
    #[must_use]
    pub fn anchored(self, anchor: Anchor) -> Calendar {
        let anchor = anchor.to_local(|second| self.parts.zone.offset_at(second).0);
        Calendar { anchor: Some(anchor), own_period: None, ..self }
    }

    /// Returns the anchor as a local time, if there is one.
    pub fn anchor(&self) -> Option<Anchor> {
        self.anchor
    }

    /// Returns the calendar without an anchor, and with years in place of quarters.
    pub(super) fn at_version_3(&self) -> Calendar {
        let period = if self.period() == Period::Quarter { Period::Year } else { self.period() };
        Calendar::with_rules(period, self.timezone(), self.rules()).expect("the zone was valid before")
    }

    /// Returns the length of the windows.
    pub fn period(&self) -> Period {
        self.parts.period
    }

    /// Returns the IANA name of the time zone.
    pub fn timezone(&self) -> &str {
        &self.parts.timezone
    }

    /// Returns the zone's encoded rules, for [`with_rules`](Self::with_rules).
    pub fn rules(&self) -> &[u8] {
        &self.parts.rules
    }

    /// Returns the zone's offset from UTC at `t`, in seconds.
    pub fn utc_offset(&self, t: Stamp) -> i32 {
        self.parts.zone.offset_at(second_of(t)).0 as i32
    }

    /// Returns the end of the window that contains `t`, which is later than `t`.
    pub fn next_reset(&self, t: Stamp) -> Stamp {
        if self.own_period.is_some() { self.window_at(t).1 } else { self.locate(t).1 }
    }

    /// Returns the start and the end of the window that contains `t`.
    pub fn window_at(&self, t: Stamp) -> (Stamp, Stamp) {
        match &self.own_period {
            Some(period) => period.window_at(self, t),
            None => self.regular_window_at(t),
        }
    }

    fn regular_window_at(&self, t: Stamp) -> (Stamp, Stamp) {
        let (number, end) = self.locate(t);
        (self.start_of(self.period().grid(self.anchor), number), end)
    }

    /// Returns whether the calendars have the same settings. Their rules differ if their databases did.
    pub(crate) fn has_same_settings(&self, other: &Calendar) -> bool {
        let has_same_starts = match self.anchor {
            Some(_) => self.period().name() == other.period().name(),
            None => self.period() == other.period(),
        };
        has_same_starts && (self.anchor, self.timezone()) == (other.anchor, other.timezone())
    }

    /// Returns the number and the end of the window that contains `t`.
    fn locate(&self, t: Stamp) -> (i64, Stamp) {
        let (second, grid) = (second_of(t), self.period().grid(self.anchor));
        let mut number = grid.number_of(second + self.parts.zone.offset_at(second).0);
        // A clock that is set back shows a time again after the next window has started.
        loop {
            let end = self.start_of(grid, number + 1);
            if end.0 > second * SECOND {
                return (number, end);
            }
            number += 1;
        }
    }

    fn start_of(&self, grid: Grid, number: i64) -> Stamp {
        Stamp(self.parts.zone.first_showing(grid.start(number)) * SECOND)
    }
}

fn second_of(t: Stamp) -> i64 {
    t.0.clamp(0, caps::LONGEST_US) / SECOND
}

impl fmt::Debug for Calendar {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Calendar").field(&self.parts.period).field(&self.parts.timezone).field(&self.anchor).finish()
    }
}
