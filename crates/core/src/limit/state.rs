//! The state of one key under one policy, and the view that each algorithm has of it.

use super::fixed_window::WindowUsage;
use super::leaky_bucket::LeakyBucket;
use super::log::SlidingLog;
use super::metadata::StateWithMetadata;
use super::pace::Pace;
use super::permits::Permits;
use super::sliding_counter::Counts;
use super::token_bucket::{BucketView, HeldBucket, TokenBucket};
use crate::policy::AlgorithmDef;
use crate::units::{Rate, Stamp};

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
    /// The state of a fixed window that started at the key's first use.
    FirstUse {
        start: Stamp,
        /// Later than `start`, by at most the longest window.
        end: Stamp,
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
    WithMetadata(Box<StateWithMetadata>),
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
    pub(crate) fn new(algorithm: &AlgorithmDef) -> State {
        match algorithm {
            AlgorithmDef::FixedWindow { .. } | AlgorithmDef::CalendarWindow { .. } => {
                State::FixedWindow { window: 0, used: 0 }
            }
            AlgorithmDef::SlidingLog { .. } | AlgorithmDef::Concurrency { .. } => State::SlidingLog(Box::default()),
            AlgorithmDef::SlidingCounter { .. } => State::SlidingCounter { window: 0, prev: 0, curr: 0 },
            AlgorithmDef::TokenBucket { .. } | AlgorithmDef::FirstUseWindow { .. } => State::NEW,
            AlgorithmDef::LeakyBucket { .. } => State::LeakyBucket { next: 0 },
        }
    }

    /// Returns whether the state is too large for a table slot.
    #[inline]
    pub(crate) fn is_boxed(&self) -> bool {
        matches!(self, State::SlidingLog(_) | State::HeldBucket(_) | State::Permits(_) | State::WithMetadata(_))
    }

    /// Returns whether the state needs shard version 3 or later.
    pub(crate) fn needs_version_3(&self) -> bool {
        matches!(self, State::Calendar { .. } | State::FirstUse { .. } | State::Permits(_) | State::WithMetadata(_))
    }

    /// Returns whether this state could have been written by time `t`: it must not refer to a future window or log
    /// entry.
    pub(crate) fn is_possible(&self, algorithm: &AlgorithmDef, t: Stamp) -> bool {
        match (algorithm, self) {
            (AlgorithmDef::FixedWindow { window, .. }, State::FixedWindow { window: number, .. })
            | (
                AlgorithmDef::CalendarWindow { nominal_window: window, .. },
                State::FixedWindow { window: number, .. },
            )
            | (AlgorithmDef::SlidingCounter { window, .. }, State::SlidingCounter { window: number, .. }) => {
                *number <= t.0 / window.0
            }
            (AlgorithmDef::SlidingLog { .. } | AlgorithmDef::Concurrency { .. }, State::SlidingLog(log)) => {
                log.newest() <= t
            }
            (_, State::FirstUse { start, .. }) => *start <= t,
            (_, State::Permits(permits)) => permits.log().newest() <= t,
            (_, State::WithMetadata(annotated)) => {
                let is_fixed_window = || algorithm.is_first_use() || algorithm.next_reset(t).is_some();
                ((annotated.fraction.ppm == 0 && self.running().is_none()) || is_fixed_window())
                    && self.running().is_none_or(|it| {
                        it.not_before <= t && it.aside.as_ref().is_none_or(|aside| aside.is_possible(algorithm, t))
                    })
                    && self.own_period().is_none_or(|period| period.is_possible(t))
                    && annotated.aside.as_ref().is_none_or(|aside| aside.is_possible(algorithm, t))
                    && self.wallet().is_none_or(|wallet| wallet.is_possible(t))
                    && annotated.usage.is_possible(&annotated.algorithm(algorithm), t)
            }
            _ => true,
        }
    }

    /// Returns whether forfeits and policy changes alone could have led to this state by time `t`.
    pub(crate) fn is_possible_default(&self, algorithm: &AlgorithmDef, t: Stamp) -> bool {
        self.is_possible(algorithm, t)
            && !matches!(self, State::HeldBucket(_) | State::Permits(_) | State::WithMetadata(_))
    }

    /// Returns the number of unexpired reservations at `t`.
    pub(crate) fn holds(&self, t: Stamp) -> usize {
        match self.usage() {
            State::HeldBucket(bucket) => bucket.holds.live_at(t),
            _ => 0,
        }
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

    /// Calls `read` with the entries of a sliding log or of permits.
    #[inline]
    pub(super) fn read_log<T>(&self, read: impl FnOnce(&SlidingLog) -> T) -> T {
        match self {
            State::SlidingLog(log) => read(log),
            State::Permits(permits) => read(permits.log()),
            _ => read(&SlidingLog::default()),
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
                bucket.holds.keep_last(live);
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
