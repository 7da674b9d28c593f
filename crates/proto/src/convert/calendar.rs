//! Conversions for calendars.
//!
//! Only [`resolve_time_zone`] reads the time zone database. Everything else uses the rules that travel with the policy,
//! so that replicas and clients agree.

use bytes::Bytes;
use quorate_core::{Anchor, Calendar, FieldProblem, Period};

use super::Malformed;
use super::options::wire_options;
use crate::v1;
use crate::v1::calendar::Period as Wire;

/// Fills in the rules of a calendar's time zone from this build's database, unless the policy already has them.
///
/// # Errors
/// Fails if the calendar is malformed or the zone is unknown.
pub fn resolve_time_zone(policy: &mut v1::Policy) -> Result<(), Malformed> {
    let Some(calendar) = wire_options(policy).and_then(|options| options.calendar) else { return Ok(()) };
    let zone = policy.time_zone.as_ref();
    if zone.is_none_or(|zone| zone.rules.is_empty()) {
        let name = zone.map(|zone| zone.name.as_str()).filter(|name| !name.is_empty()).unwrap_or("UTC");
        let resolved = Calendar::new(period_from_wire(calendar)?, name).map_err(|problem| invalid(&problem))?;
        policy.time_zone = Some(time_zone_to_wire(&resolved));
    }
    Ok(())
}

pub(super) fn calendar_to_wire(calendar: &Calendar) -> v1::Calendar {
    let (period, starts_on) = match calendar.period() {
        Period::Day => (Wire::Day, 0),
        Period::Week { starts_on } => (Wire::Week, starts_on),
        Period::Month { starts_on } => (Wire::Month, starts_on),
        Period::Year => (Wire::Year, 0),
        Period::Quarter => (Wire::Quarter, 0),
        // The receiver rejects a calendar without a period.
        _ => (Wire::Unspecified, 0),
    };
    v1::Calendar { period: period.into(), starts_on: starts_on.into(), anchor: calendar.anchor().map(anchor_to_wire) }
}

pub(super) fn anchor_to_wire(anchor: Anchor) -> v1::Anchor {
    v1::Anchor { seconds: anchor.seconds(), local: !anchor.is_instant() }
}

pub(super) fn anchor_from_wire(anchor: v1::Anchor) -> Result<Anchor, Malformed> {
    Anchor::new(anchor.seconds, !anchor.local).ok_or_else(|| {
        Malformed::new(
            "anchor.seconds",
            format!("{} is not in the years 1900 to 9998; give seconds since 1970", anchor.seconds),
        )
    })
}

pub(super) fn time_zone_to_wire(calendar: &Calendar) -> v1::TimeZone {
    v1::TimeZone { name: calendar.timezone().to_owned(), rules: Bytes::copy_from_slice(calendar.rules()) }
}

pub(super) fn calendar_from_wire(policy: &v1::Policy) -> Result<Option<Calendar>, Malformed> {
    match (wire_options(policy).and_then(|options| options.calendar), &policy.time_zone) {
        (None, None) => Ok(None),
        (None, Some(_)) => Err(Malformed::new("time_zone", "needs a calendar; set `with_options.calendar`")),
        (Some(calendar), Some(zone)) if !zone.rules.is_empty() => {
            let anchor = calendar.anchor.map(anchor_from_wire).transpose()?;
            let calendar = Calendar::with_rules(period_from_wire(calendar)?, &zone.name, &zone.rules);
            Ok(Some(anchor.into_iter().fold(calendar.map_err(|problem| invalid(&problem))?, Calendar::anchored)))
        }
        (Some(_), _) => Err(Malformed::new("time_zone.rules", "missing; call `resolve_time_zone` first")),
    }
}

fn period_from_wire(calendar: v1::Calendar) -> Result<Period, Malformed> {
    let starts_on = |max: u8| match u8::try_from(calendar.starts_on) {
        Ok(day) if day <= max => Ok(day.max(1)),
        _ => {
            let problem = format!("{} is out of range; expected at most {max} for this period", calendar.starts_on);
            Err(Malformed::new("with_options.calendar.starts_on", problem))
        }
    };
    match calendar.period() {
        Wire::Day => starts_on(0).map(|_| Period::Day),
        Wire::Week => starts_on(7).map(|starts_on| Period::Week { starts_on }),
        Wire::Month => starts_on(31).map(|starts_on| Period::Month { starts_on }),
        Wire::Year => starts_on(0).map(|_| Period::Year),
        Wire::Quarter => starts_on(0).map(|_| Period::Quarter),
        Wire::Unspecified => Err(Malformed::new(
            "with_options.calendar.period",
            "missing or unknown; use a day, week, month, quarter or year",
        )),
    }
}

fn invalid(problem: &FieldProblem) -> Malformed {
    Malformed::new("time_zone", problem.to_string())
}
