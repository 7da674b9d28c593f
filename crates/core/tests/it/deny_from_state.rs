//! `Shard::deny_from_state` denies only checks that the log would also deny, whatever charges are in flight.

use quorate_core::*;
use quorate_law::log_generator::{LogGenerator, install, snapshot};

use crate::fixture::{self, COUNTER, DAILY, Fixture, LOG, MINUTE, SECOND, WINDOW, decision};

fn returns_allowance(command: &ShardCommand) -> bool {
    !matches!(
        command,
        ShardCommand::Check(_)
            | ShardCommand::GeneralCheck { kind: CheckKind::Reserve(_), .. }
            | ShardCommand::Tick
            | ShardCommand::OpenSession
            | ShardCommand::CloseSession(_)
    )
}

fn limits(command: &ShardCommand) -> u64 {
    match command {
        ShardCommand::Check(check) | ShardCommand::GeneralCheck { check, kind: CheckKind::Reserve(_), .. } => {
            check.limits.len() as u64
        }
        _ => 1,
    }
}

/// Runs a random log. Returns the number of checks that `deny_from_state` denied ahead of the log, and the total number
/// of denials.
fn run(seed: u64, keys: u64) -> (u64, u64) {
    let mut generator = LogGenerator::new(seed, keys);
    let mut shard = Shard::new(ShardId(1), HashRange::WHOLE);
    let (mut denied_early, mut denied) = (0, 0);
    for _ in 0..150 {
        let (term, index, batch) = generator.next_entry();
        let commands = || {
            batch.steps().iter().flat_map(|step| step.group.commands.iter().map(move |(_, c)| (step.group.frame, c)))
        };
        let pending = commands().map(|(_, command)| limits(command)).sum();
        let stamp = batch.steps()[0].stamp.max(shard.stamp());
        let early: Vec<Option<Decision>> = commands()
            .take_while(|(_, command)| !returns_allowance(command))
            .map(|(frame, command)| match command {
                ShardCommand::Check(check) => {
                    shard.deny_from_state(stamp, frame, quorate_core::CheckCommand::plain(check), pending)
                }
                _ => None,
            })
            .collect();
        let applied = shard.apply_log_entry(term, index, &batch, true).unwrap();
        let answers: Vec<&Answer> = applied.groups.iter().flatten().map(|answer| &answer.answer).collect();
        for (early, answer) in early.iter().zip(&answers) {
            if let Some(early) = early {
                assert!(!early.allowed && early.limits.iter().all(|limit| !limit.charged));
                let granted = matches!(answer, Answer::Decision(decision) if decision.allowed);
                assert!(
                    !granted,
                    "seed {seed}: the check was denied early as {early:?}, but granted by the log at {index}: {answer:?}"
                );
                denied_early += 1;
            }
        }
        denied +=
            answers.iter().filter(|answer| matches!(answer, Answer::Decision(one) if !one.allowed)).count() as u64;
        generator.learn(&batch, &applied);
    }
    assert!(Shard::restore(&mut snapshot(&shard).as_slice()).is_ok());
    (denied_early, denied)
}

#[test]
fn log_never_grants_a_check_denied_from_state() {
    let (mut denied_early, mut denied) = (0, 0);
    for seed in 0..400 {
        let (one, all) = run(seed, 1 + seed % 40);
        (denied_early, denied) = (denied_early + one, denied + all);
    }
    // Guard against a vacuous test: many denials are made early, but not those behind a refund or in a full table.
    assert!(denied_early * 10 > denied && denied_early < denied, "{denied_early} of {denied} denials were made early");
}

fn one_second() -> (Shard, Check) {
    let mut shard = Shard::new(ShardId(1), HashRange::WHOLE);
    let mut policy = PolicyDef::new("p", AlgorithmDef::FixedWindow { limit: 1, window: Micros(1_000_000) });
    policy.id = PolicyId(1);
    let limit = Limit { policy: PolicyId(1), key: Fingerprint { table: 7, ring: 7 }, cost: Cost::ONE };
    let check = Check { limits: [limit].into_iter().collect(), ..Check::default() };
    let set = PolicyDefs::new(PolicyVersion(1), [policy]);
    let commands = vec![(0, install(&set)), (1, ShardCommand::OpenSession)];
    apply(&mut shard, 1, None, commands);
    (shard, check)
}

fn apply(shard: &mut Shard, index: u64, frame: Option<FrameId>, commands: Vec<(u32, ShardCommand)>) {
    let batch = ShardEntry::batch(ShardVersion::FIRST, Stamp(5_000_000), [CommandList::new(frame, commands)]);
    shard.apply_log_entry(Term(1), Index(index), &batch, false).unwrap();
}

#[test]
fn denial_from_state_lasts_until_the_allowance_returns() {
    let (mut shard, check) = one_second();
    let at =
        |stamp, shard: &Shard| shard.deny_from_state(Stamp(stamp), None, quorate_core::CheckCommand::plain(&check), 0);
    assert_eq!(at(5_000_000, &shard), None);
    apply(&mut shard, 2, None, vec![(0, ShardCommand::Check(check.clone()))]);
    let denial = at(5_400_000, &shard).unwrap();
    assert_eq!((denial.allowed, denial.retry_after), (false, Some(Micros(600_000))));
    assert!(at(5_999_999, &shard).is_some());
    assert_eq!(at(6_000_000, &shard), None);
    // A stamp earlier than the shard's time is treated as the shard's time.
    assert_eq!(at(0, &shard).unwrap().retry_after, Some(Micros(1_000_000)));
    let peek = Check { peek: true, ..check.clone() };
    assert_eq!(
        shard.deny_from_state(Stamp(5_400_000), None, quorate_core::CheckCommand::plain(&peek), 0),
        Some(denial)
    );
}

#[test]
fn retried_or_invalid_frames_are_not_denied_from_state() {
    let (mut shard, check) = one_second();
    let frame = |sequence, lowest| FrameId {
        session: SessionId(1),
        sequence: Sequence(sequence),
        lowest_unanswered: Sequence(lowest),
    };
    apply(&mut shard, 2, Some(frame(1, 1)), vec![(0, ShardCommand::Check(check.clone()))]);
    let denied_early = |frame, stamp| {
        shard.deny_from_state(Stamp(stamp), Some(frame), quorate_core::CheckCommand::plain(&check), 0).is_some()
    };
    assert!(denied_early(frame(2, 1), 5_000_000));
    assert!(!denied_early(frame(1, 1), 5_000_000), "a retried frame may already have been granted");
    assert!(!denied_early(frame(2, 3), 5_000_000), "the frame is below its own lowest unanswered sequence number");
    assert!(!denied_early(frame(1 + caps::SESSION_SPAN, 1), 5_000_000), "the frame is beyond the session's window");
    assert!(!denied_early(FrameId { session: SessionId(9), ..frame(2, 1) }, 5_000_000), "the session does not exist");
}

#[test]
fn session_halfway_to_its_idle_timeout_must_use_the_log() {
    let (shard, mut check) = one_second();
    // The cost exceeds the limit, so the check is denied at any time.
    check.limits[0].cost = Cost::new(2).unwrap();
    let frame = FrameId { session: SessionId(1), sequence: Sequence(1), lowest_unanswered: Sequence(1) };
    let half = 5_000_000 + caps::SESSION_IDLE.0 / 2;
    assert!(
        shard.deny_from_state(Stamp(half - 1), Some(frame), quorate_core::CheckCommand::plain(&check), 0).is_some()
    );
    assert!(shard.deny_from_state(Stamp(half), Some(frame), quorate_core::CheckCommand::plain(&check), 0).is_none());
}

fn limited(limit: u64) -> LimitOptions {
    LimitOptions { limit: Some(limit), ..LimitOptions::default() }
}

fn hit(cost: u64, options: LimitOptions) -> ShardCommand {
    ShardCommand::from_check(fixture::check(1, cost), CheckKind::Check, &[options])
}

fn early_denial(fixture: &Fixture, command: &ShardCommand) -> Option<Decision> {
    fixture.shard.deny_from_state(Stamp(fixture.now), None, command.as_check().unwrap(), 0)
}

#[test]
fn denial_with_options_equals_the_logged_one_and_outlasts_other_callers_charges() {
    let floored = LimitOptions { floor: Floor::percent(50), ..limited(24) };
    for fields in [WINDOW, LOG, COUNTER, DAILY] {
        let mut fixture = Fixture::new(&format!("{fields}, caller_limit = true"));
        assert!(decision(fixture.operate(hit(12, limited(12)))).allowed);
        fixture.now = SECOND;
        // The policy's own limit of 10 would deny these grants.
        for higher in [13, 14, 1_000] {
            for options in [limited(12), limited(3), limited(0), floored] {
                let command = hit(1, options);
                let early = early_denial(&fixture, &command).unwrap();
                assert!(!early.allowed);
                assert_eq!(early, decision(fixture.operate(command)), "{fields}: {options:?}");
            }
            assert_eq!(early_denial(&fixture, &hit(1, limited(higher))), None);
            assert!(decision(fixture.operate(hit(1, limited(higher)))).allowed);
        }
    }
}

#[test]
fn denial_from_state_counts_the_forfeited_part_of_the_callers_limit() {
    let mut fixture = Fixture::new(&format!("{WINDOW}, caller_limit = true, escrow = '2%'"));
    fixture.forfeit();
    assert_eq!(early_denial(&fixture, &hit(980, limited(1_000))), None);
    let command = hit(981, limited(1_000));
    let early = early_denial(&fixture, &command).unwrap();
    assert_eq!((early.limits[0].limit, early.limits[0].remaining), (1_000, 980));
    assert_eq!(early, decision(fixture.operate(command)));
}

#[test]
fn denial_under_a_callers_limit_needs_the_log_to_start_a_block() {
    let mut fixture = Fixture::new(&format!("{WINDOW}, caller_limit = true, block_for = '5m'"));
    fixture.take(1, 2);
    let command = hit(1, limited(2));
    assert_eq!(early_denial(&fixture, &command), None);
    assert_eq!(decision(fixture.operate(command.clone())).retry_after, Some(Micros(5 * MINUTE)));
    let early = early_denial(&fixture, &command).unwrap();
    assert_eq!(early, decision(fixture.operate(command)));
}

#[test]
fn reservations_callers_windows_and_refused_options_are_not_denied_from_state() {
    let fixture = Fixture::new(&format!("{LOG}, caller_limit = true, caller_window = true"));
    assert!(early_denial(&fixture, &hit(11, limited(2))).is_some());
    let reserve = ShardCommand::from_check(fixture::check(1, 11), CheckKind::Reserve(Micros(SECOND)), &[limited(2)]);
    let windowed = hit(11, LimitOptions { window: Some(Micros(SECOND)), ..limited(2) });
    for command in [reserve, windowed, hit(11, limited(u64::MAX))] {
        assert_eq!(early_denial(&fixture, &command), None, "{command:?}");
    }
    assert_eq!(early_denial(&Fixture::new(WINDOW), &hit(11, limited(2))), None, "the policy takes no limit");
    let floored = hit(11, LimitOptions { floor: Floor::percent(50), ..LimitOptions::default() });
    assert_eq!(early_denial(&Fixture::at(ShardVersion::V4, &[WINDOW]), &floored), None, "the shard has no floors");
}
