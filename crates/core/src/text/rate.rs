//! The parser for rates, as people write them.
//!
//! Parsing is exact: `0.5/s` is one unit per two seconds. A value with two plausible meanings is rejected.

use std::str::FromStr;

use crate::caps;
use crate::text::decimal::{Cause, Decimal, Wording, gcd, letters};
use crate::text::time::{MICROSECOND, adverb, ambiguous_m, duration, micros, unit};
use crate::text::{number, word};
use crate::units::{Micros, Rate, UnitsError};

pub(crate) const RATE: Wording = Wording {
    verdict: "is not a rate",
    malformed: "write a number per period, such as 100/s or 5/10m; the units of a period are us, ms, s, m, h, d and w",
    too_large: "its number or its period is too large",
    inexact: "it is not a whole number of units per whole number of microseconds; round it",
};

/// The length of the longest invalid text that is searched for a valid rate. The search takes quadratic time.
const EXPLAINED_BYTES: usize = 128;

/// The things that a rate may count, each also with a plural `s`. Any other word could change the number, as `MB` and
/// `dozen` do, so it is rejected.
const NOUNS: [&str; 25] = [
    "r",
    "req",
    "request",
    "q",
    "query",
    "queries",
    "call",
    "check",
    "hit",
    "op",
    "operation",
    "unit",
    "token",
    "credit",
    "point",
    "event",
    "message",
    "msg",
    "email",
    "attempt",
    "login",
    "transaction",
    "byte",
    "time",
    "x",
];
/// The words between the number and the period of a rate.
const CONNECTORS: [&str; 10] = ["/", "-per-", "per-", "per", "every", "each", "within", "in ", "an ", "a "];

impl Rate {
    /// Parses a rate such as `100/s`, `5 per 10 seconds`, `100 requests per minute`, `6000r/m`, `10 rps` or `0.5/s`.
    /// [`PolicyDef::validate`](crate::PolicyDef::validate) enforces the maximum of 10^12 units and the bounds of the period.
    ///
    /// # Errors
    /// Fails if the rate is zero, or if [`Micros::parse`] rejects its period.
    ///
    /// ```
    /// use quorate_core::{Rate, Micros};
    /// assert_eq!(Rate::parse("100 per minute"), Rate::parse("100/1m"));
    /// assert_eq!(Rate::parse("0.3/s"), Ok(Rate { units: 3, period: Micros(10_000_000) }));
    /// ```
    pub fn parse(text: &str) -> Result<Rate, UnitsError> {
        rate(text).map_err(|cause| RATE.error(text, cause))
    }
}

impl FromStr for Rate {
    type Err = UnitsError;

    fn from_str(text: &str) -> Result<Rate, UnitsError> {
        Rate::parse(text)
    }
}

/// Parses a whole number that may name what it counts, such as `100 requests`.
pub(crate) fn count(text: &str) -> Result<u64, Cause> {
    let (number, rest) = number::quantity(text.trim())?;
    // Without a period after it, a single letter could be a multiplier.
    if rest.is_empty() || (rest.len() > 2 && after_noun(rest).any(str::is_empty)) {
        number.whole()
    } else {
        Err(Cause::Malformed)
    }
}

pub(crate) fn rate(text: &str) -> Result<Rate, Cause> {
    single_rate(text).map_err(|cause| surplus(text.trim(), &cause).map_or(cause, Cause::Other))
}

/// Explains a `text` that failed with `cause`, if it is a valid rate followed by something else.
fn surplus(text: &str, cause: &Cause) -> Option<String> {
    let (rate, rest) = leading_rate(text)?;
    let next = rest.trim_start_matches(is_boundary);
    let next = word::strip_prefix(next, "and ").unwrap_or(next);
    if rest.to_ascii_lowercase().contains("burst") {
        Some(format!(
            "a rate has no burst; write {rate}, and put the burst in capacity (token_bucket) or queue (leaky_bucket)"
        ))
    } else if leading_rate(next).is_some() {
        Some("it has several rates; write one policy per rate, and name them all in one check".into())
    } else if *cause != Cause::Malformed && next.starts_with(|c: char| c.is_ascii_digit()) {
        // The rest is a faulty part of the period, which `cause` explains.
        None
    } else {
        Some(format!("{:?} is not understood; write only the rate, {rate}, which applies to each key", rest.trim()))
    }
}

/// Returns the longest valid rate at the start of `text`, and the remaining text.
fn leading_rate(text: &str) -> Option<(Rate, &str)> {
    if text.len() > EXPLAINED_BYTES {
        return None;
    }
    let mut ends = std::iter::once(text.len()).chain(text.rmatch_indices(is_boundary).map(|(at, _)| at));
    ends.find_map(|end| Some((single_rate(&text[..end]).ok()?, &text[end..])))
}

fn is_boundary(c: char) -> bool {
    c.is_whitespace() || matches!(c, ',' | ';' | '/' | '|')
}

fn single_rate(text: &str) -> Result<Rate, Cause> {
    let (number, rest) = number_of_rate(text.trim())?;
    if number.numerator == 0 {
        return Err(Cause::ZeroRate);
    }
    let period = period_of_rate(rest)?;
    if period.0 == 0 {
        return Err(Cause::Other("its period is zero; write a longer one, as in 100/s".into()));
    }
    // A fraction lengthens the period: 1.5 per second is 3 per 2 seconds.
    let mut units = number.numerator;
    let mut period = u128::from(period.0.unsigned_abs()).checked_mul(number.denominator).ok_or(Cause::Inexact)?;
    if number.denominator > 1 && period > caps::SPAN_MAX_US as u128 {
        let common = gcd(units, period);
        (units, period) = (units / common, period / common);
    }
    let period = micros(period.saturating_mul(MICROSECOND))?;
    Ok(Rate { units: u64::try_from(units).map_err(|_| Cause::TooLarge)?, period })
}

/// Scans the number of a rate, which may be `once` or `twice`, or implied as in `every 10s`.
fn number_of_rate(text: &str) -> Result<(Decimal, &str), Cause> {
    match letters(text) {
        (first, _) if word::is_any(first, &["every", "each"]) => Ok((Decimal::of(1), text)),
        (first, rest) if word::is_any(first, &["once"]) => Ok((Decimal::of(1), rest)),
        (first, rest) if word::is_any(first, &["twice"]) => Ok((Decimal::of(2), rest)),
        _ => number::quantity(text),
    }
}

/// Returns the remaining text for each noun, singular or plural, that `text` starts with.
fn after_noun(text: &str) -> impl Iterator<Item = &str> {
    let after_singular = NOUNS.iter().filter_map(|noun| word::strip_prefix(text, noun));
    after_singular.flat_map(|rest| [Some(rest), word::strip_prefix(rest, "s")]).flatten()
}

/// Parses the text after the number of a rate: `/10s`, `requests per minute`, `daily` or `rps`.
fn period_of_rate(text: &str) -> Result<Micros, Cause> {
    let abbreviated = ["rp", "qp", "tp"].iter().find_map(|prefix| word::strip_prefix(text, prefix));
    if let Some(name) = abbreviated.filter(|name| word::is_any(name, &["s", "m", "h", "d"])) {
        return micros(unit(name)?);
    }
    for rest in std::iter::once(text).chain(after_noun(text)).map(str::trim_start) {
        if let Some(period) = CONNECTORS.iter().find_map(|connector| word::strip_prefix(rest, connector)) {
            return match letters(period.trim_start()) {
                ("M", "" | ".") => Err(ambiguous_m()),
                (name, "" | ".") if adverb(name).is_none() => micros(unit(name)?),
                _ => duration(period),
            };
        }
        if adverb(rest).is_some() || word::is_any(rest, &["monthly", "yearly", "annually"]) {
            return duration(rest);
        }
        if rest.is_empty() {
            return Err(Cause::Other("its period is missing; add one, as in 100/s, 100/m or 100/h".into()));
        }
    }
    Err(Cause::Malformed)
}
