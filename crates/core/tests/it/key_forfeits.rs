//! A forfeit stands for lost grants, so it follows a key into any other window.

use quorate_core::*;
use quorate_law::subject::{assign, fingerprint, key_text};

use crate::fixture::{DAY, Fixture, MINUTE, POLICY, set_override};
use crate::plans::{install, with_policies};

const HOUR: i64 = 60 * MINUTE;
const DAILY: &str = "algorithm = 'fixed_window', limit = 100, calendar = 'day', escrow = '20%', caller_limit = true";

fn with_plan(numbers: &str) -> String {
    format!("policy = [{{ name = 'p', {DAILY} }}]\nplan = [{{ name = 'pro', limits.p = {{ {numbers} }} }}]")
}

/// Assigns key 0 to `plan`, with days that start at `hour`.
fn assign_at(fixture: &mut Fixture, plan: &str, hour: u8) {
    let anchor = format!("2020-01-01T{hour:02}:00:00Z").parse().unwrap();
    let assignment = Assignment::new(key_text(0), plan).with_anchor(Some(anchor));
    assert_eq!(fixture.operate(assign(0, Some(assignment), false)), Answer::Undone(1));
}

/// Moves to `now`, and returns what key 0 has left.
fn remaining_at(fixture: &mut Fixture, now: i64) -> u64 {
    fixture.now = now;
    fixture.sweep();
    fixture.shard.inspect().key_status(Stamp(now), POLICY, fingerprint(0, 0)).unwrap().remaining
}

#[test]
fn anchor_takes_the_fraction_to_the_end_of_the_new_window() {
    let mut fixture = with_policies(&with_plan(""));
    fixture.now = 12 * HOUR;
    fixture.forfeit();
    assign_at(&mut fixture, "pro", 6);
    assert_eq!([12 * HOUR, 30 * HOUR - 1, 30 * HOUR].map(|now| remaining_at(&mut fixture, now)), [80, 80, 100]);
    assert_eq!(fixture.shard.keys(), 0);
}

#[test]
fn plan_edit_takes_the_fraction_along_for_a_key_without_state() {
    let mut fixture = with_policies(&with_plan(""));
    fixture.operate(assign(0, Some(Assignment::new(key_text(0), "pro")), false));
    fixture.forfeit();
    install(&mut fixture, &with_plan("window = '7d'"));
    assert_eq!(fixture.shard.keys(), 0);
    assert_eq!([0, 7 * DAY - 1, 7 * DAY].map(|now| remaining_at(&mut fixture, now)), [80, 80, 100]);
}

#[test]
fn fraction_outlasts_a_reset_and_a_split_and_counts_once_on_the_way_back() {
    let mut fixture = Fixture::new(DAILY);
    fixture.forfeit();
    fixture.operate(set_override(1, "window = '7d'", Some(HOUR)));
    fixture.reset(1);
    fixture.shard.split_off(ShardId(2), u64::MAX, Index(0)).unwrap();
    assert_eq!(fixture.numbers(1), (100, 80));
    fixture.now = HOUR;
    assert_eq!(fixture.numbers(1), (100, 80));
}

#[test]
fn forfeit_after_the_end_of_an_override_adds_to_the_keys_own() {
    let mut fixture = Fixture::new(DAILY);
    fixture.forfeit();
    fixture.operate(set_override(1, "window = '7d'", Some(DAY + HOUR)));
    fixture.now = DAY + 2 * HOUR;
    fixture.forfeit();
    assert_eq!([fixture.numbers(1), fixture.numbers(2)], [(100, 60), (100, 80)]);
    let shown = fixture.status(1).forfeit.unwrap();
    assert_eq!((shown.fraction_ppm, shown.key_fraction_ppm), (200_000, 400_000));
}

#[test]
fn fraction_from_before_the_upgrade_follows_keys_only_after_it() {
    let mut fixture = Fixture::at(ShardVersion::V4, &[DAILY]);
    fixture.forfeit();
    fixture.operate(set_override(1, "window = '7d'", None));
    fixture.apply(ShardEntry::Upgrade(ShardVersion::V5));
    fixture.operate(set_override(2, "window = '7d'", None));
    assert_eq!(
        [fixture.numbers(1), fixture.numbers(2)],
        [(100, 100), (100, 80)],
        "a log must replay as it was decided"
    );
}

#[test]
fn forfeited_units_follow_an_anchor_that_starts_to_apply() {
    let named = with_plan("").replace(", caller_limit = true", "").replace("'day'", "'month'");
    let mut fixture = with_policies(&named);
    let anchored = Assignment::new(key_text(0), "pro").with_anchor(Some("2020-01-20".parse().unwrap()));
    fixture.operate(assign(0, Some(anchored), false));
    install(&mut fixture, &named.replace("'pro'", "'other'"));
    fixture.forfeit();
    fixture.now = 25 * DAY;
    install(&mut fixture, &named);
    assert_eq!([50 * DAY - 1, 50 * DAY].map(|now| remaining_at(&mut fixture, now)), [80, 100]);
}
