//! Splits: what each side inherits, refuses and drops. The ring hash of a test key is its number.

use std::ops::Range;

use quorate_core::*;
use quorate_law::log_generator::{fingerprint, snapshot};
use quorate_law::subject::{assign, key_text};

use crate::fixture::*;
use crate::idempotency::keyed_check;
use crate::plans::with_policies;

const CHILD: ShardId = ShardId(2);
/// The first key of the child.
const AT: u64 = 100;
const LOW: u64 = AT - 1;
const HIGH: u64 = AT;
/// The first key of the child in tests that need many keys on each side.
const FAR: u64 = 10_000;
const SECOND_POLICY: PolicyId = PolicyId(2);
/// The time from which the sweep drops the foreign keys of a split at time 0.
const SWEEP_START: i64 = 5 * SECOND;

fn split_entry(now: i64, at: u64) -> ShardEntry {
    ShardEntry::Split { stamp: Stamp(now), child: CHILD, at }
}

/// Applies `entry` without the fixture's restore, which would drop a child.
fn apply_in_place(fixture: &mut Fixture, entry: &ShardEntry) -> Vec<CommandResult> {
    fixture.index += 1;
    fixture.shard.apply_log_entry(Term(1), Index(fixture.index), entry, true).unwrap().groups.concat()
}

/// Applies a split entry, and returns the child if it has created one.
fn try_split(parent: &mut Fixture, at: u64) -> Option<Fixture> {
    let entry = split_entry(parent.now, at);
    apply_in_place(parent, &entry);
    parent.shard.take_child().map(|shard| Fixture { shard, now: parent.now, index: parent.index })
}

fn split(parent: &mut Fixture) -> Fixture {
    try_split(parent, AT).unwrap()
}

/// Checks each of `keys` in one entry, and returns the number of grants.
fn flood(fixture: &mut Fixture, keys: Range<u64>) -> usize {
    let entry = fixture.batch(CommandList::of(keys.map(|number| ShardCommand::Check(check(number, 1)))));
    let is_granted = |result: &&CommandResult| matches!(&result.answer, Answer::Decision(decision) if decision.allowed);
    fixture.apply(entry).iter().filter(is_granted).count()
}

/// Checks each of `keys` under `policy` in one entry, and returns those that were granted.
fn granted(fixture: &mut Fixture, policy: PolicyId, keys: impl IntoIterator<Item = u64>) -> Vec<u64> {
    let keys = Vec::from_iter(keys);
    let checks = keys.iter().map(|number| ShardCommand::Check(check_under(policy, *number, 1)));
    let entry = fixture.batch(CommandList::of(checks));
    let is_granted = |result: &CommandResult| matches!(&result.answer, Answer::Decision(decision) if decision.allowed);
    let results = keys.into_iter().zip(apply_in_place(fixture, &entry));
    results.filter(|(_, result)| is_granted(result)).map(|(number, _)| number).collect()
}

fn check_both(first: u64, second: u64) -> ShardCommand {
    let limits = [first, second].into_iter().flat_map(|number| check(number, 3).limits).collect();
    ShardCommand::Check(Check { limits, ..Check::default() })
}

fn listed(fixture: &Fixture) -> Vec<String> {
    let page = fixture.shard.inspect().overrides(Stamp(fixture.now), None, Cursor::default(), 10);
    page.overrides.iter().map(|(_, value)| value.key.clone()).collect()
}

#[test]
fn keys_keep_their_usage_on_the_side_that_owns_them() {
    for policy in [WINDOW, LOG, COUNTER, BUCKET, PERMITS, DAILY] {
        let mut parent = Fixture::new(policy);
        parent.now = SECOND;
        parent.take(LOW, 3);
        parent.take(HIGH, 4);
        let mut child = split(&mut parent);
        assert_eq!(parent.shard.arc(), HashRange { start: 0, end_inclusive: LOW });
        assert_eq!(child.shard.arc(), HashRange { start: HIGH, end_inclusive: u64::MAX });
        assert_eq!((child.shard.id(), child.shard.stamp()), (CHILD, Stamp(SECOND)));
        assert_eq!((parent.shard.inspect().parent(), child.shard.inspect().parent()), (None, Some(ShardId(1))));
        assert_eq!((parent.numbers(LOW), child.numbers(HIGH)), ((10, 7), (10, 6)), "{policy}");
        assert_eq!((parent.take(LOW, 7).shard, child.take(HIGH, 6).shard), (ShardId(1), CHILD));
        assert!(!parent.check(LOW, 1).allowed && !child.check(HIGH, 1).allowed, "{policy}");
    }
}

#[test]
fn each_side_refuses_the_keys_of_the_other() {
    let mut parent = Fixture::new(WINDOW);
    parent.take(LOW, 1);
    parent.take(HIGH, 1);
    let child = split(&mut parent);
    for (mut side, foreign) in [(parent, HIGH), (child, LOW)] {
        assert_eq!(side.operate(ShardCommand::Check(check(foreign, 1))), invalid(reasons::MOVED));
        assert_eq!(side.adjust(foreign, 1), invalid(reasons::MOVED));
        assert_eq!(side.reset(foreign), invalid(reasons::MOVED));
        assert_eq!(side.operate(set_override(foreign, "limit = 5", None)), invalid(reasons::MOVED));
        assert!(side.shard.inspect().key_status(Stamp(0), POLICY, key(foreign)).is_none());
    }
}

#[test]
fn parent_answers_a_resent_frame_although_its_key_has_moved() {
    let mut parent = Fixture::new(WINDOW);
    let Answer::SessionOpened(session) = parent.run(ShardCommand::OpenSession).answer else { panic!("no session") };
    let send = |parent: &mut Fixture, sequence| {
        let mut commands = CommandList::of([ShardCommand::Check(check(HIGH, 3))]);
        commands.frame = Some(FrameId { session, sequence: Sequence(sequence), lowest_unanswered: Sequence(1) });
        let entry = parent.batch(commands);
        parent.apply(entry).remove(0)
    };
    let first = send(&mut parent, 1);
    let child = split(&mut parent);
    assert_eq!(send(&mut parent, 1), first);
    assert_eq!(send(&mut parent, 2).answer, invalid(reasons::MOVED));
    assert_eq!(child.numbers(HIGH), (10, 7));
}

#[test]
fn check_with_keys_on_both_sides_is_refused_and_charges_nothing() {
    let mut parent = Fixture::new(WINDOW);
    let child = split(&mut parent);
    for (mut side, own) in [(parent, LOW), (child, HIGH)] {
        assert_eq!(side.operate(check_both(LOW, HIGH)), invalid(reasons::MOVED));
        assert_eq!(side.operate(check_both(HIGH, LOW)), invalid(reasons::MOVED));
        assert_eq!((side.numbers(own), side.shard.keys()), ((10, 10), 0));
    }
}

#[test]
fn each_side_refunds_its_part_of_an_earlier_grant() {
    let mut parent = Fixture::new(WINDOW);
    let receipt = parent.run(check_both(LOW, HIGH)).receipt;
    let child = split(&mut parent);
    for (mut side, own, foreign) in [(parent, LOW, HIGH), (child, HIGH, LOW)] {
        side.take(own, 4);
        let charges = [charge(own, 3), charge(foreign, 3)].into_iter().collect();
        let refund = ShardCommand::Refund { receipt: receipt.position(), at: receipt.stamp, charges };
        assert_eq!((side.operate(refund), side.numbers(own)), (Answer::Undone(1), (10, 6)));
        assert_eq!(side.shard.range_at(receipt.index), HashRange::WHOLE);
        assert_eq!(side.shard.range_at(Index(side.index)), side.shard.arc());
    }
}

#[test]
fn child_settles_an_earlier_reservation() {
    let mut parent = Fixture::new(WINDOW);
    let ttl = Micros(MINUTE);
    let receipt = parent.run(ShardCommand::reserve(check(HIGH, 6), ttl)).receipt;
    let mut child = split(&mut parent);
    let (charges, actual) = ([charge(HIGH, 6)].into_iter().collect(), Cost::new(2).into_iter().collect());
    let settle = ShardCommand::Settle { receipt: receipt.position(), at: receipt.stamp, ttl, charges, actual };
    assert_eq!(parent.operate(settle.clone()), invalid(reasons::MOVED));
    assert_eq!((child.operate(settle), child.numbers(HIGH)), (Answer::Undone(1), (10, 8)));
}

#[test]
fn child_renews_an_earlier_permit() {
    let mut parent = Fixture::new(PERMITS);
    let receipt = parent.take(HIGH, 1);
    let mut child = split(&mut parent);
    let renew = ShardCommand::Renew { receipt: receipt.position(), charges: vec![charge(HIGH, 1)] };
    assert_eq!(parent.operate(renew.clone()), invalid(reasons::MOVED));
    child.now = 30 * SECOND;
    assert_eq!(child.operate(renew), Answer::Undone(1));
    for (now, remaining) in [(90 * SECOND - 1, 9), (90 * SECOND, 10)] {
        child.now = now;
        assert_eq!(child.numbers(HIGH), (10, remaining));
    }
}

#[test]
fn overrides_are_inherited_and_listed_by_one_side() {
    let mut parent = Fixture::new(WINDOW);
    parent.operate(set_override(LOW, "limit = 20", None));
    parent.operate(set_override(HIGH, "limit = 30", None));
    let mut child = split(&mut parent);
    for _ in 0..2 {
        assert_eq!((parent.numbers(LOW), child.numbers(HIGH)), ((20, 20), (30, 30)));
        assert_eq!([listed(&parent), listed(&child)], [["k99"], ["k100"]]);
        (parent.now, child.now) = (SWEEP_START, SWEEP_START);
        parent.sweep();
        child.sweep();
    }
    assert_eq!((parent.shard.inspect().override_count(), child.shard.inspect().override_count()), (1, 1));
}

#[test]
fn block_is_inherited() {
    let mut parent = Fixture::new(&format!("{WINDOW}, block_for = '1h'"));
    parent.take(HIGH, 10);
    assert!(!parent.check(HIGH, 1).allowed);
    let mut child = split(&mut parent);
    child.now = 2 * MINUTE;
    child.sweep();
    assert_eq!(child.status(HIGH).blocked_until, Some(Stamp(60 * MINUTE)));
    assert!(!child.check(HIGH, 1).allowed);
}

#[test]
fn repeat_in_the_child_gets_the_answer_and_receipt_of_the_parent() {
    let mut parent = Fixture::new(DAILY);
    let first = parent.run(keyed_check(1, 3));
    let mut child = try_split(&mut parent, 1).unwrap();
    assert_eq!(first.receipt.shard, ShardId(1));
    assert_eq!(child.run(keyed_check(1, 3)), first);
    assert_eq!(child.operate(keyed_check(1, 4)), invalid(reasons::KEY_REUSED));
    assert_eq!(parent.operate(keyed_check(1, 3)), invalid(reasons::MOVED));

    let second = child.run(keyed_check(2, 1));
    assert_eq!(second.receipt.shard, CHILD);
    assert_eq!((child.run(keyed_check(2, 1)), child.numbers(1)), (second, (10, 6)));
}

#[test]
fn split_that_leaves_one_side_empty_does_nothing() {
    let mut parent = Fixture::new(WINDOW);
    parent.take(LOW, 3);
    split(&mut parent);
    parent.sweep();
    let digest = parent.shard.digest();
    // The first is the repeat of the split.
    for at in [AT, 0, u64::MAX] {
        assert!(try_split(&mut parent, at).is_none(), "{at}");
        assert_eq!((parent.shard.digest(), parent.shard.arc().end_inclusive), (digest, LOW), "{at}");
    }
}

#[test]
fn split_under_an_open_escrow_does_nothing() {
    let mut parent = Fixture::new(WINDOW);
    parent.apply(ShardEntry::OpenEscrow { stamp: Stamp(0) });
    let digest = parent.shard.digest();
    assert!(try_split(&mut parent, AT).is_none());
    assert_eq!((parent.shard.digest(), parent.shard.arc()), (digest, HashRange::WHOLE));
}

#[test]
fn sweep_drops_foreign_keys_and_the_counts_add_up() {
    for policy in [WINDOW, LOG, PERMITS] {
        let mut parent = Fixture::new(policy);
        assert_eq!(flood(&mut parent, 70..150), 80);
        for number in [70, 148, 149] {
            assert_eq!(parent.reset(number), Answer::Undone(1));
        }
        let before = parent.shard.usage();
        let mut child = split(&mut parent);
        assert_eq!((child.shard.usage(), child.shard.inspect().has_foreign_keys()), (before, true), "{policy}");
        (parent.now, child.now) = (SWEEP_START - 1, SWEEP_START);
        parent.sweep();
        assert_eq!(parent.shard.usage(), before, "{policy}");
        parent.now = SWEEP_START;
        parent.sweep();
        child.sweep();
        let (low, high) = (parent.shard.usage(), child.shard.usage());
        assert_eq!([(low.keys, low.resets), (high.keys, high.resets)], [(29, 1), (48, 2)], "{policy}");
        assert_eq!(low.log_bytes + high.log_bytes, before.log_bytes, "{policy}");
        assert!(!parent.shard.inspect().has_foreign_keys() && !child.shard.inspect().has_foreign_keys(), "{policy}");
    }
}

#[test]
fn sweep_of_a_large_shard_has_a_bounded_pace_from_version_6_on() {
    const KEYS: u64 = 40_000;
    // An entry of one command earns three visits, besides those for its time.
    for (version, policy, visits) in
        [(ShardVersion::V5, DAILY, KEYS), (ShardVersion::NEWEST, DAILY, 25_003), (ShardVersion::NEWEST, PERMITS, 5_003)]
    {
        let mut parent = Fixture::at(version, &[policy]);
        for first in (AT..AT + KEYS).step_by(1_000) {
            assert_eq!(granted(&mut parent, POLICY, first..first + 1_000).len(), 1_000);
        }
        split(&mut parent);
        let mut tick_at = |now| {
            parent.now = now;
            let tick = parent.batch(CommandList::of([ShardCommand::Tick]));
            apply_in_place(&mut parent, &tick);
            (parent.shard.keys(), parent.shard.inspect().has_foreign_keys())
        };
        assert_eq!(KEYS - tick_at(SWEEP_START).0, visits, "{policy} at {version}");
        let is_swept = (1..=50).any(|tenths| tick_at(SWEEP_START + tenths * SECOND / 10) == (0, false));
        assert!(is_swept, "{policy} at {version}");
    }
}

#[test]
fn members_slow_the_sweep_after_a_split() {
    const KEYS: u64 = 12_000;
    const PLAN: &str = "plan = [{ name = 'pro', limits.p = {} }]";
    // A visit takes 4 µs, and 16 µs more if there are as many members as keys. An entry earns at most 100 ms.
    for (members, visits) in [(6_000, 8_336), (12_000, 5_003)] {
        let mut parent = with_policies(&format!("policy = [{{ name = 'p', {DAILY} }}]\n{PLAN}"));
        for first in (0..members).step_by(1_000) {
            let join = |key| assign(key, Some(Assignment::new(key_text(key), "pro")), false);
            let entry = parent.batch(CommandList::of((first..first + 1_000).map(join)));
            assert!(apply_in_place(&mut parent, &entry).iter().all(|result| result.answer == Answer::Undone(1)));
        }
        for first in (AT..AT + KEYS).step_by(1_000) {
            assert_eq!(granted(&mut parent, POLICY, first..first + 1_000).len(), 1_000);
        }
        split(&mut parent);
        parent.now = SWEEP_START;
        let tick = parent.batch(CommandList::of([ShardCommand::Tick]));
        apply_in_place(&mut parent, &tick);
        assert_eq!(KEYS - parent.shard.keys(), visits, "{members} members");
    }
}

#[test]
fn replica_restored_during_the_sweep_equals_one_that_replayed_the_log() {
    const KEYS: u64 = 1_000;
    let mut parent = Fixture::new(LOG);
    assert_eq!(flood(&mut parent, 0..KEYS), KEYS as usize);
    let child = try_split(&mut parent, 400).unwrap();
    for (mut replayed, own_keys) in [(parent, 400), (child, 600)] {
        // In two steps, because the time that an entry adds pays for a part of the sweep.
        replayed.now = SWEEP_START - 1;
        replayed.sweep();
        replayed.now = SWEEP_START;
        let shard = Shard::restore(&mut snapshot(&replayed.shard).as_slice()).unwrap();
        let (mut restored, mut was_partly_swept) = (Fixture { shard, now: SWEEP_START, index: replayed.index }, false);
        for _ in 0..60 {
            let ticks = replayed.batch(CommandList::of(vec![ShardCommand::Tick; 20]));
            assert_eq!(apply_in_place(&mut replayed, &ticks), restored.apply(ticks));
            assert_eq!(replayed.shard.digest(), restored.shard.digest());
            assert_eq!(replayed.shard.usage(), restored.shard.usage());
            was_partly_swept |= (own_keys + 1..KEYS).contains(&replayed.shard.keys());
        }
        assert_eq!(
            (was_partly_swept, restored.shard.keys(), restored.shard.inspect().has_foreign_keys()),
            (true, own_keys, false)
        );
        assert_eq!(
            (restored.shard.arc(), restored.shard.inspect().parent()),
            (replayed.shard.arc(), replayed.shard.inspect().parent())
        );
    }
}

#[test]
fn split_entry_survives_its_encoding_and_needs_version_4() {
    for (stamp, child, at) in [(0, 1, 1), (caps::LONGEST_US, u32::MAX, u64::MAX)] {
        let (entry, mut bytes) = (ShardEntry::Split { stamp: Stamp(stamp), child: ShardId(child), at }, Vec::new());
        entry.encode(&mut bytes);
        assert_eq!((entry.version(), ShardEntry::is_split(&bytes)), (ShardVersion::V4, true));
        assert_eq!(ShardEntry::decode(&bytes), Ok(entry));
        assert!((0..bytes.len()).all(|length| ShardEntry::decode(&bytes[..length]).is_err()));
    }
    let mut bytes = Vec::new();
    ShardEntry::Forfeit { stamp: Stamp(0) }.encode(&mut bytes);
    assert!(!ShardEntry::is_split(&bytes));
    let mut old = Fixture::at(ShardVersion::V3, &[WINDOW]);
    assert!(old.shard.apply_log_entry(Term(1), Index(9), &split_entry(0, AT), true).is_err());
}

#[test]
fn full_shard_splits_and_each_side_gains_space() {
    let mut parent = Fixture::at(ShardVersion::NEWEST, &[WINDOW; 3]);
    let bounds = |keys| Bounds { keys, ..Bounds::default() };
    parent.run(ShardCommand::Bounds(bounds(81)));
    // One policy may hold 72 of the keys, which are then 64 to 135.
    assert_eq!(flood(&mut parent, 64..164), 72);
    let mut child = split(&mut parent);
    assert_eq!(child.shard.inspect().bounds_after_split(bounds(40)).keys, 81, "foreign keys still take space");
    assert_eq!((flood(&mut parent, 64..100), flood(&mut child, 100..136)), (36, 36));
    for (mut side, own, new_keys) in [(parent, LOW, 0..64), (child, HIGH, 200..264)] {
        side.now = SWEEP_START;
        side.sweep();
        assert_eq!((side.shard.keys(), side.shard.inspect().bounds_after_split(bounds(40)).keys), (36, 40));
        assert_eq!((flood(&mut side, new_keys), side.numbers(own)), (36, (10, 8)));
    }
}

#[test]
fn shard_at_both_bounds_splits_without_loss_and_each_side_accepts_new_keys() {
    let mut parent = Fixture::at(ShardVersion::NEWEST, &[LOG, WINDOW]);
    parent.run(ShardCommand::Bounds(Bounds { keys: 900, log_bytes: 90_000, ..Bounds::default() }));
    // The logs use up their share of the bytes, and then the windows theirs of the keys.
    let both_sides = || (0..350).flat_map(|number| [number, FAR + number]);
    let stored = [POLICY, SECOND_POLICY].map(|policy| (policy, granted(&mut parent, policy, both_sides())));
    for (policy, _) in &stored {
        let new_key = ShardCommand::Check(check_under(*policy, 1_000, 1));
        assert_eq!(parent.operate(new_key), Answer::Refused(Refusal::TableFull));
    }
    let (before, mut log_bytes) = (parent.shard.usage(), 0);
    let child = try_split(&mut parent, FAR).unwrap();
    for (mut replayed, new_keys) in [(parent, 1_000..1_100), (child, 2 * FAR..2 * FAR + 100)] {
        let shard = Shard::restore(&mut snapshot(&replayed.shard).as_slice()).unwrap();
        let mut restored = Fixture { shard, now: SWEEP_START, index: replayed.index };
        replayed.now = SWEEP_START;
        for _ in 0..30 {
            let ticks = replayed.batch(CommandList::of(vec![ShardCommand::Tick; 20]));
            assert_eq!(apply_in_place(&mut replayed, &ticks), restored.apply(ticks));
            assert_eq!(replayed.shard.digest(), restored.shard.digest());
        }
        log_bytes += replayed.shard.usage().log_bytes;
        let (range, mut own_keys) = (replayed.shard.arc(), 0);
        for (policy, keys) in &stored {
            for side in [&mut replayed, &mut restored] {
                assert_eq!(granted(side, *policy, new_keys.clone()).len(), 100);
            }
            for number in keys.iter().filter(|number| range.contains(**number)) {
                let status = replayed.shard.inspect().key_status(Stamp(0), *policy, fingerprint(*policy, *number));
                assert_eq!(status.unwrap().remaining, 9);
                own_keys += 1;
            }
        }
        assert_eq!((replayed.shard.keys(), replayed.shard.usage().evicted), (own_keys + 200, 0));
        assert_eq!(replayed.shard.digest(), restored.shard.digest());
    }
    assert_eq!(log_bytes, before.log_bytes);
}

#[test]
fn full_side_evicts_foreign_keys_before_its_own() {
    let evicting = format!("{LOG}, on_full = 'evict'");
    let mut parent = Fixture::at(ShardVersion::NEWEST, &[&evicting, WINDOW]);
    // Among so many other keys, the short sweep before an eviction finds no foreign log.
    granted(&mut parent, SECOND_POLICY, 0..1_000);
    granted(&mut parent, POLICY, 0..3);
    parent.now = SECOND;
    granted(&mut parent, POLICY, FAR..FAR + 5);
    let log_bytes = parent.shard.usage().log_bytes;
    parent.run(ShardCommand::Bounds(Bounds { log_bytes, ..Bounds::default() }));
    try_split(&mut parent, FAR).unwrap();
    parent.take(3, 1);
    assert_eq!([0, 1, 2, 3].map(|number| parent.numbers(number)), [(10, 9); 4]);
    assert_eq!(parent.shard.usage().evicted, 0);
}

#[test]
fn overrun_without_capacity_does_not_block_the_other_side_of_a_settlement() {
    let mut parent = Fixture::new(LOG);
    let (ttl, limits) = (Micros(MINUTE), [LOW, HIGH].into_iter().flat_map(|number| check(number, 3).limits).collect());
    let receipt = parent.run(ShardCommand::reserve(Check { limits, ..Check::default() }, ttl)).receipt;
    parent.run(ShardCommand::Bounds(Bounds { log_bytes: 1, ..Bounds::default() }));
    let mut child = split(&mut parent);
    let settle = |parts: &[(u64, u64)]| ShardCommand::Settle {
        receipt: receipt.position(),
        at: receipt.stamp,
        ttl,
        charges: parts.iter().map(|(number, _)| charge(*number, 3)).collect(),
        actual: parts.iter().map(|(_, units)| Cost::new(*units).unwrap()).collect(),
    };
    assert_eq!(parent.operate(settle(&[(LOW, 5)])), Answer::Refused(Refusal::TableFull));
    assert_eq!(parent.operate(settle(&[(LOW, 5), (HIGH, 1)])), Answer::Undone(0));
    assert_eq!((child.operate(settle(&[(HIGH, 1)])), child.numbers(HIGH)), (Answer::Undone(1), (10, 9)));
}
