//! The parts of `override set` that depend on the policy: multiples such as `10x`, additions such as `+500`, and `--until reset`.
//!
//! Each refers to the policy's number, never to the key's override, so that repeating a command changes nothing.

use std::time::Duration;

use quorate_core::text::number::parse_whole;
use quorate_core::{Micros, Override, PolicyDef, Rate, Stamp};

use crate::argument_error::ArgumentError;
use crate::exit::Failure;
use crate::human::count;

/// The factor 1, in the unit of [`Formula::Times`].
const ONE: u64 = 100;

/// A way to derive a number from the policy's or the plan's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Formula {
    /// A positive factor, in hundredths.
    Times(u64),
    /// Further units.
    Plus(u64),
}

/// A number on the command line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Amount<T> {
    Exact(T),
    Derived(Formula),
}

/// The formula of each number, and whether the override ends when the key resets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Relative {
    pub(super) limit: Option<Formula>,
    pub(super) capacity: Option<Formula>,
    pub(super) queue: Option<Formula>,
    pub(super) refill: Option<Formula>,
    pub(super) rate: Option<Formula>,
    pub(super) until_reset: bool,
}

impl<T> Amount<T> {
    pub(super) fn exact(self) -> Option<T> {
        if let Amount::Exact(value) = self { Some(value) } else { None }
    }

    pub(super) fn formula(self) -> Option<Formula> {
        if let Amount::Derived(factor) = self { Some(factor) } else { None }
    }
}

/// Parses a whole number, a multiple or an addition.
pub(super) fn parse_units(text: &str) -> Result<Amount<u64>, ArgumentError> {
    match Formula::parse(text)? {
        Some(factor) => Ok(Amount::Derived(factor)),
        None => Ok(match text.trim().strip_prefix('+') {
            Some(units) => Amount::Derived(Formula::Plus(parse_whole(units)?)),
            None => Amount::Exact(parse_whole(text)?),
        }),
    }
}

/// Parses a rate or a multiple.
pub(super) fn parse_rate(text: &str) -> Result<Amount<Rate>, ArgumentError> {
    match Formula::parse(text)? {
        Some(factor) => Ok(Amount::Derived(factor)),
        None if text.trim().starts_with('+') => {
            Err(ArgumentError::Rule("a rate cannot be added; give the whole rate, or a multiple such as 2x".into()))
        }
        None => Rate::parse(text).map(Amount::Exact).map_err(ArgumentError::Syntax),
    }
}

impl Formula {
    /// Parses `10x` or `1.5x`. Returns `None` if the text does not end in `x`.
    fn parse(text: &str) -> Result<Option<Formula>, ArgumentError> {
        let Some(number) = text.trim().strip_suffix(['x', 'X', '×']) else { return Ok(None) };
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        match format!("{whole}{fraction:0<2}").parse::<u64>() {
            Ok(hundredths) if hundredths > 0 && fraction.len() <= 2 && !whole.starts_with('+') => {
                Ok(Some(Formula::Times(hundredths)))
            }
            _ => Err(ArgumentError::Rule(
                "a multiple must be above 0 and have at most two decimals, such as 10x or 1.5x".into(),
            )),
        }
    }

    /// Rounds up, so that a fraction never bans a key. The cluster rejects a product that is too large.
    fn of_units(self, units: u64) -> u64 {
        match self {
            Formula::Times(hundredths) => units.saturating_mul(hundredths).div_ceil(ONE),
            Formula::Plus(more) => units.saturating_add(more),
        }
    }

    /// Returns the exact product, with a longer period if it has a fraction.
    fn of_rate(self, rate: Rate) -> Rate {
        let hundredths = match self {
            Formula::Times(hundredths) => rate.units.saturating_mul(hundredths),
            Formula::Plus(_) => return Rate { units: self.of_units(rate.units), ..rate },
        };
        let periods = (1..ONE).find(|periods| (hundredths % ONE * periods).is_multiple_of(ONE)).unwrap_or(ONE);
        let period = Micros(rate.period.0.saturating_mul(periods.cast_signed()));
        Rate { units: hundredths.saturating_mul(periods) / ONE, period }
    }
}

impl Relative {
    /// Returns whether any number is an addition.
    pub(super) fn adds(&self) -> bool {
        [self.limit, self.capacity, self.queue].iter().any(|it| matches!(it, Some(Formula::Plus(_))))
    }

    /// Sets the numbers of `value` that are multiples of those of `policy`.
    pub(super) fn multiply(&self, policy: &PolicyDef, value: &mut Override) -> Result<(), Failure> {
        let (name, (field, units)) = (&policy.name, policy.algorithm.units());
        let lacks = |flag: &str| Failure::failed(format!("policy {name} has no {flag}; use --{field}"));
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
                    "policy {name} has caller_limit, so a number based on its own limit could be less than the key has \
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

    /// Fails if an addition would give the key less than the override that it replaces.
    pub(super) fn refuse_cut(&self, previous: &Override, new: &Override) -> Result<(), Failure> {
        let Some(after) = size(new) else { return Ok(()) };
        let is_cut = previous.unlimited || size(previous) > Some(after);
        if !(self.adds() && is_cut) {
            return Ok(());
        }
        Err(Failure::failed(format!(
            "an addition refers to the plan's or policy's number, so it would lower the key's override from {} to {}; \
             nothing was changed: give the whole number, or top up a policy with credits by `quorate credits add`",
            size(previous).map_or("unlimited".into(), count),
            count(after)
        )))
    }

    /// Returns a warning if a multiple above 1 gives the key less than the override that it replaces, or if an addition
    /// does not add to that override.
    pub(super) fn cut_warning(&self, previous: &Override, current: &Override) -> Option<String> {
        let (factor, before, after) = (self.limit.or(self.capacity).or(self.queue)?, size(previous)?, size(current)?);
        let (name, is_cut) = match factor {
            Formula::Times(hundredths) => ("multiple", hundredths > ONE && after < before),
            Formula::Plus(more) => ("addition", after < before.saturating_add(more)),
        };
        is_cut.then(|| {
            format!(
                "quorate: warning: the {name} refers to the policy's number, so the key now has {} instead of {}",
                count(after),
                count(if let Formula::Plus(_) = factor { factor.of_units(before) } else { before })
            )
        })
    }
}

fn size(value: &Override) -> Option<u64> {
    value.limit.or(value.capacity).or(value.queue)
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
            assert_eq!(parse_units(text), Ok(Amount::Derived(Formula::Times(hundredths))));
        }
        assert_eq!(parse_units("10k"), Ok(Amount::Exact(10_000)));
        assert_eq!(parse_rate("1/s"), Ok(Amount::Exact(Rate { units: 1, period: SECOND })));
        for bad in ["x", "0x", "-2x", "+2x", "1.000x", "1,5x", "1.2.3x"] {
            assert!(parse_units(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn plus_sign_adds_to_the_policy_and_not_to_an_override() {
        let more = Relative { limit: parse_units("+1k").unwrap().formula(), ..Relative::default() };
        let value = multiplied(more, &window()).unwrap();
        assert_eq!(value.limit, Some(1_005));
        assert!(more.cut_warning(&value, &value).unwrap().ends_with("has 1,005 instead of 2,005"));
        assert!(parse_rate("+5/s").is_err());
    }

    #[test]
    fn addition_never_lowers_an_override() {
        let more = Relative { limit: Some(Formula::Plus(1_000)), ..Relative::default() };
        let new = multiplied(more, &window()).unwrap();
        let mut previous = new.clone();
        assert_eq!(more.refuse_cut(&previous, &new), Ok(()));
        previous.limit = Some(1_006);
        assert!(more.refuse_cut(&previous, &new).unwrap_err().message.contains("from 1,006 to 1,005"));
        assert_eq!(Relative::default().refuse_cut(&previous, &new), Ok(()));
        (previous.limit, previous.unlimited) = (None, true);
        assert!(more.refuse_cut(&previous, &new).unwrap_err().message.contains("from unlimited to 1,005"));
    }

    #[test]
    fn units_are_rounded_up_and_rates_are_exact() {
        let limit = |hundredths| Relative { limit: Some(Formula::Times(hundredths)), ..Relative::default() };
        let limits = [1_000, 150, 1].map(|factor| multiplied(limit(factor), &window()).unwrap().limit);
        assert_eq!(limits, [Some(50), Some(8), Some(1)]);
        for (factor, units, seconds) in [(1_000, 10, 1), (150, 3, 2), (1, 1, 100)] {
            let refill = Relative { refill: Some(Formula::Times(factor)), ..Relative::default() };
            let expected = Rate { units, period: Micros(seconds * SECOND.0) };
            assert_eq!(multiplied(refill, &bucket()).unwrap().refill, Some(expected));
        }
    }

    #[test]
    fn multiple_that_may_cut_a_key_is_refused_or_warned_of() {
        let tenfold = Relative { limit: Some(Formula::Times(1_000)), ..Relative::default() };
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
