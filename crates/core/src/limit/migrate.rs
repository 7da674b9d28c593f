//! The conversion of a key's state when its algorithm's parameters change, and the comparisons that go with it.

use super::fixed_window::{FixedWindow, WindowUsage};
use super::sliding_counter::SlidingCounter;
use super::sliding_log;
use super::state::{State, leaky_bucket, token_bucket};
use super::undo::permit_cutoff;
use crate::policy::AlgorithmDef;
use crate::units::{Micros, Stamp};

impl AlgorithmDef {
    /// Returns whether both are the same algorithm, so that usage and overrides carry over.
    pub(crate) fn is_same_kind(&self, other: &AlgorithmDef) -> bool {
        self.name() == other.name()
    }

    /// Returns whether both are the same algorithm with the same window or rate, so that charges remain refundable.
    pub(crate) fn has_same_pace(&self, other: &AlgorithmDef) -> bool {
        match (self.calendar(), other.calendar()) {
            (Some(one), Some(other)) => one.has_same_settings(other),
            (None, None) => {
                let pace = |it: &AlgorithmDef| (it.window(), it.rate(), it.is_first_use());
                self.is_same_kind(other) && pace(self) == pace(other)
            }
            _ => false,
        }
    }

    /// Returns an upper bound on the time for which a refund of `units` can have an effect after their charge.
    pub(crate) fn refundable_for(&self, units: u64) -> Micros {
        let Some(rate) = self.rate() else {
            let window = self.calendar().map(|calendar| calendar.period().nominal_window()).or(self.window());
            return Micros(2 * window.unwrap_or_default().0);
        };
        super::exact::span(i128::from(units) * i128::from(rate.period.0) / i128::from(rate.units) + 1)
    }
}

impl State {
    /// Converts the usage from the algorithm `old` to `new`, which takes effect at `t`.
    ///
    /// The state is first advanced to `t` under `old`. If the key has fully recovered by then, or the algorithm changes,
    /// the result is an empty state. Otherwise each algorithm carries over the usage, so that a raised or lowered limit
    /// takes effect immediately.
    pub(crate) fn migrate(mut self, old: &AlgorithmDef, new: &AlgorithmDef, t: Stamp) -> State {
        use AlgorithmDef as A;
        if old == new {
            return self;
        }
        if !old.is_same_kind(new) || self.is_recovered(old, t) {
            // The two empty states decide alike, but replicas must agree on which one a key stores.
            let needs_version_3 = |algorithm: &A| {
                matches!(algorithm, A::CalendarWindow { .. } | A::FirstUseWindow { .. } | A::Concurrency { .. })
            };
            return if needs_version_3(old) || needs_version_3(new) { State::NEW } else { State::new(new) };
        }
        // The key has not recovered, so a fixed window's units are those of the current window.
        let used = match self {
            State::FixedWindow { used, .. } | State::Calendar { used, .. } | State::FirstUse { used, .. } => used,
            _ => 0,
        };
        if let A::FirstUseWindow { window, .. } = new {
            let start = if let State::FirstUse { start, .. } = self { start } else { t };
            return State::FirstUse { start, end: self.recovered_at(old).min(Stamp(t.0 + window.0)), used };
        }
        match (old, new, &mut self) {
            (_, &A::FixedWindow { limit, window }, _) => {
                return WindowUsage { window: FixedWindow { limit, window: window.0 }.window_of(t), used }.into();
            }
            (_, A::CalendarWindow { calendar, .. }, _) => return State::Calendar { end: calendar.next_reset(t), used },
            (&A::SlidingCounter { limit, window }, &A::SlidingCounter { limit: new_limit, window: new_window }, _) => {
                let new = SlidingCounter { limit: new_limit, window: new_window.0 };
                return SlidingCounter { limit, window: window.0 }.migrate(new, self.counts(), t).into();
            }
            (&A::SlidingLog { limit, window }, &A::SlidingLog { window: new_window, .. }, State::SlidingLog(log)) => {
                sliding_log::Rule { limit, window: window.0 }.migrate(new_window, log, t);
            }
            (A::Concurrency { .. }, _, State::Permits(permits)) => {
                permit_cutoff(old, t).into_iter().for_each(|cutoff| permits.prune(cutoff));
            }
            (
                &A::TokenBucket { capacity, refill },
                &A::TokenBucket { capacity: new_capacity, refill: new_refill },
                _,
            ) => {
                let (old, new) = (token_bucket(capacity, refill), token_bucket(new_capacity, new_refill));
                let view = self.view(old, t);
                let (full_at, live) = (old.migrate(new, view, t), view.live().len());
                self.set_bucket(full_at, live);
                if let State::HeldBucket(bucket) = &mut self {
                    bucket.holds.forget_rate();
                }
            }
            (
                &A::LeakyBucket { queue, rate },
                &A::LeakyBucket { queue: new_queue, rate: new_rate },
                State::LeakyBucket { next },
            ) => *next = leaky_bucket(queue, rate).0.same_moment(leaky_bucket(new_queue, new_rate).0, *next),
            _ => return State::new(new),
        }
        self
    }
}
