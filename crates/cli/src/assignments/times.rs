//! The times of a subscription, from a flag or a file: anchors and instants.

use std::str::FromStr;

use jiff::tz::{Offset, TimeZone};
use jiff::{SignedDuration, Timestamp};
use quorate_core::{Anchor, Assignment, Calendar, Period, PolicyDef, Stamp};

use crate::argument_error::ArgumentError;
use crate::input::date_order::{Dates, OtherOrder};
use crate::input::epoch::{Number, TimeUnit};
use crate::input::names;
use crate::input::time::{self, TimeError};

/// The last day that every month has.
const COMMON_DAYS: i8 = 28;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum InvalidTime {
    #[error("expected a date such as 2026-03-15, a time such as 2026-03-15T10:22:00Z, or Unix seconds")]
    Syntax,
    #[error("it could start with the day or with the month; write the year first")]
    Order,
    #[error("it {0}")]
    OtherOrder(#[from] OtherOrder),
    #[error("it is no Unix time from 1990 to 2100; write it as a date")]
    Unit,
    #[error("it has lost digits in a spreadsheet; format the column as a whole number")]
    LostDigits,
    #[error("its time zone does not give one instant; write an offset, such as +01:00")]
    Zone,
}

/// A reader of the times in one file.
#[derive(Debug, Default)]
pub(crate) struct Times {
    pub(super) dates: Dates,
    pub(super) unit: Option<TimeUnit>,
}

impl Times {
    /// Reads an instant. A time without a zone is UTC.
    pub(super) fn instant(&mut self, text: &str, line: u64) -> Result<Stamp, InvalidTime> {
        self.read(text, line).map(|(at, _)| Stamp(at as i64))
    }

    /// Reads an anchor. A time without a zone is local to each policy.
    pub(super) fn anchor(&mut self, text: &str, line: u64) -> Result<WrittenAnchor, InvalidTime> {
        let read = self.read(text, line);
        let offset = read.as_ref().ok().and_then(|(_, offset)| Offset::from_seconds((*offset)?).ok());
        let zone = time::named_zone(text).or(offset.map(TimeZone::fixed));
        // RFC 3339 means the same at every door, and reaches back before 1970.
        let anchor = match text.parse() {
            Ok(anchor) => anchor,
            Err(_) => Anchor::new((read?.0 / 1_000_000) as i64, zone.is_some()).ok_or(InvalidTime::Syntax)?,
        };
        Ok(WrittenAnchor { anchor, zone })
    }

    /// Returns the time in microseconds, and its offset in seconds if it has one.
    fn read(&mut self, text: &str, line: u64) -> Result<(u64, Option<i32>), InvalidTime> {
        let number = Number::parse(text);
        if let Some(number) = number {
            if number.is_abbreviated {
                return Err(InvalidTime::LostDigits);
            }
            if let Some(at) = self.unit.map_or(number.as_unix_time(), |unit| number.in_unit(unit)) {
                return Ok((at, (self.unit != Some(TimeUnit::Spreadsheet)).then_some(0)));
            }
        }
        let moment = time::parse(text).map_err(|error| match error {
            TimeError::UnclearZone | TimeError::UnclearLocalTime => InvalidTime::Zone,
            _ if number.is_some() => InvalidTime::Unit,
            _ => InvalidTime::Syntax,
        })?;
        let (at, other) = self.dates.read(moment, line)?;
        if at == other { Ok((at, moment.offset)) } else { Err(InvalidTime::Order) }
    }
}

/// Parses an instant on the command line.
pub(crate) fn parse_instant(text: &str) -> Result<Stamp, InvalidTime> {
    Times::default().instant(text, 0)
}

/// Parses an instant that has a zone, `period-end`, or the word for the flag's default, such as `now`.
pub(crate) fn parse_when<T: From<Stamp> + Default>(
    text: &str,
    period_end: T,
    default: &str,
) -> Result<T, ArgumentError> {
    match Times::default().read(text, 0) {
        Ok((at, Some(_))) => Ok(T::from(Stamp(at as i64))),
        Ok(_) => Err(ArgumentError::Rule(
            "it has no time zone, so it could be a day early or late; write an instant, such as 2026-04-01T00:00:00-07:00".into(),
        )),
        Err(_) if names::is(text, "period-end") => Ok(period_end),
        Err(_) if names::is(text, default) => Ok(T::default()),
        Err(InvalidTime::Syntax | InvalidTime::Unit) => Err(ArgumentError::Rule(
            "expected a time such as 2026-03-15T10:22:00Z, Unix seconds from 1990 to 2100, or period-end".into(),
        )),
        Err(error) => Err(ArgumentError::Rule(format!("it is not period-end, nor a time: {error}").into())),
    }
}

/// Parses an anchor on the command line.
pub(crate) fn parse_anchor(text: &str) -> Result<Anchor, InvalidTime> {
    text.parse::<WrittenAnchor>().map(|written| written.anchor)
}

/// An anchor with the zone or offset in which it was written, which an assignment does not keep.
#[derive(Clone, Debug)]
pub(crate) struct WrittenAnchor {
    pub(crate) anchor: Anchor,
    zone: Option<TimeZone>,
}

impl FromStr for WrittenAnchor {
    type Err = InvalidTime;

    fn from_str(text: &str) -> Result<Self, InvalidTime> {
        Times::default().anchor(text, 0)
    }
}

impl WrittenAnchor {
    /// Returns a warning if periods under `plan` would renew at other instants than in the anchor's own zone.
    pub(crate) fn zone_warning(&self, plan: &str, policies: &[PolicyDef]) -> Option<String> {
        let zone = self.zone.as_ref()?;
        let at = Timestamp::from_second(self.anchor.seconds()).ok()?;
        let assignment = Assignment::new("", plan);
        policies.iter().filter(|policy| policy.plan(plan).is_some()).find_map(|policy| {
            let algorithm = policy.algorithm_for(&assignment);
            let calendar = algorithm.calendar().filter(|calendar| drifts(calendar, zone, at))?;
            let written = zone.iana_name().map_or_else(|| format!("UTC{}", zone.to_offset(at)), str::to_owned);
            Some(format!(
                "the anchor is in the time zone {written}, but policy {} counts in {}, so periods repeat from {} \
                 there; use a policy with the customer's timezone, or an anchor without a zone",
                policy.name,
                calendar.timezone(),
                offset(calendar, at).to_datetime(at)
            ))
        })
    }
}

fn offset(calendar: &Calendar, at: Timestamp) -> Offset {
    Offset::from_seconds(calendar.utc_offset(Stamp(at.as_microsecond()))).unwrap_or(Offset::UTC)
}

/// Returns whether the periods from `at` differ between `calendar` and `zone`, by the lengths of months or by summer time.
fn drifts(calendar: &Calendar, zone: &TimeZone, at: Timestamp) -> bool {
    let written = zone.to_datetime(at).date();
    let local = offset(calendar, at).to_datetime(at).date();
    let has_months = matches!(calendar.period(), Period::Month { .. } | Period::Quarter | Period::Year);
    if has_months
        && written != local
        && (written.month() != local.month() || written.day().max(local.day()) > COMMON_DAYS)
    {
        return true;
    }
    // A bare offset says nothing about the rest of the year.
    let mut year = (0..52).filter_map(|week| at.checked_add(SignedDuration::from_hours(week * 7 * 24)).ok());
    zone.iana_name().is_some_and(|name| name != "UTC") && year.any(|at| zone.to_offset(at) != offset(calendar, at))
}
