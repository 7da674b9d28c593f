//! Timestamps, durations, costs and rates: bounded integer types.
//!
//! Each value is displayed in one canonical form. The parsers, which accept many more, are in `text`.

use std::fmt;

/// The largest cost that a cluster accepts. Published as `caps::UNITS`.
pub(crate) const MAX_UNITS: u64 = 1_000_000_000_000;
/// The largest cost for which the algorithms stay exact. Published as `caps::EXACT_UNITS`.
pub(crate) const MAX_EXACT_UNITS: u64 = 4 * MAX_UNITS;
/// The largest timestamp or duration. Published as `caps::LONGEST_US`.
pub(crate) const MAX_MICROS: i64 = 1 << 62;
/// Maximum number of characters of an invalid text that an error quotes.
const QUOTED_CHARS: usize = 64;

/// An error from parsing a duration, a rate, a number or a size.
///
/// ```
/// let error = quorate_core::Micros::parse("1 month").unwrap_err();
/// assert_eq!(
///     error.to_string(),
///     "\"1 month\" is not a duration; a month has no fixed length; write it in days, such as 30d"
/// );
/// ```
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} {verdict}; {reason}")]
pub struct UnitsError {
    text: String,
    verdict: &'static str,
    reason: String,
}

impl UnitsError {
    pub(crate) fn new(text: &str, verdict: &'static str, reason: String) -> UnitsError {
        UnitsError { text: text.chars().take(QUOTED_CHARS).collect(), verdict, reason }
    }

    /// Returns the cause and the remedy without the text, for a message that quotes the text itself.
    pub fn reason(&self) -> &str {
        &self.reason
    }
}

/// A logical timestamp: microseconds since the Unix epoch, 0 to 2^62.
///
/// ```
/// use quorate_core::{Micros, Stamp};
/// assert_eq!(Stamp(5).saturating_add(Micros(7)), Stamp(12));
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Stamp(pub i64);

/// A duration in microseconds, 0 to 2^62.
///
/// ```
/// assert_eq!(quorate_core::Micros(1_500_000).to_string(), "1.5s");
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Micros(pub i64);

/// A number of units, 0 to 10^12.
///
/// ```
/// use quorate_core::Cost;
/// assert_eq!(Cost::new(3).map(Cost::get), Some(3));
/// assert_eq!(Cost::new(1_000_000_000_001), None);
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Cost(u64);

/// A rate of R units per period P. R ranges from 1 to 10^12, and P from 1 ms to 366 days.
///
/// ```
/// use quorate_core::{Rate, Micros};
/// assert_eq!(Rate { units: 100, period: Micros(1_000_000) }.to_string(), "100/s");
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rate {
    /// The number of units per period (R).
    pub units: u64,
    /// The length of the period (P).
    pub period: Micros,
}

impl Rate {
    /// Returns whether this rate gives fewer units than `other` in the same time.
    pub(crate) fn is_slower_than(self, other: Rate) -> bool {
        i128::from(self.units) * i128::from(other.period.0) < i128::from(other.units) * i128::from(self.period.0)
    }
}

impl Stamp {
    /// Returns the timestamp `duration` later, capped at 2^62.
    pub fn saturating_add(self, duration: Micros) -> Stamp {
        Stamp(self.0.saturating_add(duration.0).min(MAX_MICROS))
    }
}

impl Cost {
    /// The largest cost: 10^12.
    pub const MAX: Cost = Cost(MAX_UNITS);
    /// A cost of one unit.
    pub const ONE: Cost = Cost(1);
    /// A cost of zero. A check with this cost only reports the limit's status.
    pub const ZERO: Cost = Cost(0);

    /// Creates a cost. Returns `None` above 10^12.
    pub const fn new(units: u64) -> Option<Cost> {
        if units <= MAX_UNITS { Some(Cost(units)) } else { None }
    }

    /// Creates a cost for replaying a trace, which may be as large as the algorithms handle exactly. Returns `None`
    /// above [`caps::EXACT_UNITS`](crate::caps::EXACT_UNITS). Requests to a cluster use [`Cost::new`].
    pub const fn exact(units: u64) -> Option<Cost> {
        if units <= MAX_EXACT_UNITS { Some(Cost(units)) } else { None }
    }

    /// Returns the number of units.
    pub const fn get(self) -> u64 {
        self.0
    }

    /// Adds two costs. Returns `None` if the sum exceeds 10^12.
    pub const fn checked_add(self, other: Cost) -> Option<Cost> {
        // The sum of two costs cannot overflow 64 bits.
        Cost::new(self.0 + other.0)
    }

    /// Subtracts `other`, saturating at zero.
    pub const fn saturating_sub(self, other: Cost) -> Cost {
        Cost(self.0.saturating_sub(other.0))
    }
}

impl fmt::Display for Cost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

impl fmt::Display for Micros {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Valid durations are never negative, but the error that rejects a negative one must be able to display it.
        let (sign, us) = (if self.0 < 0 { "-" } else { "" }, self.0.unsigned_abs());
        for (unit, name) in [(86_400_000_000, "d"), (3_600_000_000, "h"), (60_000_000, "m"), (1_000_000, "s")] {
            if us >= unit && us.is_multiple_of(unit) {
                return write!(f, "{sign}{}{name}", us / unit);
            }
        }
        let (whole, fraction, name) = match us {
            us if us >= 1_000_000 => (us / 1_000_000, format!("{:06}", us % 1_000_000), "s"),
            us => (us / 1_000, format!("{:03}", us % 1_000), "ms"),
        };
        let fraction = fraction.trim_end_matches('0');
        let point = if fraction.is_empty() { "" } else { "." };
        write!(f, "{sign}{whole}{point}{fraction}{name}")
    }
}

impl fmt::Display for Rate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let period = self.period.to_string();
        write!(
            f,
            "{}/{}",
            self.units,
            period.strip_prefix('1').filter(|p| p.starts_with(char::is_alphabetic)).unwrap_or(&period)
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn negative_durations_display_with_a_sign() {
        let shown = |us| Micros(us).to_string();
        assert_eq!(
            [-50, -1_500, -1_000, -5_000_000, -90_500_000].map(shown),
            ["-0.05ms", "-1.5ms", "-1ms", "-5s", "-90.5s"]
        );
        assert_eq!(shown(i64::MIN), "-9223372036854.775808s");
        assert_eq!(Rate { units: 3, period: Micros(-10_000_000) }.to_string(), "3/-10s");
    }

    #[test]
    fn displayed_durations_and_rates_parse_back() {
        for us in [
            1,
            999,
            1_000,
            1_001,
            1_500,
            999_999,
            1_000_000,
            1_234_567,
            60_000_000,
            61_000_000,
            90_061_000_001,
            1 << 62,
        ] {
            assert_eq!(Micros::parse(&Micros(us).to_string()), Ok(Micros(us)));
            let rate = Rate { units: 7, period: Micros(us) };
            assert_eq!(Rate::parse(&rate.to_string()), Ok(rate));
        }
    }
}
