//! Computes a limit's window for the rate limit headers, since decisions do not include it.
//!
//! Clients do not know the overrides, which can change a key's window or rate. So a window is reported only if the
//! decision fits the policy's numbers.

use std::time::Duration;

use quorate_core::{AlgorithmDef, Micros, PolicyDef, Rate};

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
    client.dispatcher.with_policy(&limit.policy, |policy| of_limit(policy, limit, aged_by)).unwrap_or(Window::Unknown)
}

fn of_limit(policy: &PolicyDef, limit: &LimitDecision, aged_by: Duration) -> Window {
    let (algorithm, is_local) = (&policy.algorithm, limit.receipt.shard == LOCAL_SHARD);
    if algorithm.is_concurrency() {
        return Window::Concurrent;
    }
    if policy.caller_window {
        return Window::Unknown;
    }
    // A block lengthens `reset_after`, and a lease or the local share has its own.
    let is_comparable =
        !(is_local || limit.leased || limit.reset_after.is_zero()) && (limit.allowed || policy.block_for.is_none());
    if is_comparable && !fits(algorithm, limit, to_micros(limit.reset_after + aged_by)) {
        return Window::Unknown;
    }
    if let Some(calendar) = algorithm.calendar() {
        let (start, end) = calendar.window_at(limit.receipt.stamp);
        return Window::Seconds(seconds(Micros(end.0 - start.0)));
    }
    // The `reset_after` of a nearly full bucket says too little about its rate.
    if algorithm.rate().is_some() && !is_local && limit.limit != algorithm.size() {
        return Window::Unknown;
    }
    Window::Seconds(seconds(algorithm.recovery_time()))
}

/// Returns whether a key with the window or rate of `algorithm` can have the `reset_after` of `limit`.
fn fits(algorithm: &AlgorithmDef, limit: &LimitDecision, reset_after: Micros) -> bool {
    let stamp = limit.receipt.stamp;
    match *algorithm {
        AlgorithmDef::SlidingCounter { window, .. } => {
            let left = window.0 - stamp.0.rem_euclid(window.0.max(1));
            reset_after.0 == left + window.0 || (reset_after.0 == left && !limit.charged)
        }
        AlgorithmDef::SlidingLog { window, .. } => reset_after == window || (reset_after < window && !limit.charged),
        AlgorithmDef::FirstUseWindow { window, .. } => reset_after <= window,
        // Debts and reservations lengthen the wait too, so only a short one proves another rate.
        AlgorithmDef::TokenBucket { refill: rate, .. } | AlgorithmDef::LeakyBucket { rate, .. } => {
            let used = limit.limit.saturating_sub(limit.remaining);
            span(used.saturating_sub(1), rate) <= u128::from(reset_after.0.unsigned_abs())
        }
        _ => algorithm.next_reset(stamp) == Some(stamp.saturating_add(reset_after)),
    }
}

/// Returns the microseconds, rounded up, that `units` take at `rate`.
fn span(units: u64, rate: Rate) -> u128 {
    (u128::from(units) * u128::from(rate.period.0.unsigned_abs())).div_ceil(u128::from(rate.units.max(1)))
}

/// Returns a time in seconds, rounded up to at least 1.
fn seconds(time: Micros) -> u64 {
    time.0.unsigned_abs().div_ceil(1_000_000).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_is_the_time_to_restore_the_full_limit() {
        let second = Micros(1_000_000);
        let seconds = |algorithm: AlgorithmDef| seconds(algorithm.recovery_time());
        assert_eq!(seconds(AlgorithmDef::FixedWindow { limit: 9, window: Micros(60 * 1_000_000) }), 60);
        assert_eq!(
            seconds(AlgorithmDef::SlidingLog { limit: 9, window: Micros(1_000) }),
            1,
            "the window is at least one second"
        );
        assert_eq!(seconds(AlgorithmDef::SlidingCounter { limit: 9, window: Micros(1_000_001) }), 2, "rounded up");
        let rate = |units| Rate { units, period: second };
        assert_eq!(seconds(AlgorithmDef::TokenBucket { capacity: 200, refill: rate(3) }), 67);
        assert_eq!(seconds(AlgorithmDef::LeakyBucket { queue: 20, rate: rate(5) }), 5);
        let year = Rate { units: 1, period: Micros(366 * 86_400 * 1_000_000) };
        // No valid bucket takes longer than 2^62 microseconds to fill.
        assert_eq!(seconds(AlgorithmDef::TokenBucket { capacity: 100_000, refill: year }), 3_162_240_000_000);
        assert_eq!(seconds(AlgorithmDef::TokenBucket { capacity: 1_000_000_000_000, refill: year }), 9_223_372_036_855);
    }
}
