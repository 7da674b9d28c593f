//! The state of one key under one policy, and the dispatch of each operation to the policy's algorithm.

use super::annotated::Annotated;
use super::fixed_window::{FixedWindow, WindowUsage};
use super::leaky_bucket::LeakyBucket;
use super::log::SlidingLog;
use super::pace::Pace;
use super::permits::Permits;
use super::sliding_counter::{Counts, SlidingCounter};
use super::sliding_log;
use super::token_bucket::{BucketView, HeldBucket, Hold, TokenBucket};
use super::verdict::{LimitStatus, Verdict};
use crate::caps::LONGEST_US;
use crate::ids::Position;
use crate::policy::Algorithm;
use crate::units::{Cost, Micros, Rate, Stamp};

/// The stored state of one key under one policy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum State {
    /// The state of a fixed window.
    FixedWindow {
        /// The window number: the window starts that many window lengths after the Unix epoch.
        window: i64,
        /// The units used in that window. Exceeds the limit only through debt, and saturates at 2^64 - 1.
        used: u64,
    },
    /// The state of a sliding counter.
    SlidingCounter {
        /// The number of the current window.
        window: i64,
        /// The units used in the previous window.
        prev: u64,
        /// The units used in the current window.
        curr: u64,
    },
    /// The state of a token bucket without reservations.
    TokenBucket {
        /// The time at which the bucket is full, in 1/R microseconds.
        full_at: i128,
    },
    /// The state of a leaky bucket.
    LeakyBucket {
        /// The time at which all queued work is done, in 1/R microseconds.
        next: i128,
    },
    /// The state of a fixed window that follows a calendar.
    Calendar {
        /// The end of the window.
        end: Stamp,
        /// The units used in that window.
        used: u64,
    },
    /// The state of a sliding log.
    SlidingLog(Box<SlidingLog>),
    /// The state of a token bucket with open reservations.
    HeldBucket(Box<HeldBucket>),
    /// The state of a concurrency limit.
    Permits(Box<Permits>),
    /// One of the other states, with an override or a block. The methods that evaluate or charge take its
    /// [`usage`](State::usage) instead.
    Annotated(Box<Annotated>),
}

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

pub(super) fn token_bucket(capacity: u64, rate: Rate) -> TokenBucket {
    TokenBucket(Pace { capacity, rate })
}

pub(super) fn leaky_bucket(queue: u64, rate: Rate) -> LeakyBucket {
    LeakyBucket(Pace { capacity: queue + 1, rate })
}

impl State {
    /// A state that counts as never charged under any policy.
    pub(crate) const NEW: State = State::TokenBucket { full_at: 0 };

    /// Returns the state of a key that was never charged under `algorithm`.
    pub(crate) fn new(algorithm: &Algorithm) -> State {
        match algorithm {
            Algorithm::FixedWindow { .. } => State::FixedWindow { window: 0, used: 0 },
            Algorithm::SlidingLog { .. } => State::SlidingLog(Box::default()),
            Algorithm::SlidingCounter { .. } => State::SlidingCounter { window: 0, prev: 0, curr: 0 },
            Algorithm::TokenBucket { .. } => State::TokenBucket { full_at: 0 },
            Algorithm::LeakyBucket { .. } => State::LeakyBucket { next: 0 },
        }
    }

    /// Returns whether the state is too large for a table slot.
    #[inline]
    pub(crate) fn is_boxed(&self) -> bool {
        matches!(self, State::SlidingLog(_) | State::HeldBucket(_) | State::Permits(_) | State::Annotated(_))
    }

    /// Returns whether the state needs shard version 3.
    pub(crate) fn is_extended(&self) -> bool {
        matches!(self, State::Calendar { .. } | State::Permits(_) | State::Annotated(_))
    }

    /// Returns whether the key has fully recovered at `t`, so that dropping its state would change no answer.
    pub(crate) fn is_recovered(&self, algorithm: &Algorithm, t: Stamp) -> bool {
        self.recovered_at(algorithm) <= t
    }

    /// Returns the first microsecond at which the key has fully recovered if it stays idle, or 0 if it holds no charge.
    /// A time beyond 2^62, which logical time never passes, is reported as 2^62 + 1.
    pub(crate) fn recovered_at(&self, algorithm: &Algorithm) -> Stamp {
        Stamp(self.recovered_at_us(algorithm).min(i128::from(LONGEST_US) + 1) as i64)
    }

    fn recovered_at_us(&self, algorithm: &Algorithm) -> i128 {
        match (algorithm, self) {
            (&Algorithm::FixedWindow { limit, window }, State::FixedWindow { .. }) => {
                FixedWindow { limit, window: window.0 }.recovered_at_us(self.used())
            }
            (&Algorithm::SlidingCounter { limit, window }, State::SlidingCounter { .. }) => {
                SlidingCounter { limit, window: window.0 }.recovered_at_us(self.counts())
            }
            (&Algorithm::SlidingLog { limit, window }, State::SlidingLog(log)) => {
                sliding_log::Rule { limit, window: window.0 }.recovered_at_us(log)
            }
            (&Algorithm::TokenBucket { capacity, refill }, State::TokenBucket { full_at }) => {
                token_bucket(capacity, refill).0.microsecond(*full_at)
            }
            (&Algorithm::TokenBucket { capacity, refill }, State::HeldBucket(bucket)) => {
                let rule = token_bucket(capacity, refill);
                rule.0.microsecond(rule.full_at_after_expiries(BucketView::before_expiries(bucket)))
            }
            (&Algorithm::LeakyBucket { queue, rate }, State::LeakyBucket { next }) => {
                leaky_bucket(queue, rate).0.microsecond(*next)
            }
            _ => self.extended_recovered_at_us(algorithm),
        }
    }

    #[inline(never)]
    fn extended_recovered_at_us(&self, algorithm: &Algorithm) -> i128 {
        match (algorithm, self) {
            (Algorithm::FixedWindow { .. }, State::Calendar { end, used: 1.. }) => end.0.into(),
            (&Algorithm::SlidingLog { limit, window }, State::Permits(permits)) => {
                sliding_log::Rule { limit, window: window.0 }.recovered_at_us(permits.log())
            }
            (_, State::Annotated(annotated)) => {
                annotated.usage.recovered_at(&annotated.algorithm(algorithm)).max(annotated.blocked_until).0.into()
            }
            _ => 0,
        }
    }

    /// Returns whether this state could have been written by time `t`: it must not refer to a future window or log
    /// entry.
    pub(crate) fn is_possible(&self, algorithm: &Algorithm, t: Stamp) -> bool {
        match (algorithm, self) {
            (Algorithm::FixedWindow { window, .. }, State::FixedWindow { window: number, .. })
            | (Algorithm::SlidingCounter { window, .. }, State::SlidingCounter { window: number, .. }) => {
                *number <= t.0 / window.0
            }
            (Algorithm::SlidingLog { .. }, State::SlidingLog(log)) => log.newest() <= t,
            (_, State::Permits(permits)) => permits.log().newest() <= t,
            (_, State::Annotated(annotated)) => annotated.usage.is_possible(&annotated.algorithm(algorithm), t),
            _ => true,
        }
    }

    /// Returns the number of unexpired reservations at `t`.
    pub(crate) fn holds(&self, t: Stamp) -> usize {
        match self.usage() {
            State::HeldBucket(bucket) => bucket.holds.iter().filter(|hold| hold.expires > t).count(),
            _ => 0,
        }
    }

    /// Evaluates whether this limit alone would grant `cost` at `t`.
    pub(crate) fn verdict(&self, algorithm: &Algorithm, t: Stamp, cost: Cost, max_delay: Option<Micros>) -> Verdict {
        match *algorithm {
            Algorithm::FixedWindow { limit, window } => {
                FixedWindow { limit, window: window.0 }.verdict(self.used(), t, cost)
            }
            Algorithm::SlidingCounter { limit, window } => {
                SlidingCounter { limit, window: window.0 }.verdict(self.counts(), t, cost)
            }
            Algorithm::SlidingLog { limit, window } => {
                let rule = sliding_log::Rule { limit, window: window.0 };
                if let State::SlidingLog(log) = self {
                    return rule.verdict(log, t, cost);
                }
                rule.verdict(&SlidingLog::default(), t, cost)
            }
            Algorithm::TokenBucket { capacity, refill } => {
                let rule = token_bucket(capacity, refill);
                rule.verdict(self.view(rule, t), t, cost)
            }
            Algorithm::LeakyBucket { queue, rate } => {
                leaky_bucket(queue, rate).verdict(self.next(), t, cost, max_delay)
            }
        }
    }

    /// Returns the limit's size, remaining units and recovery time at `t`.
    pub(crate) fn status(&self, algorithm: &Algorithm, t: Stamp) -> LimitStatus {
        match *algorithm {
            Algorithm::FixedWindow { limit, window } => FixedWindow { limit, window: window.0 }.status(self.used(), t),
            Algorithm::SlidingCounter { limit, window } => {
                SlidingCounter { limit, window: window.0 }.status(self.counts(), t)
            }
            Algorithm::SlidingLog { limit, window } => {
                let rule = sliding_log::Rule { limit, window: window.0 };
                if let State::SlidingLog(log) = self {
                    return rule.status(log, t);
                }
                rule.status(&SlidingLog::default(), t)
            }
            Algorithm::TokenBucket { capacity, refill } => {
                let rule = token_bucket(capacity, refill);
                rule.status(self.view(rule, t), t)
            }
            Algorithm::LeakyBucket { queue, rate } => leaky_bucket(queue, rate).status(self.next(), t),
        }
    }

    /// Charges `cost` at `t` unconditionally. If `hold` gives a reservation's receipt and expiry, a token bucket holds
    /// the units until they are settled. Returns the mark that a refund of a leaky bucket charge must present.
    pub(crate) fn charge(
        &mut self,
        algorithm: &Algorithm,
        t: Stamp,
        cost: Cost,
        hold: Option<(Position, Stamp)>,
    ) -> Option<i128> {
        if cost == Cost::ZERO {
            return None;
        }
        match *algorithm {
            Algorithm::FixedWindow { limit, window } => {
                *self = FixedWindow { limit, window: window.0 }.charge(self.used(), t, cost.get()).into();
            }
            Algorithm::SlidingCounter { limit, window } => {
                *self = SlidingCounter { limit, window: window.0 }.charge(self.counts(), t, cost.get()).into();
            }
            Algorithm::SlidingLog { limit, window } => {
                sliding_log::Rule { limit, window: window.0 }.charge(self.log(), t, cost.get());
            }
            Algorithm::TokenBucket { capacity, refill } => {
                let rule = token_bucket(capacity, refill);
                let view = self.view(rule, t);
                let Some((id, expires)) = hold else {
                    let full_at = rule.0.charged(view.full_at(), t, cost.get());
                    self.set_bucket(full_at, view.live().len());
                    return None;
                };
                let mut bucket = HeldBucket { full_at: view.full_at(), holds: view.live().to_vec() };
                bucket.hold(Hold { id, cost, expires });
                *self = State::HeldBucket(Box::new(bucket));
            }
            Algorithm::LeakyBucket { queue, rate } => {
                let next = leaky_bucket(queue, rate).0.charged(self.next(), t, cost.get());
                *self = State::LeakyBucket { next };
                return Some(next);
            }
        }
        None
    }

    /// Evaluates one limit and charges it if granted: [`verdict`](State::verdict), [`charge`](State::charge) and
    /// [`status`](State::status) in one step. Returns `None` for a sliding log, and for a token bucket with
    /// reservations, whose states do not fit in a table slot.
    #[inline]
    pub(crate) fn check_and_charge(
        &self,
        algorithm: &Algorithm,
        t: Stamp,
        cost: Cost,
        max_delay: Option<Micros>,
    ) -> Option<SingleOutcome> {
        Some(match *algorithm {
            Algorithm::FixedWindow { limit, window } => {
                let rule = FixedWindow { limit, window: window.0 };
                let used = self.used();
                let verdict = rule.verdict(used, t, cost);
                let used = if verdict.allowed { rule.charge(used, t, cost.get()) } else { used };
                SingleOutcome { verdict, state: used.into(), mark: None, status: rule.status(used, t) }
            }
            Algorithm::SlidingCounter { limit, window } => {
                let rule = SlidingCounter { limit, window: window.0 };
                let counts = self.counts();
                let verdict = rule.verdict(counts, t, cost);
                let counts = if verdict.allowed { rule.charge(counts, t, cost.get()) } else { counts };
                SingleOutcome { verdict, state: counts.into(), mark: None, status: rule.status(counts, t) }
            }
            Algorithm::TokenBucket { capacity, refill } => {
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
            Algorithm::LeakyBucket { queue, rate } => {
                let rule = leaky_bucket(queue, rate);
                let next = self.next();
                let verdict = rule.verdict(next, t, cost, max_delay);
                let next = if verdict.allowed { rule.0.charged(next, t, cost.get()) } else { next };
                let mark = verdict.allowed.then_some(next);
                SingleOutcome { verdict, state: State::LeakyBucket { next }, mark, status: rule.status(next, t) }
            }
            Algorithm::SlidingLog { .. } => return None,
        })
    }

    pub(super) fn used(&self) -> WindowUsage {
        match *self {
            State::FixedWindow { window, used } => WindowUsage { window, used },
            _ => WindowUsage { window: 0, used: 0 },
        }
    }

    pub(super) fn counts(&self) -> Counts {
        match *self {
            State::SlidingCounter { window, prev, curr } => Counts { window, prev, curr },
            _ => Counts { window: 0, prev: 0, curr: 0 },
        }
    }

    pub(super) fn next(&self) -> i128 {
        match *self {
            State::LeakyBucket { next } => next,
            _ => 0,
        }
    }

    pub(super) fn log(&mut self) -> &mut SlidingLog {
        if !matches!(self, State::SlidingLog(_)) {
            *self = State::SlidingLog(Box::default());
        }
        match self {
            State::SlidingLog(log) => log,
            _ => unreachable!("the state was just set to a sliding log"),
        }
    }

    /// Returns the token bucket's view at `t`, with expired reservations counted as used.
    pub(super) fn view(&self, rule: TokenBucket, t: Stamp) -> BucketView<'_> {
        match self {
            State::TokenBucket { full_at } => BucketView::plain(*full_at),
            State::HeldBucket(bucket) => rule.at(bucket, t),
            _ => BucketView::plain(0),
        }
    }

    /// Sets a token bucket's `full_at` and keeps only the last `live` of its holds.
    pub(super) fn set_bucket(&mut self, full_at: i128, live: usize) {
        match self {
            State::HeldBucket(bucket) if live > 0 => {
                bucket.full_at = full_at;
                bucket.holds.drain(..bucket.holds.len() - live);
                // The memory budget counts only the remaining holds, so release the spare capacity.
                if bucket.holds.capacity() > 2 * live + 8 {
                    bucket.holds.shrink_to_fit();
                }
            }
            _ => *self = State::TokenBucket { full_at },
        }
    }
}

impl From<WindowUsage> for State {
    fn from(state: WindowUsage) -> State {
        State::FixedWindow { window: state.window, used: state.used }
    }
}

impl From<Counts> for State {
    fn from(state: Counts) -> State {
        State::SlidingCounter { window: state.window, prev: state.prev, curr: state.curr }
    }
}

/// Converts `state` from the algorithm `old` to `new`, which takes effect at `t`.
///
/// The state is first advanced to `t` under `old`. If the key has fully recovered by then, or the algorithm changes,
/// the result is an empty state. Otherwise each algorithm carries over the usage, so that a raised or lowered limit
/// takes effect immediately.
pub(super) fn migrate(old: &Algorithm, new: &Algorithm, state: State, t: Stamp) -> State {
    if old == new {
        return state;
    }
    if state.is_recovered(old, t) {
        return State::new(new);
    }
    match (old, new, state) {
        (
            &Algorithm::FixedWindow { limit, window },
            &Algorithm::FixedWindow { limit: new_limit, window: new_window },
            state,
        ) => {
            let (old, new) =
                (FixedWindow { limit, window: window.0 }, FixedWindow { limit: new_limit, window: new_window.0 });
            old.migrate(new, state.used(), t).into()
        }
        (
            &Algorithm::SlidingCounter { limit, window },
            &Algorithm::SlidingCounter { limit: new_limit, window: new_window },
            state,
        ) => {
            let (old, new) =
                (SlidingCounter { limit, window: window.0 }, SlidingCounter { limit: new_limit, window: new_window.0 });
            old.migrate(new, state.counts(), t).into()
        }
        (&Algorithm::SlidingLog { limit, window }, Algorithm::SlidingLog { .. }, State::SlidingLog(mut log)) => {
            sliding_log::Rule { limit, window: window.0 }.migrate(&mut log, t);
            State::SlidingLog(log)
        }
        (
            &Algorithm::TokenBucket { capacity, refill },
            &Algorithm::TokenBucket { capacity: new_capacity, refill: new_refill },
            mut state,
        ) => {
            let (old, new) = (token_bucket(capacity, refill), token_bucket(new_capacity, new_refill));
            let view = state.view(old, t);
            let (full_at, live) = (old.migrate(new, view, t), view.live().len());
            state.set_bucket(full_at, live);
            state
        }
        (
            &Algorithm::LeakyBucket { queue, rate },
            &Algorithm::LeakyBucket { queue: new_queue, rate: new_rate },
            State::LeakyBucket { next },
        ) => {
            let (old, new) = (leaky_bucket(queue, rate).0, leaky_bucket(new_queue, new_rate).0);
            State::LeakyBucket { next: old.same_moment(new, next) }
        }
        _ => State::new(new),
    }
}
