//! Calendar windows: days, weeks, months and years in a time zone.
//!
//! The time zone database is read once, when a [`Calendar`] is created from a zone's name. The zone's rules then travel
//! with the policy, so replicas agree whatever database they were built with.

mod date;
#[cfg(test)]
mod tests;
mod zone;

use std::fmt;
use std::sync::Arc;

use jiff::tz::TimeZoneDatabase;

use self::date::{DAY_SECONDS, first_of_month, first_of_year, month_of, year_of};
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
}

impl Period {
    /// Returns the period's name in a policy file.
    pub fn name(self) -> &'static str {
        match self {
            Period::Day => "day",
            Period::Week { .. } => "week",
            Period::Month { .. } => "month",
            Period::Year => "year",
        }
    }

    /// Returns the most days that the period has. It affects no decision.
    pub fn nominal_window(self) -> Micros {
        let days = match self {
            Period::Day => 1,
            Period::Week { .. } => 7,
            Period::Month { .. } => 31,
            Period::Year => 366,
        };
        Micros(days * DAY_SECONDS * SECOND)
    }

    fn validate(self) -> Result<(), FieldProblem> {
        let (day, last, expected) = match self {
            Period::Week { starts_on } => (starts_on, 7, "1 (Monday) to 7 (Sunday)"),
            Period::Month { starts_on } => (starts_on, 31, "1 to 31"),
            Period::Day | Period::Year => return Ok(()),
        };
        if (1..=last).contains(&day) {
            return Ok(());
        }
        Err(FieldProblem { field: "starts_on", message: format!("starts_on is {day}; it must be {expected}") })
    }

    /// Returns the first date of the window with this number.
    fn first_day(self, number: i64) -> i64 {
        match self {
            Period::Day => number,
            Period::Week { starts_on } => 7 * number + i64::from(starts_on) - THURSDAY,
            Period::Month { starts_on } => {
                (first_of_month(number) + i64::from(starts_on)).min(first_of_month(number + 1)) - 1
            }
            Period::Year => first_of_year(number),
        }
    }

    /// Returns the number of the window that contains `day`.
    fn number_of(self, day: i64) -> i64 {
        match self {
            Period::Day => day,
            Period::Week { .. } => (day - self.first_day(0)).div_euclid(7),
            Period::Month { .. } => month_of(day) - i64::from(day < self.first_day(month_of(day))),
            Period::Year => year_of(day),
        }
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
pub struct Calendar(Arc<Parts>);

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
        Ok(Calendar(Arc::new(Parts { period, timezone: timezone.to_owned(), zone, rules: rules.to_vec() })))
    }

    /// Returns the length of the windows.
    pub fn period(&self) -> Period {
        self.0.period
    }

    /// Returns the IANA name of the time zone.
    pub fn timezone(&self) -> &str {
        &self.0.timezone
    }

    /// Returns the zone's encoded rules, for [`with_rules`](Self::with_rules).
    pub fn rules(&self) -> &[u8] {
        &self.0.rules
    }

    /// Returns the zone's offset from UTC at `t`, in seconds.
    pub fn utc_offset(&self, t: Stamp) -> i32 {
        self.0.zone.offset_at(second_of(t)).0 as i32
    }

    /// Returns the end of the window that contains `t`, which is later than `t`.
    pub fn next_reset(&self, t: Stamp) -> Stamp {
        self.locate(t).1
    }

    /// Returns the start and the end of the window that contains `t`.
    pub fn window_at(&self, t: Stamp) -> (Stamp, Stamp) {
        let (number, end) = self.locate(t);
        (self.start_of(number), end)
    }

    /// Returns whether the calendars have the same settings. Their rules differ if their databases did.
    pub(crate) fn has_same_settings(&self, other: &Calendar) -> bool {
        (self.period(), self.timezone()) == (other.period(), other.timezone())
    }

    /// Returns the number and the end of the window that contains `t`.
    fn locate(&self, t: Stamp) -> (i64, Stamp) {
        let second = second_of(t);
        let mut number = self.0.period.number_of((second + self.0.zone.offset_at(second).0).div_euclid(DAY_SECONDS));
        // A clock that is set back across midnight shows a date again after the next one has started.
        loop {
            let end = self.start_of(number + 1);
            if end.0 > second * SECOND {
                return (number, end);
            }
            number += 1;
        }
    }

    fn start_of(&self, number: i64) -> Stamp {
        Stamp(self.0.zone.start_of(self.0.period.first_day(number)) * SECOND)
    }
}

fn second_of(t: Stamp) -> i64 {
    t.0.clamp(0, caps::LONGEST_US) / SECOND
}

impl fmt::Debug for Calendar {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Calendar").field(&self.0.period).field(&self.0.timezone).finish()
    }
}
