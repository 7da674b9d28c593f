//! The escrow: the order of its entries, early steps, lost grants, and what a forfeit does to the table.

use quorate_core::*;
use quorate_law::log_generator::{fingerprint, replacement};

const POLICY: PolicyId = PolicyId(1);
const SECOND: i64 = 1_000_000;
const MINUTE: Micros = Micros(60 * SECOND);
const WINDOW: AlgorithmDef = AlgorithmDef::FixedWindow { limit: 10, window: MINUTE };
const LOG: AlgorithmDef = AlgorithmDef::SlidingLog { limit: 10, window: MINUTE };

/// A shard with one policy, whose entries all have term 1.
struct Fixture {
    shard: Shard,
    index: u64,
}

fn policy(algorithm: AlgorithmDef, escrow: u64) -> PolicyDef {
    let mut policy = PolicyDef::new("api", algorithm).with_id(POLICY);
    policy.escrow = Some(Portion::Units(escrow));
    policy
}

fn policies(version: u64, algorithm: AlgorithmDef, escrow: u64) -> PolicyDefs {
    PolicyDefs::new(PolicyVersion(version), [policy(algorithm, escrow)])
}

fn check(key: u64, cost: u64) -> Check {
    let limit = Limit { policy: POLICY, key: fingerprint(POLICY, key), cost: Cost::new(cost).unwrap() };
    Check { limits: [limit].into_iter().collect(), ..Check::default() }
}

fn group(command: ShardCommand) -> CommandList {
    CommandList::of([command])
}

fn grant(stamp: i64, key: u64, cost: u64) -> ShardStep {
    ShardStep::new(Stamp(stamp), group(ShardCommand::Check(check(key, cost))), true)
}

fn refund(receipt: Position, at: i64, key: u64) -> ShardCommand {
    let charge = Charge { policy: POLICY, key: fingerprint(POLICY, key), cost: Cost::ONE, mark: None };
    ShardCommand::Refund { receipt, at: Stamp(at), charges: [charge].into_iter().collect() }
}

fn reset(key: u64) -> ShardCommand {
    ShardCommand::Reset { policy: POLICY, key: fingerprint(POLICY, key) }
}

impl Fixture {
    fn new(algorithm: AlgorithmDef, escrow: u64) -> Self {
        let mut fixture = Fixture { shard: Shard::new(ShardId(1), HashRange::WHOLE), index: 0 };
        fixture.apply(ShardEntry::Upgrade(ShardVersion::V3));
        assert_eq!(fixture.install(policies(1, algorithm, escrow)), Answer::Done);
        fixture
    }

    fn apply(&mut self, entry: ShardEntry) -> Vec<CommandResult> {
        self.index += 1;
        self.shard.apply_log_entry(Term(1), Index(self.index), &entry, true).unwrap().groups.concat()
    }

    fn install(&mut self, policies: PolicyDefs) -> Answer {
        let change = PolicyChange::new(self.shard.policy_defs(), &policies);
        self.apply(ShardEntry::Policies { stamp: self.shard.stamp(), change }).remove(0).answer
    }

    fn run(&mut self, command: ShardCommand) -> Answer {
        self.index += 1;
        self.shard.apply_command(Term(1), Index(self.index), self.shard.stamp(), &command).answer
    }

    fn open(&mut self) {
        self.apply(ShardEntry::OpenEscrow { stamp: self.shard.stamp() });
    }

    fn forfeit(&mut self, stamp: i64) {
        self.open();
        self.apply(ShardEntry::Forfeit { stamp: Stamp(stamp) });
    }

    /// Applies enough ticks at `stamp` for the sweep to visit every key.
    fn sweep(&mut self, stamp: i64) {
        for _ in 0..3 {
            let ticks = CommandList::of(vec![ShardCommand::Tick; 1_000]);
            self.apply(ShardEntry::batch(ShardVersion::V3, Stamp(stamp), [ticks]));
        }
    }

    fn remaining(&self, key: u64) -> u64 {
        match self.shard.evaluate(self.shard.stamp(), &check(key, 0)) {
            Answer::Decision(decision) => decision.limits[0].remaining,
            other => panic!("expected a decision, got {other:?}"),
        }
    }

    /// Returns the position in the receipt of an early grant that is made now.
    fn early_receipt(&self) -> Position {
        Position { index: Index(self.index), place: Receipt::UNLOGGED }
    }

    fn assert_ignored(&mut self, term: u64, entry: ShardEntry) {
        let before = self.shard.digest();
        let applied = self.shard.apply_log_entry(Term(term), Index(self.index + 1), &entry, true);
        assert_eq!((applied, self.shard.digest()), (Ok(Applied::default()), before), "{entry:?}");
    }
}

#[test]
fn only_the_next_entry_of_the_opening_term_follows_an_open_escrow() {
    let mut fixture = Fixture::new(WINDOW, 3);
    let (stamp, escrowed) = (Stamp(9), |sequence| ShardEntry::escrowed(sequence, vec![grant(5, 1, 1)]));
    for entry in [escrowed(1), ShardEntry::CloseEscrow { sequence: 1 }, ShardEntry::Forfeit { stamp }] {
        fixture.assert_ignored(1, entry);
    }
    fixture.open();
    fixture.apply(escrowed(1));
    let open = fixture.shard.escrow().unwrap();
    assert_eq!((open.term, open.next_sequence, open.horizon), (Term(1), 2, Stamp(500_005)));

    let batch = ShardEntry::batch(ShardVersion::FIRST, stamp, [group(ShardCommand::Check(check(1, 1)))]);
    let change = replacement(&policies(2, WINDOW, 1));
    for (term, entry) in [
        (1, escrowed(1)),
        (1, escrowed(3)),
        (2, escrowed(2)),
        (1, ShardEntry::CloseEscrow { sequence: 3 }),
        (2, ShardEntry::CloseEscrow { sequence: 2 }),
        (2, ShardEntry::OpenEscrow { stamp }),
        (1, batch),
        (1, ShardEntry::Policies { stamp, change }),
    ] {
        fixture.assert_ignored(term, entry);
    }
    assert!(matches!(fixture.run(reset(1)), Answer::Refused(Refusal::Invalid(_))));

    fixture.apply(ShardEntry::CloseEscrow { sequence: 2 });
    assert_eq!((fixture.shard.escrow(), fixture.remaining(1), fixture.remaining(2)), (None, 9, 10));
}

#[test]
fn escrow_entries_need_the_upgrade() {
    let mut shard = Shard::new(ShardId(1), HashRange::WHOLE);
    let refused = shard.apply_log_entry(Term(1), Index(1), &ShardEntry::OpenEscrow { stamp: Stamp(1) }, true);
    assert_eq!(refused, Err(EntryError::BeforeUpgrade { batch: ShardVersion::V3, shard: ShardVersion::FIRST }));
}

#[test]
fn options_that_do_not_suit_their_policy_are_refused() {
    let mut fixture = Fixture::new(WINDOW, 3);
    let leaky = AlgorithmDef::LeakyBucket { queue: 1, rate: Rate { units: 1, period: MINUTE } };
    assert!(matches!(fixture.install(policies(2, leaky, 3)), Answer::Refused(Refusal::Invalid(_))));
    assert_eq!(*fixture.shard.policy_defs(), policies(1, WINDOW, 3));
}

#[test]
fn each_step_is_applied_at_its_own_stamp() {
    let mut fixture = Fixture::new(WINDOW, 3);
    fixture.open();
    let steps = vec![grant(MINUTE.0 - 1, 1, 3), grant(MINUTE.0, 1, 1), grant(5, 1, 1)];
    let results = fixture.apply(ShardEntry::escrowed(1, steps));
    let receipts: Vec<_> = results.iter().map(|result| (result.receipt.place, result.receipt.stamp.0)).collect();
    assert_eq!(receipts, [(0, MINUTE.0 - 1), (1, MINUTE.0), (2, MINUTE.0)]);
    assert_eq!(fixture.remaining(1), 8);
}

#[test]
fn retry_of_a_committed_early_grant_charges_once() {
    let mut fixture = Fixture::new(WINDOW, 3);
    let Answer::SessionOpened(session) = fixture.run(ShardCommand::OpenSession) else {
        panic!("no session was opened")
    };
    let mut first = grant(1, 1, 2);
    first.group.frame = Some(FrameId { session, sequence: Sequence(1), lowest_unanswered: Sequence(1) });
    let retry = ShardStep::new(Stamp(2), first.group.clone(), false);
    fixture.open();
    let results = fixture.apply(ShardEntry::escrowed(1, vec![first, retry]));
    assert_eq!((&results[1], fixture.remaining(1)), (&results[0], 8));
}

#[test]
fn early_step_is_charged_without_a_session_or_capacity() {
    for (early, remaining) in [(true, 8), (false, 10)] {
        let mut fixture = Fixture::new(WINDOW, 3);
        fixture.run(ShardCommand::Bounds(Bounds { keys: 1, ..Bounds::default() }));
        let mut steps = vec![grant(1, 1, 1), grant(1, 1, 1), grant(1, 2, 2), grant(1, 1, 2)];
        steps[3].group.frame =
            Some(FrameId { session: SessionId(77), sequence: Sequence(1), lowest_unanswered: Sequence(1) });
        steps.iter_mut().for_each(|step| step.early = early);
        fixture.open();
        fixture.apply(ShardEntry::escrowed(1, steps));
        assert_eq!((fixture.remaining(1), fixture.remaining(2)), (remaining - 2, remaining), "early: {early}");
    }
}

#[test]
fn only_committed_early_grants_are_refunded_after_a_forfeit() {
    let mut fixture = Fixture::new(WINDOW, 3);
    fixture.open();
    let committed = fixture.early_receipt();
    fixture.apply(ShardEntry::escrowed(1, vec![grant(100, 1, 1)]));
    let lost = fixture.early_receipt();
    fixture.forfeit(SECOND);
    for at in [101, SECOND - 1] {
        assert_eq!(fixture.run(refund(lost, at, 1)), Answer::Undone(0));
    }
    let ShardCommand::Refund { receipt, at, charges } = refund(lost, 101, 1) else { unreachable!() };
    let settle = ShardCommand::Settle { receipt, at, ttl: MINUTE, charges, actual: [Cost::ZERO].into_iter().collect() };
    assert_eq!((fixture.run(settle), fixture.remaining(1)), (Answer::Undone(0), 6));
    assert_eq!((fixture.run(refund(committed, 100, 1)), fixture.remaining(1)), (Answer::Undone(1), 7));
}

#[test]
fn lost_grants_stay_unrefundable_after_many_forfeits() {
    let mut fixture = Fixture::new(AlgorithmDef::FixedWindow { limit: 10_000, window: MINUTE }, 1);
    fixture.run(ShardCommand::Check(check(1, 1)));
    let (logged, early) = (Position { index: Index(fixture.index), place: 0 }, fixture.early_receipt());
    let forfeits = 2 * caps::LOST_SPANS as i64;
    (1..=forfeits).for_each(|nth| fixture.forfeit(10 * nth));
    assert_eq!((fixture.remaining(1), fixture.remaining(2)), (9_999 - forfeits as u64, 10_000 - forfeits as u64));
    for nth in 0..forfeits {
        assert_eq!(fixture.run(refund(early, 10 * nth + 5, 1)), Answer::Undone(0), "before forfeit {nth}");
    }
    assert_eq!(fixture.run(refund(early, 10 * forfeits - 10, 1)), Answer::Undone(1), "a recent committed grant");
    assert_eq!(fixture.run(refund(logged, 10, 1)), Answer::Undone(1), "a logged grant within the merged spans");
    let restored = Shard::restore(&mut quorate_law::log_generator::snapshot(&fixture.shard).as_slice()).unwrap();
    assert_eq!(restored.digest(), fixture.shard.digest());
}

#[test]
fn forfeit_stores_no_keys_and_denies_from_the_default_state() {
    let mut fixture = Fixture::new(WINDOW, 3);
    fixture.forfeit(1);
    let denies = |cost| {
        fixture.shard.deny_from_state(Stamp(1), None, quorate_core::CheckCommand::plain(&check(1, cost)), 0).is_some()
    };
    assert_eq!((denies(7), denies(8)), (false, true));
    fixture.run(ShardCommand::Check(check(1, 8)));
    assert_eq!(fixture.shard.keys(), 0);
}

#[test]
fn reset_key_is_kept_until_the_default_has_recovered() {
    for algorithm in [WINDOW, LOG] {
        let mut fixture = Fixture::new(algorithm, 3);
        fixture.forfeit(0);
        assert_eq!(fixture.run(reset(1)), Answer::Done);
        fixture.sweep(MINUTE.0 - 1);
        assert_eq!((fixture.shard.keys(), fixture.remaining(1), fixture.remaining(2)), (1, 10, 7));
        fixture.sweep(MINUTE.0);
        assert_eq!((fixture.shard.usage(), fixture.shard.expires_at()), (Usage::default(), None));
    }
}

#[test]
fn keys_are_dropped_while_forfeits_keep_the_default_from_recovering() {
    for algorithm in [LOG, AlgorithmDef::SlidingCounter { limit: 10, window: MINUTE }] {
        let mut fixture = Fixture::new(algorithm.clone(), 1);
        (1..=100).for_each(|key| drop(fixture.run(ShardCommand::Check(check(key, 1)))));
        for nth in 1..=4 {
            fixture.forfeit(nth * 40 * SECOND);
        }
        assert_eq!(fixture.shard.keys(), 0, "{algorithm:?}");
        assert!(fixture.remaining(1) < 10);
    }
}

#[test]
fn reset_and_refund_after_a_forfeit_respect_a_full_table() {
    let mut fixture = Fixture::new(WINDOW, 10);
    fixture.run(ShardCommand::Check(check(1, 1)));
    let receipt = Position { index: Index(fixture.index), place: 0 };
    fixture.forfeit(0);
    fixture.sweep(0);
    assert_eq!(fixture.shard.keys(), 0, "the key has used as much as the default");

    fixture.run(ShardCommand::Bounds(Bounds { keys: 2, ..Bounds::default() }));
    assert_eq!([2, 2].map(|key| fixture.run(reset(key))), [Answer::Done, Answer::Done]);
    assert_eq!(fixture.run(reset(3)), Answer::Refused(Refusal::TableFull));
    assert_eq!(fixture.run(refund(receipt, 0, 1)), Answer::Undone(0));

    fixture.run(ShardCommand::Bounds(Bounds::default()));
    assert_eq!(fixture.run(refund(receipt, 0, 1)), Answer::Undone(1));
    assert_eq!([1, 2, 3].map(|key| fixture.remaining(key)), [1, 10, 0]);
}

#[test]
fn evicted_key_falls_back_to_the_default() {
    let mut fixture = Fixture::new(WINDOW, 3);
    let mut evicting = policy(WINDOW, 3);
    evicting.on_full = OnFull::Evict;
    fixture.install(PolicyDefs::new(PolicyVersion(2), [evicting]));
    fixture.run(ShardCommand::Bounds(Bounds { keys: 1, ..Bounds::default() }));
    fixture.run(ShardCommand::Check(check(1, 5)));
    fixture.forfeit(1);
    fixture.run(ShardCommand::Check(check(2, 1)));
    assert_eq!((fixture.shard.usage().evicted, fixture.remaining(1), fixture.remaining(2)), (1, 7, 6));
}

#[test]
fn digest_covers_options_forfeits_and_the_escrow() {
    let digest = |escrow, prepare: fn(&mut Fixture)| {
        let mut fixture = Fixture::new(WINDOW, escrow);
        prepare(&mut fixture);
        fixture.shard.digest()
    };
    let forfeit_then_change = |fixture: &mut Fixture| {
        fixture.forfeit(0);
        fixture.install(policies(2, WINDOW, 9));
    };
    let digests = [
        digest(1, |_| {}),
        digest(2, |_| {}),
        digest(1, Fixture::open),
        digest(1, |fixture| fixture.forfeit(0)),
        digest(1, forfeit_then_change),
        digest(2, forfeit_then_change),
    ];
    assert_eq!(std::collections::HashSet::from(digests).len(), digests.len());
}
