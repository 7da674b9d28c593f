//! The rate limiting algorithms with their parameters. The module `limit` evaluates them.

use std::sync::Arc;

use super::{Anchor, Calendar, Override, OwnPeriod};
use crate::units::{Micros, Rate, Stamp};

/// A rate limiting algorithm with its parameters. `docs/semantics.md` defines each one.
///
/// ```
/// use quorate_core::{AlgorithmDef, Micros, Rate};
/// let bucket = AlgorithmDef::TokenBucket { capacity: 200, refill: Rate { units: 100, period: Micros(60_000_000) } };
/// assert_eq!((bucket.name(), bucket.size()), ("token_bucket", 200));
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum AlgorithmDef {
    /// Grants at most `limit` units in each window. Windows are aligned to the Unix epoch.
    FixedWindow {
        /// The units per window: 0 to 10^12.
        limit: u64,
        /// The window length: 1 ms to 366 days.
        window: Micros,
    },
    /// A fixed window that follows a calendar. [`calendar_window`](Self::calendar_window) creates it.
    CalendarWindow {
        /// The units per window: 0 to 10^12.
        limit: u64,
        /// The windows.
        calendar: Calendar,
        /// The window that a client without calendars sees. It affects no decision.
        nominal_window: Micros,
    },
    /// A fixed window that starts with a key's first charge, like a counter with an expiry.
    FirstUseWindow {
        /// The units per window: 0 to 10^12.
        limit: u64,
        /// The window length: 1 ms to 366 days.
        window: Micros,
    },
    /// Grants at most `limit` units in any interval of length `window`, exactly.
    SlidingLog {
        /// The units per window: 0 to 100,000.
        limit: u64,
        /// The window length: 1 ms to 366 days.
        window: Micros,
    },
    /// Grants approximately at most `limit` units in any interval of length `window`, estimated from two counters.
    SlidingCounter {
        /// The units per window: 0 to 10^12.
        limit: u64,
        /// The window length: 1 ms to 366 days.
        window: Micros,
    },
    /// Grants from a bucket of `capacity` tokens that refills at a steady rate.
    TokenBucket {
        /// The size of the bucket, which is the largest burst.
        capacity: u64,
        /// The rate at which tokens are added.
        refill: Rate,
    },
    /// Queues requests and serves them at a steady rate, by assigning each a delay.
    LeakyBucket {
        /// The number of units that may wait, in addition to the one being served.
        queue: u64,
        /// The rate at which the queue drains.
        rate: Rate,
    },
    /// Lends at most `limit` permits at a time.
    Concurrency {
        /// The number of permits: 0 to 100,000.
        limit: u64,
        /// The time after which a permit that is neither renewed nor released expires: 1 ms to 366 days.
        ttl: Micros,
    },
}

impl AlgorithmDef {
    /// Creates a fixed window that grants `limit` units in each window of `calendar`.
    pub fn calendar_window(limit: u64, calendar: Calendar) -> Self {
        Self::CalendarWindow { limit, nominal_window: calendar.period().nominal_window(), calendar }
    }

    /// Returns the algorithm's name as written in a policy file.
    pub fn name(&self) -> &'static str {
        match self {
            Self::FixedWindow { .. } | Self::CalendarWindow { .. } | Self::FirstUseWindow { .. } => "fixed_window",
            Self::SlidingLog { .. } => "sliding_log",
            Self::SlidingCounter { .. } => "sliding_counter",
            Self::TokenBucket { .. } => "token_bucket",
            Self::LeakyBucket { .. } => "leaky_bucket",
            Self::Concurrency { .. } => "concurrency",
        }
    }

    /// Returns the algorithm's `limit`, `capacity` or `queue`, with that name.
    pub fn units(&self) -> (&'static str, u64) {
        match *self {
            Self::FixedWindow { limit, .. }
            | Self::CalendarWindow { limit, .. }
            | Self::FirstUseWindow { limit, .. }
            | Self::SlidingLog { limit, .. }
            | Self::SlidingCounter { limit, .. }
            | Self::Concurrency { limit, .. } => ("limit", limit),
            Self::TokenBucket { capacity, .. } => ("capacity", capacity),
            Self::LeakyBucket { queue, .. } => ("queue", queue),
        }
    }

    /// Returns the algorithm with another `limit`, `capacity` or `queue`.
    #[must_use]
    pub fn with_units(mut self, units: u64) -> Self {
        let (Self::FixedWindow { limit: own, .. }
        | Self::CalendarWindow { limit: own, .. }
        | Self::FirstUseWindow { limit: own, .. }
        | Self::SlidingLog { limit: own, .. }
        | Self::SlidingCounter { limit: own, .. }
        | Self::Concurrency { limit: own, .. }
        | Self::TokenBucket { capacity: own, .. }
        | Self::LeakyBucket { queue: own, .. }) = &mut self;
        *own = units;
        self
    }

    /// Returns the most units that an unused key is granted at once.
    pub fn size(&self) -> u64 {
        self.units().1.saturating_add(matches!(self, Self::LeakyBucket { .. }).into())
    }

    /// Returns the length of a window, the nominal length of a calendar's, or a permit's time to live. A bucket has
    /// none.
    pub fn window(&self) -> Option<Micros> {
        match *self {
            Self::FixedWindow { window, .. }
            | Self::CalendarWindow { nominal_window: window, .. }
            | Self::FirstUseWindow { window, .. }
            | Self::SlidingLog { window, .. }
            | Self::SlidingCounter { window, .. }
            | Self::Concurrency { ttl: window, .. } => Some(window),
            Self::TokenBucket { .. } | Self::LeakyBucket { .. } => None,
        }
    }

    /// Returns the rate at which a bucket refills or drains.
    pub fn rate(&self) -> Option<Rate> {
        match *self {
            Self::TokenBucket { refill: rate, .. } | Self::LeakyBucket { rate, .. } => Some(rate),
            _ => None,
        }
    }

    /// Returns the calendar of a [`CalendarWindow`](Self::CalendarWindow).
    pub fn calendar(&self) -> Option<&Calendar> {
        if let Self::CalendarWindow { calendar, .. } = self { Some(calendar) } else { None }
    }

    /// Returns whether windows start at a key's first use.
    pub fn is_first_use(&self) -> bool {
        matches!(self, Self::FirstUseWindow { .. })
    }

    /// Returns a [`FirstUseWindow`](Self::FirstUseWindow) with another length, and any other algorithm unchanged.
    pub(crate) fn with_first_use_window(self, window: Micros) -> Self {
        if let Self::FirstUseWindow { limit, .. } = self { Self::FirstUseWindow { limit, window } } else { self }
    }

    /// Returns whether grants are permits.
    pub fn is_concurrency(&self) -> bool {
        matches!(self, Self::Concurrency { .. })
    }

    /// Returns the time until an exhausted limit is fully restored, rounded up: the [`window`](Self::window), or the
    /// time for a bucket to fill or drain.
    pub fn recovery_time(&self) -> Micros {
        let Some(Rate { units, period }) = self.rate() else { return self.window().unwrap_or_default() };
        let work = u128::from(self.size()) * u128::from(period.0.unsigned_abs());
        Micros(i64::try_from(work.div_ceil(units.max(1).into())).unwrap_or(i64::MAX))
    }

    /// Returns whether the limit takes a day or more to recover. Middleware counts the repeats of an order only against other limits.
    ///
    /// ```
    /// use quorate_core::{AlgorithmDef, Micros};
    /// let is_quota = |hours: i64| AlgorithmDef::FixedWindow { limit: 5, window: Micros(hours * 3_600_000_000) }.is_quota();
    /// assert_eq!([23, 24].map(is_quota), [false, true]);
    /// ```
    pub fn is_quota(&self) -> bool {
        const DAY: Micros = Micros(86_400_000_000);
        !self.is_concurrency() && self.recovery_time() >= DAY
    }

    /// Returns the end of the fixed window that contains `t`, or `None` for another algorithm or if each key has its own.
    pub fn next_reset(&self, t: Stamp) -> Option<Stamp> {
        match self {
            Self::CalendarWindow { calendar, .. } => Some(calendar.next_reset(t)),
            Self::FixedWindow { window, .. } => {
                Some(Stamp(t.0.checked_add(window.0 - t.0.checked_rem_euclid(window.0)?)?))
            }
            _ => None,
        }
    }

    /// Returns the algorithm with its calendar anchored, if there is both a calendar and an `anchor`.
    #[must_use]
    pub fn anchored(self, anchor: Option<Anchor>) -> Self {
        match (self, anchor) {
            (Self::CalendarWindow { limit, calendar, nominal_window }, Some(anchor)) => {
                Self::CalendarWindow { limit, calendar: calendar.anchored(anchor), nominal_window }
            }
            (algorithm, _) => algorithm,
        }
    }

    /// Returns the algorithm with a key's own period, if there is both a calendar and a `period`.
    pub(crate) fn with_own_period(self, period: Option<&Arc<OwnPeriod>>) -> Self {
        match (self, period) {
            (Self::CalendarWindow { limit, calendar, nominal_window }, Some(period)) => {
                Self::CalendarWindow { limit, calendar: calendar.with_own_period(Arc::clone(period)), nominal_window }
            }
            (algorithm, _) => algorithm,
        }
    }

    /// Returns whether a key with these numbers recovers more slowly than one with `other`: it has a longer window, a slower
    /// rate, or a bucket that takes longer to fill.
    pub(crate) fn recovers_slower_than(&self, other: &AlgorithmDef) -> bool {
        let has_slower_rate = self.rate().zip(other.rate()).is_some_and(|(own, other)| own.is_slower_than(other));
        has_slower_rate || self.recovery_time() > other.recovery_time()
    }

    /// Returns the start and the end of the window that [`next_reset`](Self::next_reset) ends.
    pub fn window_at(&self, t: Stamp) -> Option<(Stamp, Stamp)> {
        match self {
            Self::CalendarWindow { calendar, .. } => Some(calendar.window_at(t)),
            _ => self.next_reset(t).zip(self.window()).map(|(end, window)| (Stamp(end.0 - window.0), end)),
        }
    }

    /// Returns whether decisions report the units that are used, as they do under the three windows.
    pub fn reports_used(&self) -> bool {
        self.rate().is_none() && !self.is_concurrency()
    }

    /// Returns the algorithm with the numbers of an override. Its window replaces a calendar.
    #[must_use]
    pub fn overridden(&self, value: &Override) -> Self {
        let mut algorithm = match (self, value.window) {
            (&Self::CalendarWindow { limit, .. }, Some(window)) => Self::FixedWindow { limit, window },
            _ => self.clone().anchored(value.anchor),
        };
        match &mut algorithm {
            Self::FixedWindow { limit, window }
            | Self::CalendarWindow { limit, nominal_window: window, .. }
            | Self::FirstUseWindow { limit, window }
            | Self::SlidingLog { limit, window }
            | Self::SlidingCounter { limit, window }
            | Self::Concurrency { limit, ttl: window } => {
                (*limit, *window) = (value.limit.unwrap_or(*limit), value.window.unwrap_or(*window));
            }
            Self::TokenBucket { capacity, refill } => {
                (*capacity, *refill) = (value.capacity.unwrap_or(*capacity), value.refill.unwrap_or(*refill));
            }
            Self::LeakyBucket { queue, rate } => {
                (*queue, *rate) = (value.queue.unwrap_or(*queue), value.rate.unwrap_or(*rate));
            }
        }
        algorithm
    }
}
