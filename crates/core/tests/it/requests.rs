//! Request IDs in a session's frames, and the quotas of denials and releases.

use quorate_core::*;

use crate::fixture::*;

fn once(number: u64, command: ShardCommand, edit: impl FnOnce(&mut RecordOptions)) -> ShardCommand {
    // All IDs start alike, so records that expire together share a slot of the index.
    let id = (u128::from(number) << 64).to_le_bytes();
    let mut options = RecordOptions::new("a");
    edit(&mut options);
    let key = IdempotencyKey::new(id, [0; 16], Retention::key_for(Micros(10 * MINUTE)));
    command.once(key).unwrap().with_record_options(options)
}

fn request(number: u64, cost: u64, is_retry: bool) -> ShardCommand {
    once(number, ShardCommand::Check(check(1, cost)), |options| options.skips_denial = !is_retry)
}

fn send(fixture: &mut Fixture, session: SessionId, sequence: u64, command: ShardCommand) -> CommandResult {
    let frame = FrameId { session, sequence: Sequence(sequence), lowest_unanswered: Sequence(1) };
    let group = CommandList::new(Some(frame), vec![(0, command)]);
    fixture.apply(ShardEntry::batch(ShardVersion::NEWEST, Stamp(fixture.now), [group])).remove(0)
}

#[test]
fn resent_frame_gets_its_unrecorded_denial_and_another_frame_is_not_charged_again() {
    let mut fixture = Fixture::new(WINDOW);
    let Answer::SessionOpened(session) = fixture.run(ShardCommand::OpenSession).answer else { panic!() };
    let granted = send(&mut fixture, session, 1, request(1, 10, false));
    let denied = send(&mut fixture, session, 2, request(2, 1, false));
    assert_eq!([&granted, &denied].map(|result| decision(result.answer.clone()).allowed), [true, false]);
    assert_eq!(fixture.shard.inspect().idempotency_usage().keys, 1);

    fixture.now = MINUTE;
    assert_eq!(send(&mut fixture, session, 1, request(1, 10, false)), granted);
    assert_eq!(send(&mut fixture, session, 2, request(2, 1, false)), denied);
    assert!(matches!(send(&mut fixture, session, 3, request(1, 10, false)).answer, Answer::Refused(_)));
    assert_eq!(fixture.run(request(1, 10, false)), granted);
    assert_eq!(fixture.numbers(1), (10, 10));
}

#[test]
fn denials_and_releases_each_stop_at_a_quarter_while_grants_go_on() {
    let mut fixture = Fixture::new(WINDOW);
    fixture.run(ShardCommand::Bounds(Bounds { session_bytes: 4_500, ..Bounds::default() }));
    let refused =
        (1..50).find(|number| fixture.run(request(*number, 11, true)).answer == invalid(reasons::DENIALS_FULL));
    assert_eq!((refused, fixture.shard.inspect().idempotency_usage().key_bytes), (Some(15), 14 * 70));
    assert!(!decision(fixture.run(request(15, 11, false)).answer).allowed);

    let refund = ShardCommand::Refund { receipt: Position::default(), at: Stamp(0), charges: [charge(2, 1)].into() };
    for number in 100..130 {
        let release = once(number, refund.clone(), |options| options.class = RecordClass::Release);
        assert_eq!(fixture.run(release).answer, Answer::Undone(0));
    }
    assert_eq!(fixture.shard.inspect().idempotency_usage().key_bytes, 14 * 70 + 16 * 61);
    assert!((200..210).all(|number| decision(fixture.run(request(number, 1, true)).answer).allowed));

    fixture.now = 10 * MINUTE;
    fixture.run(ShardCommand::Tick);
    assert_eq!(fixture.shard.inspect().idempotency_usage(), IdempotencyUsage::default());
}

#[test]
fn split_gains_nothing_while_one_key_has_the_records() {
    let mut shard = Fixture::new(WINDOW).shard;
    for (keys, gains) in [(1, false), (100, true)] {
        for number in 0..300 {
            let command = once(1000 * keys + number, ShardCommand::Check(check(number % keys, 0)), |_| {});
            shard.apply_command(Term(1), Index(1000 * keys + number), Stamp(0), &command);
        }
        assert_eq!(shard.inspect().would_gain_from_split(Budget::IdempotencyKeys), gains);
    }
}

#[test]
fn each_half_of_a_split_keeps_the_records_that_it_can_be_asked_for() {
    const MIDDLE: u64 = 1 << 63;
    let reserving =
        |number, check| once(number, ShardCommand::Check(check), |options| options.reserve = Some(Micros(MINUTE)));
    // The ring hash of a test's key is its number.
    let check = |number: u64, cost| check(number << 58, cost);
    let (below, above) = (Vec::from_iter(0..32), Vec::from_iter(32..40));
    let mut lower = Fixture::new(WINDOW);
    let answers: Vec<_> = (0..40).map(|number| lower.run(reserving(number, check(number, 1)))).collect();
    let mut divided = check(below[0], 1);
    divided.limits.extend(check(above[0], 1).limits);
    let divided = reserving(99, divided);
    let divided_answer = lower.run(divided.clone());
    let mut together = check(below[0], 1);
    together.limits.extend(check(below[1], 1).limits);
    let step = IdempotencyKey::new([7; 16], [0; 16], Retention::KeyUntil(Stamp(MINUTE)));
    let mut options = RecordOptions::new("a");
    options.reserve = Some(Micros(MINUTE));
    lower.run(ShardCommand::Check(together).once(step).unwrap().with_record_options(options));

    let mut upper = Fixture::new(WINDOW);
    upper.shard = lower.shard.split_off(ShardId(2), MIDDLE, Index(lower.index)).unwrap();
    upper.index = lower.index;
    for (half, own, others) in [(&mut lower, &below, [2, 2]), (&mut upper, &above, [0, 1])] {
        // Each of these entries visits one record, and is followed by a restore.
        for _ in 0..42 {
            assert!(half.shard.expires_at().is_some_and(|due| due <= half.shard.stamp()));
            half.run(ShardCommand::Tick);
        }
        let usage = half.shard.inspect().idempotency_usage();
        assert_eq!([usage.keys, usage.handles], others.map(|count| own.len() as u64 + count));
        for &number in own {
            assert_eq!(half.run(reserving(number, check(number, 1))), answers[number as usize]);
        }
    }
    assert_eq!(lower.run(divided), divided_answer);
}
