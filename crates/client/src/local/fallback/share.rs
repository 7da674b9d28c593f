//! Scales a policy down to this client's share of its limit.
//!
//! The share is never exceeded, in any interval or burst: limits, capacities and queue slots are rounded down to whole
//! units, and rates are slowed by stretching their period. A share of less than one unit therefore allows nothing. If
//! each client allowed an occasional unit instead, together they could exceed the whole limit.

use quorate_core::{Algorithm, Micros, OnUnavailable, Policy, Rate, caps};

/// A fraction from 0 to 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Share {
    part: u64,
    whole: u64,
}

impl Share {
    /// Returns the fixed share in `setting` if it has one, and otherwise an equal part for each live client. The share
    /// is zero if `live_clients` is 0, which means unknown.
    pub(super) fn of(setting: OnUnavailable, live_clients: u64) -> Share {
        match setting {
            OnUnavailable::Local { share_ppm: Some(ppm) } => {
                Share { part: u64::from(ppm).min(1_000_000), whole: 1_000_000 }
            }
            // If the clients have not been counted yet, there could be any number of them.
            _ => Share { part: live_clients.min(1), whole: live_clients.max(1) },
        }
    }

    /// Returns this share of `units`, rounded down.
    pub(super) fn units(self, units: u64) -> u64 {
        (u128::from(units) * u128::from(self.part) / u128::from(self.whole)) as u64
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
    pub(super) policy: Policy,
    /// Whether the share rounds to zero. Every check with a non-zero cost is then denied, regardless of `policy`.
    pub(super) zero_share: bool,
}

/// Scales `policy` down to `share`.
pub(super) fn scale_policy(policy: &Policy, share: Share) -> ScaledPolicy {
    let on = |algorithm| Policy { algorithm, description: String::new(), ..policy.clone() };
    let is_valid = |small: &Policy| small.validate_up_to(caps::EXACT_UNITS).is_ok();
    let fits = scale_algorithm(policy.algorithm, share).map(on).filter(is_valid);
    let zero_share = fits.is_none();
    // For a zero share, keep a policy with the same algorithm and period, so that the table retains earlier charges.
    ScaledPolicy { policy: fits.unwrap_or_else(|| on(zeroed(policy.algorithm))), zero_share }
}

/// Returns the time that an empty token bucket takes to refill, or `None` for other algorithms.
pub(super) fn refill_time(algorithm: &Algorithm) -> Option<Micros> {
    let Algorithm::TokenBucket { capacity, refill } = algorithm else { return None };
    let us = (u128::from(*capacity) * refill.period.0 as u128).div_ceil(u128::from(refill.units.max(1)));
    Some(Micros(i64::try_from(us).unwrap_or(i64::MAX)))
}

/// Scales the parameters of `algorithm`. Returns `None` if the share is too small to represent.
fn scale_algorithm(algorithm: Algorithm, share: Share) -> Option<Algorithm> {
    Some(match algorithm {
        Algorithm::FixedWindow { limit, window } => Algorithm::FixedWindow { limit: share.units(limit), window },
        Algorithm::SlidingLog { limit, window } => Algorithm::SlidingLog { limit: share.units(limit), window },
        Algorithm::SlidingCounter { limit, window } => Algorithm::SlidingCounter { limit: share.units(limit), window },
        Algorithm::TokenBucket { capacity, refill } => {
            let capacity = share.units(capacity);
            if quorate_core::planted!(ShareRefillsInFull) {
                return Some(Algorithm::TokenBucket { capacity, refill });
            }
            Algorithm::TokenBucket { capacity, refill: share.rate(refill)? }
        }
        Algorithm::LeakyBucket { queue, rate } => {
            let slots = share.units(queue.saturating_add(1));
            Algorithm::LeakyBucket { queue: slots.checked_sub(1)?, rate: share.rate(rate)? }
        }
    })
}

/// Returns `algorithm` with the same window or rate, and a limit, capacity or queue of zero.
fn zeroed(algorithm: Algorithm) -> Algorithm {
    match algorithm {
        Algorithm::FixedWindow { window, .. } => Algorithm::FixedWindow { limit: 0, window },
        Algorithm::SlidingLog { window, .. } => Algorithm::SlidingLog { limit: 0, window },
        Algorithm::SlidingCounter { window, .. } => Algorithm::SlidingCounter { limit: 0, window },
        Algorithm::TokenBucket { refill, .. } => Algorithm::TokenBucket { capacity: 0, refill },
        Algorithm::LeakyBucket { rate, .. } => Algorithm::LeakyBucket { queue: 0, rate },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Micros = Micros(1_000_000);

    fn of(algorithm: Algorithm, ppm: u32) -> (Algorithm, bool) {
        let share = Share::of(OnUnavailable::Local { share_ppm: Some(ppm) }, 7);
        let scaled = scale_policy(&Policy::new("p", algorithm), share);
        scaled.policy.validate().unwrap();
        (scaled.policy.algorithm, scaled.zero_share)
    }

    #[test]
    fn limits_round_down_and_rates_slow_down() {
        let window = |limit| Algorithm::FixedWindow { limit, window: SECOND };
        assert_eq!(of(window(19), 100_000), (window(1), false));
        assert_eq!(of(window(9), 100_000), (window(0), false));
        assert_eq!(of(window(9), 1_000_000), (window(9), false));
        let bucket =
            |capacity, period| Algorithm::TokenBucket { capacity, refill: Rate { units: 7, period: Micros(period) } };
        assert_eq!(of(bucket(25, 1_000_000), 100_000), (bucket(2, 10_000_000), false));
        assert_eq!(of(bucket(25, 1_000_000), 300_000), (bucket(7, 3_333_334), false), "the period is rounded up");
        let queue = |queue, period| Algorithm::LeakyBucket { queue, rate: Rate { units: 1, period: Micros(period) } };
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
            |capacity, units| Algorithm::TokenBucket { capacity, refill: Rate { units, period: Micros(year) } };
        assert_eq!(of(bucket(100, 25), 100_000), (bucket(10, 2), false));
        assert_eq!(of(bucket(100, 5), 100_000), (bucket(0, 5), true));
    }

    #[test]
    fn default_share_is_an_equal_part_per_live_client() {
        let local = OnUnavailable::Local { share_ppm: None };
        assert_eq!(Share::of(local, 4).units(11), 2);
        assert_eq!(Share::of(local, 0).units(11), 0, "an unknown client count gives no share");
        assert_eq!(
            Share::of(OnUnavailable::FailOpen, 3).units(11),
            3,
            "a check can request `local` for a fail_open policy"
        );
        assert_eq!(Share::of(local, u64::MAX).units(u64::MAX - 1), 0);
    }
}
