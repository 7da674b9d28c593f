//! Windows that start at the first use, and escrow together with caller-supplied limits.

use quorate_core::*;
use quorate_law::random::Random;

use crate::fixture::*;

const FIRST_USE: &str =
    "algorithm = 'fixed_window', limit = 10, window = '1m', align = 'first_use', caller_window = true";
const ESCROWED: &str = "algorithm = 'fixed_window', limit = 10, window = '1m', caller_limit = true, escrow = '2%'";

fn with_limit(cost: u64, limit: u64) -> ShardCommand {
    ShardCommand::from_check(
        check(1, cost),
        quorate_core::CheckKind::Check,
        &[quorate_core::LimitOptions { limit: Some(limit), ..Default::default() }],
    )
}

fn with_window(window: i64) -> ShardCommand {
    let options = LimitOptions { window: Some(Micros(window)), ..Default::default() };
    ShardCommand::from_check(check(1, 1), CheckKind::Check, &[options])
}

#[test]
fn only_the_call_that_starts_a_window_sets_its_length() {
    let mut fixture = Fixture::new(FIRST_USE);
    let mut reset_after = |now, window| {
        fixture.now = now;
        decision(fixture.operate(with_window(window))).limits[0].reset_after.0
    };
    assert_eq!(reset_after(7, 10 * SECOND), 10 * SECOND);
    assert_eq!(reset_after(SECOND + 7, MINUTE), 9 * SECOND);
    assert_eq!(reset_after(10 * SECOND + 7, MINUTE), MINUTE);
    assert_eq!(fixture.operate(with_window(MINUTE + 1)), invalid(reasons::CALLER_WINDOW_RANGE));
    assert_eq!(Fixture::new(WINDOW).operate(with_window(SECOND)), invalid(reasons::NO_CALLER_WINDOW));
}

#[test]
fn refund_does_not_reach_a_later_window_that_starts_at_the_same_time() {
    let mut fixture = Fixture::new(FIRST_USE);
    let receipt = fixture.take(1, 4);
    fixture.adjust(1, -4);
    fixture.take(1, 10);
    assert!(!fixture.refund(receipt, 1, 4));
    assert!(!fixture.check(1, 1).allowed);
}

#[test]
fn snapshot_keeps_a_forfeit_after_the_policy_changes_to_other_windows() {
    for fields in [FIRST_USE, DAILY, "algorithm = 'fixed_window', limit = 10, calendar = 'quarter'"] {
        let mut fixture = Fixture::new(&format!("{WINDOW}, escrow = 3"));
        fixture.forfeit();
        fixture.install(fields);
        assert_eq!(fixture.status(1).remaining, 7, "{fields}");
    }
}

/// Returns whether a leader with an open escrow grants `command` early.
fn is_early(fixture: &mut Fixture, command: ShardCommand) -> bool {
    fixture.apply(ShardEntry::OpenEscrow { stamp: Stamp(fixture.now) });
    let group = &mut CommandList::of([command]);
    let decided = Lookahead::default().decide(&fixture.shard, 1, Stamp(fixture.now), group, true);
    fixture.apply(ShardEntry::CloseEscrow { sequence: 1 });
    matches!(decided, EarlyDecision::Early { .. })
}

#[test]
fn early_grants_follow_the_limit_in_force() {
    let mut fixture = Fixture::new(ESCROWED);
    let early =
        [(1, 49), (1, 50), (2, 99), (2, 100)].map(|(cost, limit)| is_early(&mut fixture, with_limit(cost, limit)));
    assert_eq!(early, [false, true, false, true]);
    fixture.operate(set_override(1, "limit = 49", None));
    assert!(!is_early(&mut fixture, with_limit(1, 1_000)));
    fixture.operate(set_override(1, "limit = 1000, window = '1h'", None));
    assert!(!is_early(&mut fixture, with_limit(1, 1_000)), "no forfeit covers a window of the key's own");
}

#[test]
fn lost_grants_never_take_a_key_past_its_largest_limit() {
    let mut lost_units = 0;
    for seed in 0..200 {
        let (random, mut fixture) = (&mut Random::new(seed), Fixture::new(&ESCROWED.replace("2%", "10%")));
        let (mut granted, mut largest) = (0, 0);
        for _ in 0..4 {
            // A leader grants early, and crashes before it has logged any of it.
            fixture.apply(ShardEntry::OpenEscrow { stamp: Stamp(fixture.now) });
            let mut lookahead = Lookahead::default();
            for _ in 0..8 {
                let limit = random.pick(&[9, 15, 19, 25, 39]);
                let group = &mut CommandList::of([with_limit(1, limit)]);
                let EarlyDecision::Early { .. } = lookahead.decide(&fixture.shard, 1, Stamp(fixture.now), group, true)
                else {
                    break;
                };
                let units = group.commands.len() as u64;
                (granted, lost_units, largest) = (granted + units, lost_units + units, largest.max(limit));
            }
            fixture.now += 1;
            fixture.apply(ShardEntry::Forfeit { stamp: Stamp(fixture.now) });
        }
        let limit = random.pick(&[9, 15, 19, 25, 39]);
        let left = decision(fixture.operate(with_limit(0, limit))).limits[0].remaining;
        assert!(granted + left <= largest.max(limit), "seed {seed}: {granted} + {left} of {largest} or {limit}");
    }
    assert!(lost_units > 500, "only {lost_units} units were granted early");
}
