//! Computes a limit's window for the rate limit headers, since decisions do not include it.
//!
//! Clients do not know the overrides, which can change a key's window or rate. So a window is reported only if the
//! decision fits the policy's numbers.

use std::time::Duration;

use quorate_core::{Algorithm, Calendar, Micros, Policy, PolicyOptions, Rate};

use crate::client::Client;
use crate::time::to_micros;
use crate::types::decision::{LOCAL_SHARD, LimitDecision};

/// The span that a quota applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Window {
    /// The seconds, rounded up, until an exhausted limit is fully restored.
    Seconds(u64),
    /// The quota counts what is in progress.
    Concurrent,
    /// The policy is unknown, or the key has other numbers.
    Unknown,
}

impl Window {
    pub(super) fn seconds(self) -> Option<u64> {
        match self {
            Window::Seconds(seconds) => Some(seconds),
            Window::Concurrent | Window::Unknown => None,
        }
    }
}

/// Returns the window of `limit`, whose waits have been reduced by `aged_by`, from the policies that `client` knows.
pub(super) fn look_up(client: &Client, limit: &LimitDecision, aged_by: Duration) -> Window {
    let of_policy = |policy: &Policy, options: &PolicyOptions| of_limit(policy, options, limit, aged_by);
    client.dispatcher.with_options(&limit.policy, of_policy).unwrap_or(Window::Unknown)
}

fn of_limit(policy: &Policy, options: &PolicyOptions, limit: &LimitDecision, aged_by: Duration) -> Window {
    if options.concurrency {
        return Window::Concurrent;
    }
    let stamp = limit.receipt.stamp;
    let (algorithm, is_local) = (policy.algorithm, limit.receipt.shard == LOCAL_SHARD);
    // A block lengthens `reset_after`, and a lease or the local share has its own.
    let is_comparable =
        !(is_local || limit.leased || limit.reset_after.is_zero()) && (limit.allowed || options.block_for.is_none());
    if is_comparable && !fits(algorithm, options.calendar.as_ref(), limit, to_micros(limit.reset_after + aged_by)) {
        return Window::Unknown;
    }
    Window::Seconds(match (algorithm, &options.calendar) {
        (_, Some(calendar)) => {
            let (start, end) = calendar.window_at(stamp);
            seconds(end.0.abs_diff(start.0).into())
        }
        // The `reset_after` of a nearly full bucket says too little about its rate.
        (Algorithm::TokenBucket { capacity, .. }, _) if !is_local && limit.limit != capacity => return Window::Unknown,
        (Algorithm::LeakyBucket { queue, .. }, _) if !is_local && limit.limit != queue + 1 => return Window::Unknown,
        _ => window(policy),
    })
}

/// Returns whether a key with the window or rate of `algorithm` can have the `reset_after` of `limit`.
fn fits(algorithm: Algorithm, calendar: Option<&Calendar>, limit: &LimitDecision, reset_after: Micros) -> bool {
    let stamp = limit.receipt.stamp;
    let left_of = |window: Micros| window.0 - stamp.0.rem_euclid(window.0.max(1));
    match (algorithm, calendar) {
        (_, Some(calendar)) => calendar.next_reset(stamp) == stamp.saturating_add(reset_after),
        (Algorithm::FixedWindow { window, .. }, None) => reset_after.0 == left_of(window),
        (Algorithm::SlidingCounter { window, .. }, None) => {
            reset_after.0 == left_of(window) + window.0 || (reset_after.0 == left_of(window) && !limit.charged)
        }
        (Algorithm::SlidingLog { window, .. }, None) => {
            reset_after == window || (reset_after < window && !limit.charged)
        }
        // Debts and reservations lengthen the wait too, so only a short one proves another rate.
        (Algorithm::TokenBucket { refill: rate, .. } | Algorithm::LeakyBucket { rate, .. }, None) => {
            let used = limit.limit.saturating_sub(limit.remaining);
            span(used.saturating_sub(1), rate) <= u128::from(reset_after.0.unsigned_abs())
        }
    }
}

/// Returns the seconds, rounded up, until an exhausted limit is fully restored: the window length, or the time for a
/// bucket to fill or a queue to drain.
fn window(policy: &Policy) -> u64 {
    seconds(match policy.algorithm {
        Algorithm::FixedWindow { window, .. }
        | Algorithm::SlidingLog { window, .. }
        | Algorithm::SlidingCounter { window, .. } => u128::from(window.0.unsigned_abs()),
        Algorithm::TokenBucket { capacity, refill } => span(capacity, refill),
        Algorithm::LeakyBucket { queue, rate } => span(queue.saturating_add(1), rate),
    })
}

/// Returns the microseconds, rounded up, that `units` take at `rate`.
fn span(units: u64, rate: Rate) -> u128 {
    (u128::from(units) * u128::from(rate.period.0.unsigned_abs())).div_ceil(u128::from(rate.units.max(1)))
}

fn seconds(micros: u128) -> u64 {
    u64::try_from(micros.div_ceil(1_000_000)).unwrap_or(u64::MAX).max(1)
}

#[cfg(test)]
mod tests {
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
