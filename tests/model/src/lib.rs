//! The reference model of `docs/semantics.md`, and generators of random histories to test the implementation against
//! it.
//!
//! The model is as simple as possible: it uses exact rational numbers, has no optimizations, and shares only the policy
//! definition with the implementation. If the two disagree, one of them has a bug.
//!
//! A [`Limiter`] models one key under one rule. Advance it to the current time with `pass` before each query; time must
//! never go backward. The model computes no waits: to verify a reported wait, advance a copy of the key to that time.
//!
//! ```
//! use quorate_law::{Limiter, Rule};
//! let mut key = Limiter::new(Rule::FixedWindow { limit: 1, window: 60 });
//! key.pass(100);
//! assert!(key.grants(1, None));
//! key.charge(100, 0, 1, None);
//! assert!(!key.grants(1, None) && key.idle_until(120).grants(1, None));
//! ```

mod buckets;
mod windows;

use buckets::{LeakyBucket, TokenBucket};
use num_bigint::BigInt;
use num_rational::BigRational;
use num_traits::{Signed, Zero};
use quorate_core::Algorithm;
use windows::{FixedWindow, SlidingCounter, SlidingLog};

/// A timestamp or duration in microseconds.
pub type Time = i128;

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

/// The record of a charge, which the caller keeps in order to refund or settle it.
///
/// ```
/// use quorate_law::{Limiter, Rule};
/// let mut key = Limiter::new(Rule::SlidingLog { limit: 2, window: 60 });
/// let charge = key.charge(0, 0, 2, None);
/// assert_eq!(key.remaining(), 0.into());
/// key.refund(&charge);
/// assert!(key.is_new());
/// ```
#[derive(Clone, Debug)]
pub struct Charge {
    /// An ID that is unique among the charges of one key.
    pub id: u64,
    /// The time of the charge.
    pub at: Time,
    /// The number of units charged.
    pub cost: u64,
    /// The expiry time, if the charge is a reservation.
    pub expires: Option<Time>,
    /// For a leaky bucket, the time at which its queue drains right after this charge.
    pub left_next: Option<BigRational>,
}

/// The reference model of one key under one rule.
///
/// ```
/// use quorate_law::{Limiter, Rule};
/// assert!(Limiter::new(Rule::TokenBucket { capacity: 3, units: 1, period: 9 }).is_new());
/// ```
#[derive(Clone, Debug, PartialEq)]
#[allow(
    missing_docs,
    private_interfaces,
    reason = "each variant wraps the private state of the algorithm of that name"
)]
pub enum Limiter {
    FixedWindow(FixedWindow),
    SlidingLog(SlidingLog),
    SlidingCounter(SlidingCounter),
    TokenBucket(TokenBucket),
    LeakyBucket(LeakyBucket),
}

macro_rules! each {
    ($limiter:expr, $model:ident => $do:expr) => {
        match $limiter {
            Limiter::FixedWindow($model) => $do,
            Limiter::SlidingLog($model) => $do,
            Limiter::SlidingCounter($model) => $do,
            Limiter::TokenBucket($model) => $do,
            Limiter::LeakyBucket($model) => $do,
        }
    };
}

pub(crate) fn rational(n: impl Into<BigInt>) -> BigRational {
    BigRational::from_integer(n.into())
}

pub(crate) fn floor_at_zero(x: &BigRational) -> BigInt {
    let floor = x.floor().to_integer();
    if floor.is_negative() { BigInt::zero() } else { floor }
}

impl Limiter {
    /// Creates the model of a key that was never charged.
    pub fn new(rule: Rule) -> Limiter {
        match rule {
            Rule::FixedWindow { limit, window } => Limiter::FixedWindow(FixedWindow::new(limit, window)),
            Rule::SlidingLog { limit, window } => Limiter::SlidingLog(SlidingLog::new(limit, window)),
            Rule::SlidingCounter { limit, window } => Limiter::SlidingCounter(SlidingCounter::new(limit, window)),
            Rule::TokenBucket { capacity, units, period } => {
                Limiter::TokenBucket(TokenBucket::new(capacity, units, period))
            }
            Rule::LeakyBucket { queue, units, period } => Limiter::LeakyBucket(LeakyBucket::new(queue, units, period)),
        }
    }

    /// Advances the key's time to `t`.
    pub fn pass(&mut self, t: Time) {
        each!(self, model => model.pass(t));
    }

    /// Returns a copy of the key advanced to `t` with no requests in between.
    pub fn idle_until(&self, t: Time) -> Limiter {
        let mut later = self.clone();
        later.pass(t);
        later
    }

    /// Returns whether `cost` would be granted now. A leaky bucket also requires the delay to be at most `max_delay`.
    pub fn grants(&self, cost: u64, max_delay: Option<Time>) -> bool {
        if cost == 0 {
            return true;
        }
        match self {
            Limiter::LeakyBucket(model) => model.grants(cost, max_delay),
            other => each!(other, model => model.grants(cost, None)),
        }
    }

    /// Returns the maximum number of unit-cost requests that an idle key could be granted at once.
    pub fn limit(&self) -> BigInt {
        each!(self, model => model.limit())
    }

    /// Returns the number of unit-cost requests that would be granted now.
    pub fn remaining(&self) -> BigInt {
        each!(self, model => model.remaining())
    }

    /// Returns whether the key has fully recovered, so that it behaves as if it had never been charged.
    pub fn is_new(&self) -> bool {
        each!(self, model => model.is_new())
    }

    /// Returns the queueing delay of a request granted now, rounded up. `None` unless this is a leaky bucket.
    pub fn delay(&self, cost: u64) -> Option<BigInt> {
        match self {
            Limiter::LeakyBucket(model) => {
                Some(if cost == 0 { BigInt::zero() } else { model.wait().ceil().to_integer() })
            }
            _ => None,
        }
    }

    /// Charges `cost` unconditionally. With `expires`, the charge is a reservation.
    pub fn charge(&mut self, now: Time, id: u64, cost: u64, expires: Option<Time>) -> Charge {
        let mut charge = Charge { id, at: now, cost, expires, left_next: None };
        match self {
            Limiter::TokenBucket(model) => model.charge(&charge),
            Limiter::LeakyBucket(model) => charge.left_next = model.charge(cost),
            Limiter::FixedWindow(model) => model.charge(cost),
            Limiter::SlidingLog(model) => model.charge(cost),
            Limiter::SlidingCounter(model) => model.charge(cost),
        }
        charge
    }

    /// Returns whether `charge` is a token bucket reservation that is neither settled nor expired. Only a reset or a
    /// change of algorithm voids such a charge.
    pub fn holds(&self, charge: &Charge) -> bool {
        matches!(self, Limiter::TokenBucket(model) if model.holds(charge))
    }

    /// Refunds the part of a charge that the passage of time has not already restored.
    pub fn refund(&mut self, charge: &Charge) {
        match self {
            Limiter::FixedWindow(model) => model.refund(charge.at, charge.cost),
            Limiter::SlidingLog(model) => model.refund(charge.at, charge.cost),
            Limiter::SlidingCounter(model) => model.refund(charge.at, charge.cost),
            Limiter::TokenBucket(model) => model.refund(charge),
            Limiter::LeakyBucket(model) => model.refund(charge),
        }
    }

    /// Settles a reservation with its `actual` cost. If the charge is void (`is_void`), nothing is refunded, but an
    /// overrun is still charged.
    pub fn settle(&mut self, now: Time, charge: &Charge, actual: u64, is_void: bool) {
        if charge.expires.is_none_or(|expires| now >= expires) {
            return;
        }
        if is_void && actual <= charge.cost {
            return;
        }
        let (less, more) = (charge.cost.saturating_sub(actual), actual.saturating_sub(charge.cost));
        match self {
            Limiter::TokenBucket(model) if is_void => model.charge_debt(more),
            Limiter::TokenBucket(model) => model.settle(charge, actual),
            // A leaky bucket cannot be reserved, but the policy may have changed to one since the reservation.
            Limiter::LeakyBucket(_) => {}
            Limiter::FixedWindow(model) => {
                model.refund(charge.at, less);
                model.charge(more);
            }
            Limiter::SlidingLog(model) => {
                model.refund(charge.at, less);
                model.charge(more);
            }
            Limiter::SlidingCounter(model) => {
                model.refund(charge.at, less);
                model.charge(more);
            }
        }
    }

    /// Returns the key's model after its policy changes to `rule` at time `now`.
    pub fn change(self, now: Time, rule: Rule) -> Limiter {
        let mut new = Limiter::new(rule);
        new.pass(now);
        if self.is_new() {
            return new;
        }
        match (self, &mut new) {
            (Limiter::FixedWindow(old), Limiter::FixedWindow(new)) => new.inherit(&old),
            (Limiter::SlidingLog(old), Limiter::SlidingLog(new)) => new.inherit(old),
            (Limiter::SlidingCounter(old), Limiter::SlidingCounter(new)) => new.inherit(&old),
            (Limiter::TokenBucket(old), Limiter::TokenBucket(new)) => new.inherit(old),
            (Limiter::LeakyBucket(old), Limiter::LeakyBucket(new)) => new.inherit(&old),
            _ => {}
        }
        new
    }
}
