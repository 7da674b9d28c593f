//! The part of a limit that a call must leave to others.

use std::fmt;
use std::str::FromStr;

use crate::caps;
use crate::policy::Portion;
use crate::text::number;
use crate::units::UnitsError;

const WHOLE_PPM: u32 = 1_000_000;

/// The part of a limit that a call must leave to others: a number of units, or a percentage of the key's limit or
/// capacity. With a floor f, a cost c above 0 is granted if c + f would be, and only c is charged.
///
/// ```
/// use quorate_core::Floor;
/// assert_eq!(Floor::from(8).of(100), 8);
/// assert_eq!(Floor::percent(30).of(15), 5);
/// assert_eq!("12.5%".parse::<Floor>()?.of(80), 10);
/// # Ok::<(), quorate_core::UnitsError>(())
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Floor {
    units: u64,
    ppm: u32,
}

impl Floor {
    /// Leaves nothing.
    pub const NONE: Floor = Floor { units: 0, ppm: 0 };

    /// Returns the floor of `percent` of the limit, rounded up to a whole unit. More than 100 counts as 100.
    pub fn percent(percent: u32) -> Floor {
        Floor::from_parts(0, percent.saturating_mul(WHOLE_PPM / 100))
    }

    /// Returns the larger of `units` and `ppm` parts per million of the limit. Each is cut to the most that can matter.
    #[doc(hidden)]
    pub fn from_parts(units: u64, ppm: u32) -> Floor {
        Floor { units: units.min(caps::EXACT_UNITS), ppm: ppm.min(WHOLE_PPM) }
    }

    /// Returns the arguments of [`from_parts`](Self::from_parts).
    #[doc(hidden)]
    pub fn parts(self) -> (u64, u32) {
        (self.units, self.ppm)
    }

    /// Returns the floor that leaves the larger of both amounts.
    #[must_use]
    pub fn max(self, other: Floor) -> Floor {
        Floor { units: self.units.max(other.units), ppm: self.ppm.max(other.ppm) }
    }

    /// Returns whether the floor leaves nothing.
    #[inline]
    pub fn is_none(self) -> bool {
        self == Floor::NONE
    }

    /// Returns the units to leave of `limit`.
    pub fn of(self, limit: u64) -> u64 {
        self.units.max(Portion::Ppm(self.ppm).of(limit))
    }
}

impl From<u64> for Floor {
    fn from(units: u64) -> Floor {
        Floor::from_parts(units, 0)
    }
}

/// Parses a number of units such as `8` or `2k`, or a percentage such as `30%` or `12.5%`.
impl FromStr for Floor {
    type Err = UnitsError;

    fn from_str(text: &str) -> Result<Floor, UnitsError> {
        let invalid = |reason: &str| UnitsError::new(text, "is not a floor", reason.to_owned());
        if !text.trim_end().ends_with('%') {
            let units = number::whole(text).ok().filter(|units| *units <= caps::UNITS);
            return units
                .map(Floor::from)
                .ok_or_else(|| invalid("write whole units up to 10^12, or a percentage such as 30%"));
        }
        match number::parts_per_million(text) {
            Some((ppm @ ..=WHOLE_PPM, true)) => Ok(Floor::from_parts(0, ppm)),
            _ => Err(invalid("a percentage must be 0% to 100%, with a decimal point and at most four decimals")),
        }
    }
}

impl fmt::Display for Floor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Floor { units, ppm: 0 } => units.fmt(f),
            Floor { units: 0, ppm } => Portion::Ppm(ppm).fmt(f),
            Floor { units, ppm } => write!(f, "the larger of {units} and {}", Portion::Ppm(ppm)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_units_or_a_percentage() {
        for (text, shown) in
            [("8", "8"), (" 2k ", "2000"), ("0", "0"), ("30%", "30%"), ("12.5 %", "12.5%"), ("100%", "100%")]
        {
            assert_eq!(text.parse::<Floor>().map(|floor| floor.to_string()).as_deref(), Ok(shown));
        }
        for text in ["", "%", "0.3", "-1", "101%", "-5%", "0.00001%", "1/3", "1000000000001"] {
            assert!(text.parse::<Floor>().is_err(), "{text}");
        }
    }
}
