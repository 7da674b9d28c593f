//! Scales a policy down to this client's share of its limit.
//!
//! The share is never exceeded, in any interval or burst: limits, capacities and queue slots are rounded down to whole
//! units, and rates are slowed by stretching their period. A share of less than one unit therefore allows nothing. If
//! each client allowed an occasional unit instead, together they could exceed the whole limit.

use quorate_core::{AlgorithmDef, Micros, OnUnavailable, PolicyDef, Rate, caps};

/// A fraction from 0 to 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LocalShare {
    part: u64,
    whole: u64,
}

impl LocalShare {
    /// Returns the fixed share in `setting` if it has one, and otherwise an equal part for each live client. The share
    /// is zero if `live_clients` is 0, which means unknown.
    pub(super) fn of(setting: OnUnavailable, live_clients: u64) -> LocalShare {
        match setting {
            OnUnavailable::Local { share_ppm: Some(ppm) } => {
                LocalShare { part: u64::from(ppm).min(1_000_000), whole: 1_000_000 }
            }
            // If the clients have not been counted yet, there could be any number of them.
            _ => LocalShare { part: live_clients.min(1), whole: live_clients.max(1) },
        }
    }

    /// Returns this share of `units`, rounded down.
    pub(super) fn units(self, units: u64) -> u64 {
        (u128::from(units) * u128::from(self.part) / u128::from(self.whole)) as u64
    }

    /// Like [`units`](Self::units), but rounds up.
    pub(super) fn units_up(self, units: u64) -> u64 {
        (u128::from(units) * u128::from(self.part)).div_ceil(u128::from(self.whole)) as u64
    }

    /// Scales `rate` by stretching its period, or by reducing its units if the period would be too long. Returns `None`
    /// if that rounds to zero.
    fn rate(self, rate: Rate) -> Option<Rate> {
        let period = (rate.period.0 as u128 * u128::from(self.whole)).div_ceil(u128::from(self.part.max(1)));
        match i64::try_from(period) {
            Ok(us) if us <= caps::SPAN_MAX_US && self.part > 0 => Some(Rate { units: rate.units, period: Micros(us) }),
            _ => Some(Rate { units: self.units(rate.units), ..rate }).filter(|rate| rate.units > 0),
        }
    }
}

/// A policy scaled down to a share.
#[derive(Clone, Debug)]
pub(super) struct ScaledPolicy {
    pub(super) policy: PolicyDef,
    /// Whether the share rounds to zero. Every check with a non-zero cost is then denied, regardless of `policy`.
    pub(super) zero_share: bool,
}

/// Scales `policy` down to `share`.
pub(super) fn scale_policy(policy: &PolicyDef, share: LocalShare) -> ScaledPolicy {
    let on = |algorithm| {
        let mut scaled = policy.clone();
        (scaled.algorithm, scaled.description, scaled.escrow, scaled.lease) = (algorithm, String::new(), None, None);
        (scaled.record_usage, scaled.final_after, scaled.plans) = (false, None, Vec::new());
        (scaled.credits, scaled.keep_usage) = (false, None);
        scaled
    };
    let is_valid = |small: &PolicyDef| small.validate_up_to(caps::EXACT_UNITS).is_ok();
    let fits = scale_algorithm(&policy.algorithm, share).map(on).filter(is_valid);
    let zero_share = fits.is_none();
    // For a zero share, keep a policy with the same algorithm and period, so that the table retains earlier charges.
    ScaledPolicy { policy: fits.unwrap_or_else(|| on(policy.algorithm.clone().with_units(0))), zero_share }
}

/// Scales the parameters of `algorithm`. Returns `None` if the share is too small to represent.
fn scale_algorithm(algorithm: &AlgorithmDef, share: LocalShare) -> Option<AlgorithmDef> {
    let size = share.units(algorithm.size());
    if quorate_core::planted!(ShareRefillsInFull) && matches!(algorithm, AlgorithmDef::TokenBucket { .. }) {
        return Some(algorithm.clone().with_units(size));
    }
    Some(match *algorithm {
        AlgorithmDef::TokenBucket { refill, .. } => {
            AlgorithmDef::TokenBucket { capacity: size, refill: share.rate(refill)? }
        }
        AlgorithmDef::LeakyBucket { rate, .. } => {
            AlgorithmDef::LeakyBucket { queue: size.checked_sub(1)?, rate: share.rate(rate)? }
        }
        _ => algorithm.clone().with_units(size),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Micros = Micros(1_000_000);

    fn of(algorithm: AlgorithmDef, ppm: u32) -> (AlgorithmDef, bool) {
        let share = LocalShare::of(OnUnavailable::Local { share_ppm: Some(ppm) }, 7);
        let scaled = scale_policy(&PolicyDef::new("p", algorithm), share);
        scaled.policy.validate().unwrap();
        (scaled.policy.algorithm, scaled.zero_share)
    }

    #[test]
    fn limits_round_down_and_rates_slow_down() {
        let window = |limit| AlgorithmDef::FixedWindow { limit, window: SECOND };
        assert_eq!(of(window(19), 100_000), (window(1), false));
        assert_eq!(of(window(9), 100_000), (window(0), false));
        assert_eq!(of(window(9), 1_000_000), (window(9), false));
        let bucket = |capacity, period| AlgorithmDef::TokenBucket {
            capacity,
            refill: Rate { units: 7, period: Micros(period) },
        };
        assert_eq!(of(bucket(25, 1_000_000), 100_000), (bucket(2, 10_000_000), false));
        assert_eq!(of(bucket(25, 1_000_000), 300_000), (bucket(7, 3_333_334), false), "the period is rounded up");
        let queue =
            |queue, period| AlgorithmDef::LeakyBucket { queue, rate: Rate { units: 1, period: Micros(period) } };
        assert_eq!(
            of(queue(20, 1_000), 100_000),
            (queue(1, 10_000), false),
            "a tenth of 21 slots is 2: one served and one queued"
        );
        assert_eq!(of(queue(8, 1_000), 100_000), (queue(0, 1_000), true), "a tenth of 9 slots is less than one");
    }

    #[test]
    fn rate_with_the_longest_period_scales_its_units_instead() {
        let year = 366 * 24 * 3600 * 1_000_000;
        let bucket =
            |capacity, units| AlgorithmDef::TokenBucket { capacity, refill: Rate { units, period: Micros(year) } };
        assert_eq!(of(bucket(100, 25), 100_000), (bucket(10, 2), false));
        assert_eq!(of(bucket(100, 5), 100_000), (bucket(0, 5), true));
    }

    #[test]
    fn default_share_is_an_equal_part_per_live_client() {
        let local = OnUnavailable::Local { share_ppm: None };
        assert_eq!(LocalShare::of(local, 4).units(11), 2);
        assert_eq!(LocalShare::of(local, 0).units(11), 0, "an unknown client count gives no share");
        assert_eq!(
            LocalShare::of(OnUnavailable::FailOpen, 3).units(11),
            3,
            "a check can request `local` for a fail_open policy"
        );
        assert_eq!(LocalShare::of(local, u64::MAX).units(u64::MAX - 1), 0);
    }
}
