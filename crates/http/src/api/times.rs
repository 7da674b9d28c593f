//! Reads instants and anchors as billing systems give them, in RFC 3339 or Unix seconds, and writes instants.

use std::ops::Range;

use jiff::Timestamp;
use quorate_core::{Anchor, ChangeTime, Expiry, InvalidAnchor, Stamp};
use serde_json::{Value, json};

use super::schema::{Schema, Type};

/// The years 1973 to 5138. A smaller number is a duration or a date's digits, and a larger one has another unit.
pub(super) const UNIX_SECONDS: Range<f64> = 1e8..1e11;

/// Matches a date in the years 1900 to 9998, with an optional time, offset and zone.
const ANCHOR_PATTERN: &str = concat!(
    r"^((19[0-9]{2}|[2-8][0-9]{3}|9[0-8][0-9]{2}|99[0-8][0-9]|999[0-8])-",
    r"((0[1-9]|1[0-2])-(0[1-9]|1[0-9]|2[0-8])|(0[13-9]|1[0-2])-(29|30)|(0[13578]|1[02])-31)|",
    r"((19|[2-9][0-9])(0[48]|[2468][048]|[13579][26])|([2468][048]|[3579][26])00)-02-29)",
    r"([Tt ]([01][0-9]|2[0-3]):[0-5][0-9](:[0-5][0-9](\.[0-9]{1,9})?)?",
    r"( UTC|([Zz]|[+-]([01][0-9]|2[0-3])(:?[0-5][0-9])?)(\[[A-Z][A-Za-z_]*(/[A-Z][A-Za-z0-9_+-]*){0,2}\])?)?)?$",
);
/// An offset can move the first or last day out of those years.
const ANCHOR_TEXT: Schema = Schema::parsed(ANCHOR_PATTERN)
    .named("Anchor")
    .about(
        "The time from which periods repeat: a date, or a date and time as in RFC 3339. Without an offset it is in the \
         policy's time zone.",
    )
    .with(
        r#"{"minLength": 10, "maxLength": 64, "not": {"pattern": "^(1900-01-01.[0-9:.]+[+]|9998-12-31.[0-9:.]+-)"}}"#,
    );
const DATE_TIME: Schema = Schema::of(Type::DateTime);
const SECONDS: Schema =
    Schema::of(Type::UnixSeconds).named("UnixSeconds").about("Seconds since the Unix epoch. Milliseconds are refused.");

/// The input of [`anchor`].
pub(super) const ANCHOR: Schema = Schema::of(Type::Time(&[ANCHOR_TEXT, SECONDS]));
/// The input of [`instant`].
pub(super) const INSTANT: Schema = Schema::of(Type::Time(&[DATE_TIME, SECONDS]));
/// The input of [`change_time`] and [`expiry`].
pub(super) const INSTANT_OR_PERIOD_END: Schema =
    Schema::of(Type::Time(&[Schema::of(Type::PeriodEnd), DATE_TIME, SECONDS]));

#[derive(Debug, thiserror::Error)]
pub(super) enum BadTime {
    #[error("the number is too large for Unix seconds; if it is in milliseconds, divide it by 1000")]
    TooLarge,
    #[error("the number is too small for Unix seconds, such as 1773570120")]
    TooSmall,
    #[error("expected Unix seconds, or a date and time with an offset, such as 2026-03-15T10:22:00Z")]
    Instant,
    #[error("expected period-end, Unix seconds, or a date and time with an offset, such as 2026-03-15T10:22:00Z")]
    ChangeTime,
    #[error("{0}, or Unix seconds")]
    Anchor(InvalidAnchor),
}

/// An optional anchor, and the warning if its text has a time zone that an anchor cannot keep.
#[derive(Debug, Default)]
pub(super) struct ReadAnchor {
    pub(super) anchor: Option<Anchor>,
    pub(super) warning: Option<Value>,
}

/// Returns `None` if `text` is no number.
fn unix(text: &str) -> Result<Option<Stamp>, BadTime> {
    match text.parse::<f64>() {
        Ok(seconds) if UNIX_SECONDS.contains(&seconds) => Ok(Some(Stamp((seconds * 1e6).round() as i64))),
        Ok(seconds) if seconds >= UNIX_SECONDS.end => Err(BadTime::TooLarge),
        Ok(seconds) if seconds < UNIX_SECONDS.start => Err(BadTime::TooSmall),
        _ => Ok(None),
    }
}

pub(super) fn instant(text: &str) -> Result<Stamp, BadTime> {
    match text.parse::<Timestamp>() {
        Ok(time) => Ok(Stamp(time.as_microsecond())),
        Err(_) => unix(text)?.ok_or(BadTime::Instant),
    }
}

pub(super) fn change_time(text: &str) -> Result<ChangeTime, BadTime> {
    instant_or(ChangeTime::PeriodEnd, text)
}

pub(super) fn expiry(text: &str) -> Result<Expiry, BadTime> {
    instant_or(Expiry::PeriodEnd, text)
}

fn instant_or<T: From<Stamp>>(period_end: T, text: &str) -> Result<T, BadTime> {
    if text == "period-end" {
        return Ok(period_end);
    }
    match instant(text) {
        Err(BadTime::Instant) => Err(BadTime::ChangeTime),
        result => result.map(T::from),
    }
}

pub(super) fn anchor(text: &str) -> Result<ReadAnchor, BadTime> {
    let anchor = match text.parse::<Anchor>() {
        Ok(anchor) => anchor,
        Err(why) => unix(text)?.and_then(|at| Anchor::new(at.0 / 1_000_000, true)).ok_or(BadTime::Anchor(why))?,
    };
    // Brackets with `=` hold another annotation of RFC 9557.
    let zone = text.split(['[', ']']).nth(1).filter(|zone| !zone.contains('='));
    let warning = zone.map(|zone| {
        let message = format!(
            "the anchor's time zone {zone} is dropped: periods repeat from {anchor} in each policy's `timezone`, so \
             another zone needs its own policy"
        );
        json!({ "code": "anchor_zone_dropped", "message": message })
    });
    Ok(ReadAnchor { anchor: Some(anchor), warning })
}

pub(super) fn format(at: Stamp) -> String {
    Timestamp::from_microsecond(at.0).unwrap_or(Timestamp::MAX).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instant_keeps_its_microseconds() {
        for text in ["1773570120.000251", "2026-03-15T12:22:00.000251+02:00"] {
            assert_eq!(instant(text).unwrap(), Stamp(1_773_570_120_000_251), "{text}");
        }
    }

    #[test]
    fn anchor_warns_only_of_a_named_zone() {
        for (text, expected, warns) in [
            ("1773570120.9", "2026-03-15T10:22:00Z", false),
            ("20260315", "2026-03-15T00:00:00", false),
            ("2026-03-15T10:22:00Z[u-ca=iso8601]", "2026-03-15T10:22:00Z", false),
            ("2026-03-01T00:00:00+01:00[Europe/Copenhagen]", "2026-02-28T23:00:00Z", true),
        ] {
            let read = anchor(text).unwrap();
            assert_eq!((&*read.anchor.unwrap().to_string(), read.warning.is_some()), (expected, warns), "{text}");
        }
    }
}
