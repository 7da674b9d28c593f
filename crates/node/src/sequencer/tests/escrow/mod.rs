//! Tests of the escrow. This file has their fixture, and the tests of opening it and of policy changes.

mod endings;
mod grants;
mod operations;
mod policies;

use std::time::Duration;

use super::*;
use crate::caps::{ESCROW_DEMAND_FRAMES, ESCROW_DEMAND_WINDOW, ESCROW_FLUSH_INTERVAL, PROPOSALS_IN_FLIGHT};

/// The policy with escrow. It allows [`LIMIT`] units per key and day.
const ESCROWED: PolicyId = PolicyId(1);
/// The policy without escrow. It allows one unit per key and day.
const EXACT: PolicyId = PolicyId(2);
/// A second policy like [`ESCROWED`].
const ALSO_ESCROWED: PolicyId = PolicyId(3);
const LIMIT: u64 = 100;
const ESCROW: u64 = 10;
const QUEUE: QueueCaps = QueueCaps { commands: 4_096, ..LARGE_QUEUE };

fn without_options() -> [PolicyDef; 3] {
    [(ESCROWED, LIMIT), (EXACT, 1), (ALSO_ESCROWED, LIMIT)].map(|(id, limit)| {
        let algorithm = AlgorithmDef::FixedWindow { limit, window: Micros(86_400_000_000) };
        PolicyDef::new(format!("policy-{}", id.0), algorithm).with_id(id)
    })
}

pub(super) fn policy_defs(version: u64) -> PolicyDefs {
    let mut policies = without_options();
    for policy in policies.iter_mut().filter(|policy| policy.id != EXACT) {
        policy.escrow = Some(Portion::Units(ESCROW));
    }
    PolicyDefs::new(PolicyVersion(version), policies)
}

fn fingerprint(key: u64) -> Fingerprint {
    Fingerprint { ring: key, table: key.wrapping_mul(0x9e37_79b9_7f4a_7c15) }
}

fn check_of(policy: PolicyId, key: u64, cost: u64) -> Check {
    let limit = Limit { policy, key: fingerprint(key), cost: Cost::new(cost).unwrap() };
    Check { limits: [limit].into_iter().collect(), ..Check::default() }
}

/// Returns a check of the policy with escrow.
fn check(key: u64, cost: u64) -> ShardCommand {
    ShardCommand::Check(check_of(ESCROWED, key, cost))
}

/// Returns a check of the policy without escrow.
fn exact(key: u64) -> ShardCommand {
    ShardCommand::Check(check_of(EXACT, key, 1))
}

/// A sequencer that follows [`policy_defs`]. Its clock and its timers advance together.
struct Leader {
    harness: Harness,
}

impl std::ops::Deref for Leader {
    type Target = Harness;

    fn deref(&self) -> &Harness {
        &self.harness
    }
}

impl Leader {
    /// Returns a leader that has committed nothing yet.
    async fn elected() -> Leader {
        let time = ManualClock::at(Wall(START));
        let clock = ClusterClock::new(ME, std::sync::Arc::new(time.clone()));
        clock.set_voters(vec![ME]);
        let (fake, policies) = (FakeShard::new(), watch::Sender::new(policy_defs(1)));
        let (sequencer, task) = Sequencer::spawn(fake.clone(), clock, policies.subscribe(), Bounds::default(), QUEUE);
        let (to, replies) = mpsc::unbounded_channel();
        fake.lead(1, ME);
        let leader = Leader { harness: Harness { fake, time, sequencer, policies, to, replies, task } };
        leader.settle().await;
        leader
    }

    async fn closed() -> Leader {
        let leader = Leader::elected().await;
        assert_eq!(leader.commit_all().await, ["policies"]);
        leader
    }

    async fn open() -> Leader {
        let mut leader = Leader::closed().await;
        assert_eq!(leader.create_demand().await, ["batch", "open"]);
        leader
    }

    /// Sends enough frames to open the escrow, commits everything, and discards the replies.
    async fn create_demand(&mut self) -> Vec<&'static str> {
        (0..ESCROW_DEMAND_FRAMES as u64).for_each(|nth| self.send([check(u64::MAX - nth, 1)]));
        let entries = self.commit_all().await;
        assert_eq!(self.outcomes().len(), ESCROW_DEMAND_FRAMES);
        entries
    }

    fn frame(&self, commands: impl IntoIterator<Item = ShardCommand>) -> QueuedFrame {
        let (group, arrived) = (CommandList::of(commands), self.time.monotonic());
        let reply = ReplySlot::new(0, ShardId(1), self.to.clone());
        QueuedFrame { group, from: None, arrived, deadline: Monotonic(arrived.0 + LONG_TIMEOUT), first: true, reply }
    }

    fn send(&self, commands: impl IntoIterator<Item = ShardCommand>) {
        self.sequencer.enqueue(self.frame(commands));
    }

    /// Sends one command. Returns its answer if that needs no commit.
    async fn ask(&mut self, command: ShardCommand) -> Option<CommandResult> {
        self.send([command]);
        self.settle().await;
        self.harness.replies.try_recv().ok().map(|reply| reply.outcome.unwrap().remove(0))
    }

    /// Sends one command. Returns [`verdict`] of its answer if that needs no commit.
    async fn early(&mut self, command: ShardCommand) -> Option<(bool, u64)> {
        self.ask(command).await.as_ref().map(verdict)
    }

    /// Returns the first answer or the failure of each frame that has been replied to since the last call.
    fn outcomes(&mut self) -> Vec<Result<CommandResult, Failure>> {
        let replies = std::iter::from_fn(|| self.harness.replies.try_recv().ok());
        replies.map(|reply| reply.outcome.map(|mut answers| answers.remove(0))).collect()
    }

    fn verdicts(&mut self) -> Vec<Result<(bool, u64), Failure>> {
        self.outcomes().into_iter().map(|outcome| outcome.map(|answer| verdict(&answer))).collect()
    }

    /// Returns the kinds of the entries in flight.
    fn proposed(&self) -> Vec<&'static str> {
        let kind = |entry: &ShardEntry| match entry {
            ShardEntry::Steps(_) if entry.sequence().is_some() => "steps",
            ShardEntry::Steps(_) if entry.steps().iter().all(|step| step.group.is_basic()) => "batch",
            ShardEntry::Steps(_) => "operations",
            ShardEntry::Upgrade(_) => "upgrade",
            ShardEntry::Policies { .. } => "policies",
            ShardEntry::OpenEscrow { .. } | ShardEntry::OpenEscrowFor { .. } => "open",
            ShardEntry::CloseEscrow { .. } => "close",
            ShardEntry::Forfeit { .. } => "forfeit",
            other => panic!("{other:?}"),
        };
        self.fake.inner().waiting.iter().map(|(_, entry, _)| kind(entry)).collect()
    }

    /// Commits entries until none is in flight, and returns their kinds.
    async fn commit_all(&self) -> Vec<&'static str> {
        let mut committed = Vec::new();
        loop {
            self.settle().await;
            let Some(kind) = self.proposed().first().copied() else { return committed };
            committed.push(kind);
            assert!(self.fake.commit());
        }
    }

    /// Rejects the oldest entry in flight without ending the term, as Raft does while it has no quorum.
    async fn reject_oldest(&self) {
        let (_, _, ticket) = self.fake.inner().waiting.pop_front().unwrap();
        ticket.send(Err(ProposeError::NotLeader { leader: None })).unwrap();
        self.settle().await;
    }

    /// Lets `millis` milliseconds pass without a commit.
    async fn pass(&self, millis: i64) {
        for _ in 0..millis {
            self.time.advance(Micros(1_000));
            tokio::time::advance(Duration::from_millis(1)).await;
            tokio::task::yield_now().await;
        }
        self.settle().await;
    }

    /// Lets `millis` milliseconds pass, with a commit of everything each 10 ms. Returns the kinds of the entries.
    async fn run(&self, millis: i64) -> Vec<&'static str> {
        let mut committed = Vec::new();
        for _ in 0..millis / 10 {
            self.pass(10).await;
            committed.extend(self.commit_all().await);
        }
        committed
    }

    fn is_open(&self) -> bool {
        self.fake.inner().state.escrow().is_some()
    }

    /// Returns the units that `key` has left in the applied state.
    fn applied_remaining(&self, key: u64) -> u64 {
        let state = &self.fake.inner().state;
        let too_costly = check_of(ESCROWED, key, LIMIT + 1);
        state.deny_from_state(state.stamp(), None, quorate_core::CheckCommand::plain(&too_costly), 0).unwrap().limits[0]
            .remaining
    }

    fn waits(&self, reason: &str) -> u64 {
        self.fake.2.escrow.waits().into_iter().find(|(label, _)| *label == reason).unwrap().1
    }
}

/// Returns whether a check was allowed, and the units that its first limit has left.
fn verdict(result: &CommandResult) -> (bool, u64) {
    let Answer::Decision(decision) = &result.answer else { panic!("{result:?}") };
    (decision.allowed, decision.limits[0].remaining)
}

#[tokio::test(start_paused = true)]
async fn escrow_stays_closed_for_checks_that_gain_nothing() {
    let mut leader = Leader::closed().await;
    for key in 0..5 {
        leader.send([check(key, 1)]);
        assert_eq!(leader.commit_all().await, ["batch"], "the checks are rare");
        leader.pass(ESCROW_DEMAND_WINDOW.0 / 1_000 + 1).await;
        leader.commit_all().await;
    }
    assert_eq!((leader.outcomes().len(), leader.waits("closed")), (5, 5));
    (0..10).for_each(|key| leader.send([exact(key)]));
    assert_eq!(leader.commit_all().await, ["batch"], "the policy has no escrow");
    (0..10).for_each(|key| leader.send([check(key, ESCROW + 1)]));
    assert_eq!(leader.commit_all().await, ["batch"], "the cost exceeds the escrow");
    assert_eq!((leader.outcomes().len(), leader.waits("closed")), (20, 15));
    leader.fake.inner().lease = false;
    assert_eq!(leader.create_demand().await, ["batch"], "the leader has no lease");
}

#[tokio::test(start_paused = true)]
async fn escrow_stays_closed_if_a_commit_takes_longer_than_the_horizon() {
    let mut leader = Leader::closed().await;
    leader.send([exact(1)]);
    leader.settle().await;
    leader.pass(quorate_core::caps::ESCROW_HORIZON.0 / 1_000).await;
    leader.commit_all().await;
    leader.outcomes();
    assert_eq!(leader.create_demand().await, ["batch"]);
}

#[tokio::test(start_paused = true)]
async fn frames_are_granted_early_only_after_the_opening_is_committed() {
    let mut leader = Leader::closed().await;
    (0..ESCROW_DEMAND_FRAMES as u64).for_each(|key| leader.send([check(key, 1)]));
    leader.settle().await;
    assert_eq!(leader.early(check(0, 1)).await, None);
    assert_eq!(leader.proposed(), ["batch", "open"]);
    leader.fake.commit();
    leader.settle().await;
    assert_eq!(leader.verdicts(), [Ok((true, LIMIT - 1)); ESCROW_DEMAND_FRAMES]);
    assert_eq!(leader.commit_all().await, ["open"]);
    assert_eq!(leader.verdicts(), [Ok((true, LIMIT - 2))]);
}

#[tokio::test(start_paused = true)]
async fn escrow_closes_before_a_policy_change_and_opens_again() {
    let mut leader = Leader::open().await;
    assert_eq!(leader.early(check(1, 1)).await, Some((true, LIMIT - 1)));
    leader.policies.send_replace(policy_defs(2));
    leader.settle().await;
    assert_eq!(leader.early(check(1, 1)).await, None);
    assert_eq!(leader.commit_all().await, ["steps", "close", "policies", "batch"]);
    assert_eq!((leader.verdicts(), leader.fake.policy_defs()), (vec![Ok((true, LIMIT - 2))], policy_defs(2)));
    assert_eq!(leader.create_demand().await, ["batch", "open"]);
    assert_eq!(leader.early(check(1, 1)).await, Some((true, LIMIT - 3)));

    // A change that removes the last option ends all early grants.
    let plain = PolicyDefs::new(PolicyVersion(3), without_options());
    leader.policies.send_replace(plain.clone());
    assert_eq!(leader.commit_all().await, ["steps", "close", "policies"]);
    assert_eq!((leader.create_demand().await, leader.fake.policy_defs()), (vec!["batch"], plain));
}
