//! Reference models of the token bucket and the leaky bucket.

use num_bigint::BigInt;
use num_rational::BigRational;
use num_traits::Zero;

use crate::charge::Charge;
use crate::numbers::{Time, floor_at_zero, fraction, minus, rational};

fn min_level() -> BigRational {
    rational(-1_000_000_000_000_i64)
}

#[derive(Clone, Debug, PartialEq)]
pub struct TokenBucket {
    capacity: u64,
    units: u64,
    period: Time,
    now: Time,
    /// The current number of tokens, or `None` for a bucket that was never charged and is therefore full.
    level: Option<BigRational>,
    /// The open reservations, as (expiry, charge ID, units).
    held: Vec<(Time, u64, u64)>,
    taken: Taken,
}

/// The times of the last second at which a bucket was charged, with the units. A change of its numbers has `u64::MAX`.
#[derive(Clone, Debug, Default)]
struct Taken(Vec<(Time, u64)>);

/// Two buckets are equal if they decide alike, whatever their pasts.
impl PartialEq for Taken {
    fn eq(&self, _: &Taken) -> bool {
        true
    }
}

impl Taken {
    const SPAN: Time = 1_000_000;

    fn add(&mut self, now: Time, units: u64) {
        self.0.retain(|(at, _)| now - at < Taken::SPAN);
        self.0.push((now, units));
    }
}

impl TokenBucket {
    pub fn new(capacity: u64, units: u64, period: Time) -> Self {
        TokenBucket { capacity, units, period, now: 0, level: None, held: Vec::new(), taken: Taken::default() }
    }

    fn refill(&self, span: Time) -> BigRational {
        fraction(BigInt::from(span) * self.units, self.period)
    }

    /// Returns the level that the bucket refills to: its capacity minus the held units.
    fn max_level(&self) -> BigRational {
        rational(i128::from(self.capacity) - self.held.iter().map(|(_, _, units)| i128::from(*units)).sum::<i128>())
    }

    pub fn level(&self) -> BigRational {
        self.level.clone().unwrap_or_else(|| self.max_level())
    }

    fn fill_until(&mut self, t: Time) {
        if let Some(level) = &self.level {
            let (refill, max) = (self.refill(t - self.now), self.max_level());
            if refill >= -minus(level, max.to_integer()) {
                self.level = Some(max);
            } else if !refill.is_zero() {
                self.level = Some(level + refill);
            }
        }
        self.now = t;
    }

    pub fn pass(&mut self, t: Time) {
        self.held.sort();
        while let Some((expires, _, _)) = self.held.first().copied().filter(|(expires, _, _)| *expires <= t) {
            let level = self.level();
            self.level = Some(level);
            self.fill_until(expires);
            // An expired reservation counts as fully used: the level is unchanged, but the bucket can refill higher
            // again.
            let (_, _, units) = self.held.remove(0);
            self.taken.add(expires, units);
        }
        self.fill_until(t);
    }

    pub fn grants(&self, cost: u64, _: Option<Time>) -> bool {
        self.level() >= rational(cost)
    }

    pub fn limit(&self) -> BigInt {
        self.capacity.into()
    }

    pub fn remaining(&self) -> BigInt {
        floor_at_zero(&self.level())
    }

    pub fn is_new(&self) -> bool {
        self.held.is_empty() && self.level() == rational(self.capacity)
    }

    pub fn charge(&mut self, charge: &Charge) {
        let level = minus(&self.level(), charge.cost);
        self.level = Some(level);
        if let Some(expires) = charge.expires.filter(|_| charge.cost > 0) {
            self.held.push((expires, charge.id, charge.cost));
            // Process a reservation that expires immediately.
            self.pass(self.now);
        } else {
            self.taken.add(self.now, charge.cost);
        }
    }

    /// Returns whether `cost` would be granted if all open reservations were canceled.
    pub fn grants_without_holds(&self, cost: u64) -> bool {
        self.level() + rational(self.capacity) - self.max_level() >= rational(cost)
    }

    pub fn holds(&self, charge: &Charge) -> bool {
        self.held.iter().any(|held| held.1 == charge.id)
    }

    pub fn refund(&mut self, charge: &Charge) {
        if self.holds(charge) {
            return self.settle(charge, 0);
        }
        let back = rational(charge.cost) - self.refill(self.now - charge.at);
        // A bucket that was never charged has nothing to refund.
        if back > BigRational::zero() && self.level.is_some() {
            self.level = Some((self.level() + back).min(self.max_level()));
        }
    }

    /// Returns the units that were charged at later times than `charge`, or `u64::MAX` if no rollback may rely on that.
    pub fn taken_since(&self, charge: &Charge) -> u64 {
        if self.now - charge.at > Taken::SPAN {
            return u64::MAX;
        }
        self.taken.0.iter().filter(|(at, _)| *at > charge.at).map(|(_, units)| *units).fold(0, u64::saturating_add)
    }

    pub fn roll_back(&mut self, charge: &Charge, taken: u64) {
        let without_charge = (self.level() + rational(charge.cost)).min(self.max_level() - rational(taken));
        self.refund(charge);
        if without_charge > self.level() {
            self.level = Some(without_charge);
        }
    }

    pub fn settle(&mut self, charge: &Charge, actual: u64) {
        if !self.holds(charge) {
            return self.charge_debt(actual.saturating_sub(charge.cost));
        }
        let level = self.level();
        self.held.retain(|held| held.1 != charge.id);
        self.taken.add(self.now, actual);
        self.level = Some((level + rational(charge.cost) - rational(actual)).max(min_level()));
    }

    /// Charges `units` unconditionally. The level never falls below -10^12.
    pub fn charge_debt(&mut self, units: u64) {
        if units > 0 {
            self.taken.add(self.now, units);
            self.level = Some((self.level() - rational(units)).max(min_level()));
        }
    }

    pub fn give_back(&mut self, units: u64) {
        self.level = Some((self.level() + rational(units)).min(self.max_level()));
    }

    pub fn inherit(&mut self, old: TokenBucket) {
        let level = old.level();
        self.held = old.held;
        self.taken.add(old.now, u64::MAX);
        let parts = rational(self.period);
        let level = (level * &parts).floor() / parts;
        self.level = Some(level.min(self.max_level()));
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct LeakyBucket {
    queue: u64,
    units: u64,
    period: Time,
    now: Time,
    next: BigRational,
}

impl LeakyBucket {
    pub fn new(queue: u64, units: u64, period: Time) -> Self {
        LeakyBucket { queue, units, period, now: 0, next: BigRational::zero() }
    }

    pub fn pass(&mut self, t: Time) {
        self.now = t;
    }

    pub fn wait(&self) -> BigRational {
        minus(&self.next, self.now).max(BigRational::zero())
    }

    fn backlog(&self) -> BigRational {
        let wait = self.wait();
        fraction(wait.numer() * self.units, wait.denom() * self.period)
    }

    fn takes(&self, cost: u64) -> BigRational {
        fraction(BigInt::from(cost) * self.period, self.units)
    }

    pub fn grants(&self, cost: u64, max_delay: Option<Time>) -> bool {
        self.backlog() <= rational(self.limit() - cost) && max_delay.is_none_or(|max| self.wait() <= rational(max))
    }

    pub fn limit(&self) -> BigInt {
        BigInt::from(self.queue) + 1
    }

    pub fn remaining(&self) -> BigInt {
        floor_at_zero(&-minus(&self.backlog(), self.limit()))
    }

    pub fn is_new(&self) -> bool {
        self.wait().is_zero()
    }

    pub fn charge(&mut self, cost: u64) -> Option<BigRational> {
        if cost > 0 {
            self.next = self.next.clone().max(rational(self.now)) + self.takes(cost);
        }
        Some(self.next.clone())
    }

    pub fn refund(&mut self, charge: &Charge) {
        if charge.left_next.as_ref() == Some(&self.next) && self.next > rational(self.now) {
            self.next = rational(self.now).max(&self.next - self.takes(charge.cost));
        }
    }

    pub fn inherit(&mut self, old: &LeakyBucket) {
        let parts = rational(self.units);
        self.next = (&old.next * &parts).ceil() / parts;
    }
}
