//! Tests of command application: digests, sessions, retries, and reservations across a policy change.

use super::*;
use crate::answer::{Answer, CommandResult, Receipt, Refusal};
use crate::codec::answer::{DECODED_ANSWERS, RunWriter};
use crate::command::{Batch, Charge, Command, CommandGroup, Limit};
use crate::ids::{Index, PolicyId, PolicyVersion, Position, Sequence, SessionId, Term};
use crate::key::Fingerprint;
use crate::policy::{Algorithm, Policy, PolicySet};
use crate::units::{Cost, Micros, Rate};

#[test]
fn policy_and_bounds_hash_is_cached_until_they_change() {
    let mut shard = Shard::new(ShardId(1), HashRange::WHOLE);
    let policies = PolicySet { version: PolicyVersion(1), policies: Vec::new() };
    let changes = [Command::Install(policies), Command::Bounds(Bounds { keys: 7, ..Bounds::default() })];
    for (command, stays) in changes.into_iter().map(|change| (change, false)).chain([(Command::Tick, true)]) {
        let before = shard.digest();
        shard.apply_one(Term(1), Index(1), Stamp(1), &command);
        assert_eq!(shard.config_hash.get().is_some(), stays);
        assert!(stays || shard.digest() != before);
        // Restoring recomputes the digest, so it fails if the cached hash is stale.
        let mut snapshot = Vec::new();
        shard.capture().write(&mut snapshot).unwrap();
        Shard::restore(&mut snapshot.as_slice()).unwrap();
    }
}

#[test]
fn command_with_an_undecodable_stored_answer_is_not_decided_again() {
    let mut shard = Shard::new(ShardId(1), HashRange::WHOLE);
    shard.apply_one(Term(1), Index(1), Stamp(1), &Command::OpenSession);
    let mut of_a_newer_kind = Vec::new();
    RunWriter::begin(&mut of_a_newer_kind, &Receipt::default());
    of_a_newer_kind.extend([127, 0, 0]);
    for (sequence, run) in [(1, &[0xff][..]), (2, &of_a_newer_kind[..])] {
        let frame = FrameId { session: SessionId(1), sequence: Sequence(sequence), lowest_unanswered: Sequence(1) };
        shard.sessions.record(frame, run, &Bounds::default());
        let commands = vec![(0, Command::OpenSession), (1, Command::OpenSession)];
        let batch = Batch { stamp: Stamp(1), groups: vec![CommandGroup { frame: Some(frame), commands }] };
        let applied = shard.apply(Term(1), Index(1 + sequence), &batch, true);
        let is_refused = |answer: &CommandResult| answer.answer == Answer::Refused(Refusal::Acknowledged);
        assert!(applied.groups[0].len() == 2 && applied.groups[0].iter().all(is_refused), "{applied:?}");
        assert_eq!(shard.usage().sessions, 1);
    }
}

/// Applies a session-opening `command` in `term` and returns the session ID.
fn opened(shard: &mut Shard, term: u64, command: &Command) -> SessionId {
    match shard.apply_one(Term(term), Index(1), Stamp(1), command).answer {
        Answer::SessionOpened(session) => session,
        other => panic!("{other:?}"),
    }
}

#[test]
fn lost_session_id_is_not_reused_in_a_later_term() {
    let new = || Shard::new(ShardId(1), HashRange::WHOLE);
    // Simulate a power failure that loses the end of the log, after which the shard continues in a new term.
    let forgotten = opened(&mut new(), 5, &Command::OpenSession);
    let mut shard = new();
    let others = [(); 2].map(|()| opened(&mut shard, 6, &Command::OpenSession));
    assert_eq!([forgotten, others[0], others[1]].map(|session| session.0), [4_u64 << 32, 5 << 32, (5 << 32) + 1]);

    let frame = FrameId { session: forgotten, sequence: Sequence(1), lowest_unanswered: Sequence(1) };
    let groups = vec![CommandGroup { frame: Some(frame), commands: vec![(0, Command::Tick)] }];
    let applied = shard.apply(Term(6), Index(2), &Batch { stamp: Stamp(1), groups }, true);
    assert_eq!(applied.groups[0][0].answer, Answer::Refused(Refusal::UnknownSession(forgotten)));
}

#[test]
fn legacy_open_session_entries_get_consecutive_ids_across_terms() {
    let mut shard = Shard::new(ShardId(1), HashRange::WHOLE);
    // A log entry in the older encoding, with one `OpenNextSession` command.
    let entry = [1, 2, 1, 0, 1, 0, 7, 0];
    for (term, number) in [(5, 1), (6, 2)] {
        let batch = Batch::decode(&entry).unwrap();
        assert_eq!(opened(&mut shard, term, &batch.groups[0].commands[0].1), SessionId(number));
    }
    assert_eq!(opened(&mut shard, 6, &Command::OpenSession), SessionId(5 << 32));
}

#[test]
fn retried_frame_decodes_each_stored_answer_once() {
    let mut shard = Shard::new(ShardId(1), HashRange::WHOLE);
    let command = |place| (place, Command::Reset { policy: PolicyId(1), key: Fingerprint::default() });
    let commands: Vec<_> = (0..caps::COMMANDS_PER_FRAME as u32).map(command).collect();
    let mut apply = |index, frame, commands: &[(u32, Command)]| {
        let batch = Batch { stamp: Stamp(1), groups: vec![CommandGroup { frame, commands: commands.to_vec() }] };
        shard.apply(Term(1), Index(index), &batch, true).groups.remove(0)
    };
    apply(1, None, &[(0, Command::OpenSession)]);
    let frame = FrameId { session: SessionId(1), sequence: Sequence(1), lowest_unanswered: Sequence(1) };
    let (half, rest) = commands.split_at(commands.len() / 2);
    let first = [apply(2, Some(frame), half), apply(3, Some(frame), rest)].concat();
    let before = DECODED_ANSWERS.get();
    assert_eq!(apply(4, Some(frame), &commands), first);
    assert_eq!(DECODED_ANSWERS.get() - before, commands.len());
}

/// Changing a bucket's refill rate voids its earlier charges, but held units have not been charged yet.
#[test]
fn held_units_are_released_after_the_refill_rate_changes() {
    const SECOND: i64 = 1_000_000;
    const HOUR: i64 = 3_600 * SECOND;
    let units = |units| Cost::new(units).unwrap();
    let (policy, key, receipt) = (PolicyId(1), Fingerprint::default(), Position { index: Index(2), place: 0 });
    let install = |version, per_second| {
        let refill = Rate { units: per_second, period: Micros(SECOND) };
        let bucket = Policy::new("p", Algorithm::TokenBucket { capacity: 10, refill });
        let set = PolicySet { version: PolicyVersion(version), policies: vec![Policy { id: policy, ..bucket }] };
        Command::Install(set)
    };
    let check = |cost| Check { limits: [Limit { policy, key, cost }].into_iter().collect(), ..Check::default() };
    let charges = || [Charge { policy, key, cost: units(10), mark: None }].into_iter().collect();
    let (at, ttl, actual) = (Stamp(10), Micros(HOUR), [units(1)].into_iter().collect());
    let settle = Command::Settle { receipt, at, ttl, charges: charges(), actual };
    let refund = Command::Refund { receipt, at, charges: charges() };
    for (correction, remaining) in [(settle, 9), (refund, 10)] {
        let mut shard = Shard::new(ShardId(1), HashRange::WHOLE);
        let mut apply =
            |index, stamp, command: &Command| shard.apply_one(Term(1), Index(index), Stamp(stamp), command).answer;
        assert_eq!(apply(1, 1, &install(1, 1)), Answer::Done);
        let reserved = apply(2, 10, &Command::Reserve { check: check(units(10)), ttl });
        assert!(matches!(reserved, Answer::Decision(decision) if decision.allowed));
        assert_eq!(apply(3, 20, &install(2, 2)), Answer::Done);
        assert_eq!(apply(4, SECOND, &correction), Answer::Undone(1));
        assert_eq!(apply(5, SECOND, &correction), Answer::Undone(0), "repeating the correction changes nothing");
        let looked = apply(6, SECOND, &Command::Check(check(units(0))));
        assert!(matches!(looked, Answer::Decision(decision) if decision.limits[0].remaining == remaining));
    }
}
