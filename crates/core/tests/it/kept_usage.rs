//! The totals that `keep_usage` keeps.

use quorate_core::*;
use quorate_law::subject::key_text;

use crate::fixture::{DAY, Fixture, MINUTE, POLICY};
use crate::plans::{check, usage};

#[test]
fn key_keeps_400_totals_for_400_days() {
    let mut fixture = Fixture::new(
        "algorithm = 'fixed_window', limit = 999, window = '1m', record_usage = true, keep_usage = '400d'",
    );
    assert_eq!(fixture.shard.policy_defs().get(POLICY).unwrap().keep_usage, Some(Micros(400 * DAY)));
    let text = key_text(0);
    for cost in 1..=402 {
        let command = ShardCommand::Check(check(0, cost)).named(|_, _| Some(text.as_bytes()));
        fixture.index += 1;
        fixture.shard.apply_command(Term(1), Index(fixture.index), Stamp(fixture.now), &command);
        fixture.now += MINUTE;
    }
    let last_drop = fixture.now + 400 * DAY;
    for (t, first) in [(DAY, 3), (400 * DAY, 3), (last_drop - 1, 402), (last_drop, 403)] {
        fixture.now = t;
        // This also passes the shard through its snapshot.
        fixture.sweep();
        let kept: Vec<u64> = usage(&fixture, 0).iter().filter(|row| row.has_ended).map(|row| row.used).collect();
        assert_eq!(kept, (first..=402).collect::<Vec<u64>>());
    }
    assert_eq!((fixture.shard.keys(), fixture.shard.usage().log_bytes), (0, 0));
}

#[test]
fn known_key_in_a_full_shard_drops_its_oldest_totals_and_is_served() {
    let policy = "algorithm = 'fixed_window', limit = 999, window = '1m', record_usage = true, keep_usage = '1d'";
    let mut fixture = Fixture::new(policy);
    let text = key_text(0);
    for cost in 1..=12 {
        if cost == 8 {
            fixture.operate(ShardCommand::Bounds(Bounds { log_bytes: 1, ..Bounds::default() }));
        }
        for _ in 0..2 {
            let command = ShardCommand::Check(check(0, cost)).named(|_, _| Some(text.as_bytes()));
            fixture.index += 1;
            let result = fixture.shard.apply_command(Term(1), Index(fixture.index), Stamp(fixture.now), &command);
            assert!(matches!(result.answer, Answer::Decision(Decision { allowed: true, .. })), "{result:?}");
        }
        fixture.now += MINUTE;
    }
    let kept = Vec::from_iter(usage(&fixture, 0).iter().map(|row| row.used / 2));
    assert_eq!((kept, fixture.shard.inspect().dropped_totals().0), (vec![6, 7, 8, 9, 10, 11, 12, 0], 5));
}

#[test]
fn first_keep_usage_under_40_days_warns_of_discarded_totals() {
    let policy = |days: Option<i64>| {
        let mut policy = PolicyDef::new("p", AlgorithmDef::FixedWindow { limit: 1, window: Micros(DAY) });
        policy.record_usage = true;
        policy.keep_usage = days.map(|days| Micros(days * DAY));
        policy
    };
    let warning = "policy \"p\" shortens keep_usage: older totals are discarded";
    let mut old = policy(None);
    assert_eq!(policy(Some(39)).change_warning(&old).as_deref(), Some(warning));
    assert_eq!(policy(Some(40)).change_warning(&old), None);
    assert_eq!(policy(Some(39)).change_warning(&policy(Some(7))), None);
    old.record_usage = false;
    assert_eq!(policy(Some(39)).change_warning(&old), None);
}
