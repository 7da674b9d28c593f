//! Tests of command application: digests, sessions, retries, and reservations across a policy change.

use super::*;
use crate::answer::{Answer, CommandResult, Receipt, Refusal};
use crate::codec::answer::{DECODED_ANSWERS, RunWriter};
use crate::command::{Charge, Check, CommandList, Limit, ShardCommand};
use crate::entry::ShardEntry;
use crate::ids::{Index, PolicyId, PolicyVersion, Position, Sequence, SessionId, Term};
use crate::key::Fingerprint;
use crate::policy::PolicyChange;
use crate::policy::{AlgorithmDef, PolicyDef, PolicyDefs};
use crate::units::{Cost, Micros, Rate};

/// Returns the command that installs all of `policies`.
pub(super) fn install(policies: &PolicyDefs) -> ShardCommand {
    ShardCommand::ChangePolicies(PolicyChange::new(&PolicyDefs::default(), policies))
}

#[test]
fn policy_and_bounds_hash_is_cached_until_they_change() {
    let mut shard = Shard::new(ShardId(1), HashRange::WHOLE);
    let policies = PolicyDefs::new(PolicyVersion(1), []);
    let changes = [install(&policies), ShardCommand::Bounds(Bounds { keys: 7, ..Bounds::default() })];
    for (command, stays) in changes.into_iter().map(|change| (change, false)).chain([(ShardCommand::Tick, true)]) {
        let before = shard.digest();
        shard.apply_command(Term(1), Index(1), Stamp(1), &command);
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
    shard.apply_command(Term(1), Index(1), Stamp(1), &ShardCommand::OpenSession);
    let mut of_a_newer_kind = Vec::new();
    RunWriter::begin(&mut of_a_newer_kind, &Receipt::default());
    of_a_newer_kind.extend([127, 0, 0]);
    for (sequence, run) in [(1, &[0xff][..]), (2, &of_a_newer_kind[..])] {
        let frame = FrameId { session: SessionId(1), sequence: Sequence(sequence), lowest_unanswered: Sequence(1) };
        shard.sessions.record(frame, run, &Bounds::default());
        let commands = vec![(0, ShardCommand::OpenSession), (1, ShardCommand::OpenSession)];
        let batch = ShardEntry::batch(ShardVersion::FIRST, Stamp(1), [CommandList::new(Some(frame), commands)]);
        let applied = shard.apply_log_entry(Term(1), Index(1 + sequence), &batch, true).unwrap();
        let is_refused = |answer: &CommandResult| answer.answer == Answer::Refused(Refusal::Acknowledged);
        assert!(applied.groups[0].len() == 2 && applied.groups[0].iter().all(is_refused), "{applied:?}");
        assert_eq!(shard.usage().sessions, 1);
    }
}

/// Applies a session-opening `command` in `term` and returns the session ID.
fn opened(shard: &mut Shard, term: u64, command: &ShardCommand) -> SessionId {
    match shard.apply_command(Term(term), Index(1), Stamp(1), command).answer {
        Answer::SessionOpened(session) => session,
        other => panic!("{other:?}"),
    }
}

#[test]
fn lost_session_id_is_not_reused_in_a_later_term() {
    let new = || Shard::new(ShardId(1), HashRange::WHOLE);
    // Simulate a power failure that loses the end of the log, after which the shard continues in a new term.
    let forgotten = opened(&mut new(), 5, &ShardCommand::OpenSession);
    let mut shard = new();
    let others = [(); 2].map(|()| opened(&mut shard, 6, &ShardCommand::OpenSession));
    assert_eq!([forgotten, others[0], others[1]].map(|session| session.0), [4_u64 << 32, 5 << 32, (5 << 32) + 1]);

    let frame = FrameId { session: forgotten, sequence: Sequence(1), lowest_unanswered: Sequence(1) };
    let groups = vec![CommandList::new(Some(frame), vec![(0, ShardCommand::Tick)])];
    let applied = shard
        .apply_log_entry(Term(6), Index(2), &ShardEntry::batch(ShardVersion::FIRST, Stamp(1), groups), true)
        .unwrap();
    assert_eq!(applied.groups[0][0].answer, Answer::Refused(Refusal::UnknownSession(forgotten)));
}

#[test]
fn legacy_open_session_entries_get_consecutive_ids_across_terms() {
    let mut shard = Shard::new(ShardId(1), HashRange::WHOLE);
    // A log entry in the older encoding, with one `OpenNextSession` command.
    let entry = [1, 2, 1, 0, 1, 0, 7, 0];
    for (term, number) in [(5, 1), (6, 2)] {
        let batch = ShardEntry::decode(&entry).unwrap();
        assert_eq!(opened(&mut shard, term, &batch.steps()[0].group.commands[0].1), SessionId(number));
    }
    assert_eq!(opened(&mut shard, 6, &ShardCommand::OpenSession), SessionId(5 << 32));
}

#[test]
fn retried_frame_decodes_each_stored_answer_once() {
    let mut shard = Shard::new(ShardId(1), HashRange::WHOLE);
    let command = |place| (place, ShardCommand::Reset { policy: PolicyId(1), key: Fingerprint::default() });
    let commands: Vec<_> = (0..caps::COMMANDS_PER_FRAME as u32).map(command).collect();
    let mut apply = |index, frame, commands: &[(u32, ShardCommand)]| {
        let batch = ShardEntry::batch(ShardVersion::FIRST, Stamp(1), [CommandList::new(frame, commands.to_vec())]);
        shard.apply_log_entry(Term(1), Index(index), &batch, true).unwrap().groups.remove(0)
    };
    apply(1, None, &[(0, ShardCommand::OpenSession)]);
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
        let bucket = PolicyDef::new("p", AlgorithmDef::TokenBucket { capacity: 10, refill });
        install(&PolicyDefs::new(PolicyVersion(version), [bucket.with_id(policy)]))
    };
    let check = |cost| Check { limits: [Limit { policy, key, cost }].into_iter().collect(), ..Check::default() };
    let charges = || [Charge { policy, key, cost: units(10), mark: None }].into_iter().collect();
    let (at, ttl, actual) = (Stamp(10), Micros(HOUR), [units(1)].into_iter().collect());
    let settle = ShardCommand::Settle { receipt, at, ttl, charges: charges(), actual };
    let refund = ShardCommand::Refund { receipt, at, charges: charges() };
    for (correction, remaining) in [(settle, 9), (refund, 10)] {
        let mut shard = Shard::new(ShardId(1), HashRange::WHOLE);
        let mut apply = |index, stamp, command: &ShardCommand| {
            shard.apply_command(Term(1), Index(index), Stamp(stamp), command).answer
        };
        assert_eq!(apply(1, 1, &install(1, 1)), Answer::Done);
        let reserved = apply(2, 10, &ShardCommand::reserve(check(units(10)), ttl));
        assert!(matches!(reserved, Answer::Decision(decision) if decision.allowed));
        assert_eq!(apply(3, 20, &install(2, 2)), Answer::Done);
        assert_eq!(apply(4, SECOND, &correction), Answer::Undone(1));
        assert_eq!(apply(5, SECOND, &correction), Answer::Undone(0), "repeating the correction changes nothing");
        let looked = apply(6, SECOND, &ShardCommand::Check(check(units(0))));
        assert!(matches!(looked, Answer::Decision(decision) if decision.limits[0].remaining == remaining));
    }
}
