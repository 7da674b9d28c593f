//! Evaluates and charges a key's state with its policy's algorithm.

use super::calendar_window::CalendarWindow;
use super::first_use::FirstUseWindow;
use super::fixed_window::FixedWindow;
use super::holds::{Hold, Holds};
use super::permits::Permits;
use super::sliding_counter::SlidingCounter;
use super::sliding_log;
use super::state::{State, leaky_bucket, token_bucket};
use super::token_bucket::{BucketView, HeldBucket};
use super::verdict::{LimitStatus, Verdict};
use crate::ids::Position;
use crate::policy::AlgorithmDef;
use crate::units::{Cost, Micros, Stamp};

/// The result of evaluating and charging a single limit in one step.
#[derive(Debug)]
pub(crate) struct SingleOutcome {
    pub(crate) verdict: Verdict,
    /// The new state, including the charge if the limit granted it.
    pub(crate) state: State,
    /// The token that a refund of a leaky bucket charge must present.
    pub(crate) mark: Option<i128>,
    /// The limit's status after the charge.
    pub(crate) status: LimitStatus,
}

impl State {
    /// Evaluates whether this limit alone would grant `cost` at `t`.
    pub(crate) fn verdict(&self, algorithm: &AlgorithmDef, t: Stamp, cost: Cost, max_delay: Option<Micros>) -> Verdict {
        match *algorithm {
            AlgorithmDef::FixedWindow { limit, window } => {
                FixedWindow { limit, window: window.0 }.verdict(self.used(), t, cost)
            }
            AlgorithmDef::SlidingCounter { limit, window } => {
                SlidingCounter { limit, window: window.0 }.verdict(self.counts(), t, cost)
            }
            AlgorithmDef::CalendarWindow { limit, ref calendar, .. } => {
                CalendarWindow { limit, calendar }.verdict(self, t, cost)
            }
            AlgorithmDef::FirstUseWindow { limit, window } => FirstUseWindow { limit, window }.verdict(self, t, cost),
            AlgorithmDef::SlidingLog { limit, window } | AlgorithmDef::Concurrency { limit, ttl: window } => {
                self.read_log(|log| sliding_log::Rule { limit, window: window.0 }.verdict(log, t, cost))
            }
            AlgorithmDef::TokenBucket { capacity, refill } => {
                let rule = token_bucket(capacity, refill);
                rule.verdict(self.view(rule, t), t, cost)
            }
            AlgorithmDef::LeakyBucket { queue, rate } => {
                leaky_bucket(queue, rate).verdict(self.next(), t, cost, max_delay)
            }
        }
    }

    /// Returns the limit's size, remaining units and recovery time at `t`.
    pub(crate) fn status(&self, algorithm: &AlgorithmDef, t: Stamp) -> LimitStatus {
        match *algorithm {
            AlgorithmDef::FixedWindow { limit, window } => {
                FixedWindow { limit, window: window.0 }.status(self.used(), t)
            }
            AlgorithmDef::SlidingCounter { limit, window } => {
                SlidingCounter { limit, window: window.0 }.status(self.counts(), t)
            }
            AlgorithmDef::CalendarWindow { limit, ref calendar, .. } => {
                CalendarWindow { limit, calendar }.status(self, t)
            }
            AlgorithmDef::FirstUseWindow { limit, window } => FirstUseWindow { limit, window }.status(self, t),
            AlgorithmDef::SlidingLog { limit, window } | AlgorithmDef::Concurrency { limit, ttl: window } => {
                self.read_log(|log| sliding_log::Rule { limit, window: window.0 }.status(log, t))
            }
            AlgorithmDef::TokenBucket { capacity, refill } => {
                let rule = token_bucket(capacity, refill);
                rule.status(self.view(rule, t), t)
            }
            AlgorithmDef::LeakyBucket { queue, rate } => leaky_bucket(queue, rate).status(self.next(), t),
        }
    }

    /// Returns the units by which the usage exceeds the limit at `t`.
    pub(crate) fn debt(&self, algorithm: &AlgorithmDef, t: Stamp) -> u64 {
        match *algorithm {
            AlgorithmDef::TokenBucket { capacity, refill } => {
                let rule = token_bucket(capacity, refill);
                rule.debt(self.view(rule, t), t)
            }
            AlgorithmDef::LeakyBucket { .. } => 0,
            _ => self.used_units(algorithm, t).saturating_sub(algorithm.size()),
        }
    }

    /// Returns the units that count at `t`, rounded up, even past the limit. The algorithm must not be a bucket.
    #[inline(never)]
    pub(crate) fn used_units(&self, algorithm: &AlgorithmDef, t: Stamp) -> u64 {
        u64::MAX - self.status(&algorithm.clone().with_units(u64::MAX), t).remaining
    }

    /// Returns false if a state that [`check_and_charge`](Self::check_and_charge) has returned is no window above `limit`.
    #[inline]
    pub(crate) fn may_exceed(&self, limit: u64) -> bool {
        match *self {
            State::FixedWindow { used, .. } => used > limit,
            State::SlidingCounter { prev, curr, .. } => prev.saturating_add(curr) > limit,
            _ => false,
        }
    }

    /// Charges `cost` at `t` unconditionally, for the command at `position`. If that is a reservation that `expires`, a
    /// token bucket holds the units until they are settled. Returns the mark that a refund of a leaky bucket charge
    /// must present.
    pub(crate) fn charge(
        &mut self,
        algorithm: &AlgorithmDef,
        t: Stamp,
        cost: Cost,
        position: Position,
        expires: Option<Stamp>,
    ) -> Option<i128> {
        if cost == Cost::ZERO {
            return None;
        }
        match *algorithm {
            AlgorithmDef::FixedWindow { limit, window } => {
                *self = FixedWindow { limit, window: window.0 }.charge(self.used(), t, cost.get()).into();
            }
            AlgorithmDef::SlidingCounter { limit, window } => {
                *self = SlidingCounter { limit, window: window.0 }.charge(self.counts(), t, cost.get()).into();
            }
            AlgorithmDef::CalendarWindow { limit, ref calendar, .. } => {
                CalendarWindow { limit, calendar }.add(self, t, cost.get().into());
            }
            AlgorithmDef::FirstUseWindow { limit, window } => {
                FirstUseWindow { limit, window }.add(self, t, cost.get().into());
            }
            AlgorithmDef::SlidingLog { limit, window } => {
                sliding_log::Rule { limit, window: window.0 }.charge(self.log(), t, cost.get());
            }
            AlgorithmDef::Concurrency { limit, ttl } => {
                let mut permits = match std::mem::replace(self, State::NEW) {
                    State::Permits(permits) => permits,
                    _ => Box::<Permits>::default(),
                };
                permits.prune(sliding_log::Rule { limit, window: ttl.0 }.cutoff(t));
                permits.add(position, t, cost.get());
                *self = State::Permits(permits);
            }
            AlgorithmDef::TokenBucket { capacity, refill } => {
                let rule = token_bucket(capacity, refill);
                let view = self.view(rule, t);
                let Some(expires) = expires else {
                    let full_at = rule.0.charged(view.full_at(), t, cost.get());
                    self.set_bucket(full_at, view.live().len());
                    return None;
                };
                let full_at = view.full_at();
                self.set_bucket(full_at, view.live().len());
                let mut bucket = match std::mem::replace(self, State::NEW) {
                    State::HeldBucket(bucket) => bucket,
                    _ => Box::new(HeldBucket { full_at, holds: Holds::default() }),
                };
                bucket.holds.add(Hold { id: position, cost, expires });
                *self = State::HeldBucket(bucket);
            }
            AlgorithmDef::LeakyBucket { queue, rate } => {
                let next = leaky_bucket(queue, rate).0.charged(self.next(), t, cost.get());
                *self = State::LeakyBucket { next };
                return Some(next);
            }
        }
        None
    }

    /// Evaluates one limit and charges it if granted: [`verdict`](State::verdict), [`charge`](State::charge) and
    /// [`status`](State::status) in one step. Returns `None` for a calendar or first-use window, and for the states
    /// that do not fit in a table slot.
    #[inline]
    pub(crate) fn check_and_charge(
        &self,
        algorithm: &AlgorithmDef,
        t: Stamp,
        cost: Cost,
        max_delay: Option<Micros>,
    ) -> Option<SingleOutcome> {
        Some(match *algorithm {
            AlgorithmDef::FixedWindow { limit, window } => {
                let rule = FixedWindow { limit, window: window.0 };
                let used = self.used();
                let verdict = rule.verdict(used, t, cost);
                let used = if verdict.allowed { rule.charge(used, t, cost.get()) } else { used };
                SingleOutcome { verdict, state: used.into(), mark: None, status: rule.status(used, t) }
            }
            AlgorithmDef::SlidingCounter { limit, window } => {
                let rule = SlidingCounter { limit, window: window.0 };
                let counts = self.counts();
                let verdict = rule.verdict(counts, t, cost);
                let counts = if verdict.allowed { rule.charge(counts, t, cost.get()) } else { counts };
                SingleOutcome { verdict, state: counts.into(), mark: None, status: rule.status(counts, t) }
            }
            AlgorithmDef::TokenBucket { capacity, refill } => {
                let rule = token_bucket(capacity, refill);
                let full_at = match self {
                    State::TokenBucket { full_at } => *full_at,
                    _ => return None,
                };
                if let Some((full_at, status)) = rule.grant(full_at, t, cost) {
                    let (verdict, state) = (Verdict::granted(), State::TokenBucket { full_at });
                    return Some(SingleOutcome { verdict, state, mark: None, status });
                }
                let verdict = rule.verdict(BucketView::plain(full_at), t, cost);
                let full_at = if verdict.allowed { rule.0.charged(full_at, t, cost.get()) } else { full_at };
                let status = rule.status(BucketView::plain(full_at), t);
                SingleOutcome { verdict, state: State::TokenBucket { full_at }, mark: None, status }
            }
            AlgorithmDef::LeakyBucket { queue, rate } => {
                let rule = leaky_bucket(queue, rate);
                let next = self.next();
                let verdict = rule.verdict(next, t, cost, max_delay);
                let next = if verdict.allowed { rule.0.charged(next, t, cost.get()) } else { next };
                let mark = verdict.allowed.then_some(next);
                SingleOutcome { verdict, state: State::LeakyBucket { next }, mark, status: rule.status(next, t) }
            }
            _ => return None,
        })
    }
}
