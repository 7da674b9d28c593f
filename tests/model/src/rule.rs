//! The model's description of an algorithm and its parameters.

use quorate_core::Algorithm;

use crate::numbers::Time;

/// An algorithm with its parameters. Rates are `units` per `period`.
///
/// ```
/// use quorate_law::{Limiter, Rule};
/// assert_eq!(Limiter::new(Rule::LeakyBucket { queue: 4, units: 1, period: 9 }).limit(), 5.into());
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the variants and fields mirror quorate_core::Algorithm")]
pub enum Rule {
    FixedWindow { limit: u64, window: Time },
    SlidingLog { limit: u64, window: Time },
    SlidingCounter { limit: u64, window: Time },
    TokenBucket { capacity: u64, units: u64, period: Time },
    LeakyBucket { queue: u64, units: u64, period: Time },
}

impl From<&Algorithm> for Rule {
    /// Converts a policy's algorithm. This definition is all that the model takes from the implementation.
    fn from(algorithm: &Algorithm) -> Rule {
        match *algorithm {
            Algorithm::FixedWindow { limit, window } => Rule::FixedWindow { limit, window: window.0.into() },
            Algorithm::SlidingLog { limit, window } => Rule::SlidingLog { limit, window: window.0.into() },
            Algorithm::SlidingCounter { limit, window } => Rule::SlidingCounter { limit, window: window.0.into() },
            Algorithm::TokenBucket { capacity, refill } => {
                Rule::TokenBucket { capacity, units: refill.units, period: refill.period.0.into() }
            }
            Algorithm::LeakyBucket { queue, rate } => {
                Rule::LeakyBucket { queue, units: rate.units, period: rate.period.0.into() }
            }
        }
    }
}

impl Rule {
    /// Returns whether charges made under this rule stay refundable under `other`: the algorithm and its window or rate
    /// are equal.
    pub fn preserves_charges_under(&self, other: &Rule) -> bool {
        match (self, other) {
            (Rule::FixedWindow { window: a, .. }, Rule::FixedWindow { window: b, .. })
            | (Rule::SlidingLog { window: a, .. }, Rule::SlidingLog { window: b, .. })
            | (Rule::SlidingCounter { window: a, .. }, Rule::SlidingCounter { window: b, .. }) => a == b,
            (Rule::TokenBucket { units: a, period: b, .. }, Rule::TokenBucket { units: c, period: d, .. })
            | (Rule::LeakyBucket { units: a, period: b, .. }, Rule::LeakyBucket { units: c, period: d, .. }) => {
                (a, b) == (c, d)
            }
            _ => false,
        }
    }
}
