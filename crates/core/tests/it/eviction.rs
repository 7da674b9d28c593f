//! Behavior at the capacity bounds: refusal and eviction for enforced policies, and no effect on requests from
//! shadow-mode policies.

use quorate_core::*;

fn apply(shard: &mut Shard, index: u64, stamp: i64, command: ShardCommand) -> Answer {
    shard.apply_command(Term(1), Index(index), Stamp(stamp), &command).answer
}

fn decision(answer: Answer) -> Decision {
    let Answer::Decision(decision) = answer else { panic!("expected a decision, got {answer:?}") };
    decision
}

fn shard(policy: PolicyDef, bounds: Bounds) -> Shard {
    shard_of(vec![policy], bounds)
}

/// Returns a shard with these bounds and policies. The policies get IDs from 1.
fn shard_of(policies: Vec<PolicyDef>, bounds: Bounds) -> Shard {
    let mut shard = Shard::new(ShardId(1), HashRange::WHOLE);
    assert_eq!(apply(&mut shard, 1, 1, ShardCommand::Bounds(bounds)), Answer::Done);
    assert_eq!(apply(&mut shard, 2, 1, install(1, policies)), Answer::Done);
    shard
}

fn install(version: u64, policies: Vec<PolicyDef>) -> ShardCommand {
    let policies = (1..).zip(policies).map(|(id, policy)| policy.with_id(PolicyId(id)));
    quorate_law::log_generator::install(&PolicyDefs::new(PolicyVersion(version), policies))
}

fn check(key: u64, peek: bool) -> ShardCommand {
    ShardCommand::Check(Check { peek, ..check_all(&[(1, key, 1)]) })
}

/// Builds a check from (policy ID, key, cost) tuples.
fn check_all(limits: &[(u32, u64, u64)]) -> Check {
    let limit = |&(policy, key, cost): &(u32, u64, u64)| Limit {
        policy: PolicyId(policy),
        key: Fingerprint { table: key, ring: 0 },
        cost: Cost::new(cost).unwrap(),
    };
    Check { limits: limits.iter().map(limit).collect(), ..Check::default() }
}

/// Returns the remaining units of one key under one policy.
fn remaining(shard: &Shard, policy: u32, key: u64) -> u64 {
    decision(shard.evaluate(shard.stamp(), &check_all(&[(policy, key, 0)]))).limits[0].remaining
}

const HOUR: Micros = caps::RESERVATION;

fn reserve(limits: &[(u32, u64, u64)]) -> ShardCommand {
    ShardCommand::reserve(check_all(limits), HOUR)
}

/// Builds the settlement of a reservation that was the only command of the log entry at `index`.
fn settle(index: u64, at: i64, limits: &[(u32, u64, u64)], actual: u64) -> ShardCommand {
    let charge = |limit: &Limit| Charge { policy: limit.policy, key: limit.key, cost: limit.cost, mark: None };
    ShardCommand::Settle {
        receipt: Position { index: Index(index), place: 0 },
        at: Stamp(at),
        ttl: HOUR,
        charges: check_all(limits).limits.iter().map(charge).collect(),
        actual: limits.iter().map(|_| Cost::new(actual).unwrap()).collect(),
    }
}

fn policy(name: &str, algorithm: AlgorithmDef, on_full: OnFull) -> PolicyDef {
    let mut policy = PolicyDef::new(name, algorithm);
    policy.on_full = on_full;
    policy
}

fn in_mode(mode: Mode, mut policy: PolicyDef) -> PolicyDef {
    policy.mode = mode;
    policy
}

fn log(mode: Mode, on_full: OnFull) -> PolicyDef {
    in_mode(mode, policy("log", AlgorithmDef::SlidingLog { limit: 5, window: Micros(1_000_000) }, on_full))
}

fn window(on_full: OnFull) -> PolicyDef {
    policy("window", AlgorithmDef::FixedWindow { limit: 9, window: Micros(1_000_000) }, on_full)
}

fn tokens(on_full: OnFull) -> PolicyDef {
    let refill = Rate { units: 1, period: Micros(1_000_000) };
    policy("tokens", AlgorithmDef::TokenBucket { capacity: 10, refill }, on_full)
}

/// Asserts that the shard restores from its snapshot. Restoring recomputes the digest, which detects a lost state.
fn assert_restorable(shard: &Shard) {
    let mut bytes = Vec::new();
    shard.capture().write(&mut bytes).unwrap();
    assert_eq!(Shard::restore(&mut bytes.as_slice()).unwrap().digest(), shard.digest());
}

#[test]
fn shadow_log_over_budget_is_left_unchanged() {
    let mut shard = shard(log(Mode::Shadow, OnFull::Refuse), Bounds { log_bytes: 200, ..Bounds::default() });
    assert!(decision(apply(&mut shard, 3, 10, check(7, false))).limits[0].charged);
    // The log budget is exhausted, so further charges are skipped and the first charge remains.
    for index in 4..8 {
        let skipped = decision(apply(&mut shard, index, 20, check(7, false)));
        assert!(skipped.degraded && !skipped.limits[0].charged, "{skipped:?}");
        // The skipped limit still reports its status, as a peek would.
        assert_eq!((skipped.limits[0].remaining, skipped.limits[0].reset_after), (4, Micros(999_990)));
        assert_eq!(decision(apply(&mut shard, index, 20, check(7, true))).limits[0].remaining, 4);
        assert_restorable(&shard);
    }
}

#[test]
fn enforced_log_over_budget_is_refused_without_a_charge() {
    let mut shard = shard(log(Mode::Enforce, OnFull::Refuse), Bounds { log_bytes: 200, ..Bounds::default() });
    assert!(decision(apply(&mut shard, 3, 10, check(7, false))).allowed);
    assert_eq!(apply(&mut shard, 4, 20, check(7, false)), Answer::Refused(Refusal::TableFull));
    assert_eq!(decision(apply(&mut shard, 5, 20, check(7, true))).limits[0].remaining, 4);
    // Once the old log has expired, its memory is available to a new key.
    assert!(decision(apply(&mut shard, 6, 2_000_000, check(8, false))).allowed);
    assert_restorable(&shard);
}

#[test]
fn full_table_evicts_one_key_per_new_key_and_marks_the_decision_degraded() {
    let bucket = AlgorithmDef::FixedWindow { limit: 9, window: Micros(1_000_000_000) };
    let policy = policy("window", bucket, OnFull::Evict);
    let mut shard = shard(policy, Bounds { keys: 10, ..Bounds::default() });
    for key in 0..10 {
        assert!(!decision(apply(&mut shard, 3 + key, 10, check(key << 59, false))).degraded);
    }
    for key in 10..25 {
        let decision = decision(apply(&mut shard, 3 + key, 10, check(key << 59, false)));
        assert!(decision.allowed && decision.degraded);
        assert_eq!((shard.usage().keys, shard.usage().evicted), (10, key - 9));
    }
    assert_restorable(&shard);
}

#[test]
fn refused_check_evicts_nothing() {
    // The first limit could evict a key, but the second does not fit in the log budget.
    let policies = vec![window(OnFull::Evict), log(Mode::Enforce, OnFull::Refuse)];
    let mut shard = shard_of(policies, Bounds { keys: 3, log_bytes: 200, ..Bounds::default() });
    for (index, limit) in (3..).zip([(2, 7, 1), (1, 8, 1), (1, 9, 1)]) {
        assert!(decision(apply(&mut shard, index, 10, ShardCommand::Check(check_all(&[limit])))).allowed);
    }
    let refused = ShardCommand::Check(check_all(&[(1, 10, 1), (2, 7, 1)]));
    assert_eq!(apply(&mut shard, 6, 10, refused), Answer::Refused(Refusal::TableFull));
    assert_eq!((shard.usage().keys, shard.usage().evicted), (3, 0));
    assert_eq!((remaining(&shard, 1, 8), remaining(&shard, 1, 9)), (8, 8));

    // The check adds two keys, but only one existing key is evictable.
    let policies = vec![window(OnFull::Evict), window(OnFull::Refuse)];
    let mut shard = shard_of(policies, Bounds { keys: 2, ..Bounds::default() });
    for (index, limit) in (3..).zip([(1, 8, 1), (2, 8, 1)]) {
        assert!(decision(apply(&mut shard, index, 10, ShardCommand::Check(check_all(&[limit])))).allowed);
    }
    let refused = ShardCommand::Check(check_all(&[(1, 9, 1), (1, 10, 1)]));
    assert_eq!(apply(&mut shard, 5, 10, refused), Answer::Refused(Refusal::TableFull));
    assert_eq!((shard.usage().evicted, remaining(&shard, 1, 8)), (0, 8));
    assert_restorable(&shard);
}

#[test]
fn shadow_policy_evicts_nothing() {
    let shadow = in_mode(Mode::Shadow, window(OnFull::Evict));
    let mut shard = shard_of(vec![window(OnFull::Evict), shadow], Bounds { keys: 1, ..Bounds::default() });
    assert!(decision(apply(&mut shard, 3, 10, ShardCommand::Check(check_all(&[(1, 8, 1)])))).allowed);
    let skipped = decision(apply(&mut shard, 4, 10, ShardCommand::Check(check_all(&[(2, 9, 1)]))));
    assert!(skipped.allowed && skipped.degraded && !skipped.limits[0].charged, "{skipped:?}");
    assert_eq!((shard.usage().evicted, remaining(&shard, 1, 8), remaining(&shard, 2, 9)), (0, 8, 9));
    assert_restorable(&shard);
}

#[test]
fn unenforced_keys_are_evicted_for_enforced_ones() {
    let (keys, logs) = (Bounds { keys: 1, ..Bounds::default() }, Bounds { log_bytes: 200, ..Bounds::default() });
    let enforced_log = || log(Mode::Enforce, OnFull::Refuse);
    let cases = [
        (keys, window(OnFull::Refuse), window(OnFull::Refuse)),
        (logs, enforced_log(), enforced_log()),
        // A token bucket reservation also counts against the log budget.
        (logs, enforced_log(), tokens(OnFull::Refuse)),
    ];
    for (bounds, enforced, shadow) in cases {
        // Eviction must also work if the policy that filled the table has been disabled since.
        for mode in [Mode::Shadow, Mode::Disabled] {
            let policies = |mode| vec![enforced.clone(), in_mode(mode, shadow.clone())];
            let mut shard = shard_of(policies(Mode::Shadow), bounds);
            assert!(decision(apply(&mut shard, 3, 10, reserve(&[(2, 9, 1)]))).limits[0].charged);
            assert_eq!(apply(&mut shard, 4, 10, install(2, policies(mode))), Answer::Done);
            let checked = decision(apply(&mut shard, 5, 10, ShardCommand::Check(check_all(&[(1, 8, 1)]))));
            assert!(checked.allowed && checked.degraded && checked.limits[0].charged, "{checked:?}");
            // The unenforced key was dropped. That cannot exceed an enforced limit, so `evicted` does not count it.
            assert_eq!((shard.keys(), shard.usage().evicted), (1, 0));
            assert_restorable(&shard);
        }
    }
}

#[test]
fn shadow_log_is_found_for_eviction_among_many_other_keys() {
    let policies = vec![window(OnFull::Refuse), log(Mode::Shadow, OnFull::Refuse), log(Mode::Enforce, OnFull::Refuse)];
    let mut shard = shard_of(policies, Bounds { log_bytes: 200, ..Bounds::default() });
    // Add 2,000 keys without logs, spread evenly over the hash space.
    for key in 0..2_000 {
        assert!(decision(apply(&mut shard, 3 + key, 10, ShardCommand::Check(check_all(&[(1, key << 53, 1)])))).allowed);
    }
    assert!(decision(apply(&mut shard, 2_003, 10, ShardCommand::Check(check_all(&[(2, 7, 1)])))).limits[0].charged);
    let checked = decision(apply(&mut shard, 2_004, 10, ShardCommand::Check(check_all(&[(3, 8, 1)]))));
    assert!(checked.allowed && checked.limits[0].charged, "{checked:?}");
    assert_eq!((shard.keys(), shard.usage().evicted, remaining(&shard, 2, 7)), (2_001, 0, 5));
    assert_restorable(&shard);
}

#[test]
fn temporarily_unenforced_key_can_lose_its_usage_in_a_full_table() {
    let policies = |mode| vec![window(OnFull::Refuse), in_mode(mode, window(OnFull::Refuse))];
    for (mode, slot_is_needed, left) in [(Mode::Disabled, false, 5), (Mode::Disabled, true, 9), (Mode::Shadow, true, 9)]
    {
        let mut shard = shard_of(policies(Mode::Enforce), Bounds { keys: 1, ..Bounds::default() });
        assert!(decision(apply(&mut shard, 3, 10, ShardCommand::Check(check_all(&[(2, 9, 4)])))).allowed);
        assert_eq!(apply(&mut shard, 4, 10, install(2, policies(mode))), Answer::Done);
        // The key is evicted only if another key needs its slot.
        if slot_is_needed {
            assert!(decision(apply(&mut shard, 5, 10, ShardCommand::Check(check_all(&[(1, 8, 1)])))).allowed);
        }
        assert_eq!(apply(&mut shard, 6, 10, install(3, policies(Mode::Enforce))), Answer::Done);
        assert_eq!(remaining(&shard, 2, 9), left);
        assert_restorable(&shard);
    }
}

#[test]
fn shadow_keys_are_evicted_before_enforced_keys() {
    let shadow = in_mode(Mode::Shadow, window(OnFull::Refuse));
    let mut shard = shard_of(vec![window(OnFull::Evict), shadow], Bounds { keys: 2, ..Bounds::default() });
    for (index, limit) in (3..).zip([(1, 8, 1), (2, 9, 1), (1, 10, 1)]) {
        assert!(decision(apply(&mut shard, index, 10, ShardCommand::Check(check_all(&[limit])))).limits[0].charged);
    }
    assert_eq!((remaining(&shard, 1, 8), remaining(&shard, 2, 9), remaining(&shard, 1, 10)), (8, 9, 8));
    assert_eq!(shard.usage().evicted, 0);
    // Only enforced keys remain, so the next new key evicts one of them.
    assert!(decision(apply(&mut shard, 6, 10, ShardCommand::Check(check_all(&[(1, 11, 1)])))).degraded);
    assert_eq!((shard.keys(), shard.usage().evicted), (2, 1));
    assert_restorable(&shard);
}

#[test]
fn table_full_message_leaves_the_remedy_to_the_health_check() {
    let text = Refusal::TableFull.to_string();
    // More memory does not help at a cap, and a policy that records usage cannot evict.
    assert!(text.contains("quorate cluster health") && !text.contains("evict"), "{text}");
}

#[test]
fn settlement_below_the_reserved_cost_needs_no_capacity() {
    let mut shard = shard(log(Mode::Enforce, OnFull::Refuse), Bounds { log_bytes: 200, ..Bounds::default() });
    assert!(decision(apply(&mut shard, 3, 10, reserve(&[(1, 7, 4)]))).allowed);
    // An overrun does not fit in the log budget, so it is refused and changes nothing.
    assert_eq!(apply(&mut shard, 4, 20, settle(3, 10, &[(1, 7, 4)], 5)), Answer::Refused(Refusal::TableFull));
    assert_eq!(apply(&mut shard, 5, 20, settle(3, 10, &[(1, 7, 4)], 1)), Answer::Undone(1));
    assert_eq!(remaining(&shard, 1, 7), 4);
    assert_restorable(&shard);
}

#[test]
fn overrun_reuses_the_slot_of_a_recovered_key() {
    let mut shard = shard(window(OnFull::Refuse), Bounds { keys: 1, ..Bounds::default() });
    assert!(decision(apply(&mut shard, 3, 10, reserve(&[(1, 7, 1)]))).allowed);
    // After the reservation's window has ended, another key takes the only slot.
    assert!(decision(apply(&mut shard, 4, 1_000_010, check(8, false))).allowed);
    assert_eq!(apply(&mut shard, 5, 1_000_020, settle(3, 10, &[(1, 7, 1)], 3)), Answer::Refused(Refusal::TableFull));
    assert_eq!(apply(&mut shard, 6, 2_000_010, settle(3, 10, &[(1, 7, 1)], 3)), Answer::Undone(1));
    assert_eq!((shard.keys(), remaining(&shard, 1, 7)), (1, 7));
    assert_restorable(&shard);
}

#[test]
fn overrun_without_capacity_does_not_block_other_limits() {
    for on_full in [OnFull::Refuse, OnFull::Evict] {
        let mut shard = shard_of(vec![tokens(on_full), window(on_full)], Bounds { keys: 2, ..Bounds::default() });
        let both = [(1, 7, 4), (2, 7, 4)];
        assert!(decision(apply(&mut shard, 3, 10, reserve(&both))).allowed);
        // After the reservation's window has ended, another key takes the fixed window key's slot.
        assert!(decision(apply(&mut shard, 4, 1_000_010, ShardCommand::Check(check_all(&[(2, 8, 1)])))).allowed);
        assert_eq!(apply(&mut shard, 5, 1_000_020, settle(3, 10, &both, 6)), Answer::Undone(1));
        assert_eq!((remaining(&shard, 1, 7), remaining(&shard, 2, 7), remaining(&shard, 2, 8)), (4, 9, 8));
        assert_restorable(&shard);
    }
}

#[test]
fn shadow_policy_does_not_block_a_settlement() {
    let policies = vec![window(OnFull::Refuse), log(Mode::Shadow, OnFull::Refuse)];
    let mut shard = shard_of(policies, Bounds { log_bytes: 200, ..Bounds::default() });
    let both = [(1, 7, 1), (2, 7, 1)];
    assert!(decision(apply(&mut shard, 3, 10, reserve(&both))).allowed);
    assert_eq!(apply(&mut shard, 4, 20, settle(3, 10, &both, 3)), Answer::Undone(1));
    assert_eq!((remaining(&shard, 1, 7), remaining(&shard, 2, 7)), (6, 4));
    assert_restorable(&shard);
}

#[test]
fn disabled_policy_does_not_block_a_settlement() {
    let policies = |mode| vec![window(OnFull::Refuse), log(mode, OnFull::Refuse)];
    let mut shard = shard_of(policies(Mode::Enforce), Bounds { log_bytes: 200, ..Bounds::default() });
    let both = [(1, 7, 1), (2, 7, 1)];
    assert!(decision(apply(&mut shard, 3, 10, reserve(&both))).allowed);
    assert_eq!(apply(&mut shard, 4, 15, install(2, policies(Mode::Disabled))), Answer::Done);
    assert_eq!(apply(&mut shard, 5, 20, settle(3, 10, &both, 3)), Answer::Undone(1));
    assert_eq!(apply(&mut shard, 6, 25, install(3, policies(Mode::Enforce))), Answer::Done);
    assert_eq!((remaining(&shard, 1, 7), remaining(&shard, 2, 7)), (6, 4));
    assert_restorable(&shard);
}

#[test]
fn last_free_slot_goes_to_the_enforced_policy() {
    let shadow = in_mode(Mode::Shadow, window(OnFull::Refuse));
    let mut shard = shard_of(vec![shadow, window(OnFull::Refuse)], Bounds { keys: 1, ..Bounds::default() });
    let both = decision(apply(&mut shard, 3, 10, ShardCommand::Check(check_all(&[(1, 7, 1), (2, 7, 1)]))));
    assert!(both.allowed && !both.limits[0].charged && both.limits[1].charged, "{both:?}");
    assert_restorable(&shard);
}

#[test]
fn log_in_deep_debt_stops_growing_and_restores() {
    let mut shard = shard(log(Mode::Enforce, OnFull::Refuse), Bounds::default());
    assert!(decision(apply(&mut shard, 3, 10, reserve(&[(1, 7, 0)]))).allowed);
    // A settlement may repeat one key up to the maximum number of limits per check.
    let settle = settle(3, 10, &[(1, 7, 0); caps::LIMITS_PER_CHECK], 1);
    let until_full = caps::SLIDING_LOG_KEPT / caps::LIMITS_PER_CHECK as u64;
    let mut settle_until = |from: u64, end: u64| {
        for at in from..end {
            let undone = apply(&mut shard, 4 + at, 10 + at as i64, settle.clone());
            assert_eq!(undone, Answer::Undone(caps::LIMITS_PER_CHECK as u16));
        }
        shard.usage().log_bytes
    };
    let full = settle_until(0, until_full);
    assert_eq!(settle_until(until_full, until_full + 1_000), full);
    assert_restorable(&shard);
    // The whole debt counts for exactly one window.
    let last = 10 + until_full as i64 + 999;
    let denied = decision(apply(&mut shard, 4 + until_full + 1_000, last, check(7, false)));
    assert_eq!((denied.allowed, denied.retry_after), (false, Some(Micros(1_000_000))));
}

#[test]
fn shadow_policy_never_refuses_a_request() {
    let bucket = AlgorithmDef::TokenBucket { capacity: 5_000, refill: Rate { units: 1, period: Micros(1_000_000) } };
    let mut policy = in_mode(Mode::Shadow, PolicyDef::new("trial", bucket));
    policy.max_cost = Cost::new(1);
    let mut shard = shard(policy, Bounds::default());
    let of = |cost: u64| {
        let limit =
            Limit { policy: PolicyId(1), key: Fingerprint { table: 7, ring: 0 }, cost: Cost::new(cost).unwrap() };
        Check { limits: [limit].into_iter().collect(), peek: false, max_delay: None }
    };
    let over_max_cost = decision(apply(&mut shard, 3, 10, ShardCommand::Check(of(2))));
    assert!(over_max_cost.allowed && over_max_cost.shadow_denied, "{over_max_cost:?}");
    assert_eq!((over_max_cost.limits[0].charged, over_max_cost.limits[0].retry_after), (false, None));
    // Beyond the cap on reservations per key, a shadow-mode reservation is granted but not charged.
    let held = caps::HOLDS_PER_KEY as u64;
    for at in 0..held + 3 {
        let reserve = ShardCommand::reserve(of(1), Micros(1_000_000));
        let reserved = decision(apply(&mut shard, 4 + at, 20, reserve));
        assert!(reserved.allowed);
        assert_eq!((reserved.limits[0].charged, reserved.degraded), (at < held, at >= held));
    }
    assert_eq!(decision(apply(&mut shard, 4 + 2 * held, 20, check(7, true))).limits[0].remaining, 5_000 - held);
    assert_restorable(&shard);

    // A leaky bucket cannot be reserved: an enforced one refuses the reservation, and a shadow-mode one is skipped.
    let rate = Rate { units: 1, period: Micros(1_000_000) };
    let pace = |mode| in_mode(mode, PolicyDef::new("pace", AlgorithmDef::LeakyBucket { queue: 5, rate }));
    let policies = vec![tokens(OnFull::Refuse), pace(Mode::Shadow), pace(Mode::Enforce)];
    let mut shard = shard_of(policies, Bounds::default());
    let reserved = decision(apply(&mut shard, 3, 10, reserve(&[(1, 7, 2), (2, 7, 2)])));
    assert!(reserved.allowed && reserved.limits[0].charged && !reserved.limits[1].charged, "{reserved:?}");
    assert_eq!((reserved.limits[1].remaining, reserved.limits[1].mark), (6, None));
    assert_eq!((remaining(&shard, 1, 7), remaining(&shard, 2, 7)), (8, 6));
    let refused = apply(&mut shard, 4, 10, reserve(&[(1, 7, 2), (3, 7, 2)]));
    assert_eq!(refused, Answer::Refused(Refusal::NotReservable));
    assert_restorable(&shard);
}
