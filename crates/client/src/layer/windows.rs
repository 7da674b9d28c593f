//! Computes a policy's window for the rate limit headers, since decisions do not include it.

use quorate_core::{Algorithm, Policy, Rate};

/// Returns the seconds, rounded up, until an exhausted limit is fully restored: the window length, or the time for a
/// bucket to fill or a queue to drain.
pub(super) fn window(policy: &Policy) -> u64 {
    let span = |units: u64, rate: Rate| {
        let micros = u128::from(units) * u128::from(rate.period.0.unsigned_abs());
        micros.div_ceil(u128::from(rate.units.max(1)))
    };
    let micros = match policy.algorithm {
        Algorithm::FixedWindow { window, .. }
        | Algorithm::SlidingLog { window, .. }
        | Algorithm::SlidingCounter { window, .. } => u128::from(window.0.unsigned_abs()),
        Algorithm::TokenBucket { capacity, refill } => span(capacity, refill),
        Algorithm::LeakyBucket { queue, rate } => span(queue.saturating_add(1), rate),
    };
    u64::try_from(micros.div_ceil(1_000_000)).unwrap_or(u64::MAX).max(1)
}

#[cfg(test)]
mod tests {
    use quorate_core::Micros;

    use super::*;

    #[test]
    fn window_is_the_time_to_restore_the_full_limit() {
        let second = Micros(1_000_000);
        let seconds = |algorithm| window(&Policy::new("p", algorithm));
        assert_eq!(seconds(Algorithm::FixedWindow { limit: 9, window: Micros(60 * 1_000_000) }), 60);
        assert_eq!(
            seconds(Algorithm::SlidingLog { limit: 9, window: Micros(1_000) }),
            1,
            "the window is at least one second"
        );
        assert_eq!(seconds(Algorithm::SlidingCounter { limit: 9, window: Micros(1_000_001) }), 2, "rounded up");
        let rate = |units| Rate { units, period: second };
        assert_eq!(seconds(Algorithm::TokenBucket { capacity: 200, refill: rate(3) }), 67);
        assert_eq!(seconds(Algorithm::LeakyBucket { queue: 20, rate: rate(5) }), 5);
        let year = Rate { units: 1, period: Micros(366 * 86_400 * 1_000_000) };
        assert!(seconds(Algorithm::TokenBucket { capacity: 1_000_000_000_000, refill: year }) > 1 << 60);
    }
}
