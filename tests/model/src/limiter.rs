//! The usage of one key, which dispatches each operation to the key's algorithm.

use num_bigint::BigInt;
use num_traits::Zero;

use crate::buckets::{LeakyBucket, TokenBucket};
use crate::charge::Charge;
use crate::numbers::Time;
use crate::permits::Concurrency;
use crate::rule::Rule;
use crate::windows::{FixedWindow, SlidingCounter, SlidingLog, Windows};

/// The reference model of one key under one rule.
///
/// ```
/// use quorate_law::{Limiter, Rule};
/// assert!(Limiter::new(Rule::TokenBucket { capacity: 3, units: 1, period: 9 }).is_new());
/// ```
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs, private_interfaces, reason = "each variant wraps one algorithm's private state")]
pub enum Limiter {
    FixedWindow(FixedWindow),
    SlidingLog(SlidingLog),
    SlidingCounter(SlidingCounter),
    TokenBucket(TokenBucket),
    LeakyBucket(LeakyBucket),
    Concurrency(Concurrency),
}

macro_rules! each {
    ($limiter:expr, $model:ident => $do:expr) => {
        match $limiter {
            Limiter::FixedWindow($model) => $do,
            Limiter::SlidingLog($model) => $do,
            Limiter::SlidingCounter($model) => $do,
            Limiter::TokenBucket($model) => $do,
            Limiter::LeakyBucket($model) => $do,
            Limiter::Concurrency($model) => $do,
        }
    };
}

impl Limiter {
    /// Creates the model of a key that was never charged.
    pub fn new(rule: Rule) -> Limiter {
        match rule {
            Rule::FixedWindow { limit, window } => {
                Limiter::FixedWindow(FixedWindow::new(limit, Windows::Aligned(window)))
            }
            Rule::FirstUse { limit, window } => {
                Limiter::FixedWindow(FixedWindow::new(limit, Windows::FirstUse(window)))
            }
            Rule::Calendar { limit, calendar, own } => {
                Limiter::FixedWindow(FixedWindow::new(limit, Windows::Calendar(calendar, own)))
            }
            Rule::Concurrency { limit, ttl } => Limiter::Concurrency(Concurrency::new(limit, ttl)),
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

    /// Returns the end of a fixed window, and the units used in it.
    pub fn window_total(&self) -> Option<(Time, u128)> {
        if let Limiter::FixedWindow(window) = self { Some(window.total()) } else { None }
    }

    /// Returns the units that count in a window or a log, rounded up.
    pub(crate) fn used(&self) -> Option<BigInt> {
        let free = match self {
            Limiter::FixedWindow(model) => model.free(),
            Limiter::SlidingLog(model) => model.free(),
            Limiter::SlidingCounter(model) => model.free(),
            _ => return None,
        };
        Some(self.limit() - free.floor().to_integer())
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
        let mut charge = Charge { id, at: now, cost, expires, left_next: None, epoch: 0 };
        match self {
            Limiter::TokenBucket(model) => model.charge(&charge),
            Limiter::LeakyBucket(model) => charge.left_next = model.charge(cost),
            Limiter::FixedWindow(model) => model.charge(cost),
            Limiter::SlidingLog(model) => model.charge(cost),
            Limiter::SlidingCounter(model) => model.charge(cost),
            Limiter::Concurrency(model) => model.charge(Some(id), cost),
        }
        charge
    }

    /// Charges a forfeit: the smaller of `escrow` and the free allowance, rounded up. Returns the units charged. Leaky
    /// buckets and concurrency limits have no escrow.
    pub fn forfeit(&mut self, now: Time, escrow: u64) -> u64 {
        let free = match self {
            Limiter::FixedWindow(model) => model.free(),
            Limiter::SlidingLog(model) => model.free(),
            Limiter::SlidingCounter(model) => model.free(),
            Limiter::TokenBucket(model) => model.level(),
            Limiter::LeakyBucket(_) | Limiter::Concurrency(_) => return 0,
        };
        let units = u64::try_from(free.ceil().to_integer().min(escrow.into())).unwrap_or(0);
        if units > 0 {
            self.charge(now, 0, units, None);
        }
        units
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
            Limiter::Concurrency(model) => model.release(charge.id, charge.cost),
        }
    }

    /// Moves the permit of `charge` to the current time. Returns whether there is such a permit that still counts.
    pub fn renew(&mut self, charge: &Charge) -> bool {
        match self {
            Limiter::Concurrency(model) => model.renew(charge.id),
            _ => false,
        }
    }

    /// Records `units` of usage, or gives them back if they are negative. Returns `false` if that is refused.
    pub fn adjust(&mut self, units: i64) -> bool {
        let (gives_back, units) = (units < 0, units.unsigned_abs());
        match self {
            Limiter::FixedWindow(model) if gives_back => model.give_back(units),
            Limiter::FixedWindow(model) => model.charge(units),
            Limiter::SlidingCounter(model) if gives_back => model.give_back(units),
            Limiter::SlidingCounter(model) => model.charge(units),
            Limiter::SlidingLog(model) if gives_back => model.give_back(units),
            Limiter::SlidingLog(model) if model.can_add(units) => model.charge(units),
            Limiter::TokenBucket(model) if gives_back => model.give_back(units),
            Limiter::TokenBucket(model) => model.charge_debt(units),
            Limiter::SlidingLog(_) | Limiter::LeakyBucket(_) | Limiter::Concurrency(_) => return false,
        }
        true
    }

    /// Replaces the limit of a window algorithm, and keeps its usage as it is.
    pub(crate) fn set_limit(&mut self, limit: u64) {
        match self {
            Limiter::FixedWindow(model) => model.limit = limit,
            Limiter::SlidingLog(model) => model.limit = limit,
            Limiter::SlidingCounter(model) => model.limit = limit,
            _ => panic!("only a window algorithm takes a caller's limit"),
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
            Limiter::Concurrency(model) => {
                model.release(charge.id, less);
                model.charge(None, more);
            }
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
            (Limiter::Concurrency(old), Limiter::Concurrency(new)) => new.inherit(old),
            _ => {}
        }
        new
    }
}
