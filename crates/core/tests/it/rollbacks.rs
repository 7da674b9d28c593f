//! Rollbacks of token buckets, with a leader whose entries may still be in flight.

use std::collections::VecDeque;

use quorate_core::*;
use quorate_law::random::Random;
use quorate_law::subject;

use crate::fixture::{Fixture, POLICY, charge, check, decision, key, set_override};

/// The bucket refills one unit per millisecond.
const BUCKET: &str = "algorithm = 'token_bucket', capacity = 100, refill = '1000/s'";
const MS: i64 = 1_000;

struct Leader {
    shard: Shard,
    recent: RecentCharges,
    in_flight: VecDeque<ShardEntry>,
    /// The index of the last applied entry.
    index: u64,
    term: Term,
    now: i64,
}

impl Leader {
    fn new() -> Leader {
        let Fixture { shard, index, .. } = Fixture::new(BUCKET);
        Leader { shard, recent: RecentCharges::default(), in_flight: VecDeque::new(), index, term: Term(1), now: MS }
    }

    fn propose_entry(&mut self, mut entry: ShardEntry) {
        self.recent.complete_rollbacks(&mut entry, self.term, &self.shard);
        self.recent.record(&entry);
        let mut bytes = Vec::new();
        entry.encode(&mut bytes);
        assert_eq!(ShardEntry::decode(&bytes).as_ref(), Ok(&entry));
        self.in_flight.push_back(entry);
    }

    fn propose(&mut self, commands: impl IntoIterator<Item = ShardCommand>) {
        self.propose_entry(ShardEntry::batch(self.shard.version(), Stamp(self.now), [CommandList::of(commands)]));
    }

    /// Applies the entries in flight, and returns their commands with the results.
    fn commit(&mut self) -> Vec<(ShardCommand, CommandResult)> {
        let mut results = Vec::new();
        for entry in self.in_flight.drain(..) {
            self.index += 1;
            let applied = self.shard.apply_log_entry(self.term, Index(self.index), &entry, true).unwrap();
            let commands = entry.steps().iter().flat_map(|step| &step.group.commands).map(|(_, it)| it.clone());
            results.extend(commands.zip(applied.groups.concat()));
        }
        results
    }

    fn run(&mut self, command: ShardCommand) -> Receipt {
        self.propose([command]);
        let (_, result) = self.commit().pop().unwrap();
        assert!(!matches!(result.answer, Answer::Refused(_)), "{result:?}");
        result.receipt
    }

    fn fail_over(&mut self) {
        self.term.0 += 1;
        self.recent = RecentCharges::default();
    }

    fn remaining(&self) -> u64 {
        self.shard.inspect().key_status(Stamp(self.now), POLICY, key(1)).unwrap().remaining
    }
}

fn take(cost: u64) -> ShardCommand {
    ShardCommand::Check(check(1, cost))
}

fn reserve(cost: u64, ttl: i64) -> ShardCommand {
    ShardCommand::reserve(check(1, cost), Micros(ttl))
}

fn adjust(units: i64) -> ShardCommand {
    ShardCommand::Adjust { policy: POLICY, key: key(1), units, window: None }
}

fn refund(of: Receipt, cost: u64) -> ShardCommand {
    ShardCommand::Refund { receipt: of.position(), at: of.stamp, charges: [charge(1, cost)].into() }
}

/// Charges 10 units after `before`, and rolls them back 20 ms later, after `between`. Returns the units that this returns.
/// A refund would return none.
fn returned(before: impl FnOnce(&mut Leader), between: impl FnOnce(&mut Leader)) -> u64 {
    let mut leader = Leader::new();
    before(&mut leader);
    leader.now += MS;
    let grant = leader.run(take(10));
    leader.now += 20 * MS;
    between(&mut leader);
    leader.propose([refund(grant, 10).into_rollback()]);
    let rollback = leader.in_flight.pop_back();
    leader.commit();
    let without = leader.remaining();
    leader.in_flight.extend(rollback);
    leader.commit();
    leader.remaining() - without
}

fn half_empty(leader: &mut Leader) {
    leader.run(take(50));
}

#[test]
fn rollback_returns_the_refill_for_which_the_bucket_had_room() {
    assert_eq!(returned(half_empty, |_| {}), 10);
    assert_eq!(returned(half_empty, |it| it.propose([take(30), ShardCommand::Check(check(2, 100))])), 10);
    assert_eq!(returned(half_empty, |it| it.propose([reserve(50, 60_000 * MS)])), 10);
    // Without the charge, the bucket would have been full for 6 ms.
    assert_eq!(returned(|it| _ = it.run(take(15)), |it| it.propose([take(30)])), 4);
}

#[test]
fn rollback_returns_nothing_that_was_taken_later() {
    let fixed = LimitOptions { is_fixed: true, ..LimitOptions::default() };
    let fixed = ShardCommand::from_check(check(1, 50), CheckKind::Reserve(Micros(60_000 * MS)), &[fixed]);
    let with_id = take(50).once(IdempotencyKey::new([1; 16], [2; 16], Retention::Key)).unwrap();
    for command in [take(50), adjust(50), fixed, with_id, set_override(1, "capacity = 150", None)] {
        assert_eq!(returned(|_| {}, |it| it.propose([take(1), command.clone()])), 0, "{command:?} in flight");
        assert_eq!(returned(|_| {}, |it| _ = it.run(command.clone())), 0, "{command:?}");
    }
}

#[test]
fn rollback_returns_nothing_that_time_alone_has_taken() {
    for command in [reserve(50, 5_020 * MS), set_override(1, "capacity = 50", Some(5_021 * MS))] {
        let long_before = |leader: &mut Leader| {
            leader.run(command.clone());
            leader.now += 5_000 * MS;
            leader.fail_over();
        };
        let in_use = |leader: &mut Leader| {
            leader.now -= 2 * MS;
            leader.run(take(5));
            leader.now += 2 * MS;
        };
        let used_again = |leader: &mut Leader| {
            in_use(leader);
            leader.run(take(1));
        };
        assert_eq!(returned(long_before, in_use), 0, "{command:?}");
        assert_eq!(returned(long_before, used_again), 0, "{command:?}, after the state has lost it");
    }
}

#[test]
fn rollback_returns_nothing_of_a_larger_plan() {
    let text =
        format!("policy = [{{ name = 'p', {BUCKET} }}]\n[[plan]]\nname = 'pro'\n[plan.limits.p]\ncapacity = 200");
    let def = policy::file::parse_file(&text, "test").unwrap().defs.remove(0).with_id(POLICY);
    let change = quorate_law::log_generator::replacement(&PolicyDefs::new(PolicyVersion(2), [def]));
    let (key, cost) = (subject::fingerprint(0, 0), Cost::new(10).unwrap());
    let take = ShardCommand::Check(Check { limits: [Limit { policy: POLICY, key, cost }].into(), ..Check::default() });
    let upgrade = PlanChange::assign(Assignment::new(subject::key_text(0), "pro"));
    for is_scheduled in [false, true] {
        let mut leader = Leader::new();
        leader.propose_entry(ShardEntry::Policies { stamp: Stamp(0), change: change.clone() });
        if is_scheduled {
            leader.run(subject::plan_command(upgrade.clone().with_at(Stamp(19 * MS))).with_top_up(false).into());
        }
        leader.now = 2 * MS;
        let grant = leader.run(take.clone());
        // A full bucket would stay full under the new plan.
        leader.now = 18 * MS;
        leader.run(take.clone());
        leader.now = 20 * MS;
        if !is_scheduled {
            leader.run(subject::plan_command(upgrade.clone()).with_top_up(false).into());
        }
        leader.run(take.clone());
        let charges = [Charge { policy: POLICY, key, cost, mark: None }].into();
        leader.run(ShardCommand::Refund { receipt: grant.position(), at: grant.stamp, charges }.into_rollback());
        let status = leader.shard.inspect().key_status(Stamp(leader.now), POLICY, key).unwrap();
        assert_eq!((status.limit, status.remaining), (200, 82));
    }
}

#[test]
fn rollback_is_a_refund_if_the_leader_may_have_missed_a_charge() {
    assert_eq!(returned(half_empty, Leader::fail_over), 0);
    assert_eq!(returned(half_empty, |it| it.propose_entry(ShardEntry::Forfeit { stamp: Stamp(it.now) })), 0);
    let split =
        |it: &mut Leader| it.propose_entry(ShardEntry::Split { stamp: Stamp(it.now), child: ShardId(2), at: 9 });
    assert_eq!(returned(half_empty, split), 0);
    let crowd = |it: &mut Leader| (0..66).for_each(|_| it.propose(vec![ShardCommand::Check(check(2, 1)); 1_000]));
    assert_eq!(returned(half_empty, crowd), 0);

    for (delay, later_terms, remaining) in [(1_000 * MS, 0, 50), (1_000 * MS + 1, 0, 40), (1_000 * MS, 1, 40)] {
        let mut leader = Leader::new();
        let grant = leader.run(take(10));
        leader.run(adjust(1_050));
        leader.now += delay;
        leader.propose([refund(grant, 10).into_rollback()]);
        leader.term.0 += later_terms;
        leader.commit();
        assert_eq!(leader.remaining(), remaining);
    }
}

#[test]
fn rollback_releases_a_hold_and_a_refund_keeps_its_rule() {
    let mut leader = Leader::new();
    let [_, grant, hold] = [take(50), take(10), reserve(30, 60_000 * MS)].map(|command| leader.run(command));
    leader.now += 6 * MS;
    leader.run(refund(hold, 30).into_rollback());
    assert_eq!(leader.remaining(), 46);
    leader.run(refund(grant, 10));
    assert_eq!(leader.remaining(), 50);
}

/// Compares a bucket with one that has seen only the use that was not undone. That use is all that the limit is about.
#[test]
fn random_rollbacks_never_leave_more_than_the_served_requests_would() {
    let histories = if std::env::var_os("QUORATE_LONG").is_some() { 100_000 } else { 2_000 };
    for seed in 0..histories {
        let (random, mut leader) = (&mut Random::new(seed), Leader::new());
        // The time and the units of each use, by its receipt. A hold is used when it expires.
        let mut uses = std::collections::BTreeMap::new();
        let mut open: Vec<(Receipt, u64, Option<Micros>)> = Vec::new();
        for _ in 0..60 {
            leader.now +=
                random.pick(&[0, 1, 700, 3 * MS, 9 * MS, 30 * MS]) + if random.one_in(40) { 1_000 * MS } else { 0 };
            let mut commands = Vec::new();
            for _ in 0..=random.up_to(2) {
                let units = 1 + random.spread(30);
                let kind = random.up_to(if open.is_empty() { 4 } else { 9 });
                commands.push(match kind {
                    0..=2 => take(units),
                    3 => reserve(units, random.pick(&[MS, 20 * MS, 1_050 * MS])),
                    4 => adjust(units as i64),
                    _ => match open.swap_remove(random.up_to(open.len() as u64 - 1) as usize) {
                        (of, cost, Some(ttl)) if kind < 7 => {
                            let (charges, actual) = ([charge(1, cost)].into(), [Cost::new(units).unwrap()].into());
                            ShardCommand::Settle { receipt: of.position(), at: of.stamp, ttl, charges, actual }
                        }
                        (of, cost, _) if kind == 5 => refund(of, cost),
                        (of, cost, _) => refund(of, cost).into_rollback(),
                    },
                });
            }
            leader.propose(commands);
            if random.one_in(2) {
                continue;
            }
            for (command, CommandResult { receipt: own, answer, .. }) in leader.commit() {
                match command.unwrapped() {
                    ShardCommand::Adjust { units, .. } => _ = uses.insert(own.position(), (own.stamp.0, *units)),
                    ShardCommand::Refund { receipt, .. } => _ = uses.remove(receipt),
                    ShardCommand::Settle { receipt, actual, .. } if own.stamp.0 < uses[receipt].0 => {
                        uses.insert(*receipt, (own.stamp.0, actual[0].get() as i64));
                    }
                    _ if let Some(asked) = command.as_check()
                        && decision(answer.clone()).allowed =>
                    {
                        let (cost, ttl) = (asked.check().limits[0].cost.get(), asked.kind().ttl());
                        uses.insert(own.position(), (own.stamp.0 + ttl.map_or(0, |ttl| ttl.0), cost as i64));
                        open.push((own, cost, ttl));
                    }
                    _ => {}
                }
            }
            let (mut past, held): (Vec<(i64, i64)>, Vec<_>) =
                uses.values().copied().partition(|(at, _)| *at <= leader.now);
            past.sort_unstable();
            let full_at = past.iter().fold(0, |full_at, (at, units)| full_at.max(*at) + units * MS);
            let lacking = (full_at - leader.now).max(0) + held.iter().map(|(_, units)| units * MS).sum::<i64>();
            assert!(leader.remaining() as i64 * MS <= (100 * MS - lacking).max(0), "seed {seed}");
            if random.one_in(30) {
                leader.fail_over();
            }
        }
    }
}
