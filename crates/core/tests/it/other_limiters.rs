//! Regression tests for bugs reported in other rate limiters, each run against a whole shard.
//!
//! A comment in each test names the project and, if there is one, the number of its bug report.

use quorate_core::{
    AlgorithmDef, Answer, Charge, Check, Cost, Decision, Fingerprint, HashRange, Index, Limit, LimitAnswer, Micros,
    PolicyDef, PolicyDefs, PolicyId, PolicyVersion, Rate, Receipt, RingSecret, Shard, ShardCommand, ShardId, Stamp,
    TableSecret, Term,
};
use quorate_law::log_generator::install;

const SECOND: i64 = 1_000_000;
const START: i64 = 1_790_000_000 * SECOND;

/// A test fixture: one shard whose policies are addressed by ID and whose keys by text.
struct Fixture {
    shard: Shard,
    policies: Vec<PolicyDef>,
    index: u64,
}

fn fingerprint(policy: u32, key: &str) -> Fingerprint {
    Fingerprint::new(&RingSecret([1; 16]), &TableSecret([2; 16]), PolicyId(policy), key.as_bytes())
}

fn per_second(units: u64) -> Rate {
    Rate { units, period: Micros(SECOND) }
}

impl Fixture {
    fn new(algorithms: &[AlgorithmDef]) -> Fixture {
        let mut fixture = Fixture { shard: Shard::new(ShardId(1), HashRange::WHOLE), policies: Vec::new(), index: 0 };
        for algorithm in algorithms {
            let id = fixture.policies.len() as u32 + 1;
            let mut policy = PolicyDef::new(format!("p{id}"), algorithm.clone());
            policy.id = PolicyId(id);
            assert_eq!(policy.validate(), Ok(()));
            fixture.policies.push(policy);
        }
        fixture.install(START);
        fixture
    }

    fn apply(&mut self, at: i64, command: ShardCommand) -> (Receipt, Answer) {
        self.index += 1;
        let place = self.shard.apply_command(Term(1), Index(self.index), Stamp(at), &command);
        (place.receipt, place.answer)
    }

    fn install(&mut self, at: i64) {
        let version = PolicyVersion(self.shard.policy_defs().version().0 + 1);
        assert_eq!(self.apply(at, install(&PolicyDefs::new(version, self.policies.clone()))).1, Answer::Done);
    }

    fn change(&mut self, at: i64, policy: u32, algorithm: AlgorithmDef) {
        self.policies[policy as usize - 1].algorithm = algorithm;
        self.install(at);
    }

    fn check_all(&mut self, at: i64, limits: &[(u32, &str, u64)]) -> (Receipt, Decision) {
        let limit = |&(policy, key, cost)| Limit {
            policy: PolicyId(policy),
            key: fingerprint(policy, key),
            cost: Cost::new(cost).unwrap(),
        };
        let check = Check { limits: limits.iter().map(limit).collect(), ..Check::default() };
        match self.apply(at, ShardCommand::Check(check)) {
            (receipt, Answer::Decision(decision)) => (receipt, decision),
            (_, other) => panic!("{other:?}"),
        }
    }

    fn check(&mut self, at: i64, cost: u64) -> LimitAnswer {
        self.check_all(at, &[(1, "k", cost)]).1.limits[0].clone()
    }

    fn granted(&mut self, at: i64, cost: u64) -> bool {
        self.check(at, cost).allowed
    }
}

#[test]
fn refund_at_zero_remaining_lets_the_next_check_through() {
    // Gubernator #156: after a refund, `remaining` returned to 1 but the status stayed OVER_LIMIT.
    let window = Micros(60 * SECOND);
    for algorithm in [
        AlgorithmDef::FixedWindow { limit: 1, window },
        AlgorithmDef::SlidingLog { limit: 1, window },
        AlgorithmDef::SlidingCounter { limit: 1, window },
        AlgorithmDef::TokenBucket { capacity: 1, refill: Rate { units: 1, period: window } },
        AlgorithmDef::LeakyBucket { queue: 0, rate: Rate { units: 1, period: window } },
    ] {
        let mut fixture = Fixture::new(std::slice::from_ref(&algorithm));
        let (receipt, decision) = fixture.check_all(START, &[(1, "k", 1)]);
        assert_eq!(decision.limits[0].remaining, 0);
        assert!(!fixture.granted(START + 1, 1));
        let charge =
            Charge { policy: PolicyId(1), key: fingerprint(1, "k"), cost: Cost::ONE, mark: decision.limits[0].mark };
        let refund = ShardCommand::Refund {
            receipt: receipt.position(),
            at: receipt.stamp,
            charges: [charge].into_iter().collect(),
        };
        assert_eq!(fixture.apply(START + 2, refund).1, Answer::Undone(1), "{algorithm:?}");
        // The token bucket had already refilled a tiny fraction of a unit; the refund must not push it above its
        // capacity.
        let peek = fixture.check(START + 2, 0);
        assert_eq!((peek.remaining, peek.reset_after), (1, Micros(0)), "{algorithm:?}");
        assert!(fixture.granted(START + 3, 1), "{algorithm:?}");
    }
}

#[test]
fn frequently_polled_leaky_bucket_drains_steadily() {
    // Gubernator #118: a bucket of 3 per second, polled every 100 ms, must drain steadily rather than all at once each
    // period.
    let mut fixture = Fixture::new(&[AlgorithmDef::LeakyBucket { queue: 2, rate: per_second(3) }]);
    let granted = (0..100).filter(|tenth| fixture.granted(START + tenth * SECOND / 10, 1)).count();
    // Three are granted immediately, then three per second for 9.9 seconds.
    assert_eq!(granted, 3 + 29);
}

#[test]
fn long_idle_time_refills_at_most_the_capacity() {
    // Gubernator #87, bucket4j #51: after a long idle time, the token count was negative or far too high.
    let mut fixture = Fixture::new(&[AlgorithmDef::TokenBucket { capacity: 5, refill: per_second(1_000_000) }]);
    assert!(fixture.granted(START, 5));
    let later = START + 100 * 366 * 86_400 * SECOND;
    assert_eq!(fixture.check(later, 0).remaining, 5);
    assert!(!fixture.granted(later, 6) && fixture.granted(later, 5) && !fixture.granted(later, 1));
}

#[test]
fn lowered_limit_applies_immediately_and_remaining_is_not_negative() {
    // Covers Gubernator #37 and Limitador #522, which concern lowering a limit below the current usage.
    let window = Micros(60 * SECOND);
    let refill = Rate { units: 1, period: window };
    for (high, low) in [
        (AlgorithmDef::FixedWindow { limit: 100, window }, AlgorithmDef::FixedWindow { limit: 10, window }),
        (AlgorithmDef::SlidingLog { limit: 100, window }, AlgorithmDef::SlidingLog { limit: 10, window }),
        (AlgorithmDef::SlidingCounter { limit: 100, window }, AlgorithmDef::SlidingCounter { limit: 10, window }),
        (AlgorithmDef::TokenBucket { capacity: 100, refill }, AlgorithmDef::TokenBucket { capacity: 10, refill }),
        (AlgorithmDef::LeakyBucket { queue: 99, rate: refill }, AlgorithmDef::LeakyBucket { queue: 9, rate: refill }),
    ] {
        let mut fixture = Fixture::new(std::slice::from_ref(&high));
        assert!(fixture.granted(START, 100));
        fixture.change(START + 1, 1, low.clone());
        let answer = fixture.check(START + 2, 1);
        assert_eq!((answer.allowed, answer.limit, answer.remaining), (false, 10, 0), "{low:?}");
        let then = START + 2 + answer.retry_after.unwrap().0;
        assert!(!fixture.granted(then - 1, 1) && fixture.granted(then, 1), "{low:?}");
    }
}

#[test]
fn raised_limit_applies_immediately_and_denied_checks_are_not_counted() {
    // Covers envoyproxy/ratelimit #185: denied requests must not count against a limit that is raised later.
    let window = Micros(60 * SECOND);
    let mut fixture = Fixture::new(&[AlgorithmDef::FixedWindow { limit: 10, window }]);
    assert!(fixture.granted(START, 10));
    assert_eq!((0..1000).filter(|i| fixture.granted(START + i, 1)).count(), 0);
    fixture.change(START + 1000, 1, AlgorithmDef::FixedWindow { limit: 20, window });
    assert_eq!(fixture.check(START + 1001, 0).remaining, 10);
    assert_eq!((0..1000).filter(|i| fixture.granted(START + 1001 + i, 1)).count(), 10);
}

#[test]
fn check_denied_by_a_narrow_limit_does_not_charge_the_broad_one() {
    // Covers envoyproxy/ratelimit #1060: a denied request must not use up the other limits that it matches.
    let window = Micros(60 * SECOND);
    let mut fixture = Fixture::new(&[
        AlgorithmDef::FixedWindow { limit: 2, window },
        AlgorithmDef::FixedWindow { limit: 100, window },
    ]);
    for i in 0..50 {
        fixture.check_all(START + i, &[(1, "narrow", 1), (2, "broad", 1)]);
    }
    let (_, decision) = fixture.check_all(START + 50, &[(2, "broad", 0)]);
    assert_eq!(decision.limits[0].remaining, 98);
}

#[test]
fn stricter_of_two_limits_is_enforced() {
    // Covers Limitador #513: the stricter of two limits must hold, in either order.
    let window = Micros(60 * SECOND);
    for limits in [[3, 7], [7, 3]] {
        let mut fixture = Fixture::new(&limits.map(|limit| AlgorithmDef::FixedWindow { limit, window }));
        let granted = (0..20).filter(|i| fixture.check_all(START + i, &[(1, "k", 1), (2, "k", 1)]).1.allowed).count();
        assert_eq!(granted, 3);
    }
}

#[test]
fn huge_costs_do_not_overflow_and_impossible_costs_have_no_retry_after() {
    // redis #14826: a cost of 2 × 10^8 at a rate of 1 per day. redis #15113 and throttlecrab: a cost of 10 against a
    // capacity of 5 was told to retry in 30 s.
    let day = Rate { units: 1, period: Micros(86_400 * SECOND) };
    for cost in [200_000_000, 1 << 32, 1_000_000_000_000] {
        let mut fixture = Fixture::new(&[AlgorithmDef::TokenBucket { capacity: 1, refill: day }]);
        let answer = fixture.check(START, cost);
        assert_eq!((answer.allowed, answer.retry_after, answer.remaining), (false, None, 1));
    }
    let mut fixture = Fixture::new(&[AlgorithmDef::TokenBucket {
        capacity: 5,
        refill: Rate { units: 1, period: Micros(6 * SECOND) },
    }]);
    assert!(fixture.granted(START, 5));
    let answer = fixture.check(START, 10);
    assert_eq!((answer.allowed, answer.retry_after), (false, None));
}

#[test]
fn very_high_rates_are_enforced() {
    // Covers redis-cell #80. throttlecrab stops limiting at such rates.
    for units in [2_000, 2_000_000_000] {
        let mut fixture = Fixture::new(&[AlgorithmDef::TokenBucket { capacity: units, refill: per_second(units) }]);
        assert!(fixture.granted(START, units) && !fixture.granted(START, 1));
        assert!(!fixture.granted(START + SECOND - 1, units) && fixture.granted(START + SECOND, units));
    }
}

#[test]
fn one_per_hour_grants_one_of_a_thousand_requests() {
    // throttlecrab grants all thousand requests in this scenario.
    let hour = Rate { units: 1, period: Micros(3_600 * SECOND) };
    let mut fixture = Fixture::new(&[AlgorithmDef::TokenBucket { capacity: 1, refill: hour }]);
    assert_eq!((0..1000).filter(|i| fixture.granted(START + i * 1000, 1)).count(), 1);
}

#[test]
fn capacity_above_32_bits_is_enforced() {
    let burst = (1 << 32) + 1;
    let mut fixture = Fixture::new(&[AlgorithmDef::TokenBucket { capacity: burst, refill: per_second(1) }]);
    assert!(fixture.granted(START, burst) && !fixture.granted(START, 1));
    assert_eq!(fixture.check(START, burst).retry_after, Some(Micros(burst as i64 * SECOND)));
}

#[test]
fn clock_stepping_back_an_hour_does_not_lock_keys_out() {
    // Covers go-limiter #41. In this scenario throttlecrab reports a wait of 3,620 s for a 60 s window.
    let window = Micros(60 * SECOND);
    for algorithm in [
        AlgorithmDef::FixedWindow { limit: 1, window },
        AlgorithmDef::SlidingLog { limit: 1, window },
        AlgorithmDef::TokenBucket { capacity: 1, refill: Rate { units: 1, period: window } },
        AlgorithmDef::LeakyBucket { queue: 0, rate: Rate { units: 1, period: window } },
    ] {
        let mut fixture = Fixture::new(std::slice::from_ref(&algorithm));
        assert!(fixture.granted(START, 1));
        let answer = fixture.check(START - 3_600 * SECOND, 1);
        assert!(!answer.allowed && answer.retry_after.unwrap() <= window, "{algorithm:?}: {answer:?}");
        assert!(fixture.granted(START + answer.retry_after.unwrap().0, 1));
    }
}

#[test]
fn policy_and_key_pairs_do_not_collide() {
    // Gubernator and Envoy join name and key with `_`, so ("a_b", "c") collides with ("a", "b_c"). Quorate hashes the
    // policy ID and the whole key.
    let window = Micros(60 * SECOND);
    let mut fixture =
        Fixture::new(&[AlgorithmDef::FixedWindow { limit: 1, window }, AlgorithmDef::FixedWindow { limit: 1, window }]);
    for (policy, key) in [(1, "a_b"), (1, "b"), (1, "_b"), (2, "a_b"), (2, "b"), (1, "a:b"), (1, "a"), (1, "")] {
        assert!(fixture.check_all(START, &[(policy, key, 1)]).1.allowed, "{policy} {key}");
        assert!(!fixture.check_all(START, &[(policy, key, 1)]).1.allowed, "{policy} {key}");
    }
}

#[test]
fn sub_second_wait_is_not_rounded_to_zero() {
    // throttlecrab reports waits in whole seconds, rounded down.
    let mut fixture = Fixture::new(&[AlgorithmDef::TokenBucket { capacity: 1, refill: per_second(3) }]);
    assert!(fixture.granted(START, 1));
    let answer = fixture.check(START, 1);
    assert_eq!(answer.retry_after, Some(Micros(333_334)));
}

#[test]
fn refill_continues_after_capacity_is_lowered_below_usage() {
    // Covers resilience4j #2489: lowering the limit of an exhausted bucket must not stop its refill.
    let mut fixture = Fixture::new(&[AlgorithmDef::TokenBucket { capacity: 100, refill: per_second(10) }]);
    assert!(fixture.granted(START, 100));
    fixture.change(START, 1, AlgorithmDef::TokenBucket { capacity: 5, refill: per_second(10) });
    assert!(!fixture.granted(START, 1));
    assert!(fixture.granted(START + SECOND / 10, 1));
    assert_eq!(fixture.check(START + 2 * SECOND, 0).remaining, 5);
}

#[test]
fn keys_of_every_algorithm_eventually_expire() {
    // Upstash #95: some keys never expired.
    let (window, rate) = (Micros(60 * SECOND), per_second(1));
    let mut fixture = Fixture::new(&[
        AlgorithmDef::FixedWindow { limit: 10, window },
        AlgorithmDef::SlidingLog { limit: 10, window },
        AlgorithmDef::SlidingCounter { limit: 10, window },
        AlgorithmDef::TokenBucket { capacity: 10, refill: rate },
        AlgorithmDef::LeakyBucket { queue: 10, rate },
    ]);
    for policy in 1..=5 {
        for key in 0..200 {
            assert!(fixture.check_all(START, &[(policy, &key.to_string(), 7)]).1.allowed);
        }
    }
    assert_eq!(fixture.shard.keys(), 1000);
    let mut at = START + 121 * SECOND;
    while fixture.shard.expires_at().is_some() && at < START + 181 * SECOND {
        fixture.apply(at, ShardCommand::Tick);
        at += SECOND / 10;
    }
    assert_eq!(fixture.shard.keys(), 0);
}
