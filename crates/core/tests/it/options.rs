//! The policy options that change decisions: calendars, blocking and concurrency.

use quorate_core::*;

use crate::fixture::*;

const HOUR: i64 = 60 * MINUTE;

fn blocking(policy: &str) -> Fixture {
    Fixture::new(&format!("{policy}, block_for = '15m'"))
}

fn renew(fixture: &mut Fixture, receipt: Receipt) -> bool {
    fixture.operate(ShardCommand::Renew { receipt: receipt.position(), charges: vec![charge(1, 1)] })
        == Answer::Undone(1)
}

#[test]
fn calendar_window_resets_at_local_midnight() {
    let mut fixture = Fixture::new(DAILY);
    let yesterday = fixture.take(1, 10);
    assert_eq!(fixture.check(1, 1).retry_after, Some(Micros(15 * HOUR)));
    fixture.now = 15 * HOUR;
    let today = fixture.take(1, 4);
    assert!(!fixture.refund(yesterday, 1, 10) && fixture.refund(today, 1, 4));
    assert_eq!(fixture.shard.keys(), 0);
}

#[test]
fn change_of_the_calendar_is_a_change_of_the_window() {
    let mut fixture = Fixture::new(DAILY);
    let receipt = fixture.take(1, 4);
    fixture.take(2, 4);
    fixture.install(&DAILY.replace("Asia/Tokyo", "UTC"));
    assert!(!fixture.refund(receipt, 1, 4));
    assert_eq!((fixture.numbers(1), fixture.status(1).reset_after), ((10, 6), Micros(DAY)));
    fixture.now = 20 * HOUR;
    fixture.install(WINDOW);
    assert_eq!((fixture.numbers(2), fixture.status(2).reset_after), ((10, 6), Micros(MINUTE)));
    fixture.install(DAILY);
    assert_eq!((fixture.numbers(2), fixture.status(2).reset_after), ((10, 6), Micros(19 * HOUR)));
}

#[test]
fn forfeit_lasts_until_the_calendar_window_ends() {
    let mut fixture = Fixture::new(&format!("{DAILY}, escrow = 3"));
    fixture.take(1, 8);
    fixture.forfeit();
    assert_eq!([1, 2].map(|key| fixture.numbers(key).1), [0, 7]);
    fixture.now = 15 * HOUR;
    assert_eq!([1, 2].map(|key| fixture.numbers(key).1), [10, 10]);
}

#[test]
fn denial_starts_a_block_that_further_denials_do_not_extend() {
    for policy in [WINDOW, LOG, COUNTER, BUCKET] {
        let mut fixture = blocking(policy);
        fixture.take(1, 9);
        let denied = fixture.check(1, 2);
        assert_eq!((denied.retry_after, denied.limits[0].remaining), (Some(Micros(15 * MINUTE)), 0), "{policy}");
        fixture.now = 15 * MINUTE - 1;
        assert_eq!(fixture.check(1, 1).retry_after, Some(Micros(1)), "{policy}");
        assert_eq!((fixture.check(1, 11).retry_after, fixture.check(1, 0).allowed), (None, true), "{policy}");
        fixture.now += 1;
        fixture.sweep();
        assert_eq!(fixture.shard.usage(), Usage::default(), "{policy}");
    }
}

#[test]
fn peeks_hopeless_costs_and_shadow_policies_start_no_block() {
    for (mode, check) in
        [("enforce", Check { peek: true, ..check(1, 2) }), ("enforce", check(1, 11)), ("shadow", check(1, 2))]
    {
        let mut fixture = blocking(&format!("{WINDOW}, mode = '{mode}'"));
        fixture.take(1, 9);
        assert!(!decision(fixture.run(ShardCommand::Check(check)).answer).limits[0].allowed);
        assert_eq!(fixture.status(1).blocked_until, None);
    }
}

#[test]
fn reset_lifts_a_block() {
    let mut fixture = blocking(WINDOW);
    fixture.take(1, 10);
    fixture.check(1, 1);
    fixture.now = 5 * MINUTE;
    assert_eq!(fixture.status(1).blocked_until, Some(Stamp(15 * MINUTE)));
    assert_eq!((fixture.reset(1), fixture.numbers(1)), (Answer::Undone(1), (10, 10)));
}

#[test]
fn only_the_denial_that_starts_a_block_needs_the_log() {
    let mut fixture = blocking(WINDOW);
    fixture.take(1, 10);
    let is_unlogged = |fixture: &mut Fixture| {
        let from_state =
            fixture.shard.deny_from_state(Stamp(0), None, quorate_core::CheckCommand::plain(&check(1, 1)), 0).is_some();
        fixture.apply(ShardEntry::OpenEscrow { stamp: Stamp(0) });
        let group = &mut CommandList::of([ShardCommand::Check(check(1, 1))]);
        let decision = Lookahead::default().decide(&fixture.shard, 1, Stamp(0), group, true);
        fixture.apply(ShardEntry::CloseEscrow { sequence: 1 });
        [from_state, matches!(decision, EarlyDecision::Early { .. })]
    };
    assert_eq!(is_unlogged(&mut fixture), [false; 2]);
    fixture.check(1, 1);
    assert_eq!(is_unlogged(&mut fixture), [true; 2]);
}

#[test]
fn block_without_capacity_is_reported_as_degraded() {
    let mut fixture = blocking(WINDOW);
    fixture.run(ShardCommand::Bounds(Bounds { log_bytes: 0, ..Bounds::default() }));
    fixture.take(1, 10);
    let denied = fixture.check(1, 1);
    assert_eq!((denied.degraded, denied.retry_after), (true, Some(Micros(MINUTE))));
}

#[test]
fn permit_keeps_its_identity_among_others_with_the_same_time() {
    let mut fixture = Fixture::new(PERMITS);
    let [released, renewed, expired] = [1, 2, 4].map(|cost| fixture.take(1, cost));
    assert!(fixture.refund(released, 1, 1) && !fixture.refund(released, 1, 1) && !renew(&mut fixture, released));
    fixture.now = MINUTE - 1;
    assert!(renew(&mut fixture, renewed));
    assert_eq!(fixture.check(1, 5).retry_after, Some(Micros(1)));
    fixture.now = MINUTE;
    assert!(!renew(&mut fixture, expired) && !fixture.refund(expired, 1, 4));
    assert_eq!(fixture.numbers(1), (10, 8));
    assert!(fixture.refund(renewed, 1, 2));
    assert_eq!(fixture.shard.usage(), Usage::default());
}

#[test]
fn calendar_windows_and_permits_can_be_settled() {
    for policy in [DAILY, PERMITS] {
        let mut fixture = Fixture::new(policy);
        for (actual, remaining) in [(1, 9), (6, 3)] {
            let ttl = Micros(SECOND);
            let reserved = fixture.run(ShardCommand::reserve(check(1, 4), ttl)).receipt;
            let (charges, actual) = (vec![charge(1, 4)].into(), vec![Cost::new(actual).unwrap()].into());
            fixture.run(ShardCommand::Settle {
                receipt: reserved.position(),
                at: reserved.stamp,
                ttl,
                charges,
                actual,
            });
            assert_eq!(fixture.numbers(1), (10, remaining), "{policy}");
        }
    }
}
