//! The model's description of an algorithm and its parameters.

use quorate_core::{AlgorithmDef, Override, Rate};

use crate::calendar::Calendar;
use crate::numbers::Time;
use crate::period::OwnPeriod;

/// An algorithm with its parameters. Rates are `units` per `period`.
///
/// ```
/// use quorate_law::{Limiter, Rule};
/// assert_eq!(Limiter::new(Rule::LeakyBucket { queue: 4, units: 1, period: 9 }).limit(), 5.into());
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the variants and fields mirror the fields of a policy")]
pub enum Rule {
    FixedWindow { limit: u64, window: Time },
    FirstUse { limit: u64, window: Time },
    SlidingLog { limit: u64, window: Time },
    SlidingCounter { limit: u64, window: Time },
    TokenBucket { capacity: u64, units: u64, period: Time },
    LeakyBucket { queue: u64, units: u64, period: Time },
    Calendar { limit: u64, calendar: Calendar, own: Option<OwnPeriod> },
    Concurrency { limit: u64, ttl: Time },
}

impl From<&AlgorithmDef> for Rule {
    /// Converts a policy's algorithm. This definition is all that the model takes from the implementation.
    fn from(algorithm: &AlgorithmDef) -> Rule {
        match *algorithm {
            AlgorithmDef::FixedWindow { limit, window } => Rule::FixedWindow { limit, window: window.0.into() },
            AlgorithmDef::FirstUseWindow { limit, window } => Rule::FirstUse { limit, window: window.0.into() },
            AlgorithmDef::SlidingLog { limit, window } => Rule::SlidingLog { limit, window: window.0.into() },
            AlgorithmDef::SlidingCounter { limit, window } => Rule::SlidingCounter { limit, window: window.0.into() },
            AlgorithmDef::TokenBucket { capacity, refill } => {
                Rule::TokenBucket { capacity, units: refill.units, period: refill.period.0.into() }
            }
            AlgorithmDef::LeakyBucket { queue, rate } => {
                Rule::LeakyBucket { queue, units: rate.units, period: rate.period.0.into() }
            }
            AlgorithmDef::CalendarWindow { limit, ref calendar, .. } => {
                Rule::Calendar { limit, calendar: calendar.into(), own: None }
            }
            AlgorithmDef::Concurrency { limit, ttl } => Rule::Concurrency { limit, ttl: ttl.0.into() },
            ref other => panic!("the model does not know the algorithm {other:?}"),
        }
    }
}

impl Rule {
    /// Returns this rule with the numbers that `value` sets. A `window` replaces a calendar.
    pub fn overridden(self, value: &Override) -> Rule {
        let limit_or = |limit| value.limit.unwrap_or(limit);
        let window_or = |window| value.window.map_or(window, |window| Time::from(window.0));
        let rate_or = |rate: Option<Rate>, own| rate.map_or(own, |rate| (rate.units, Time::from(rate.period.0)));
        match self {
            Rule::FixedWindow { limit, window } => {
                Rule::FixedWindow { limit: limit_or(limit), window: window_or(window) }
            }
            Rule::FirstUse { limit, window } => Rule::FirstUse { limit: limit_or(limit), window: window_or(window) },
            Rule::SlidingLog { limit, window } => {
                Rule::SlidingLog { limit: limit_or(limit), window: window_or(window) }
            }
            Rule::SlidingCounter { limit, window } => {
                Rule::SlidingCounter { limit: limit_or(limit), window: window_or(window) }
            }
            Rule::TokenBucket { capacity, units, period } => {
                let (units, period) = rate_or(value.refill, (units, period));
                Rule::TokenBucket { capacity: value.capacity.unwrap_or(capacity), units, period }
            }
            Rule::LeakyBucket { queue, units, period } => {
                let (units, period) = rate_or(value.rate, (units, period));
                Rule::LeakyBucket { queue: value.queue.unwrap_or(queue), units, period }
            }
            Rule::Calendar { limit, calendar, own } => match value.window {
                Some(window) => Rule::FixedWindow { limit: limit_or(limit), window: window.0.into() },
                None => Rule::Calendar {
                    limit: limit_or(limit),
                    calendar: calendar.anchored(value.anchor),
                    own: own.filter(|_| value.anchor.is_none()),
                },
            },
            Rule::Concurrency { limit, ttl } => Rule::Concurrency { limit: limit_or(limit), ttl },
        }
    }

    /// Returns the capacity, if this is a token bucket.
    pub(crate) fn capacity(&self) -> Option<u64> {
        if let Rule::TokenBucket { capacity, .. } = self { Some(*capacity) } else { None }
    }

    /// Returns whether both rules are token buckets, of which this one has the lower rate.
    pub(crate) fn refills_slower_than(&self, other: &Rule) -> bool {
        match (*self, *other) {
            (Rule::TokenBucket { units: a, period: b, .. }, Rule::TokenBucket { units: c, period: d, .. }) => {
                Time::from(a) * d < Time::from(c) * b
            }
            _ => false,
        }
    }

    /// Returns the limit, the capacity or the queue.
    pub(crate) fn units(&self) -> u64 {
        match *self {
            Rule::FixedWindow { limit, .. }
            | Rule::FirstUse { limit, .. }
            | Rule::SlidingLog { limit, .. }
            | Rule::SlidingCounter { limit, .. }
            | Rule::Calendar { limit, .. }
            | Rule::Concurrency { limit, .. } => limit,
            Rule::TokenBucket { capacity, .. } => capacity,
            Rule::LeakyBucket { queue, .. } => queue,
        }
    }

    /// Returns the units that the rule restores, and the time that takes. A calendar has its longest window.
    pub(crate) fn rate(&self) -> (Time, Time) {
        match *self {
            Rule::FixedWindow { limit, window }
            | Rule::FirstUse { limit, window }
            | Rule::SlidingLog { limit, window }
            | Rule::SlidingCounter { limit, window }
            | Rule::Concurrency { limit, ttl: window } => (limit.into(), window),
            Rule::Calendar { limit, calendar, .. } => (limit.into(), calendar.period.nominal_window().0.into()),
            Rule::TokenBucket { units, period, .. } | Rule::LeakyBucket { units, period, .. } => (units.into(), period),
        }
    }

    /// Returns whether a key recovers more slowly under this rule than under `other`.
    pub fn recovers_slower_than(&self, other: &Rule) -> bool {
        let time = |rule: &Rule| match (rule.capacity(), rule.rate()) {
            (Some(capacity), (units, period)) => (Time::from(capacity) * period + units - 1) / units,
            (None, (_, window)) => window,
        };
        self.refills_slower_than(other) || time(self).min(i64::MAX.into()) > time(other)
    }

    /// Returns whether both rules have the same algorithm. Calendar and first-use windows are fixed windows.
    pub fn has_algorithm_of(&self, other: &Rule) -> bool {
        let is_fixed =
            |rule: &Rule| matches!(rule, Rule::FixedWindow { .. } | Rule::Calendar { .. } | Rule::FirstUse { .. });
        std::mem::discriminant(self) == std::mem::discriminant(other) || (is_fixed(self) && is_fixed(other))
    }

    /// Returns whether charges made under this rule stay refundable under `other`: the algorithm and its window or rate
    /// are equal.
    pub fn preserves_charges_under(&self, other: &Rule) -> bool {
        match (self, other) {
            (Rule::FixedWindow { window: a, .. }, Rule::FixedWindow { window: b, .. })
            | (Rule::FirstUse { window: a, .. }, Rule::FirstUse { window: b, .. })
            | (Rule::Concurrency { ttl: a, .. }, Rule::Concurrency { ttl: b, .. })
            | (Rule::SlidingLog { window: a, .. }, Rule::SlidingLog { window: b, .. })
            | (Rule::SlidingCounter { window: a, .. }, Rule::SlidingCounter { window: b, .. }) => a == b,
            (Rule::TokenBucket { units: a, period: b, .. }, Rule::TokenBucket { units: c, period: d, .. })
            | (Rule::LeakyBucket { units: a, period: b, .. }, Rule::LeakyBucket { units: c, period: d, .. }) => {
                (a, b) == (c, d)
            }
            (Rule::Calendar { calendar: a, .. }, Rule::Calendar { calendar: b, .. }) => a == b,
            _ => false,
        }
    }
}
