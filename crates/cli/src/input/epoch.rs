//! Times that are written as numbers: Unix times in any unit, times since the start of a log, and spreadsheet dates.

use std::ops::Range;

use clap::ValueEnum;
use quorate_core::caps::LONGEST_US;

/// The Unix times, in microseconds, at which a log can have been written: from 1990 to 2100. The range spans less than
/// a factor of 1,000, so a number is in it for at most one unit.
const PLAUSIBLE_US: Range<u64> = 631_152_000_000_000..4_102_444_800_000_000;
const DAY_US: u128 = 86_400_000_000;
/// The number that spreadsheets give to 1970-01-01.
const SPREADSHEET_EPOCH_DAYS: u128 = 25_569;
/// The number of digits that are kept. More would not change a time by a microsecond.
const PRECISION: u128 = 10_u128.pow(22);

/// The unit of times that are written as numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum TimeUnit {
    #[value(alias = "seconds")]
    S,
    #[value(alias = "milliseconds")]
    Ms,
    #[value(alias = "microseconds")]
    Us,
    #[value(alias = "nanoseconds")]
    Ns,
    // Days since 1899-12-30.
    #[value(alias = "excel")]
    Spreadsheet,
}

impl TimeUnit {
    /// Returns the unit that a field's name ends with, as in `at_us` or `Time (ms)`.
    pub(crate) fn in_name(name: &str) -> Option<TimeUnit> {
        let last = name.rsplit(|c: char| !c.is_alphanumeric()).find(|word| !word.is_empty())?;
        TimeUnit::from_str(last, true).ok()
    }
}

/// A non-negative decimal number: `digits` times 10 to the power of `exponent`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Number {
    digits: u128,
    exponent: i32,
    /// True for the form in which a spreadsheet saves a long number, such as `1.77245E+12`.
    pub(crate) is_abbreviated: bool,
}

impl Number {
    /// Parses a number such as `1772452800`, `1772452800.25`, `1772452800,25`, `1,772,452,800` or `1.7724528e9`.
    pub(crate) fn parse(text: &str) -> Option<Number> {
        let mut number = Number { digits: 0, exponent: 0, is_abbreviated: false };
        let (first, mut rest) = split_digits(text.trim());
        if first.is_empty() {
            return None;
        }
        number.append(first, false);
        let is_separator = |c: &char| match c {
            '.' => rest.matches('.').count() > 1,
            _ => [',', ' ', '_', '\'', '’', '\u{a0}', '\u{202f}'].contains(c),
        };
        if let Some(separator) = rest.chars().next().filter(|c| first.len() <= 3 && is_separator(c)) {
            while let Some((group, after)) =
                rest.strip_prefix(separator).map(split_digits).filter(|(group, _)| group.len() == 3)
            {
                number.append(group, false);
                rest = after;
            }
        }
        let mut decimals = 0;
        if let Some((fraction, after)) = rest.strip_prefix(['.', ',']).map(split_digits) {
            number.append(fraction, true);
            (decimals, rest) = (fraction.len(), after);
        }
        if !rest.is_empty() {
            number.exponent += i32::from(rest.strip_prefix(['e', 'E'])?.parse::<i8>().ok()?);
            number.is_abbreviated = rest.starts_with("E+") && decimals <= 5;
        }
        Some(number)
    }

    fn append(&mut self, digits: &str, is_fraction: bool) {
        for digit in digits.bytes() {
            if self.digits < PRECISION {
                self.digits = self.digits * 10 + u128::from(digit - b'0');
                self.exponent -= i32::from(is_fraction);
            } else {
                self.exponent += i32::from(!is_fraction);
            }
        }
    }

    /// Returns the time in microseconds, if the number is a plausible Unix time in some unit.
    pub(crate) fn as_unix_time(self) -> Option<u64> {
        let units = [TimeUnit::S, TimeUnit::Ms, TimeUnit::Us, TimeUnit::Ns];
        units.into_iter().filter_map(|unit| self.in_unit(unit)).find(|at| PLAUSIBLE_US.contains(at))
    }

    /// Returns the time in microseconds, or `None` if it is out of range.
    pub(crate) fn in_unit(self, unit: TimeUnit) -> Option<u64> {
        let at = match unit {
            TimeUnit::S => self.scaled(1, 6)?,
            TimeUnit::Ms => self.scaled(1, 3)?,
            TimeUnit::Us => self.scaled(1, 0)?,
            TimeUnit::Ns => self.scaled(1, 0)? / 1_000,
            // A spreadsheet's dates are floats, and are only meant to the millisecond.
            TimeUnit::Spreadsheet => {
                self.scaled(864, 5)?.checked_mul(1_000)?.checked_sub(SPREADSHEET_EPOCH_DAYS * DAY_US)?
            }
        };
        u64::try_from(at).ok().filter(|at| *at <= LONGEST_US as u64)
    }

    /// Returns the number times `factor` times 10 to the power of `shift`, rounded to the nearest integer.
    fn scaled(self, factor: u128, shift: i32) -> Option<u128> {
        let (digits, exponent) = (self.digits * factor, self.exponent + shift);
        let power = 10_u128.checked_pow(exponent.unsigned_abs())?;
        if exponent >= 0 { digits.checked_mul(power) } else { Some((digits + power / 2) / power) }
    }
}

/// Splits `text` after its leading digits.
pub(crate) fn split_digits(text: &str) -> (&str, &str) {
    text.split_at(text.bytes().take_while(u8::is_ascii_digit).count())
}
