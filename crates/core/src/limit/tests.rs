//! Example-based tests of reservations: holding units, settlement, expiry and debt.

use super::composite::{LimitToCharge, decide};
use super::{EffectiveLimit, Reservation, State};
use crate::answer::{Decision, LimitAnswer};
use crate::command::Charge;
use crate::ids::{Index, PolicyId, Position};
use crate::policy::{AlgorithmDef, PolicyDef};
use crate::units::{Cost, Micros, Rate, Stamp};

const SECOND: i64 = 1_000_000;
const HOUR: i64 = 3_600 * SECOND;

struct Key {
    policy: PolicyDef,
    state: State,
    receipts: u64,
}

/// A reservation's receipt, stamp, expiry and cost.
type Reserved = (Position, Stamp, Stamp, Cost);

fn units(units: u64) -> Cost {
    Cost::new(units).unwrap()
}

impl Key {
    fn new(algorithm: AlgorithmDef) -> Key {
        Key { state: State::new(&algorithm), policy: PolicyDef::new("p", algorithm), receipts: 0 }
    }

    fn ask(&mut self, t: i64, cost: u64, hold: Option<(Position, Stamp)>) -> LimitAnswer {
        let asked = LimitToCharge {
            effective: EffectiveLimit::of(&self.policy, None),
            state: &mut self.state,
            cost: units(cost),
            ordinal: 0,
            is_skipped: false,
        };
        let (position, expires) = hold.unzip();
        let Decision { limits, .. } = decide(&mut [asked], Stamp(t), None, position.unwrap_or_default(), expires);
        limits[0].clone()
    }

    fn check(&mut self, t: i64, cost: u64) -> LimitAnswer {
        self.ask(t, cost, None)
    }

    fn reserve(&mut self, t: i64, cost: u64, ttl: i64) -> Reserved {
        self.receipts += 1;
        let (receipt, expires) = (Position { index: Index(self.receipts), place: 0 }, Stamp(t + ttl));
        assert!(self.ask(t, cost, Some((receipt, expires))).charged);
        (receipt, Stamp(t), expires, units(cost))
    }

    fn settle(&mut self, t: i64, (receipt, at, expires, cost): Reserved, actual: u64) -> bool {
        let reservation = Reservation { receipt, at, expires, cost };
        self.state.settle(&self.policy.algorithm, Stamp(t), reservation, units(actual), Position::default())
    }
}

fn bucket() -> Key {
    Key::new(AlgorithmDef::TokenBucket { capacity: 10, refill: Rate { units: 1, period: Micros(SECOND) } })
}

#[test]
fn bucket_refills_only_to_capacity_minus_held_units() {
    let mut key = bucket();
    key.reserve(0, 6, HOUR);
    assert_eq!(key.check(0, 0).remaining, 4);
    assert_eq!(key.check(1_000 * SECOND, 0).remaining, 4);
    // A cost that does not fit beside the held units must wait for the reservation to expire, and then for the refill.
    let answer = key.check(1_000 * SECOND, 5);
    assert_eq!((answer.allowed, answer.retry_after), (false, Some(Micros(HOUR - 1_000 * SECOND + SECOND))));
    assert_eq!(answer.reset_after, Micros(HOUR - 1_000 * SECOND + 6 * SECOND));
    assert!(!key.check(HOUR + SECOND - 1, 5).allowed);
    assert!(key.check(HOUR + SECOND, 5).allowed);
}

#[test]
fn settling_reservations_releases_their_memory() {
    let refill = Rate { units: 1, period: Micros(SECOND) };
    let mut key = Key::new(AlgorithmDef::TokenBucket { capacity: 1_000, refill });
    let reserved: Vec<Reserved> = (0..100).map(|_| key.reserve(0, 1, HOUR)).collect();
    for settled in &reserved[1..] {
        assert!(key.settle(0, *settled, 1));
    }
    let State::HeldBucket(bucket) = &key.state else { panic!("the bucket should still hold one reservation") };
    assert!(bucket.holds.len() == 1 && bucket.holds.capacity() <= 10, "{}", bucket.holds.capacity());
}

#[test]
fn settlement_releases_held_units_and_charges_the_actual_cost_at_settlement_time() {
    let mut key = bucket();
    let reserved = key.reserve(0, 6, HOUR);
    assert!(key.settle(100 * SECOND, reserved, 2));
    let answer = key.check(100 * SECOND, 0);
    assert_eq!((answer.remaining, answer.reset_after), (8, Micros(2 * SECOND)));
    assert!(matches!(key.state, State::TokenBucket { .. }), "a bucket without reservations reverts to the plain state");
    assert!(!key.settle(101 * SECOND, reserved, 2), "a second settlement changes nothing");
}

#[test]
fn expired_reservation_is_charged_in_full_at_its_expiry() {
    let mut key = bucket();
    let reserved = key.reserve(0, 6, 60 * SECOND);
    assert_eq!(key.check(60 * SECOND - 1, 0).remaining, 4);
    assert!(!key.settle(60 * SECOND, reserved, 0), "an expired reservation cannot be settled");
    assert_eq!(key.check(60 * SECOND, 0).remaining, 4);
    assert_eq!(key.check(63 * SECOND, 0).remaining, 7);
    assert!(key.state.is_recovered(&key.policy.algorithm, Stamp(66 * SECOND)));
    assert!(!key.state.is_recovered(&key.policy.algorithm, Stamp(66 * SECOND - 1)));
}

#[test]
fn refunding_a_reservation_settles_it_at_zero() {
    let mut key = bucket();
    let (receipt, at, _, cost) = key.reserve(0, 6, HOUR);
    let charge = Charge { policy: PolicyId(0), key: Default::default(), cost, mark: None };
    assert!(key.state.refund(&key.policy.algorithm, Stamp(SECOND), receipt, at, &charge));
    assert_eq!(key.check(SECOND, 0).remaining, 10);
}

#[test]
fn debt_is_charged_unconditionally_down_to_the_minimum_level() {
    let mut key = bucket();
    let (first, second) = (key.reserve(0, 1, HOUR), key.reserve(0, 1, HOUR));
    assert!(key.settle(0, first, 1_000_000_000_000));
    let answer = key.check(0, 1);
    // The level is 10 - 10^12 minus one held unit, and the requested unit is available once it has refilled to 1.
    assert_eq!((answer.allowed, answer.remaining), (false, 0));
    assert_eq!(answer.retry_after, Some(Micros((1_000_000_000_000 - 9 + 1) * SECOND)));
    assert!(key.settle(0, second, 1_000_000_000_000));
    assert_eq!(
        key.check(0, 1).retry_after,
        Some(Micros((1_000_000_000_000 + 1) * SECOND)),
        "the level stays at -10^12"
    );
}

#[test]
fn window_settlement_refunds_unused_units_and_charges_the_overrun() {
    let window = Micros(10 * SECOND);
    for algorithm in [
        AlgorithmDef::FixedWindow { limit: 10, window },
        AlgorithmDef::SlidingLog { limit: 10, window },
        AlgorithmDef::SlidingCounter { limit: 10, window },
    ] {
        let mut key = Key::new(algorithm.clone());
        let (less, more) = (key.reserve(0, 4, HOUR), key.reserve(0, 4, HOUR));
        assert!(key.settle(SECOND, less, 1));
        assert_eq!(key.check(SECOND, 0).remaining, 5, "{algorithm:?}");
        assert!(key.settle(2 * SECOND, more, 20));
        assert_eq!(key.check(2 * SECOND, 0).remaining, 0, "{algorithm:?}");
        assert!(!key.check(2 * SECOND, 1).allowed, "{algorithm:?}");
    }
}

#[test]
fn zero_cost_reservation_can_be_settled_with_a_cost() {
    let mut key = bucket();
    let reserved = key.reserve(0, 0, HOUR);
    assert_eq!(key.check(0, 0).reset_after, Micros(0), "a zero-cost reservation holds no units");
    assert!(key.settle(SECOND, reserved, 3));
    assert_eq!(key.check(SECOND, 0).remaining, 7);
}

#[test]
fn reservations_survive_a_policy_change() {
    let mut key = bucket();
    let reserved = key.reserve(0, 6, HOUR);
    let mut smaller = key.policy.clone();
    smaller.algorithm =
        AlgorithmDef::TokenBucket { capacity: 5, refill: Rate { units: 1, period: Micros(2 * SECOND) } };
    key.state = key.state.migrate(&key.policy.algorithm, &smaller.algorithm, Stamp(SECOND));
    key.policy = smaller;
    // Six units are held of a capacity of five, so the bucket's maximum level is negative until they are settled.
    let answer = key.check(SECOND, 1);
    assert_eq!((answer.allowed, answer.limit, answer.remaining), (false, 5, 0));
    assert!(key.settle(SECOND, reserved, 1));
    assert_eq!(key.check(SECOND, 0).remaining, 4);
}
