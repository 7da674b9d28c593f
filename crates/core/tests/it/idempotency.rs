//! Idempotency keys and handles: examples, and random histories against a map of first answers.

use std::collections::HashMap;

use quorate_core::*;
use quorate_law::log_generator::install;
use quorate_law::random::Random;

use crate::fixture::*;

const TTL: i64 = caps::IDEMPOTENCY_TTL.0;

fn token(number: u64, content: u8, retention: Retention) -> IdempotencyKey {
    let id = u128::from(key(number).table) << 64 | u128::from(key(number).ring);
    IdempotencyKey::new(id.to_le_bytes(), [content; 16], retention)
}

/// Returns a check of `cost` units for key 1, under the idempotency key `number`.
pub(crate) fn keyed_check(number: u64, cost: u64) -> ShardCommand {
    ShardCommand::Check(check(1, cost)).once(token(number, cost as u8, Retention::Key)).unwrap()
}

fn refund(of: Receipt, cost: u64) -> ShardCommand {
    ShardCommand::Refund { receipt: of.position(), at: of.stamp, charges: [charge(1, cost)].into_iter().collect() }
}

fn settle(of: Receipt, cost: u64, actual: u64) -> ShardCommand {
    let (charges, actual) = ([charge(1, cost)].into_iter().collect(), Cost::new(actual).into_iter().collect());
    ShardCommand::Settle { receipt: of.position(), at: of.stamp, ttl: Micros(MINUTE), charges, actual }
}

fn set_budget(fixture: &mut Fixture, session_bytes: u64) {
    fixture.run(ShardCommand::Bounds(Bounds { session_bytes, ..Bounds::default() }));
}

#[test]
fn repeat_gets_the_first_answer_and_receipt_until_the_key_expires() {
    let mut fixture = Fixture::new(DAILY);
    let first = fixture.run(keyed_check(1, 3));
    fixture.now = TTL - 1;
    assert_eq!(fixture.run(keyed_check(1, 3)), first);
    assert_eq!(fixture.operate(keyed_check(1, 4)), invalid(reasons::KEY_REUSED));
    assert_eq!(fixture.numbers(1), (10, 7));
    fixture.now = TTL;
    assert_eq!(decision(fixture.operate(keyed_check(1, 4))).limits[0].remaining, 3);
}

#[test]
fn denial_is_repeated_even_after_the_policy_is_gone() {
    let mut fixture = Fixture::new(WINDOW);
    let denied = fixture.run(keyed_check(1, 11));
    assert!(!decision(denied.answer.clone()).allowed);
    fixture.run(install(&PolicyDefs::new(PolicyVersion(9), [])));
    assert_eq!(fixture.run(keyed_check(1, 11)), denied);
}

#[test]
fn refusal_leaves_the_key_unused() {
    let mut fixture = Fixture::new(&format!("{WINDOW}, max_cost = 2"));
    assert!(matches!(fixture.operate(keyed_check(1, 3)), Answer::Refused(Refusal::CostAboveMax { .. })));
    fixture.install(WINDOW);
    assert!(decision(fixture.operate(keyed_check(1, 3))).allowed);
}

#[test]
fn handle_works_once_and_is_refused_from_its_expiry_whatever_the_stamp() {
    let mut fixture = Fixture::new(DAILY);
    let [receipt, _] = [3, 5].map(|cost| fixture.take(1, cost));
    let spend = |content, command: ShardCommand| command.once(token(1, content, Retention::Handle(Stamp(MINUTE))));
    let first = fixture.run(spend(0, refund(receipt, 3)).unwrap());
    assert_eq!(first.answer, Answer::Undone(1));
    fixture.now = MINUTE - 1;
    assert_eq!(fixture.run(spend(0, refund(receipt, 3)).unwrap()), first);
    assert_eq!(fixture.operate(spend(1, settle(receipt, 3, 0)).unwrap()), invalid(reasons::HANDLE_SPENT));
    for now in [MINUTE, 0] {
        fixture.now = now;
        assert_eq!(fixture.operate(spend(0, refund(receipt, 3)).unwrap()), invalid(reasons::HANDLE_EXPIRED));
    }
    assert_eq!((fixture.numbers(1), fixture.shard.inspect().idempotency_usage().handles), ((10, 5), 0));
}

#[test]
fn full_memory_refuses_new_keys_forgets_none_and_leaves_room_for_handles() {
    let mut fixture = Fixture::new(DAILY);
    set_budget(&mut fixture, 1);
    let first = fixture.run(keyed_check(1, 1));
    assert_eq!(fixture.operate(keyed_check(2, 1)), invalid(reasons::KEYS_FULL));
    let handle = |number| ShardCommand::claim(token(number, 0, Retention::Handle(Stamp(DAY))));
    assert_eq!(fixture.operate(handle(3)), Answer::Done);
    assert_eq!(fixture.operate(handle(4)), invalid(reasons::HANDLES_FULL));
    assert_eq!((fixture.run(keyed_check(1, 1)), fixture.numbers(1)), (first, (10, 9)));
    fixture.now = TTL;
    assert!(decision(fixture.operate(keyed_check(2, 1))).allowed);
}

#[test]
fn backlog_of_expired_records_takes_no_capacity_and_ticks_free_it() {
    let mut fixture = Fixture::new(WINDOW);
    let claims = (0..9_000).map(|number| ShardCommand::claim(token(number, 0, Retention::Key)));
    fixture.apply(fixture.batch(CommandList::of(claims)));
    assert_eq!(fixture.shard.expires_at(), Some(Stamp(TTL)));
    fixture.now = TTL;
    set_budget(&mut fixture, 1);
    assert!((1..9_000).contains(&fixture.shard.inspect().idempotency_usage().keys), "one entry does bounded work");
    assert_eq!(fixture.operate(ShardCommand::claim(token(0, 1, Retention::Key))), Answer::Done);
    fixture.now = 2 * TTL;
    fixture.run(ShardCommand::Tick);
    assert_eq!(
        (fixture.shard.inspect().idempotency_usage(), fixture.shard.expires_at()),
        (IdempotencyUsage::default(), None)
    );
}

#[test]
fn repeat_in_a_retried_frame_keeps_the_original_receipt() {
    let mut fixture = Fixture::new(WINDOW);
    let first = fixture.run(keyed_check(1, 1));
    let Answer::SessionOpened(session) = fixture.run(ShardCommand::OpenSession).answer else { panic!("no session") };
    let mut commands = CommandList::of([keyed_check(1, 1), keyed_check(2, 2)]);
    commands.frame = Some(FrameId { session, sequence: Sequence(1), lowest_unanswered: Sequence(1) });
    let entry = fixture.batch(commands);
    let results = fixture.apply(entry.clone());
    assert_eq!(fixture.apply(entry), results);
    assert_eq!((&results[0], fixture.numbers(1)), (&first, (10, 7)));
}

#[test]
fn leader_sees_the_keys_and_the_effect_of_the_wrapped_item() {
    let wrap = |command: ShardCommand| command.once(token(1, 0, Retention::Key)).unwrap();
    let (refund, adjust) =
        (refund(Receipt::default(), 1), ShardCommand::Adjust { policy: POLICY, key: key(1), units: -1, window: None });
    for (operation, restores) in [(keyed_check(1, 1), false), (wrap(refund), true), (wrap(adjust), true)] {
        assert_eq!(operation.keys().collect::<Vec<_>>(), [(POLICY, key(1))]);
        assert_eq!(operation.may_restore_allowance(), restores, "{operation:?}");
    }
}

#[test]
fn no_early_grant_overtakes_a_wrapped_check() {
    let mut fixture = Fixture::new(&format!("{WINDOW}, escrow = 5"));
    fixture.apply(ShardEntry::OpenEscrow { stamp: Stamp(0) });
    let (shard, mut lookahead) = (&fixture.shard, Lookahead::default());
    let ask = |lookahead: &mut Lookahead| {
        lookahead.decide(shard, 1, Stamp(1), &mut CommandList::of([ShardCommand::Check(check(1, 1))]), true)
    };
    assert!(matches!(ask(&mut lookahead), EarlyDecision::Early { .. }));
    lookahead.decide(shard, 1, Stamp(1), &mut CommandList::of([keyed_check(1, 9)]), false);
    assert_eq!(ask(&mut lookahead), EarlyDecision::Wait(WaitReason::UnknownKey));
}

#[test]
fn log_refuses_items_that_cannot_be_wrapped() {
    let entry = |item: &[u8]| {
        let body = [&[0; 33], item].concat();
        ShardEntry::decode(&[&[3, 7, 1, 0, 2, 0, 0, 1, 0, 7, body.len() as u8][..], &body].concat())
    };
    let claim = ShardCommand::claim(IdempotencyKey::new([0; 16], [0; 16], Retention::Key));
    assert_eq!(entry(&[0]), Ok(ShardEntry::batch(ShardVersion::V3, Stamp(0), [CommandList::of([claim])])));
    let nested = [&[2, 7, 34][..], &[0; 34]].concat();
    for item in [&[1, 0, 0][..], &nested, &[3]] {
        assert!(entry(item).unwrap_err().to_string().contains("an idempotent operation's item"), "{item:?}");
    }
}

/// The first answer to an ID, as the model remembers it.
struct First {
    key: IdempotencyKey,
    until: i64,
    is_claim: bool,
    result: CommandResult,
}

/// A map of first answers in front of a shard that never sees an idempotent operation.
struct Model {
    plain: Fixture,
    firsts: HashMap<[u8; 16], First>,
}

impl Model {
    /// Applies one entry to the plain shard. Returns the result that `operation` must have.
    fn expect(&mut self, operation: &Idempotent) -> CommandResult {
        let (key, item, now) = (operation.key(), operation.command(), self.plain.now);
        let (until, expired, reused) = match key.retention {
            Retention::Handle(until) => (until.0, reasons::HANDLE_EXPIRED, reasons::HANDLE_SPENT),
            Retention::KeyUntil(until) => (until.0, reasons::KEY_EXPIRED, reasons::KEY_REUSED),
            _ => (now + TTL, reasons::KEY_EXPIRED, reasons::KEY_REUSED),
        };
        self.firsts.retain(|_, first| now < first.until);
        let first = self.firsts.get(&key.id);
        let is_reused = first.is_some_and(|first| first.key.digest != key.digest);
        if until <= now || is_reused {
            let answer = invalid(if until <= now { expired } else { reused });
            return CommandResult { answer, ..self.plain.run(ShardCommand::Tick) };
        }
        if let Some(first) = first.filter(|first| item.is_none() || !first.is_claim) {
            self.plain.run(ShardCommand::Tick);
            let answer = if item.is_none() { Answer::Done } else { first.result.answer.clone() };
            return CommandResult { answer, ..first.result };
        }
        let result = self.plain.run(item.cloned().unwrap_or(ShardCommand::Tick));
        if !matches!(result.answer, Answer::Refused(_)) {
            self.firsts.insert(key.id, First { key, until, is_claim: item.is_none(), result: result.clone() });
        }
        result
    }
}

fn random_operation(random: &mut Random, now: i64, receipt: Receipt) -> ShardCommand {
    let until = Stamp(now + random.pick(&[-1, 0, 1, MINUTE, 2 * TTL]));
    let retention =
        random.pick(&[Retention::Key, Retention::Key, Retention::KeyUntil(until), Retention::Handle(until)]);
    let (token, cost) = (token(random.up_to(11), random.one_in(6).into(), retention), random.up_to(4));
    let (check, ttl) = (check(1, cost), Micros(MINUTE));
    let command = match random.up_to(7) {
        0 => return ShardCommand::claim(token),
        1 => ShardCommand::Check(check),
        2 => ShardCommand::reserve(check, ttl),
        3 => refund(receipt, cost),
        4 => settle(receipt, cost, random.up_to(6)),
        5 => ShardCommand::from_check(
            check,
            quorate_core::CheckKind::Reserve(ttl),
            &[quorate_core::LimitOptions { limit: Some(12), ..Default::default() }],
        ),
        6 => ShardCommand::Adjust { policy: POLICY, key: key(1), units: cost as i64 - 2, window: None },
        _ => ShardCommand::Renew { receipt: receipt.position(), charges: vec![charge(1, 1)] },
    };
    command.once(token).unwrap()
}

#[test]
fn random_histories_match_a_map_of_first_answers() {
    let (escrowed, flexible) = (format!("{BUCKET}, escrow = 2"), format!("{LOG}, caller_limit = true"));
    let policies = [WINDOW, DAILY, PERMITS, &escrowed, &flexible];
    let mut repeats = 0;
    for seed in 0..20 {
        let (random, mut receipt) = (&mut Random::new(seed), Receipt::default());
        let (mut real, mut model) = (Fixture::new(DAILY), Model { plain: Fixture::new(DAILY), firsts: HashMap::new() });
        for _ in 0..200 {
            let elapsed = if random.one_in(20) { TTL - MINUTE } else { random.pick(&[0, 0, 1, SECOND, MINUTE]) };
            let (policy, event) = (random.pick(&policies), random.up_to(20));
            for fixture in [&mut real, &mut model.plain] {
                fixture.now += elapsed;
                match event {
                    0 => fixture.install(policy),
                    1 => fixture.forfeit(),
                    _ => {}
                }
            }
            let operation = random_operation(random, real.now, receipt);
            let ShardCommand::Idempotent(body) = &operation else { panic!("{operation:?} is not wrapped") };
            let (expected, found) = (model.expect(body), real.run(operation.clone()));
            assert_eq!(found, expected, "seed {seed}: {operation:?}");
            assert_eq!(real.status(1), model.plain.status(1), "seed {seed}: {operation:?}");
            let usage = real.shard.inspect().idempotency_usage();
            assert_eq!(usage.keys + usage.handles, model.firsts.len() as u64, "seed {seed}");
            repeats += u32::from(found.receipt.index < Index(real.index));
            receipt = found.receipt;
        }
    }
    assert!(repeats > 400, "only {repeats} repeats");
}
