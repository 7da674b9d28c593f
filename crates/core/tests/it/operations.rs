//! Adjustments, callers' limits, and the way in which operations travel beside commands.

use quorate_core::*;

use crate::fixture::*;

fn with_limit(cost: u64, limit: u64) -> ShardCommand {
    ShardCommand::from_check(
        check(1, cost),
        quorate_core::CheckKind::Check,
        &[quorate_core::LimitOptions { limit: Some(limit), ..Default::default() }],
    )
}

#[test]
fn adjustment_records_debt_and_gives_back_no_more_than_was_used() {
    for policy in [WINDOW, LOG, COUNTER, BUCKET, DAILY] {
        let mut fixture = Fixture::new(policy);
        for (units, remaining, debt) in [(25, 0, 15), (-14, 0, 1), (-4, 3, 0), (-100, 10, 0), (1, 9, 0), (0, 9, 0)] {
            assert_eq!(decision(fixture.adjust(1, units)).limits[0].remaining, remaining, "{policy}: {units}");
            assert_eq!(fixture.status(1).debt, debt, "{policy}: {units}");
        }
    }
}

#[test]
fn sliding_log_gives_back_its_newest_entries() {
    let mut fixture = Fixture::new(LOG);
    for second in 0..3 {
        fixture.now = second * SECOND;
        fixture.take(1, 3);
    }
    let answer = decision(fixture.adjust(1, -7)).limits.remove(0);
    assert_eq!((answer.remaining, answer.reset_after), (8, Micros(MINUTE - 2 * SECOND)));
}

#[test]
fn impossible_adjustments_are_refused() {
    assert_eq!(Fixture::new(PERMITS).adjust(1, 1), invalid(reasons::NOT_ADJUSTABLE));
    assert_eq!(Fixture::new(WINDOW).adjust(1, i64::MIN), invalid(reasons::ADJUSTMENT_RANGE));
    let mut fixture = Fixture::new(LOG);
    assert_eq!(decision(fixture.adjust(1, 200_000)).limits[0].remaining, 0);
    assert_eq!(fixture.adjust(1, 1), invalid(reasons::LOG_OVERFLOW));
}

#[test]
fn reset_voids_a_charge_that_an_adjustment_gave_back() {
    let mut fixture = Fixture::new(WINDOW);
    let first = fixture.take(1, 5);
    fixture.adjust(1, -5);
    assert_eq!(fixture.reset(1), Answer::Undone(0));
    fixture.take(1, 5);
    assert!(!fixture.refund(first, 1, 5));
}

#[test]
fn callers_limit_applies_to_the_usual_state_unless_an_override_sets_one() {
    let mut fixture = Fixture::new(&format!("{LOG}, caller_limit = true"));
    let answer = decision(fixture.operate(with_limit(30, 50))).limits.remove(0);
    assert_eq!((answer.allowed, answer.limit, answer.remaining), (true, 50, 20));
    assert_eq!(fixture.numbers(1), (10, 0));
    assert_eq!(fixture.operate(with_limit(1, 100_001)), invalid(reasons::CALLER_LIMIT_RANGE));
    fixture.operate(set_override(1, "limit = 31", None));
    assert!(!decision(fixture.operate(with_limit(2, 50))).allowed);
    assert_eq!(Fixture::new(LOG).operate(with_limit(1, 5)), invalid(reasons::NO_CALLER_LIMIT));
}

#[test]
fn frame_runs_in_index_order_and_its_retry_changes_nothing() {
    let mut fixture = Fixture::new(WINDOW);
    let Answer::SessionOpened(session) = fixture.run(ShardCommand::OpenSession).answer else { panic!("no session") };
    let frame = Some(FrameId { session, sequence: Sequence(1), lowest_unanswered: Sequence(1) });
    let (single, adjust) = (
        ShardCommand::Check(check(1, 1)),
        ShardCommand::Adjust { policy: POLICY, key: key(1), units: 5, window: None },
    );
    let commands = vec![(0, single.clone()), (1, adjust), (2, single), (3, with_limit(1, 1))];
    let entry = fixture.batch(CommandList::new(frame, commands));
    let results = fixture.apply(entry.clone());
    let remaining = |result: &CommandResult| decision(result.answer.clone()).limits[0].remaining;
    assert_eq!(results[..3].iter().map(remaining).collect::<Vec<_>>(), [9, 4, 3]);
    assert_eq!(results[3].answer, invalid(reasons::NO_CALLER_LIMIT));
    assert_eq!(fixture.apply(entry), results);
    assert_eq!(fixture.numbers(1), (10, 3));
}

#[test]
fn operations_need_version_3_and_steps_a_closed_escrow() {
    let mut old = Shard::new(ShardId(1), HashRange::WHOLE);
    let result = old.apply_command(Term(1), Index(1), Stamp(0), &with_limit(1, 1));
    assert_eq!(result.answer, invalid(reasons::NEEDS_UPGRADE));
    let steps = ShardEntry::batch(
        ShardVersion::FIRST,
        Stamp(0),
        [CommandList::of([ShardCommand::Check(check(1, 1)), with_limit(1, 1)])],
    );
    assert!(old.apply_log_entry(Term(1), Index(1), &steps, true).is_err());
    let mut fixture = Fixture::new(WINDOW);
    fixture.apply(ShardEntry::OpenEscrow { stamp: Stamp(0) });
    assert_eq!((fixture.apply(steps), fixture.shard.keys()), (vec![], 0));
}

#[test]
fn encoded_size_is_within_its_bound() {
    let wide = Charge { policy: PolicyId(u32::MAX), cost: Cost::MAX, mark: Some(i128::MIN), ..charge(1, 1) };
    let far = Position { index: Index(u64::MAX), place: u32::MAX };
    let (at, ttl) = (Stamp(i64::MIN), Micros(i64::MIN));
    let settle = ShardCommand::Settle {
        receipt: far,
        at,
        ttl,
        charges: vec![wide; 16].into(),
        actual: vec![Cost::MAX; 16].into(),
    };
    let handle = IdempotencyKey::new([0; 16], [0; 16], Retention::Handle(at));
    for operation in [
        ShardCommand::claim(handle),
        settle.once(handle).unwrap(),
        ShardCommand::Renew { receipt: far, charges: vec![wide; 16] },
        set_override(1, &format!("limit = 1, reason = '{}'", "r".repeat(256)), Some(caps::LONGEST_US)),
        with_limit(Cost::MAX.get(), u64::MAX),
    ] {
        let (bound, mut bytes) = (operation.max_encoded_bytes(), Vec::new());
        ShardEntry::batch(ShardVersion::NEWEST, Stamp(0), [CommandList::new(None, vec![(u32::MAX, operation)])])
            .encode(&mut bytes);
        assert!(bytes.len() <= bound, "{} > {bound}", bytes.len());
    }
}
