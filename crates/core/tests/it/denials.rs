//! The reasons of denials, and the lifting of blocks. `model` compares the reason of every denial too.

use quorate_core::*;
use quorate_law::history::{History, Tally};
use quorate_law::random::{KINDS, Random};
use quorate_law::subject::fingerprint;

use crate::fixture::{BUCKET, Fixture, MINUTE, POLICY, WINDOW, decision};
use crate::plans::{charge, check, usage};

fn reason(fixture: &mut Fixture, cost: u64, floor: u64) -> &'static str {
    let options = [LimitOptions { floor: Floor::from(floor), ..LimitOptions::default() }];
    let answer = fixture.operate(ShardCommand::from_check(check(0, cost), CheckKind::Check, &options));
    decision(answer).limits[0].reason().map_or("granted", DenialReason::name)
}

fn block(fixture: &mut Fixture) {
    fixture.operate(ShardCommand::block(POLICY, fingerprint(0, 0), Micros(MINUTE)));
}

#[test]
fn denial_names_its_reason_from_version_6_on() {
    for (version, expected, blocked) in [
        (ShardVersion::V5, ["granted", "limit", "limit", "limit", "cost"], "limit"),
        (ShardVersion::V6, ["granted", "floor", "reserved", "limit", "cost"], "block"),
    ] {
        let mut fixture = Fixture::at(version, &[BUCKET]);
        fixture.operate(ShardCommand::reserve(check(0, 4), Micros(MINUTE)));
        let checks = [(3, 0), (3, 1), (7, 0), (8, 0), (11, 0)];
        assert_eq!(checks.map(|(cost, floor)| reason(&mut fixture, cost, floor)), expected);
        block(&mut fixture);
        assert_eq!(reason(&mut fixture, 1, 0), blocked);
    }
}

#[test]
fn denial_that_more_credits_would_lift_says_so() {
    let mut fixture = Fixture::new(&format!("{WINDOW}, record_usage = true, credits = true"));
    assert_eq!([(11, 0), (10, 1)].map(|(cost, floor)| reason(&mut fixture, cost, floor)), ["credits"; 2]);
    block(&mut fixture);
    assert_eq!(reason(&mut fixture, 11, 0), "block");
}

#[test]
fn unblock_keeps_the_total() {
    let mut fixture = Fixture::new(&format!("{WINDOW}, record_usage = true"));
    charge(&mut fixture, 0, 7);
    block(&mut fixture);
    for lifted in [1, 0] {
        assert_eq!(fixture.operate(ShardCommand::unblock(POLICY, fingerprint(0, 0))), Answer::Undone(lifted));
    }
    assert_eq!(usage(&fixture, 0)[0].used, 7);
    assert_eq!([4, 3].map(|cost| reason(&mut fixture, cost, 0)), ["limit", "granted"]);
}

#[test]
fn unblock_changes_nothing_else_under_any_algorithm() {
    let mut tally = Tally::default();
    for (seed, kind) in (0..15).zip(KINDS.into_iter().cycle()) {
        let mut history =
            History::new(Random::new(seed), &[kind], false).with_operations().with_floors().with_unblocks();
        (0..250).for_each(|_| history.step(&mut tally));
    }
    assert!(tally.unblocks >= 5, "{tally:?}");
}
