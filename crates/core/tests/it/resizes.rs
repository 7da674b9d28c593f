//! Bounds that follow use, and the reserve for operators.

use quorate_core::*;

use crate::fixture::*;

fn resize(fixture: &mut Fixture, generation: u64, bounds: [u64; 4]) -> bool {
    fixture.run(Resize { generation, bounds }.into()).answer == Answer::Undone(1)
}

fn bounds(fixture: &Fixture) -> [u64; 4] {
    Budget::ALL.map(|budget| fixture.shard.inspect().budget(budget).bound)
}

#[test]
fn neither_a_delayed_resize_nor_a_leaders_bounds_undo_a_resize() {
    let mut fixture = Fixture::new(WINDOW);
    assert!(resize(&mut fixture, 0, [1, 2, 3, 4]) && resize(&mut fixture, 1, [5, 6, 7, 8]));
    assert!(!resize(&mut fixture, 0, [1, 2, 3, 4]));
    fixture.run(ShardCommand::Bounds(Bounds { sessions: 9, ..Bounds::default() }));
    fixture.apply(ShardEntry::Split { stamp: Stamp(0), child: ShardId(2), at: 1 << 63 });
    assert!(!resize(&mut fixture, 2, [1, 2, 3, 4]));
    assert_eq!((bounds(&fixture), fixture.shard.bounds().sessions), ([5, 6, 7, 8], 9));
}

#[test]
fn full_shard_takes_bans_until_its_reserve_is_used_which_no_resize_renews() {
    let mut fixture = Fixture::new(WINDOW);
    (1..=3).for_each(|key| drop(fixture.run(ShardCommand::Check(check(key, 1)))));
    assert!(resize(&mut fixture, 0, [0; 4]));
    let full = Answer::Refused(Refusal::TableFull);
    assert_eq!(fixture.run(ShardCommand::Check(check(4, 1))).answer, full);
    let refused = (0..300).find(|ban| fixture.run(set_override(10 + ban, "limit = 0", None)).answer == full);
    assert!(resize(&mut fixture, 1, [3, 0, 0, 0]));
    assert_eq!((refused, bounds(&fixture)), (Some(256), [3, 0, 0, 0]));
}

#[test]
fn cut_that_a_flood_has_overtaken_is_refused() {
    let mut fixture = Fixture::new(WINDOW);
    assert!(resize(&mut fixture, 0, [72, 0, 0, 0]));
    (1..=64).for_each(|key| drop(fixture.run(ShardCommand::Check(check(key, 1)))));
    assert!(!resize(&mut fixture, 1, [65, 9, 9, 9]));
    assert_eq!(bounds(&fixture), [72, 0, 0, 0]);
    assert!(resize(&mut fixture, 1, [66, 9, 9, 9]));
}

/// Returns a shard with 8 keys of an enforced policy, and 56 of a shadow policy that has these `fields`.
fn mostly_shadow(version: ShardVersion, fields: &str) -> Fixture {
    let mut fixture = Fixture::at(version, &[&format!("{fields}, mode = 'shadow'"), WINDOW]);
    assert!(resize(&mut fixture, 0, [72, 1 << 20, 0, 0]));
    let checks = (1..=56).map(|key| check(key, 1)).chain((1..=8).map(|key| check_under(PolicyId(2), key, 1)));
    checks.for_each(|check| drop(fixture.run(ShardCommand::Check(check))));
    fixture
}

#[test]
fn cut_evicts_shadow_keys_but_no_enforced_key_or_override() {
    let mut fixture = mostly_shadow(ShardVersion::NEWEST, WINDOW);
    fixture.run(set_override(1, "limit = 3", None));
    let keys = |fixture: &Fixture| (fixture.shard.keys(), fixture.shard.inspect().evictable(Budget::Keys));
    assert!(!resize(&mut fixture, 0, [36, 1 << 20, 0, 0]));
    assert_eq!(keys(&fixture), (64, 56));
    assert!(resize(&mut fixture, 1, [36, 1 << 20, 0, 0]));
    assert_eq!(keys(&fixture), (32, 24));
    assert!(!resize(&mut fixture, 2, [4, 1 << 20, 0, 0]));
    assert_eq!((keys(&fixture), bounds(&fixture)[0]), ((9, 1), 36));
    assert_eq!((fixture.status(1).limit, fixture.shard.usage().evicted), (3, 0));
}

#[test]
fn cut_of_bytes_evicts_shadow_logs() {
    let mut fixture = mostly_shadow(ShardVersion::NEWEST, LOG);
    let half = fixture.shard.inspect().evictable(Budget::LogBytes) / 2;
    assert!(resize(&mut fixture, 1, [72, Budget::bound_for(half), 0, 0]));
    assert_eq!((fixture.shard.keys(), fixture.shard.usage().log_bytes), (36, half));
}

#[test]
fn cut_evicts_no_recorded_usage_and_nothing_below_version_6() {
    let recording = format!("{DAILY}, record_usage = true");
    for (version, fields) in [(ShardVersion::NEWEST, &*recording), (ShardVersion::V5, WINDOW)] {
        let mut fixture = mostly_shadow(version, fields);
        assert!(!resize(&mut fixture, 1, [36, 1 << 20, 0, 0]));
        assert_eq!((fixture.shard.keys(), fixture.shard.inspect().evictable(Budget::Keys)), (64, 0));
    }
}
