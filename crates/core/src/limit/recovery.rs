//! The time at which a key has fully recovered, so that the sweep may drop its state.

use super::fixed_window::FixedWindow;
use super::sliding_counter::SlidingCounter;
use super::sliding_log;
use super::state::{State, leaky_bucket, token_bucket};
use super::token_bucket::BucketView;
use crate::caps::LONGEST_US;
use crate::policy::AlgorithmDef;
use crate::units::Stamp;

impl State {
    /// Returns whether the key has fully recovered at `t`, so that dropping its state would change no answer.
    pub(crate) fn is_recovered(&self, algorithm: &AlgorithmDef, t: Stamp) -> bool {
        self.recovered_at(algorithm) <= t
    }

    /// Returns the first microsecond at which the key has fully recovered if it stays idle, or 0 if it holds no charge.
    /// A time beyond 2^62, which logical time never passes, is reported as 2^62 + 1.
    pub(crate) fn recovered_at(&self, algorithm: &AlgorithmDef) -> Stamp {
        Stamp(self.recovered_at_us(algorithm).min(i128::from(LONGEST_US) + 1) as i64)
    }

    fn recovered_at_us(&self, algorithm: &AlgorithmDef) -> i128 {
        match (algorithm, self) {
            (&AlgorithmDef::FixedWindow { limit, window }, State::FixedWindow { .. }) => {
                FixedWindow { limit, window: window.0 }.recovered_at_us(self.used())
            }
            (&AlgorithmDef::SlidingCounter { limit, window }, State::SlidingCounter { .. }) => {
                SlidingCounter { limit, window: window.0 }.recovered_at_us(self.counts())
            }
            (&AlgorithmDef::SlidingLog { limit, window }, State::SlidingLog(log)) => {
                sliding_log::Rule { limit, window: window.0 }.recovered_at_us(log)
            }
            (&AlgorithmDef::TokenBucket { capacity, refill }, State::TokenBucket { full_at }) => {
                token_bucket(capacity, refill).0.microsecond(*full_at)
            }
            (&AlgorithmDef::TokenBucket { capacity, refill }, State::HeldBucket(bucket)) => {
                let rule = token_bucket(capacity, refill);
                rule.0.microsecond(rule.full_at_after_expiries(BucketView::before_expiries(bucket)))
            }
            (&AlgorithmDef::LeakyBucket { queue, rate }, State::LeakyBucket { next }) => {
                leaky_bucket(queue, rate).0.microsecond(*next)
            }
            _ => self.extended_recovered_at_us(algorithm),
        }
    }

    #[inline(never)]
    fn extended_recovered_at_us(&self, algorithm: &AlgorithmDef) -> i128 {
        match (algorithm, self) {
            (AlgorithmDef::CalendarWindow { .. }, State::Calendar { end, used: 1.. })
            | (AlgorithmDef::FirstUseWindow { .. }, State::FirstUse { end, used: 1.., .. }) => end.0.into(),
            (&AlgorithmDef::Concurrency { limit, ttl }, State::Permits(permits)) => {
                sliding_log::Rule { limit, window: ttl.0 }.recovered_at_us(permits.log())
            }
            (_, State::WithMetadata(annotated)) => {
                annotated.usage.recovered_at(&annotated.algorithm(algorithm)).max(annotated.blocked_until).0.into()
            }
            _ => 0,
        }
    }
}
