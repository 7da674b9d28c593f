//! Overrides: their numbers, their end, refunds across them, their bounds, and their listing.

use std::collections::BTreeSet;

use quorate_core::*;
use quorate_law::log_generator::snapshot;

use crate::fixture::*;

fn remove(number: u64) -> ShardCommand {
    ShardCommand::RemoveOverride { policy: POLICY, key: key(number) }
}

fn listed(shard: &Shard, now: i64) -> Vec<String> {
    let (mut keys, mut next) = (Vec::new(), Some(Cursor::default()));
    while let Some(cursor) = next {
        let page =
            shard.inspect().overrides(Stamp(now), Some(POLICY), Cursor::from_bytes(&cursor.to_bytes()).unwrap(), 7);
        assert!(page.overrides.len() <= 7);
        keys.extend(page.overrides.iter().map(|(_, value)| value.key.clone()));
        next = page.next;
    }
    keys
}

#[test]
fn override_ends_at_its_microsecond_and_is_then_swept() {
    for policy in [WINDOW, LOG, COUNTER, PERMITS, DAILY] {
        let mut fixture = Fixture::new(policy);
        fixture.operate(set_override(1, "limit = 100", Some(SECOND)));
        fixture.take(1, 50);
        assert_eq!((fixture.numbers(1), fixture.numbers(2)), ((100, 50), (10, 10)), "{policy}");
        fixture.now = SECOND - 1;
        assert_eq!((fixture.numbers(1), listed(&fixture.shard, fixture.now).len()), ((100, 50), 1), "{policy}");
        fixture.now = SECOND;
        assert_eq!((fixture.numbers(1), listed(&fixture.shard, fixture.now).len()), ((10, 0), 0), "{policy}");
        assert!(fixture.shard.expires_at() <= Some(Stamp(SECOND)));
        fixture.now = DAY;
        fixture.sweep();
        assert_eq!(
            (fixture.shard.usage(), fixture.shard.inspect().override_count()),
            (Usage::default(), 0),
            "{policy}"
        );
    }
}

#[test]
fn idle_key_gets_policy_changes_and_the_end_of_its_override_in_order() {
    let mut fixture = Fixture::new(BUCKET);
    fixture.operate(set_override(1, "capacity = 1000", Some(2 * MINUTE)));
    fixture.take(1, 1_000);
    fixture.now = MINUTE;
    fixture.install("algorithm = 'token_bucket', capacity = 50, refill = '100/m'");
    fixture.now = 2 * MINUTE - 1;
    assert_eq!(fixture.numbers(1), (1_000, 109));
    fixture.now = 3 * MINUTE;
    fixture.install("algorithm = 'token_bucket', capacity = 500, refill = '100/m'");
    assert_eq!(fixture.numbers(1), (500, 500), "the bucket was full from the end of the override on");
}

#[test]
fn top_up_adds_the_difference_once() {
    let mut fixture = Fixture::new(BUCKET);
    fixture.take(1, 8);
    let mut operation = set_override(1, "capacity = 100", None);
    if let ShardCommand::SetOverride { top_up, .. } = &mut operation {
        *top_up = true;
    }
    for added in [90, 0] {
        let answer = decision(fixture.operate(operation.clone())).limits.remove(0);
        assert_eq!((answer.cost.get(), answer.limit, answer.remaining), (added, 100, 92));
    }
    fixture.operate(set_override(1, "capacity = 200", None));
    assert_eq!(fixture.numbers(1), (200, 92));
}

#[test]
fn unlimited_key_is_not_evaluated_charged_or_forfeited() {
    let mut fixture = Fixture::new(&format!("{WINDOW}, max_cost = 5, escrow = 3"));
    fixture.take(1, 2);
    fixture.operate(set_override(1, "unlimited = true", None));
    fixture.operate(set_override(2, "limit = 2", None));
    let granted = fixture.check(1, 1_000);
    assert!(granted.allowed && granted.limits.is_empty());
    fixture.forfeit();
    assert_eq!((fixture.operate(remove(1)), fixture.operate(remove(1))), (Answer::Undone(1), Answer::Undone(0)));
    assert_eq!([1, 2, 3].map(|key| fixture.numbers(key)), [(10, 8), (2, 0), (10, 7)]);
}

#[test]
fn refund_is_void_exactly_if_the_effective_window_changed() {
    let mut fixture = Fixture::new(WINDOW);
    let [other_limit, other_window, same_window] = [1, 2, 3].map(|key| fixture.take(key, 1));
    fixture.operate(set_override(1, "limit = 20", None));
    fixture.operate(set_override(2, "window = '1h'", Some(2)));
    fixture.operate(set_override(3, "window = '1m'", None));
    assert!(fixture.refund(other_limit, 1, 1) && !fixture.refund(other_window, 2, 1));
    let [follows_policy, before_end] = [1, 2].map(|key| fixture.take(key, 1));
    fixture.now = 2;
    let after_end = fixture.take(2, 1);
    assert!(!fixture.refund(before_end, 2, 1) && fixture.refund(after_end, 2, 1));
    fixture.install("algorithm = 'fixed_window', limit = 10, window = '2m'");
    assert!(!fixture.refund(follows_policy, 1, 1) && fixture.refund(same_window, 3, 1));
}

#[test]
fn queued_charge_stays_void_while_the_queue_of_its_override_drains() {
    let mut fixture = Fixture::new("algorithm = 'leaky_bucket', queue = 15, rate = '1/1ms'");
    fixture.operate(set_override(1, "rate = '1/h'", None));
    let CommandResult { receipt, answer, .. } = fixture.run(ShardCommand::Check(check(1, 3)));
    fixture.operate(remove(1));
    fixture.now = 120 * MINUTE;
    fixture.sweep();
    let charges = vec![Charge { mark: decision(answer).limits[0].mark, ..charge(1, 3) }].into();
    let refund = ShardCommand::Refund { receipt: receipt.position(), at: receipt.stamp, charges };
    assert_eq!(fixture.run(refund).answer, Answer::Undone(0));
}

#[test]
fn reset_keeps_an_override_and_another_algorithm_removes_it() {
    let mut fixture = Fixture::new(LOG);
    fixture.operate(set_override(1, "limit = 100, reason = 'trial'", None));
    fixture.take(1, 60);
    assert_eq!((fixture.reset(1), fixture.reset(1)), (Answer::Undone(1), Answer::Undone(0)));
    let explained = fixture.shard.inspect().explain(Stamp(0), |_| key(1));
    assert_eq!((explained[0].remaining, explained[0].has_state), (100, false));
    assert_eq!(explained[0].overridden.as_ref().unwrap().reason, "trial");
    assert_eq!(fixture.shard.inspect().explain(Stamp(0), |_| key(2)), []);
    fixture.install(PERMITS);
    fixture.install(LOG);
    assert_eq!((fixture.numbers(1), listed(&fixture.shard, 0).len()), ((10, 10), 0));
}

#[test]
fn override_that_does_not_suit_the_policy_is_refused() {
    for (policy, fields) in [(WINDOW, "capacity = 5"), (LOG, "limit = 100001"), (PERMITS, "window = '1s'")] {
        assert_eq!(Fixture::new(policy).operate(set_override(1, fields, None)), invalid(reasons::OVERRIDE), "{fields}");
    }
}

#[test]
fn overridden_key_is_not_leased() {
    let mut fixture = Fixture::new(&format!("{BUCKET}, lease = 5"));
    fixture.operate(set_override(1, "capacity = 100", Some(5)));
    let lease = ShardCommand::lease(check(1, 5), Micros(SECOND));
    assert_eq!(fixture.operate(lease.clone()), invalid(reasons::LEASE_OVERRIDDEN));
    fixture.now = 5;
    assert_eq!(decision(fixture.operate(lease)).limits[0].remaining, 5);
}

#[test]
fn full_shard_refuses_new_overrides_and_evicts_none() {
    let mut fixture = Fixture::new(&format!("{WINDOW}, on_full = 'evict'"));
    fixture.run(ShardCommand::Bounds(Bounds { keys: 1, ..Bounds::default() }));
    let full = Answer::Refused(Refusal::TableFull);
    assert_ne!(fixture.operate(set_override(1, "limit = 1", None)), full);
    assert_ne!(fixture.operate(set_override(1, "limit = 2", None)), full);
    assert_eq!(fixture.operate(set_override(2, "limit = 2", None)), full);
    assert_eq!(fixture.run(ShardCommand::Check(check(2, 1))).answer, full);
    assert_eq!(fixture.numbers(1), (2, 2));
}

#[test]
fn listing_returns_each_override_once_and_a_capture_does_not_see_later_ones() {
    let mut shard = Fixture::new(WINDOW).shard;
    let set = |shard: &mut Shard, key| {
        shard.apply_command(Term(1), Index(10 + key), Stamp(0), &set_override(key, "limit = 1", None));
    };
    (0..300).for_each(|key| set(&mut shard, key));
    let (captured, before) = (shard.capture(), snapshot(&shard));
    (300..400).for_each(|key| set(&mut shard, key));
    let keys = listed(&shard, 0);
    assert_eq!((keys.len(), keys.iter().collect::<BTreeSet<_>>().len()), (400, 400));
    assert_eq!(shard.inspect().overrides(Stamp(0), Some(PolicyId(2)), Cursor::default(), 7).overrides, []);
    let mut written = Vec::new();
    captured.write(&mut written).unwrap();
    assert_eq!(written, before);
}

#[test]
fn early_grant_waits_for_an_override_in_flight_and_for_one_with_an_end() {
    let mut fixture = Fixture::new(&format!("{WINDOW}, escrow = 5"));
    fixture.operate(set_override(1, "limit = 100", None));
    fixture.operate(set_override(2, "limit = 100", Some(DAY)));
    let wants = |key| Lookahead::could_answer(&fixture.shard, &CommandList::of([ShardCommand::Check(check(key, 1))]));
    assert_eq!([1, 2].map(wants), [true, false]);
    fixture.apply(ShardEntry::OpenEscrow { stamp: Stamp(0) });
    let mut lookahead = Lookahead::default();
    lookahead.decide(&fixture.shard, 1, Stamp(1), &mut CommandList::of([set_override(3, "limit = 0", None)]), false);
    let [permanent, ending, in_flight] = [1, 2, 3].map(|key| {
        lookahead.decide(&fixture.shard, 1, Stamp(2), &mut CommandList::of([ShardCommand::Check(check(key, 1))]), true)
    });
    let EarlyDecision::Early { mut answers, .. } = permanent else { panic!("{permanent:?}") };
    assert_eq!(decision(answers.remove(0).1).limits[0].remaining, 99);
    assert_eq!([ending, in_flight], [WaitReason::NoEscrow, WaitReason::UnknownKey].map(EarlyDecision::Wait));
}

#[test]
fn key_with_its_own_window_keeps_its_refunds_after_a_new_kind_of_window() {
    for (version, is_refunded) in [(ShardVersion::V5, false), (ShardVersion::NEWEST, true)] {
        let mut fixture = Fixture::at(version, &[&format!("{WINDOW}, align = 'first_use'")]);
        fixture.operate(set_override(1, "window = '1h'", None));
        let void = fixture.take(1, 1);
        fixture.install(WINDOW);
        let receipt = fixture.take(1, 4);
        fixture.install("algorithm = 'fixed_window', limit = 10, window = '2m'");
        assert!(!fixture.refund(void, 1, 1));
        assert_eq!(fixture.refund(receipt, 1, 4), is_refunded);
        assert_eq!(fixture.numbers(1), (10, if is_refunded { 9 } else { 5 }));
    }
}

#[test]
fn charge_under_a_larger_bucket_stays_void_after_a_second_override() {
    for (version, remaining) in [(ShardVersion::V5, 10), (ShardVersion::NEWEST, 0)] {
        for until in [None, Some(SECOND)] {
            let mut fixture = Fixture::at(version, &[BUCKET]);
            fixture.operate(set_override(1, "capacity = 1000000, refill = '1000/s'", None));
            let receipt = fixture.take(1, 1_000_000);
            fixture.operate(set_override(1, "refill = '2000/s'", until));
            if until.is_none() {
                fixture.operate(remove(1));
            }
            fixture.now = 2 * DAY;
            fixture.sweep();
            fixture.take(1, 10);
            fixture.refund(receipt, 1, 1_000_000);
            assert_eq!(fixture.numbers(1), (10, remaining), "{version:?} {until:?}");
            fixture.now = 70 * DAY;
            fixture.sweep();
            assert_eq!(fixture.shard.usage(), Usage::default());
        }
    }
}

#[test]
fn charge_from_before_a_lowered_capacity_stays_void_after_an_override() {
    // The larger bucket takes 69 days to refill.
    let larger = "algorithm = 'token_bucket', capacity = 1000000, refill = '10/m'";
    for (version, remaining) in [(ShardVersion::V6, 10), (ShardVersion::NEWEST, 0)] {
        for (has_override_first, cost) in [(false, 1_000_000), (false, 500_000), (true, 1_000_000)] {
            let mut fixture = Fixture::at(version, &[larger]);
            if has_override_first {
                fixture.operate(set_override(1, "refill = '1000/s'", None));
                // The boundary of this change would outlast the refund.
                fixture.now = 100 * DAY;
            }
            let (start, receipt) = (fixture.now, fixture.take(1, cost));
            fixture.install(BUCKET);
            fixture.now = start + DAY;
            fixture.sweep();
            assert_eq!(fixture.shard.keys(), u64::from(has_override_first));
            fixture.operate(set_override(1, "refill = '1000/s'", Some(fixture.now + SECOND)));
            fixture.now = start + 2 * DAY;
            fixture.sweep();
            fixture.take(1, 10);
            fixture.refund(receipt, 1, cost);
            assert_eq!(fixture.numbers(1), (10, remaining), "{version:?} {has_override_first} {cost}");
            fixture.now = start + 71 * DAY;
            fixture.sweep();
            assert_eq!(fixture.shard.usage(), Usage::default());
        }
    }
}

#[test]
fn reset_voids_a_charge_that_an_adjustment_and_a_refund_have_hidden() {
    for (version, remaining) in [(ShardVersion::V5, 2), (ShardVersion::NEWEST, 0)] {
        for policy in [WINDOW, LOG, COUNTER, DAILY] {
            let mut fixture = Fixture::at(version, &[policy]);
            let (hidden, other) = (fixture.take(1, 2), fixture.take(1, 5));
            fixture.adjust(1, -2);
            assert!(fixture.refund(other, 1, 5));
            fixture.reset(1);
            fixture.take(1, 10);
            fixture.refund(hidden, 1, 2);
            assert_eq!(fixture.numbers(1), (10, remaining), "{version:?} {policy}");
        }
    }
}
