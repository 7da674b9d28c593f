//! Reads instants and anchors from dates, strings and Unix seconds, within the bounds of the HTTP API.

use std::ops::Range;
use std::time::{Duration, SystemTime};

use pyo3::prelude::*;
use pyo3::types::PyDate;
use quorate_client::admin::Expiry;
use quorate_client::{Anchor, ChangeTime, Stamp};

use crate::arguments::Any;
use crate::error::invalid;

/// The years 1973 to 5138. A smaller number is a duration or a date's digits, and a larger one has another unit.
const UNIX_SECONDS: Range<f64> = 1e8..1e11;
const INSTANT_FORMS: &str = "Unix seconds, or a datetime or RFC 3339 string with a time zone";

fn text(value: &Any<'_>) -> PyResult<String> {
    if value.is_instance_of::<PyDate>() {
        value.call_method0("isoformat")?.extract()
    } else {
        Ok(value.str()?.to_string())
    }
}

/// Returns `None` if `text` is no number.
fn unix(name: &str, text: &str) -> PyResult<Option<Stamp>> {
    let problem = match text.parse::<f64>() {
        Ok(seconds) if UNIX_SECONDS.contains(&seconds) => return Ok(Some(Stamp((seconds * 1e6).round() as i64))),
        Ok(seconds) if seconds >= UNIX_SECONDS.end => {
            "large for Unix seconds; if it is in milliseconds, divide it by 1000"
        }
        Ok(seconds) if seconds < UNIX_SECONDS.start => "small for Unix seconds, such as 1773570120",
        _ => return Ok(None),
    };
    Err(invalid(format!("{name} {text} is too {problem}")))
}

fn instant(name: &str, text: &str) -> PyResult<Option<Stamp>> {
    match text.parse::<jiff::Timestamp>() {
        Ok(time) => Ok(Some(Stamp(time.as_microsecond()))),
        Err(_) => unix(name, text),
    }
}

pub(crate) fn as_of(value: Option<Any<'_>>) -> PyResult<Option<Stamp>> {
    let Some(value) = value else { return Ok(None) };
    let wrong = || invalid(format!("as_of must be {INSTANT_FORMS}, not {value:?}"));
    instant("as_of", &text(&value)?)?.ok_or_else(wrong).map(Some)
}

/// Reads an instant, or returns `period_end` for `"period-end"`.
fn instant_or<T: From<Stamp>>(period_end: T, name: &str, value: &Any<'_>) -> PyResult<T> {
    let wrong = || invalid(format!("{name} must be \"period-end\", {INSTANT_FORMS}, not {value:?}"));
    match &*text(value)? {
        "period-end" => Ok(period_end),
        text => instant(name, text)?.ok_or_else(wrong).map(T::from),
    }
}

pub(crate) fn change_time(value: Option<Any<'_>>) -> PyResult<ChangeTime> {
    value.map_or(Ok(ChangeTime::Now), |value| instant_or(ChangeTime::PeriodEnd, "at", &value))
}

pub(crate) fn expiry(value: Option<Any<'_>>) -> PyResult<Expiry> {
    value.map_or(Ok(Expiry::Never), |value| instant_or(Expiry::PeriodEnd, "expires", &value))
}

/// Returns the anchor, and the name of the time zone that it cannot keep, if `value` has one.
pub(crate) fn anchor(value: Option<Any<'_>>) -> PyResult<(Option<Anchor>, Option<String>)> {
    let Some(value) = value else { return Ok((None, None)) };
    let text = text(&value)?;
    let anchor = match text.parse::<Anchor>() {
        Ok(anchor) => anchor,
        Err(why) => unix("the anchor", &text)?
            .and_then(|at| Anchor::new(at.0 / 1_000_000, true))
            .ok_or_else(|| invalid(format!("the anchor {text:?} is invalid: {why}, or Unix seconds")))?,
    };
    // Brackets with `=` hold another annotation of RFC 9557.
    let in_brackets = text.split(['[', ']']).nth(1).filter(|zone| !zone.contains('='));
    let zone_info = value.getattr("tzinfo").and_then(|zone| zone.getattr("key")?.extract::<String>());
    Ok((Some(anchor), in_brackets.map(str::to_owned).or(zone_info.ok().filter(|zone| zone != "UTC"))))
}

pub(crate) fn system_time(stamp: Stamp) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_micros(stamp.0.max(0).unsigned_abs())
}
