//! The parts of `override set` that depend on the policy: multiples such as `10x`, and `--until reset`.
//!
//! A multiple refers to the policy's number, never to the key's override, so that repeating a command changes nothing.

use std::time::Duration;

use quorate_core::text::number::parse_whole;
use quorate_core::{Micros, Override, PolicyDef, Rate, Stamp};

use crate::argument_error::ArgumentError;
use crate::exit::Failure;
use crate::human::count;

/// The factor 1, in the unit of a [`Factor`].
const ONE: u64 = 100;

/// A positive factor, in hundredths.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Factor(u64);

/// A number on the command line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Amount<T> {
    Exact(T),
    Times(Factor),
}

/// The multiple of each number, and whether the override ends when the key resets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Relative {
    pub(super) limit: Option<Factor>,
    pub(super) capacity: Option<Factor>,
    pub(super) queue: Option<Factor>,
    pub(super) refill: Option<Factor>,
    pub(super) rate: Option<Factor>,
    pub(super) until_reset: bool,
}

impl<T> Amount<T> {
    pub(super) fn exact(self) -> Option<T> {
        if let Amount::Exact(value) = self { Some(value) } else { None }
    }

    pub(super) fn factor(self) -> Option<Factor> {
        if let Amount::Times(factor) = self { Some(factor) } else { None }
    }
}

/// Parses a whole number or a multiple.
pub(super) fn parse_units(text: &str) -> Result<Amount<u64>, ArgumentError> {
    match Factor::parse(text)? {
        Some(factor) => Ok(Amount::Times(factor)),
        None => parse_whole(text).map(Amount::Exact).map_err(ArgumentError::Syntax),
    }
}

/// Parses a rate or a multiple.
pub(super) fn parse_rate(text: &str) -> Result<Amount<Rate>, ArgumentError> {
    match Factor::parse(text)? {
        Some(factor) => Ok(Amount::Times(factor)),
        None => Rate::parse(text).map(Amount::Exact).map_err(ArgumentError::Syntax),
    }
}

impl Factor {
    /// Parses `10x` or `1.5x`. Returns `None` if the text does not end in `x`.
    fn parse(text: &str) -> Result<Option<Factor>, ArgumentError> {
        let Some(number) = text.trim().strip_suffix(['x', 'X', '×']) else { return Ok(None) };
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        match format!("{whole}{fraction:0<2}").parse::<u64>() {
            Ok(hundredths) if hundredths > 0 && fraction.len() <= 2 && !whole.starts_with('+') => {
                Ok(Some(Factor(hundredths)))
            }
            _ => Err(ArgumentError::Rule(
                "a multiple must be above 0 and have at most two decimals, such as 10x or 1.5x".into(),
            )),
        }
    }

    /// Rounds up, so that a fraction never bans a key. The cluster rejects a product that is too large.
    fn of_units(self, units: u64) -> u64 {
        units.saturating_mul(self.0).div_ceil(ONE)
    }

    /// Returns the exact product, with a longer period if it has a fraction.
    fn of_rate(self, rate: Rate) -> Rate {
        let hundredths = rate.units.saturating_mul(self.0);
        let periods = (1..ONE).find(|periods| (hundredths % ONE * periods).is_multiple_of(ONE)).unwrap_or(ONE);
        let period = Micros(rate.period.0.saturating_mul(periods.cast_signed()));
        Rate { units: hundredths.saturating_mul(periods) / ONE, period }
    }
}

impl Relative {
    /// Sets the numbers of `value` that are multiples of those of `policy`.
    pub(super) fn multiply(&self, policy: &PolicyDef, value: &mut Override) -> Result<(), Failure> {
        let (name, (field, units)) = (&policy.name, policy.algorithm.units());
        let lacks = |flag: &str| Failure::failed(format!("policy {name} has no {flag} to multiply; use --{field}"));
        for (flag, factor, number) in [
            ("limit", self.limit, &mut value.limit),
            ("capacity", self.capacity, &mut value.capacity),
            ("queue", self.queue, &mut value.queue),
        ] {
            let Some(factor) = factor else { continue };
            if flag != field {
                return Err(lacks(flag));
            }
            if policy.caller_limit {
                return Err(Failure::failed(format!(
                    "policy {name} has caller_limit, so a multiple of its own limit could be less than the key has \
                     now; nothing was changed: raise the limit that the caller supplies, or give a number"
                )));
            }
            *number = Some(factor.of_units(units));
        }
        for (flag, factor, rate) in [("refill", self.refill, &mut value.refill), ("rate", self.rate, &mut value.rate)] {
            let Some(factor) = factor else { continue };
            *rate = Some(factor.of_rate(policy.algorithm.rate().ok_or_else(|| lacks(flag))?));
        }
        Ok(())
    }

    /// Returns a warning if a multiple above 1 gives the key less than the override that it replaces.
    pub(super) fn cut_warning(&self, previous: &Override, current: &Override) -> Option<String> {
        let units = |value: &Override| value.limit.or(value.capacity).or(value.queue);
        let (factor, before, after) = (self.limit.or(self.capacity).or(self.queue)?, units(previous)?, units(current)?);
        (factor.0 > ONE && after < before).then(|| {
            format!(
                "quorate: warning: the multiple refers to the policy's number, so the key now has {} instead of {}",
                count(after),
                count(before)
            )
        })
    }
}

/// Returns the end of the fixed window that contains `now`. Under another algorithm, returns the time at which the key
/// has recovered, which is `reset_after` from now.
pub(super) fn next_reset(
    policy: &PolicyDef,
    value: &Override,
    now: Stamp,
    reset_after: Duration,
) -> Result<Stamp, Failure> {
    match (policy.algorithm.overridden(value).next_reset(now), i64::try_from(reset_after.as_micros())) {
        (Some(end), _) => Ok(end),
        (None, Ok(us)) if us > 0 => Ok(now.saturating_add(Micros(us))),
        (None, _) => Err(Failure::failed(format!(
            "policy {} has no fixed window, and the key has no usage that could reset; nothing was changed: use --for",
            policy.name
        ))),
    }
}

#[cfg(test)]
mod tests {
    use quorate_core::AlgorithmDef;

    use super::*;

    const SECOND: Micros = Micros(1_000_000);

    fn window() -> PolicyDef {
        PolicyDef::new("api", AlgorithmDef::FixedWindow { limit: 5, window: SECOND })
    }

    fn bucket() -> PolicyDef {
        PolicyDef::new("api", AlgorithmDef::TokenBucket { capacity: 5, refill: Rate { units: 1, period: SECOND } })
    }

    fn multiplied(relative: Relative, policy: &PolicyDef) -> Result<Override, Failure> {
        let mut value = Override::new("acme");
        relative.multiply(policy, &mut value).map(|()| value)
    }

    #[test]
    fn multiples_have_at_most_two_decimals() {
        for (text, hundredths) in [("10x", 1_000), ("1.5X", 150), ("0.25×", 25)] {
            assert_eq!(parse_units(text), Ok(Amount::Times(Factor(hundredths))));
        }
        assert_eq!(parse_units("10k"), Ok(Amount::Exact(10_000)));
        assert_eq!(parse_rate("1/s"), Ok(Amount::Exact(Rate { units: 1, period: SECOND })));
        for bad in ["x", "0x", "-2x", "+2x", "1.000x", "1,5x", "1.2.3x"] {
            assert!(parse_units(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn units_are_rounded_up_and_rates_are_exact() {
        let limit = |hundredths| Relative { limit: Some(Factor(hundredths)), ..Relative::default() };
        let limits = [1_000, 150, 1].map(|factor| multiplied(limit(factor), &window()).unwrap().limit);
        assert_eq!(limits, [Some(50), Some(8), Some(1)]);
        for (factor, units, seconds) in [(1_000, 10, 1), (150, 3, 2), (1, 1, 100)] {
            let refill = Relative { refill: Some(Factor(factor)), ..Relative::default() };
            let expected = Rate { units, period: Micros(seconds * SECOND.0) };
            assert_eq!(multiplied(refill, &bucket()).unwrap().refill, Some(expected));
        }
    }

    #[test]
    fn multiple_that_may_cut_a_key_is_refused_or_warned_of() {
        let tenfold = Relative { limit: Some(Factor(1_000)), ..Relative::default() };
        assert!(multiplied(tenfold, &bucket()).unwrap_err().message.contains("use --capacity"));
        let mut supplied = window();
        supplied.caller_limit = true;
        assert!(multiplied(tenfold, &supplied).unwrap_err().message.contains("caller_limit"));
        let (current, mut previous) = (multiplied(tenfold, &window()).unwrap(), Override::new("acme"));
        for (limit, warns) in [(50, false), (51, true)] {
            previous.limit = Some(limit);
            assert_eq!(tenfold.cut_warning(&previous, &current).is_some(), warns);
        }
    }

    #[test]
    fn reset_is_the_end_of_a_fixed_window_or_else_the_recovery_of_the_key() {
        let end = |policy: PolicyDef, reset_after| {
            next_reset(&policy, &Override::new("acme"), Stamp(1_200_000), Duration::from_secs(reset_after)).ok()
        };
        assert_eq!(end(window(), 0), Some(Stamp(2_000_000)));
        assert_eq!((end(bucket(), 3), end(bucket(), 0)), (Some(Stamp(4_200_000)), None));
    }
}
