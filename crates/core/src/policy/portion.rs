//! Parts of a limit, as `escrow` and `lease` give them.

use std::fmt;
use std::ops::RangeInclusive;

/// The range of an option that is given as a percentage, in parts per million.
pub(super) const PORTION_PPM: RangeInclusive<u32> = 10_000..=1_000_000;

/// A part of a policy's limit: a number of units, or a fraction of the limit.
///
/// ```
/// use quorate_core::Portion;
/// assert_eq!(Portion::Ppm(10_000).of(250), 3);
/// assert_eq!(Portion::Units(20).of(5), 20);
/// assert_eq!(Portion::Ppm(25_000).to_string(), "2.5%");
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Portion {
    /// A number of units. It may exceed the limit.
    Units(u64),
    /// Parts per million of the limit, rounded up to a whole unit.
    Ppm(u32),
}

impl Portion {
    /// Returns whether the portion is 0, which turns its option off.
    pub fn is_zero(self) -> bool {
        matches!(self, Portion::Units(0) | Portion::Ppm(0))
    }

    /// Returns the number of units that this portion is of `limit`.
    pub fn of(self, limit: u64) -> u64 {
        match self {
            Portion::Units(units) => units,
            Portion::Ppm(ppm) => {
                u64::try_from((u128::from(limit) * u128::from(ppm)).div_ceil(1_000_000)).unwrap_or(u64::MAX)
            }
        }
    }
}

impl fmt::Display for Portion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Portion::Units(units) => write!(f, "{units}"),
            Portion::Ppm(ppm) => {
                let percent = format!("{}.{:04}", ppm / 10_000, ppm % 10_000);
                write!(f, "{}%", percent.trim_end_matches('0').trim_end_matches('.'))
            }
        }
    }
}
