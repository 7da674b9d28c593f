//! Converts the untyped value of one policy field to a count, a duration, a rate, a time, a share or a portion.

use std::fmt;

use super::portion::PORTION_PPM;
use super::{Anchor, InvalidAnchor, Portion, suggest};
use crate::text::decimal::Cause;
use crate::text::{number, rate, time, word};
use crate::units::{Cost, Micros, Rate, Stamp};

/// Maximum number of characters of a value that an error quotes.
const QUOTED_CHARS: usize = 64;
/// The advice for a policy that is meant to never renew its quota.
const LIFETIME_ADVICE: &str = "every quota renews, and the slowest is a fixed_window with the longest window, 366d";

/// The value of a field, reduced to the types that policies use.
///
/// ```
/// use quorate_core::policy::fields::FieldValue;
/// assert_ne!(FieldValue::Integer(5), FieldValue::Text("5"));
/// ```
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum FieldValue<'a> {
    /// An integer.
    Integer(i128),
    /// A floating-point number.
    Float(f64),
    /// A string.
    Text(&'a str),
    /// A value of any other type, described for error messages, such as "a list".
    Other(&'static str),
}

/// A field's value, with its source text if the caller has it. It is displayed as typed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Given<'a> {
    pub(super) value: FieldValue<'a>,
    pub(super) literal: Option<&'a str>,
}

/// The reason why a value is invalid, with the remedy.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Rejection(pub(super) String);

impl<'a> Given<'a> {
    pub(super) fn text(self) -> Result<&'a str, Rejection> {
        match self.value {
            FieldValue::Text(text) => Ok(text),
            _ => Err(Rejection("expected a quoted string".into())),
        }
    }

    pub(super) fn count(self) -> Result<u64, Rejection> {
        let count = match (self.value, self.literal) {
            (FieldValue::Integer(..0), _) => Err(Cause::Negative),
            (FieldValue::Integer(count), _) => u64::try_from(count).map_err(|_| Cause::TooLarge),
            (FieldValue::Text(text), _) | (FieldValue::Float(_), Some(text)) => rate::count(text),
            (FieldValue::Float(count), None) => number::whole(&format!("{count:?}")),
            (FieldValue::Other(_), _) => Err(Cause::Malformed),
        };
        count.map_err(|cause| match cause {
            Cause::Malformed if self.text().is_ok_and(|text| rate::rate(text).is_ok()) => {
                Rejection("write only the number here; the period belongs in window, refill or rate".into())
            }
            Cause::Malformed | Cause::Negative => Rejection("expected a non-negative integer".into()),
            cause => Rejection(number::WHOLE.reason(cause)),
        })
    }

    pub(super) fn cost(self) -> Result<Cost, Rejection> {
        Cost::new(self.count()?).ok_or_else(|| Rejection(format!("it must be 1 to {}", Cost::MAX)))
    }

    /// Converts a keyword to the one of `choices` that has this `name`.
    pub(super) fn choice<T: Copy>(self, choices: &[T], name: fn(T) -> &'static str) -> Result<T, Rejection> {
        let text = self.text().unwrap_or_default();
        let found = choices.iter().copied().find(|choice| word::matches(text, name(*choice)));
        found.ok_or_else(|| expected(text, &choices.iter().copied().map(name).collect::<Vec<_>>()))
    }

    pub(super) fn boolean(self) -> Result<bool, Rejection> {
        self.text().ok().and_then(word::parse_bool).ok_or_else(|| Rejection("expected true or false".into()))
    }

    /// Converts a date and time with an offset from UTC.
    pub(super) fn time(self) -> Result<Stamp, Rejection> {
        let time = self.text().ok().and_then(|text| text.trim().parse::<jiff::Timestamp>().ok());
        let reason = "expected a date, a time and an offset from UTC, such as 2027-01-31T00:00:00Z";
        time.map(|time| Stamp(time.as_microsecond())).ok_or_else(|| Rejection(reason.into()))
    }

    pub(super) fn anchor(self) -> Result<Anchor, Rejection> {
        self.text().unwrap_or_default().parse().map_err(|error: InvalidAnchor| Rejection(error.to_string()))
    }

    pub(super) fn window(self) -> Result<Micros, Rejection> {
        if self.text().is_ok_and(|text| word::is_any(text, &["forever", "never", "lifetime", "infinite"])) {
            return Err(Rejection(LIFETIME_ADVICE.into()));
        }
        self.duration().map_err(|Rejection(reason)| {
            Rejection(match ["month", "year"].iter().find(|unit| reason.starts_with(&format!("a {unit} has"))) {
                Some(unit) => format!("{reason}, or give a fixed_window calendar = \"{unit}\" instead of a window"),
                None => reason,
            })
        })
    }

    pub(super) fn duration(self) -> Result<Micros, Rejection> {
        let reason = match self.value {
            FieldValue::Text(text) => match time::duration(text) {
                Ok(window) => return Ok(window),
                Err(Cause::TooLarge) => "it must be 1ms to 366d".into(),
                Err(cause) => time::DURATION.reason(cause),
            },
            FieldValue::Integer(_) | FieldValue::Float(_) => {
                "a unit is missing; write it in quotes with us, ms, s, m, h, d or w, such as \"60s\"".into()
            }
            FieldValue::Other(_) => "expected a quoted duration, such as \"250ms\", \"10s\" or \"1h\"".into(),
        };
        Err(Rejection(reason))
    }

    pub(super) fn rate(self) -> Result<Rate, Rejection> {
        let reason = match self.value {
            FieldValue::Text(text) => match rate::rate(text) {
                Ok(rate) => return Ok(rate),
                Err(Cause::ZeroRate) => format!("a rate is at least 1 unit per period; {LIFETIME_ADVICE}"),
                Err(cause) => rate::RATE.reason(cause),
            },
            FieldValue::Integer(0) => format!("a rate is at least 1 unit per period; {LIFETIME_ADVICE}"),
            FieldValue::Integer(_) | FieldValue::Float(_) => {
                let example = Some(format!("{self}/s")).filter(|example| rate::rate(example).is_ok());
                format!(
                    "its period is missing; add a period and quotes, as in {:?}",
                    example.as_deref().unwrap_or("100/s")
                )
            }
            FieldValue::Other(_) => "expected a quoted rate, such as \"100/s\", \"100/10s\" or \"6000/1h\"".into(),
        };
        Err(Rejection(reason))
    }

    /// Converts a number of units, or a percentage of the limit.
    pub(super) fn portion(self) -> Result<Portion, Rejection> {
        let text = match self.value {
            FieldValue::Text(text) => text.trim().to_owned(),
            _ => self.to_string(),
        };
        let is_percentage = text.ends_with('%') || text.to_ascii_lowercase().ends_with("percent");
        let ppm = |text: &str| number::parts_per_million(text).filter(|(ppm, _)| PORTION_PPM.contains(ppm));
        if !is_percentage {
            return self.count().map(Portion::Units).map_err(|Rejection(reason)| {
                Rejection(match ppm(&text) {
                    Some((ppm, _)) => format!("write a part of the limit as a percentage: \"{}\"", Portion::Ppm(ppm)),
                    None if number::quantity(&text).is_ok_and(|(_, rest)| rest.is_empty()) => reason,
                    None => "expected a number of units such as 20, a percentage such as \"2%\", or 0 for none".into(),
                })
            });
        }
        Err(Rejection(match (ppm(&text), ppm(&text.replacen(',', ".", 1))) {
            (Some((ppm, true)), _) => return Ok(Portion::Ppm(ppm)),
            (Some((ppm, false)), _) => format!("it has more than four decimals; write \"{}\"", Portion::Ppm(ppm)),
            (None, Some((ppm, _))) => format!("the decimal mark is a point; write \"{}\"", Portion::Ppm(ppm)),
            _ if number::parts_per_million(&text) == Some((0, true)) => return Ok(Portion::Ppm(0)),
            _ => "a percentage must be 1% to 100%; for less or more, write a number of units".into(),
        }))
    }

    /// Converts a share to parts per million. It must be above 0, at most 1, and a whole number of parts per million.
    pub(super) fn share_ppm(self) -> Result<u32, Rejection> {
        let ppm = match self.value {
            FieldValue::Integer(share) => (share == 1).then_some((1_000_000, true)),
            FieldValue::Float(share) => {
                // Tolerate floating-point error: a share within a billionth of a whole number of parts per million is
                // rounded to it.
                let (parts, whole) = (share * 1e6, (share * 1e6).round());
                Some(if (parts - whole).abs() < 1e-3 { (whole as u32, true) } else { (parts as u32, false) })
            }
            FieldValue::Text(text) => number::parts_per_million(text),
            FieldValue::Other(_) => None,
        };
        let is_in_range = |(ppm, _): &(u32, bool)| (1..=1_000_000).contains(ppm);
        let with_point = || number::parts_per_million(&self.text().ok()?.replacen(',', ".", 1)).filter(is_in_range);
        Err(Rejection(match ppm.filter(is_in_range) {
            Some((ppm, true)) => return Ok(ppm),
            Some((ppm, false)) => format!("it has more than six decimals; write {}", show_share(ppm)),
            None => match with_point() {
                Some((ppm, _)) => format!("the decimal mark is a point; write {}", show_share(ppm)),
                None => "expected a number above 0 and at most 1 with at most six decimals, such as 0.125 or \"12.5%\""
                    .into(),
            },
        }))
    }
}

impl fmt::Display for Given<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shortened = |text: &str| text.chars().take(QUOTED_CHARS).collect::<String>();
        match (self.value, self.literal) {
            (FieldValue::Text(text), _) => write!(f, "{:?}", shortened(text)),
            (FieldValue::Other(kind), _) => f.write_str(kind),
            (_, Some(literal)) => f.write_str(&shortened(literal)),
            (FieldValue::Integer(number), None) => write!(f, "{number}"),
            (FieldValue::Float(number), None) => write!(f, "{number:?}"),
        }
    }
}

/// Returns the rejection of a `text` that is none of `names`.
pub(super) fn expected(text: &str, names: &[&str]) -> Rejection {
    let suggestion = suggest::keyword(text, names).map(|name| format!("; did you mean {name}?"));
    Rejection(format!("expected one of {}{}", names.join(", "), suggestion.unwrap_or_default()))
}

/// Formats a share in parts per million as the decimal fraction used in policy files.
pub(super) fn show_share(ppm: u32) -> String {
    let fraction = format!("{:06}", ppm % 1_000_000);
    let fraction = fraction.trim_end_matches('0');
    if fraction.is_empty() { format!("{}.0", ppm / 1_000_000) } else { format!("0.{fraction}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn given(value: FieldValue<'_>) -> Given<'_> {
        Given { value, literal: None }
    }

    #[test]
    fn shares_round_trip_and_invalid_shares_are_rejected() {
        let share_ppm = |value| given(value).share_ppm().ok();
        for ppm in [1, 10, 12_345, 100_000, 125_000, 999_999, 1_000_000] {
            assert_eq!(share_ppm(FieldValue::Float(show_share(ppm).parse().unwrap())), Some(ppm));
        }
        assert_eq!(share_ppm(FieldValue::Integer(1)), Some(1_000_000));
        for text in ["0.125", "12.5%", "12.5 percent", "1/8"] {
            assert_eq!(share_ppm(FieldValue::Text(text)), Some(125_000), "{text}");
        }
        for wrong in [0.0, -0.1, 1.000_001, 0.000_000_4, 0.000_001_5, f64::NAN, f64::INFINITY] {
            assert_eq!(share_ppm(FieldValue::Float(wrong)), None, "{wrong}");
        }
        let texts = ["0", "101%", "1/3", "1/0", "0,5", "50"].map(FieldValue::Text);
        for wrong in texts.into_iter().chain([FieldValue::Integer(0), FieldValue::Integer(2)]) {
            assert_eq!(share_ppm(wrong), None, "{wrong:?}");
        }
    }

    #[test]
    fn float_without_source_text_is_a_count_only_if_it_is_whole() {
        let count = |number| given(FieldValue::Float(number)).count().ok();
        assert_eq!([3.0, 1e3, 1e12].map(count), [Some(3), Some(1_000), Some(1_000_000_000_000)]);
        assert_eq!([0.5, -1.0, 1e300, f64::NAN, f64::INFINITY].map(count), [None; 5]);
    }
}
