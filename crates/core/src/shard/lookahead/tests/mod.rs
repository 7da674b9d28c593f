//! Tests of the conditions of an early answer. [`Leader`] compares each early answer with the applied one.

mod histories;
mod leader;

use self::leader::{Leader, check, group, limit, policies};
use super::WaitReason::{Capacity, EscrowUsed, NoEscrow, Session, UnknownKey};
use super::{EarlyDecision, Lookahead};
use crate::*;

const HOUR: Micros = Micros(3_600_000_000);

/// Returns a leader with three policies: 100 per hour with an escrow of 4, 1 per hour without escrow, and the longest
/// sliding log, all of it in escrow.
fn leader(bounds: Bounds) -> Leader {
    let policies = policies(&[
        (AlgorithmDef::FixedWindow { limit: 100, window: HOUR }, Mode::Enforce, 4),
        (AlgorithmDef::FixedWindow { limit: 1, window: HOUR }, Mode::Enforce, 0),
        (
            AlgorithmDef::SlidingLog { limit: caps::SLIDING_LOG_LIMIT, window: HOUR },
            Mode::Enforce,
            caps::SLIDING_LOG_LIMIT,
        ),
    ]);
    Leader::new(&policies, bounds)
}

/// Returns a check of `key` under the first policy.
fn hit(key: u64) -> ShardCommand {
    check([limit(1, key, 1)])
}

fn reset(key: u64) -> ShardCommand {
    ShardCommand::Reset { policy: PolicyId(1), key: limit(1, key, 1).key }
}

/// Opens a session and returns its first frame.
fn first_frame(leader: &mut Leader) -> Option<FrameId> {
    leader.submit(group(None, [ShardCommand::OpenSession]), false);
    let Answer::SessionOpened(session) = leader.flush()[0].1[0].answer else { panic!("no session was opened") };
    Some(FrameId { session, sequence: Sequence(1), lowest_unanswered: Sequence(1) })
}

#[test]
fn key_is_granted_its_escrow_until_the_commit() {
    let mut leader = leader(Bounds::default());
    let mut is_low =
        || matches!(leader.submit(group(None, [hit(1)]), true), EarlyDecision::Early { running_low: true, .. });
    assert_eq!([is_low(), is_low()], [false, true]);
    leader.propose();
    assert!(matches!(leader.submit(group(None, [hit(1)]), true), EarlyDecision::Early { running_low: false, .. }));
    assert_eq!([leader.ask(hit(1)), leader.ask(hit(1)), leader.ask(hit(2))], [Ok(true), Err(EscrowUsed), Ok(true)]);
    // The first entry frees two units. The check that waits uses none.
    leader.apply(false);
    assert_eq!([leader.ask(hit(1)), leader.ask(hit(1)), leader.ask(hit(1))], [Ok(true), Ok(true), Err(EscrowUsed)]);
    leader.flush();
}

#[test]
fn frame_that_waits_uses_no_escrow() {
    let mut leader = leader(Bounds::default());
    assert_eq!(leader.submit(group(None, vec![hit(1); 5]), true), EarlyDecision::Wait(EscrowUsed));
    assert_eq!(leader.ask(check([limit(1, 1, 4)])), Ok(true));
    leader.flush();
}

#[test]
fn hot_key_is_known_again_once_a_reset_is_applied() {
    let mut leader = leader(Bounds::default());
    assert_eq!(leader.ask(check([limit(1, 1, 100)])), Err(EscrowUsed));
    assert_eq!(leader.ask(hit(1)), Ok(false));
    assert_eq!(leader.ask(reset(1)), Err(NoEscrow));
    leader.propose();
    // The second key now depends on the reset too.
    assert_eq!(leader.ask(check([limit(1, 1, 1), limit(1, 2, 1)])), Err(UnknownKey));
    assert_eq!([leader.ask(hit(2)), leader.ask(hit(3))], [Err(UnknownKey), Ok(true)]);
    leader.propose();
    leader.apply(true);
    assert_eq!([leader.ask(hit(1)), leader.ask(hit(2))], [Ok(true), Ok(true)]);
    leader.flush();
}

#[test]
fn check_above_max_cost_may_charge_behind_an_uncommitted_override() {
    let plain = policies(&[(AlgorithmDef::FixedWindow { limit: 5, window: HOUR }, Mode::Enforce, 4)]);
    let capped =
        PolicyDefs::new(plain.version(), [PolicyDef { max_cost: Cost::new(5), ..plain.as_slice()[0].clone() }]);
    let mut leader = Leader::new(&capped, Bounds::default());
    let large = check([limit(1, 1, 6), limit(1, 2, 5)]);
    let peek = ShardCommand::Check(Check { limits: [limit(1, 2, 1)].into(), peek: true, max_delay: None });
    assert_eq!([leader.ask(large.clone()), leader.ask(peek)], [Err(NoEscrow), Ok(true)]);
    let (Limit { policy, key, .. }, value) = (limit(1, 1, 1), Override { unlimited: true, ..Override::new("1") });
    leader.submit(group(None, [ShardCommand::SetOverride { policy, key, value: value.into(), top_up: false }]), false);
    // The check is now valid, and takes all that the second key has.
    assert_eq!([leader.ask(large), leader.ask(hit(2))], [Err(NoEscrow), Err(UnknownKey)]);
    leader.flush();
    assert_eq!(leader.ask(hit(2)), Ok(false));
}

#[test]
fn policy_without_escrow_denies_early_only_from_committed_charges() {
    let mut leader = leader(Bounds::default());
    let mixed = check([limit(1, 1, 1), limit(2, 1, 1)]);
    assert_eq!(leader.ask(mixed.clone()), Err(NoEscrow));
    leader.propose();
    assert_eq!([leader.ask(mixed.clone()), leader.ask(hit(1))], [Err(NoEscrow), Err(UnknownKey)]);
    leader.apply(true);
    assert_eq!([leader.ask(mixed), leader.ask(hit(1))], [Ok(false), Ok(true)]);
    leader.flush();
}

#[test]
fn first_transmission_after_its_retry_is_charged_once() {
    for is_retry_applied in [false, true] {
        let mut leader = leader(Bounds::default());
        let frame = first_frame(&mut leader);
        leader.submit(group(frame, [hit(1)]), false);
        if is_retry_applied {
            leader.flush();
        }
        assert_eq!(leader.ask_in(frame, hit(1)), Err(Session));
        leader.flush();
        assert_eq!(
            [leader.ask(check([limit(1, 1, 100)])), leader.ask(check([limit(1, 1, 99)]))],
            [Ok(false), Err(EscrowUsed)]
        );
    }
}

#[test]
fn only_a_waiting_frame_depends_on_its_session() {
    let mut leader = leader(Bounds { sessions: 1, ..Bounds::default() });
    let frame = first_frame(&mut leader);
    let next = frame.map(|frame| FrameId { sequence: Sequence(2), ..frame });
    leader.submit(group(None, [ShardCommand::OpenSession]), false);
    assert_eq!(leader.ask_in(frame, hit(1)), Ok(true));
    assert_eq!(leader.ask_in(next, check([limit(1, 1, 5)])), Err(EscrowUsed));
    assert_eq!(leader.ask(hit(1)), Err(UnknownKey));
    leader.flush();
}

#[test]
fn uncommitted_keys_count_against_the_table() {
    // One policy's share of three keys is two.
    let mut leader = leader(Bounds { keys: 3, ..Bounds::default() });
    assert_eq!([leader.ask(hit(1)), leader.ask(hit(2)), leader.ask(hit(3))], [Ok(true), Ok(true), Err(Capacity)]);
    assert_eq!(leader.flush()[2].1[0].answer, Answer::Refused(Refusal::TableFull));
}

#[test]
fn change_of_bounds_makes_every_key_unknown() {
    let mut leader = leader(Bounds::default());
    assert_eq!(leader.ask(ShardCommand::Bounds(Bounds { keys: 5, ..Bounds::default() })), Err(NoEscrow));
    assert_eq!(leader.ask(hit(1)), Err(UnknownKey));
    leader.flush();
    assert_eq!(leader.ask(hit(1)), Ok(true));
}

#[test]
fn number_of_followed_changes_is_bounded() {
    let mut leader = leader(Bounds::default());
    let frame =
        |first: u64| group(None, (first..first + 64).map(|key| check((0..16).map(|n| limit(1, key * 16 + n, 1)))));
    let mut firsts = (0..).step_by(64).take(caps::LOOKAHEAD_CHANGES / 1_024 + 1);
    let full = firsts.find(|first| leader.submit(frame(*first), true) == EarlyDecision::Wait(Capacity)).unwrap();
    assert!(leader.lookahead.overlay.len() <= caps::LOOKAHEAD_CHANGES);
    // The last frame was not recorded, so its keys must not be answered early.
    assert_eq!(leader.ask(hit(full * 16)), Err(UnknownKey));
    leader.flush();
    assert_eq!(leader.ask(hit(full * 16)), Ok(true));
}

#[test]
fn copies_of_sliding_logs_are_bounded_and_denials_make_none() {
    let mut leader = leader(Bounds::default());
    let mut log = limit::SlidingLog::default();
    (1..caps::SLIDING_LOG_LIMIT as i64).for_each(|at| log.push(Stamp(at), 1));
    let state = limit::State::SlidingLog(Box::new(log));
    let fitting = (caps::LOOKAHEAD_LOG_BYTES / super::evaluate::heap_bytes(&state)) as u64;
    for Limit { policy, key, cost } in (0..fitting + 2).map(|key| limit(3, key, 1)) {
        let key = table::Key { fingerprint: key, policy };
        leader.shard.keys.store(&shard::keys::resolved::ResolvedLimit::new(2, key, cost), state.clone(), None);
    }
    assert!((0..fitting + 2).all(|key| leader.ask(check([limit(3, key, 2)])) == Ok(false)));
    assert!(leader.lookahead.overlay.is_empty());
    assert!((0..fitting).all(|key| leader.ask(check([limit(3, key, 1)])) == Ok(true)));
    assert_eq!([leader.ask(check([limit(3, fitting, 1)])), leader.ask(hit(1))], [Err(Capacity), Ok(true)]);
    leader.flush();
    assert_eq!(leader.ask(check([limit(3, fitting + 1, 1)])), Ok(true));
}

#[test]
fn escrow_is_wanted_only_for_groups_that_it_can_serve() {
    let leader = leader(Bounds::default());
    let wants = |commands: &[ShardCommand]| Lookahead::could_answer(&leader.shard, &group(None, commands.to_vec()));
    let peek = ShardCommand::Check(Check { limits: [limit(1, 1, 9)].into(), peek: true, max_delay: None });
    assert!(wants(&[hit(1)]) && wants(&[peek.clone(), hit(1)]) && !wants(&[peek]) && !wants(&[]));
    for other in [reset(1), check([limit(1, 1, 5)]), check([limit(2, 1, 1)]), check([limit(9, 1, 1)])] {
        assert!(!wants(&[hit(1), other.clone()]), "{other:?}");
    }
}
