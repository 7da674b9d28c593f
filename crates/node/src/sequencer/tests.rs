//! Tests of the sequencer against a fake shard, whose commits and leadership each test controls.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::Future;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::{Mutex, MutexGuard};
use std::task::{Context, Poll};

use bytes::Bytes;
use proptest::prelude::*;
use quorate_core::*;
use tokio::sync::{mpsc, oneshot};

use super::*;
use crate::clock::{Clock as _, HandClock, Monotonic, Wall};
use crate::raft::{Leadership, ProposeError};

const ME: NodeId = NodeId(1);
const OTHER: NodeId = NodeId(2);
const START: i64 = 1_000_000_000;
const LONG_TIMEOUT: i64 = 3_600_000_000;

type Outcome = Result<Applied, ProposeError>;

/// A shard that commits a proposal only when the test calls [`FakeShard::commit`].
#[derive(Clone)]
struct FakeShard(std::sync::Arc<Mutex<Inner>>, watch::Receiver<Leadership>);

struct Inner {
    leadership: Option<watch::Sender<Leadership>>,
    state: Shard,
    index: u64,
    waiting: VecDeque<(Term, Batch, oneshot::Sender<Outcome>)>,
    log: Vec<Batch>,
    refuse: bool,
    lease: bool,
    /// A hook that runs on every call of [`Proposer::deny`].
    on_deny: Option<DenyHook>,
}

type DenyHook = Box<dyn FnMut(&FakeShard) + Send>;

struct Ticket(oneshot::Receiver<Outcome>);

impl Future for Ticket {
    type Output = Outcome;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Outcome> {
        Pin::new(&mut self.0).poll(context).map(|outcome| outcome.unwrap_or(Err(ProposeError::Unknown)))
    }
}

impl Proposer for FakeShard {
    type Ticket = Ticket;

    fn id(&self) -> ShardId {
        ShardId(1)
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.1.clone()
    }

    async fn propose(&self, batch: Bytes) -> Result<Ticket, ProposeError> {
        tokio::task::yield_now().await;
        let mut inner = self.inner();
        let now = *self.1.borrow();
        if !now.is_self || inner.refuse {
            return Err(ProposeError::NotLeader { leader: now.leader.filter(|&node| node != ME) });
        }
        let (sender, ticket) = oneshot::channel();
        inner.waiting.push_back((now.term, Batch::decode(&batch).unwrap(), sender));
        Ok(Ticket(ticket))
    }

    fn stamp(&self) -> Stamp {
        self.inner().state.stamp()
    }

    fn policies(&self) -> std::sync::Arc<PolicySet> {
        std::sync::Arc::clone(self.inner().state.policies())
    }

    fn bounds(&self) -> Bounds {
        *self.inner().state.bounds()
    }

    fn deny(
        &self,
        term: Term,
        stamp: Stamp,
        limits_in_flight: u64,
        candidates: &[DenialCandidate<'_>],
    ) -> Vec<Option<PlaceAnswer>> {
        let mut on_deny = self.inner().on_deny.take();
        if let Some(hook) = &mut on_deny {
            hook(self);
        }
        let mut inner = self.inner();
        inner.on_deny = on_deny;
        let receipt = Receipt { shard: ShardId(1), term, index: Index(inner.index), place: Receipt::UNLOGGED, stamp };
        let evaluate = |candidate: &DenialCandidate<'_>| {
            let decision = inner.state.sure_denial(stamp, candidate.frame, candidate.check, limits_in_flight)?;
            Some(PlaceAnswer { place: candidate.place, receipt, answer: Answer::Decision(decision) })
        };
        candidates.iter().map(|candidate| evaluate(candidate).filter(|_| inner.lease)).collect()
    }

    fn expires_at(&self) -> Option<Stamp> {
        self.inner().state.expires_at()
    }
}

impl FakeShard {
    fn new() -> FakeShard {
        let (sender, receiver) = watch::channel(Leadership::default());
        let inner = Inner {
            leadership: Some(sender),
            state: Shard::new(ShardId(1), quorate_core::Arc::WHOLE),
            index: 0,
            waiting: VecDeque::new(),
            log: Vec::new(),
            refuse: false,
            lease: true,
            on_deny: None,
        };
        FakeShard(std::sync::Arc::new(Mutex::new(inner)), receiver)
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap()
    }

    fn lead(&self, term: u64, leader: NodeId) {
        let now = Leadership { term: Term(term), leader: Some(leader), is_self: leader == ME };
        self.inner().leadership.as_ref().unwrap().send_replace(now);
    }

    fn commit(&self) -> bool {
        let mut inner = self.inner();
        let Some((term, batch, ticket)) = inner.waiting.pop_front() else { return false };
        inner.index += 1;
        let index = Index(inner.index);
        let applied = inner.state.apply(term, index, &batch, true);
        inner.log.push(batch);
        let _ = ticket.send(Ok(applied));
        true
    }

    /// Applies a command as if another leader had proposed it.
    fn apply_foreign(&self, command: &Command) {
        let mut inner = self.inner();
        inner.index += 1;
        let index = Index(inner.index);
        inner.state.apply_one(Term(1), index, Stamp(1), command);
    }

    fn apply_foreign_bounds(&self) {
        self.apply_foreign(&Command::Bounds(Bounds { keys: 7, ..Bounds::default() }));
    }
}

struct Harness {
    fake: FakeShard,
    time: HandClock,
    sequencer: Sequencer,
    policies: watch::Sender<std::sync::Arc<PolicySet>>,
    to: mpsc::UnboundedSender<Reply>,
    replies: mpsc::UnboundedReceiver<Reply>,
    task: JoinHandle<()>,
}

fn harness(caps: QueueCaps) -> Harness {
    let time = HandClock::at(Wall(START));
    let clock = ClusterClock::new(ME, std::sync::Arc::new(time.clone()));
    clock.set_voters(vec![ME]);
    harness_with(caps, clock, time)
}

fn harness_with(caps: QueueCaps, clock: ClusterClock, time: HandClock) -> Harness {
    let (fake, (policies, policies_seen)) = (FakeShard::new(), watch::channel(std::sync::Arc::default()));
    let (sequencer, task) = Sequencer::start(fake.clone(), clock, policies_seen, Bounds::default(), caps);
    let (to, replies) = mpsc::unbounded_channel();
    Harness { fake, time, sequencer, policies, to, replies, task }
}

const LARGE_QUEUE: QueueCaps = QueueCaps { commands: 1_000_000, bytes: 1 << 30 };

impl Harness {
    /// Submits a frame of `commands` resets whose keys equal `tag`, so that it can be recognized in the log. A reset is
    /// answered even if the shard has no policies.
    fn submit(&self, tag: u64, commands: u32, timeout: i64) {
        self.submit_from(None, None, tag, commands, timeout);
    }

    fn submit_from(&self, from: Option<IpAddr>, frame: Option<FrameId>, tag: u64, commands: u32, timeout: i64) {
        let reset = Command::Reset { policy: PolicyId(1), key: Fingerprint { ring: tag, table: tag } };
        let group = Group { frame, commands: (0..commands).map(|place| (place, reset.clone())).collect() };
        let arrived = self.time.monotonic();
        let deadline = Monotonic(arrived.0 + timeout);
        let reply = ReplySlot::new(tag, ShardId(1), self.to.clone());
        self.sequencer.submit(Submission { group, from, arrived, deadline, first: true, reply });
    }

    /// Yields until the sequencer task is idle.
    async fn settle(&self) {
        for _ in 0..64 {
            tokio::task::yield_now().await;
        }
    }

    async fn reply(&mut self) -> Reply {
        self.replies.recv().await.unwrap()
    }

    async fn failure(&mut self) -> (u64, Failure) {
        let reply = self.reply().await;
        (reply.tag, reply.outcome.unwrap_err())
    }

    fn waiting(&self) -> usize {
        self.fake.inner().waiting.len()
    }

    /// Publishes a policy set, as if the control group had committed it.
    async fn publish_policies(&self, policies: &PolicySet) {
        self.policies.send_replace(std::sync::Arc::new(policies.clone()));
        self.settle().await;
    }
}

/// Returns a policy set with the given policy IDs.
fn policy_set(version: u64, ids: impl IntoIterator<Item = u32>) -> PolicySet {
    let algorithm = Algorithm::FixedWindow { limit: 5, window: Span(1_000_000) };
    let policy = |id| Policy { id: PolicyId(id), ..Policy::new(format!("policy-{id}"), algorithm) };
    PolicySet { version: PolicyVersion(version), policies: ids.into_iter().map(policy).collect() }
}

/// Returns the tags of a batch's frames in order, with 0 for the leader's own commands.
fn tags(batch: &Batch) -> Vec<u64> {
    let tag = |group: &Group| match &group.commands[0].1 {
        Command::Reset { key, .. } => key.ring,
        _ => 0,
    };
    batch.groups.iter().map(tag).collect()
}

#[tokio::test(start_paused = true)]
async fn frame_is_answered_after_it_is_applied() {
    let mut harness = harness(LARGE_QUEUE);
    harness.fake.lead(1, ME);
    harness.settle().await;
    harness.submit(7, 2, LONG_TIMEOUT);
    harness.settle().await;
    assert!(harness.fake.commit());
    let reply = harness.reply().await;
    let answers = reply.outcome.unwrap();
    assert_eq!((reply.tag, answers.len(), answers[1].place, answers[1].receipt.index), (7, 2, 1, Index(1)));
    assert_eq!(answers[0].receipt.stamp, Stamp(START));
}

#[tokio::test(start_paused = true)]
async fn frames_queued_behind_in_flight_batches_form_one_batch() {
    let mut harness = harness(LARGE_QUEUE);
    harness.fake.lead(1, ME);
    harness.settle().await;
    for tag in 0..20 {
        harness.submit(tag, 1, LONG_TIMEOUT);
        harness.settle().await;
    }
    assert_eq!(harness.waiting(), crate::caps::PROPOSALS_IN_FLIGHT);
    let mut seen = Vec::new();
    while harness.fake.commit() {
        harness.settle().await;
    }
    for batch in &harness.fake.inner().log {
        seen.push(tags(batch));
    }
    assert_eq!(seen.concat(), (0..20).collect::<Vec<_>>());
    assert_eq!(seen.len(), crate::caps::PROPOSALS_IN_FLIGHT + 1);
    for tag in 0..20 {
        assert_eq!(harness.reply().await.tag, tag);
    }
}

#[tokio::test(start_paused = true)]
async fn frames_over_the_admission_limit_are_rejected_immediately() {
    let (mut harness, second) = (harness(LARGE_QUEUE), 1_000_000);
    harness.fake.lead(1, ME);
    harness.settle().await;
    for _ in 0..2 {
        harness.submit(1, 1_000, second);
        harness.settle().await;
        harness.time.advance(Span(2 * second));
        assert!(harness.fake.commit());
        assert_eq!(harness.reply().await.tag, 1);
    }
    // 1,000 commands repeatedly took 2 s, so the limit is 350: the number answered within 70% of the 1 s timeout.
    harness.submit(2, 250, second);
    harness.submit(3, 101, second);
    assert_eq!(harness.failure().await, (3, Failure::Overloaded));
    harness.submit(4, 100, second);
    harness.settle().await;
    assert!(harness.fake.commit());
    assert_eq!((harness.reply().await.tag, harness.reply().await.tag), (2, 4));
    // That batch was on time and a frame had been rejected, so the limit has grown.
    harness.submit(5, 250, second);
    harness.submit(6, 101, second);
    harness.settle().await;
    assert!(harness.fake.commit());
    assert_eq!((harness.reply().await.tag, harness.reply().await.tag), (5, 6));
}

#[tokio::test(start_paused = true)]
async fn timeouts_below_the_baseline_latency_do_not_lower_the_limit() {
    for (short_commands, long_commands) in [(1, 4), (4, 1)] {
        let mut harness = harness(LARGE_QUEUE);
        harness.fake.lead(1, ME);
        harness.settle().await;
        for _ in 0..40 {
            harness.submit(1, short_commands, 10_000);
            harness.submit(2, long_commands, 1_000_000);
            harness.settle().await;
            // The log takes 50 ms regardless of the batch size.
            harness.time.advance(Span(50_000));
            assert!(harness.fake.commit());
            assert_eq!((harness.reply().await.tag, harness.reply().await.tag), (1, 2));
        }
        harness.submit(3, 100, LONG_TIMEOUT);
        harness.submit(4, 1_000, LONG_TIMEOUT);
        harness.settle().await;
        assert!(harness.fake.commit());
        for tag in [3, 4] {
            let reply = harness.reply().await;
            assert!(reply.tag == tag && reply.outcome.is_ok(), "{reply:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn full_queue_rejects_immediately() {
    let mut harness = harness(QueueCaps { commands: 5, bytes: 1 << 20 });
    harness.fake.lead(1, ME);
    harness.settle().await;
    harness.submit(1, 3, LONG_TIMEOUT);
    harness.submit(2, 3, LONG_TIMEOUT);
    harness.submit(3, 2, LONG_TIMEOUT);
    assert_eq!(harness.failure().await, (2, Failure::Overloaded));
    harness.settle().await;
    assert!(harness.fake.commit());
    assert_eq!((harness.reply().await.tag, harness.reply().await.tag), (1, 3));
    // Dequeuing frames frees their capacity.
    harness.submit(4, 5, LONG_TIMEOUT);
    harness.settle().await;
    assert!(harness.fake.commit());
    assert!(harness.reply().await.outcome.is_ok());

    let mut bytes = self::harness(QueueCaps { commands: 1_000, bytes: 100 });
    bytes.fake.lead(1, ME);
    bytes.settle().await;
    bytes.submit(1, 10, LONG_TIMEOUT);
    assert_eq!(bytes.failure().await, (1, Failure::Overloaded));
}

#[tokio::test(start_paused = true)]
async fn one_address_cannot_fill_the_queue_with_many_sessions() {
    // Each frame has a session of its own, since a client can claim any number of them.
    let frame_id = |tag: u64| {
        let (session, sequence) = (SessionId(tag + 1), Sequence(1));
        Some(FrameId { session, sequence, lowest_unanswered: sequence })
    };
    let [busy, other]: [Option<IpAddr>; 2] = ["192.0.2.1", "192.0.2.2"].map(|address| address.parse().ok());
    // Capacity for 90 frames of 10 commands, limited first by commands and then by bytes.
    for caps in [QueueCaps { commands: 900, ..LARGE_QUEUE }, QueueCaps { bytes: 90 * (32 + 10 * 48), ..LARGE_QUEUE }] {
        let mut harness = harness(caps);
        harness.fake.lead(1, ME);
        harness.settle().await;
        (0..100).for_each(|tag| harness.submit_from(busy, frame_id(tag), tag, 10, LONG_TIMEOUT));
        for tag in 80..100 {
            assert_eq!(harness.failure().await, (tag, Failure::Overloaded));
        }
        harness.submit_from(other, frame_id(100), 100, 10, LONG_TIMEOUT);
        harness.submit_from(busy, frame_id(101), 101, 10, LONG_TIMEOUT);
        assert_eq!(harness.failure().await, (101, Failure::Overloaded));
        harness.settle().await;
        while harness.fake.commit() {
            harness.settle().await;
        }
        for tag in (0..80).chain([100]) {
            let reply = harness.reply().await;
            assert!(reply.tag == tag && reply.outcome.is_ok(), "{reply:?}");
        }
        // Answered frames no longer count against their sender.
        harness.submit_from(busy, frame_id(102), 102, 800, LONG_TIMEOUT);
        harness.settle().await;
        assert!(harness.fake.commit());
        assert!(harness.reply().await.outcome.is_ok());
    }
}

#[tokio::test(start_paused = true)]
async fn expired_frames_are_not_proposed() {
    let mut harness = harness(LARGE_QUEUE);
    harness.fake.lead(1, ME);
    harness.settle().await;
    for tag in 0..3 {
        harness.submit(tag, 1, 1_000);
        harness.settle().await;
    }
    harness.submit(3, 1, 1_000);
    harness.submit(4, 1, LONG_TIMEOUT);
    harness.time.advance(Span(1_001));
    assert!(harness.fake.commit());
    harness.settle().await;
    assert_eq!(harness.reply().await.tag, 0);
    assert_eq!(harness.failure().await, (3, Failure::Deadline));
    // Expired frames that are already in flight fail with an unknown outcome.
    assert_eq!(harness.failure().await, (1, Failure::Unknown));
    assert_eq!(harness.failure().await, (2, Failure::Unknown));
    while harness.fake.commit() {
        harness.settle().await;
    }
    assert_eq!(harness.reply().await.tag, 4);
}

#[tokio::test(start_paused = true)]
async fn queued_frames_expire_while_the_log_is_stalled() {
    let mut harness = harness(LARGE_QUEUE);
    harness.fake.lead(1, ME);
    harness.settle().await;
    for tag in 0..4 {
        harness.submit(tag, 1, if tag == 3 { 1_000 } else { LONG_TIMEOUT });
        harness.settle().await;
    }
    harness.time.advance(Span(1_001));
    assert_eq!(harness.failure().await, (3, Failure::Deadline));
}

#[tokio::test(start_paused = true)]
async fn lost_leadership_fails_proposed_and_queued_frames_differently() {
    let mut harness = harness(LARGE_QUEUE);
    harness.submit(9, 1, LONG_TIMEOUT);
    assert_eq!(harness.failure().await, (9, Failure::NotLeader { leader: None }));
    harness.fake.lead(1, ME);
    harness.settle().await;
    for tag in 0..4 {
        harness.submit(tag, 1, LONG_TIMEOUT);
        harness.settle().await;
    }
    // The first frame commits just before the leadership changes, and must still get its answer.
    assert!(harness.fake.commit());
    harness.fake.lead(2, OTHER);
    harness.settle().await;
    let mut failures = BTreeMap::new();
    for _ in 0..4 {
        let reply = harness.reply().await;
        failures.insert(reply.tag, reply.outcome.err());
    }
    let not_leader = Some(Failure::NotLeader { leader: Some(OTHER) });
    assert_eq!(failures, [(0, None), (1, Some(Failure::Unknown)), (2, Some(Failure::Unknown)), (3, not_leader)].into());
    harness.submit(5, 1, LONG_TIMEOUT);
    assert_eq!(harness.failure().await, (5, Failure::NotLeader { leader: Some(OTHER) }));
}

#[tokio::test(start_paused = true)]
async fn rejected_proposal_closes_the_queue_until_the_next_term() {
    let mut harness = harness(LARGE_QUEUE);
    harness.fake.lead(1, ME);
    harness.settle().await;
    harness.fake.inner().refuse = true;
    harness.submit(1, 1, LONG_TIMEOUT);
    assert_eq!(harness.failure().await, (1, Failure::NotLeader { leader: None }));
    harness.settle().await;
    harness.submit(2, 1, LONG_TIMEOUT);
    assert_eq!(harness.failure().await, (2, Failure::NotLeader { leader: None }));
    harness.fake.inner().refuse = false;
    harness.fake.lead(3, ME);
    harness.settle().await;
    harness.submit(3, 1, LONG_TIMEOUT);
    harness.settle().await;
    assert!(harness.fake.commit());
    assert!(harness.reply().await.outcome.is_ok());
}

#[tokio::test(start_paused = true)]
async fn frames_are_rejected_until_the_clock_is_trusted() {
    let time = HandClock::at(Wall(START));
    let clock = ClusterClock::new(ME, std::sync::Arc::new(time.clone()));
    clock.set_voters(vec![ME, OTHER, NodeId(3)]);
    let mut harness = harness_with(LARGE_QUEUE, clock.clone(), time);
    harness.fake.lead(1, ME);
    harness.settle().await;
    harness.submit(1, 1, LONG_TIMEOUT);
    assert!(matches!(harness.failure().await, (1, Failure::NotLeader { .. })));
    clock.set_voters(vec![ME]);
    harness.settle().await;
    harness.submit(2, 1, LONG_TIMEOUT);
    harness.settle().await;
    assert_eq!(harness.waiting(), 1);
}

#[tokio::test(start_paused = true)]
async fn new_policy_set_is_proposed_once() {
    let harness = harness(LARGE_QUEUE);
    harness.fake.lead(1, ME);
    harness.settle().await;
    harness.publish_policies(&policy_set(3, [])).await;
    harness.policies.send_replace(std::sync::Arc::new(policy_set(3, [])));
    harness.submit(1, 1, LONG_TIMEOUT);
    harness.settle().await;
    while harness.fake.commit() {
        harness.settle().await;
    }
    harness.fake.lead(2, OTHER);
    harness.settle().await;
    harness.fake.lead(3, ME);
    harness.settle().await;
    let installs = |fake: &FakeShard| {
        let log = &fake.inner().log;
        log.iter().flat_map(|batch| &batch.groups).filter(|g| matches!(g.commands[0].1, Command::Install(_))).count()
    };
    assert_eq!((installs(&harness.fake), harness.fake.policies().version, harness.waiting()), (1, PolicyVersion(3), 0));
    harness.publish_policies(&policy_set(4, [])).await;
    assert!(harness.fake.commit());
    assert_eq!((installs(&harness.fake), harness.fake.policies().version), (2, PolicyVersion(4)));
}

#[tokio::test(start_paused = true)]
async fn policy_changes_are_not_added_to_a_full_batch() {
    use quorate_core::caps::{COMMANDS_PER_BATCH, COMMANDS_PER_FRAME};
    let harness = harness(LARGE_QUEUE);
    harness.fake.lead(1, ME);
    harness.settle().await;
    for tag in 0..3 {
        harness.submit(tag, 1, LONG_TIMEOUT);
        harness.settle().await;
    }
    for tag in (3..).take(COMMANDS_PER_BATCH / COMMANDS_PER_FRAME) {
        harness.submit(tag, COMMANDS_PER_FRAME as u32, LONG_TIMEOUT);
    }
    harness.publish_policies(&policy_set(1, [1])).await;
    while harness.fake.commit() {
        harness.settle().await;
    }
    let commands: Vec<usize> = harness.fake.inner().log.iter().map(Batch::commands).collect();
    assert_eq!(commands, [1, 1, 1, 1, COMMANDS_PER_BATCH]);
    assert_eq!(harness.fake.policies().version, PolicyVersion(1));
}

#[tokio::test(start_paused = true)]
async fn only_changed_policies_are_proposed() {
    let harness = harness(LARGE_QUEUE);
    harness.fake.lead(1, ME);
    let mut newest = policy_set(1, 1..=4_000);
    harness.publish_policies(&newest).await;
    assert!(harness.fake.commit());
    harness.settle().await;

    newest.version = PolicyVersion(2);
    newest.policies[1_234].mode = Mode::Shadow;
    harness.publish_policies(&newest).await;
    newest.version = PolicyVersion(3);
    newest.policies.remove(7);
    harness.publish_policies(&newest).await;
    assert_eq!(harness.waiting(), 1, "only one policy change may be in flight");
    while harness.fake.commit() {
        harness.settle().await;
    }
    assert_eq!(*harness.fake.policies(), newest);
    let encoded = |batch: &Batch| {
        let mut bytes = Vec::new();
        batch.encode(&mut bytes);
        bytes.len()
    };
    let bytes: Vec<usize> = harness.fake.inner().log.iter().map(encoded).collect();
    assert!(bytes.len() == 3 && bytes[0] > 50_000 && bytes[1..].iter().all(|bytes| *bytes < 100), "{bytes:?}");
}

#[tokio::test(start_paused = true)]
async fn amendment_is_recomputed_if_an_earlier_term_changes_the_policies() {
    let harness = harness(LARGE_QUEUE);
    let [old, others, newest] = [policy_set(1, 1..9), policy_set(2, 1..10), policy_set(3, 2..10)];
    harness.fake.apply_foreign(&Command::Install(old));
    harness.fake.lead(2, ME);
    harness.publish_policies(&newest).await;
    // The last entry of the previous term is applied before the amendment.
    harness.fake.apply_foreign(&Command::Install(others.clone()));
    assert!(harness.fake.commit());
    assert_eq!(*harness.fake.policies(), others);
    harness.settle().await;
    assert!(harness.fake.commit());
    assert_eq!(*harness.fake.policies(), newest);
    harness.settle().await;
    assert_eq!(harness.waiting(), 0);
}

#[tokio::test(start_paused = true)]
async fn policy_set_rejected_by_the_shard_is_not_proposed_again() {
    let harness = harness(LARGE_QUEUE);
    harness.fake.lead(1, ME);
    // The shard rejects this set, because its IDs are not in ascending order.
    harness.publish_policies(&policy_set(1, [2, 1])).await;
    assert!(harness.fake.commit());
    harness.submit(1, 1, LONG_TIMEOUT);
    harness.settle().await;
    assert!(harness.fake.commit());
    assert_eq!(harness.fake.inner().log.iter().map(tags).collect::<Vec<_>>(), [[0], [1]]);
    let newest = policy_set(2, [1, 2]);
    harness.publish_policies(&newest).await;
    assert!(harness.fake.commit());
    assert_eq!(*harness.fake.policies(), newest);
}

#[tokio::test(start_paused = true)]
async fn new_leader_proposes_its_bounds_only_if_they_differ() {
    let harness = harness(LARGE_QUEUE);
    let mut term = 0;
    for others in [false, true, false, true] {
        if others {
            harness.fake.apply_foreign_bounds();
        }
        for leader in [OTHER, ME] {
            term += 1;
            harness.fake.lead(term, leader);
            harness.settle().await;
        }
        for tag in 0..2 {
            harness.submit(tag, 1, LONG_TIMEOUT);
            harness.settle().await;
            while harness.fake.commit() {
                harness.settle().await;
            }
        }
        let log = std::mem::take(&mut harness.fake.inner().log);
        let sets_bounds = |batch: &Batch| matches!(batch.groups[0].commands[0].1, Command::Bounds(_));
        let expected = if others { vec![true, false, false] } else { vec![false; 2] };
        assert_eq!(log.iter().map(sets_bounds).collect::<Vec<_>>(), expected);
        assert_eq!(harness.fake.bounds(), Bounds::default());
    }
}

#[tokio::test(start_paused = true)]
async fn policy_set_rejected_by_raft_is_retried_in_the_same_term() {
    let harness = harness(LARGE_QUEUE);
    // Bounds are retried in the same way.
    harness.fake.apply_foreign_bounds();
    harness.policies.send_replace(std::sync::Arc::new(policy_set(4, [])));
    harness.fake.lead(1, ME);
    harness.settle().await;
    for _ in 0..3 {
        // Reject the proposal without ending the term, as Raft does while it has no quorum.
        let (_, _, ticket) = harness.fake.inner().waiting.pop_front().expect("the policy set should be proposed");
        ticket.send(Err(ProposeError::NotLeader { leader: None })).unwrap();
        harness.settle().await;
        assert!(harness.fake.inner().waiting.is_empty(), "the retry must be delayed");
        tokio::time::sleep(crate::caps::TICK_PERIOD).await;
        harness.settle().await;
    }
    assert!(harness.fake.commit());
    assert_eq!((harness.fake.policies().version, harness.fake.bounds()), (PolicyVersion(4), Bounds::default()));
    tokio::time::sleep(crate::caps::TICK_PERIOD * 3).await;
    assert!(!harness.fake.commit(), "retries must stop after a success");
}

#[tokio::test(start_paused = true)]
async fn idle_shard_ticks_only_while_state_can_expire() {
    let harness = harness(LARGE_QUEUE);
    harness.fake.lead(1, ME);
    tokio::time::sleep(crate::caps::TICK_LONGEST * 3).await;
    assert_eq!(harness.waiting(), 0);
    harness.publish_policies(&policy_set(1, [1])).await;
    let limit = Limit { policy: PolicyId(1), key: Fingerprint { ring: 1, table: 1 }, cost: Cost::ONE };
    let check = Command::Check(Check { limits: [limit].into_iter().collect(), ..Check::default() });
    let group = Group { frame: None, commands: vec![(0, check)] };
    let reply = ReplySlot::new(1, ShardId(1), harness.to.clone());
    let (from, arrived, deadline) = (None, Monotonic(0), Monotonic(LONG_TIMEOUT));
    harness.sequencer.submit(Submission { group, from, arrived, deadline, first: true, reply });
    harness.settle().await;
    while harness.fake.commit() {
        harness.settle().await;
    }
    assert_eq!(harness.fake.inner().state.keys(), 1);
    harness.time.advance(Span(5_000_000));
    let mut ticks = 0;
    while harness.fake.expires_at().is_some() {
        tokio::time::sleep(crate::caps::TICK_PERIOD).await;
        ticks += usize::from(harness.fake.commit());
        assert!(ticks < 100, "the key has not expired after {ticks} ticks");
    }
    assert!(ticks > 0);
    assert_eq!(harness.fake.inner().state.keys(), 0);
}

#[tokio::test(start_paused = true)]
async fn task_ends_when_the_shard_stops() {
    let mut harness = harness(LARGE_QUEUE);
    harness.fake.lead(1, ME);
    harness.settle().await;
    harness.submit(1, 1, LONG_TIMEOUT);
    harness.settle().await;
    let leadership = harness.fake.inner().leadership.take().unwrap();
    leadership.send_replace(Leadership::default());
    drop(leadership);
    (&mut harness.task).await.unwrap();
    assert_eq!(harness.failure().await, (1, Failure::Unknown));
    harness.submit(2, 1, LONG_TIMEOUT);
    assert_eq!(harness.failure().await, (2, Failure::Stopped));
}

#[derive(Clone, Debug)]
enum Step {
    Submit(u32, i64),
    Commit,
    Lead(bool),
    Advance(i64),
    Settle,
    Yield,
    Overdue,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => (1..4_u32, prop_oneof![Just(LONG_TIMEOUT), 0..2_000_i64]).prop_map(|(commands, timeout)| Step::Submit(commands, timeout)),
        4 => Just(Step::Commit),
        1 => any::<bool>().prop_map(Step::Lead),
        1 => (1..1_500_i64).prop_map(Step::Advance),
        3 => Just(Step::Settle),
        3 => Just(Step::Yield),
        1 => Just(Step::Overdue),
    ]
}

async fn random_history(steps: Vec<Step>) {
    let mut harness = harness(QueueCaps { commands: 12, bytes: 1 << 20 });
    let (mut term, mut tag) = (1, 0);
    harness.fake.lead(term, ME);
    for step in steps {
        match step {
            Step::Submit(commands, timeout) => {
                tag += 1;
                harness.submit(tag, commands, timeout);
            }
            Step::Commit => _ = harness.fake.commit(),
            Step::Lead(me) => {
                term += 1;
                harness.fake.lead(term, if me { ME } else { OTHER });
            }
            Step::Advance(us) => harness.time.advance(Span(us)),
            Step::Settle => harness.settle().await,
            Step::Yield => tokio::task::yield_now().await,
            Step::Overdue => tokio::time::sleep(crate::caps::OVERDUE_PERIOD).await,
        }
    }
    harness.settle().await;
    while harness.fake.commit() {
        harness.settle().await;
    }
    harness.fake.inner().leadership = None;
    (&mut harness.task).await.unwrap();

    let mut logged: Vec<u64> = harness.fake.inner().log.iter().flat_map(tags).filter(|&tag| tag > 0).collect();
    let in_order = logged.clone();
    logged.sort_unstable();
    assert!(logged.windows(2).all(|pair| pair[0] != pair[1]), "a frame was proposed twice: {in_order:?}");
    assert_eq!(in_order, logged, "frames were logged out of order");
    let stamps: Vec<Stamp> = harness.fake.inner().log.iter().map(|batch| batch.stamp).collect();
    assert!(stamps.is_sorted(), "stamps decreased: {stamps:?}");
    let logged: BTreeSet<u64> = logged.into_iter().collect();
    let mut replied = BTreeMap::new();
    while let Ok(reply) = harness.replies.try_recv() {
        let was_logged = logged.contains(&reply.tag);
        match &reply.outcome {
            Ok(answers) => assert!(was_logged && !answers.is_empty(), "{reply:?}"),
            Err(Failure::Unknown) => assert!(was_logged, "{reply:?}"),
            Err(_) => assert!(!was_logged, "{reply:?}"),
        }
        assert!(replied.insert(reply.tag, reply.outcome.is_ok()).is_none(), "tag {} was replied to twice", reply.tag);
    }
    assert_eq!(replied.len() as u64, tag, "a reply was lost");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]
    #[test]
    fn every_frame_gets_exactly_one_reply_in_random_histories(steps in prop::collection::vec(step(), 1..80)) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        runtime.block_on(random_history(steps));
    }
}

/// Returns a harness whose shard allows one check per key and second, and in which key 7 has used its allowance and has
/// been denied once.
async fn exhausted_key() -> Harness {
    let mut harness = harness(LARGE_QUEUE);
    harness.fake.lead(1, ME);
    harness.settle().await;
    let mut policy = Policy::new("p", Algorithm::FixedWindow { limit: 1, window: Span(1_000_000) });
    policy.id = PolicyId(1);
    harness.publish_policies(&PolicySet { version: PolicyVersion(1), policies: vec![policy] }).await;
    assert!(harness.fake.commit());
    for allowed in [true, false] {
        harness.check(1, &[7]);
        harness.settle().await;
        assert!(harness.fake.commit(), "the key has not been denied before, so the check must be logged");
        assert_eq!(harness.verdicts().await, [(allowed, true)]);
    }
    harness
}

/// Returns a frame with one check for each key.
fn check_frame(tag: u64, keys: &[u64], to: &mpsc::UnboundedSender<Reply>) -> Submission {
    let check = |key: u64| {
        let key = Fingerprint { ring: key, table: key };
        let limit = Limit { policy: PolicyId(1), key, cost: Cost::ONE };
        Command::Check(Check { limits: [limit].into_iter().collect(), ..Check::default() })
    };
    let group = Group { frame: None, commands: (0..).zip(keys.iter().copied().map(check)).collect() };
    let (arrived, deadline) = (Monotonic(0), Monotonic(LONG_TIMEOUT));
    let reply = ReplySlot::new(tag, ShardId(1), to.clone());
    Submission { group, from: None, arrived, deadline, first: true, reply }
}

impl Harness {
    /// Submits a frame with one check for each key, as a first transmission.
    fn check(&self, tag: u64, keys: &[u64]) {
        self.send(tag, keys, true);
    }

    /// Submits a frame with one check for each key, as a retransmission.
    fn check_again(&self, tag: u64, keys: &[u64]) {
        self.send(tag, keys, false);
    }

    fn send(&self, tag: u64, keys: &[u64], first: bool) {
        self.sequencer.submit(Submission { first, ..check_frame(tag, keys, &self.to) });
    }

    /// Returns `(allowed, logged)` for each check in the next reply.
    async fn verdicts(&mut self) -> Vec<(bool, bool)> {
        let answers = self.reply().await.outcome.unwrap();
        assert!(answers.iter().enumerate().all(|(at, answer)| answer.place as usize == at));
        let verdict = |answer: PlaceAnswer| match answer.answer {
            Answer::Decision(decision) => (decision.allowed, answer.receipt.is_logged()),
            other => panic!("{other:?}"),
        };
        answers.into_iter().map(verdict).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn repeated_denials_write_nothing_to_the_log() {
    let mut harness = exhausted_key().await;
    let logged = harness.fake.inner().log.len();
    for round in 0..1_000 {
        harness.check(round, &[7, 7, 7]);
        assert_eq!(harness.verdicts().await, [(false, false); 3]);
    }
    assert_eq!((harness.waiting(), harness.fake.inner().log.len()), (0, logged));
    // In the next window the key is allowed again, which goes through the log.
    harness.time.advance(Span(1_000_000));
    harness.check(1, &[7]);
    harness.settle().await;
    assert!(harness.fake.commit());
    assert_eq!(harness.verdicts().await, [(true, true)]);
}

#[tokio::test(start_paused = true)]
async fn early_denials_do_not_starve_batches_in_flight() {
    let mut harness = exhausted_key().await;
    harness.check(1, &[8]);
    harness.settle().await;
    let (sequencer, to, mut limits_in_flight) = (harness.sequencer.clone(), harness.to.clone(), 3..100);
    harness.fake.inner().on_deny = Some(Box::new(move |fake: &FakeShard| {
        fake.commit();
        if let Some(tag) = limits_in_flight.next() {
            sequencer.submit(check_frame(tag, &[7], &to));
        }
    }));
    harness.check(2, &[7]);
    let replies = [harness.reply().await.tag, harness.reply().await.tag, harness.reply().await.tag];
    assert_eq!(replies, [2, 1, 3]);
}

#[tokio::test(start_paused = true)]
async fn overdue_frames_fail_during_a_stream_of_early_denials() {
    let mut harness = exhausted_key().await;
    let deadline = Monotonic(harness.time.monotonic().0 + 1_000);
    harness.sequencer.submit(Submission { deadline, ..check_frame(1, &[8], &harness.to) });
    harness.settle().await;
    harness.time.advance(Span(1_001));
    for tag in 2..12 {
        harness.check(tag, &[7]);
        tokio::time::sleep(crate::caps::OVERDUE_PERIOD / 4).await;
    }
    let replies: Vec<_> = std::iter::from_fn(|| harness.replies.try_recv().ok()).collect();
    let is_overdue_reply = |reply: &Reply| reply.tag == 1 && reply.outcome == Err(Failure::Unknown);
    assert!(replies.iter().any(is_overdue_reply), "{replies:?}");
}

#[tokio::test(start_paused = true)]
async fn early_denials_are_sent_with_the_rest_of_their_frame() {
    let mut harness = exhausted_key().await;
    harness.check(1, &[7, 8, 7, 9]);
    harness.settle().await;
    assert_eq!(harness.replies.try_recv().unwrap_err(), mpsc::error::TryRecvError::Empty);
    assert_eq!(harness.fake.inner().waiting[0].1.commands(), 2);
    assert!(harness.fake.commit());
    assert_eq!(harness.verdicts().await, [(false, false), (true, true), (false, false), (true, true)]);
    // If the logged part has an unknown outcome, so does the whole frame.
    harness.check(2, &[7, 10]);
    harness.settle().await;
    harness.fake.lead(2, OTHER);
    assert_eq!(harness.failure().await, (2, Failure::Unknown));
}

#[tokio::test(start_paused = true)]
async fn no_early_denial_with_a_reset_in_flight_on_a_retry_or_without_a_lease() {
    let mut harness = exhausted_key().await;
    let reset = Command::Reset { policy: PolicyId(1), key: Fingerprint { ring: 7, table: 7 } };
    let group = Group { frame: None, commands: vec![(0, reset)] };
    let reply = ReplySlot::new(1, ShardId(1), harness.to.clone());
    let (from, arrived, deadline) = (None, Monotonic(0), Monotonic(LONG_TIMEOUT));
    harness.sequencer.submit(Submission { group, from, arrived, deadline, first: true, reply });
    harness.settle().await;
    harness.check(2, &[7]);
    harness.settle().await;
    assert_eq!(harness.waiting(), 2);
    while harness.fake.commit() {}
    assert_eq!(harness.reply().await.outcome.unwrap()[0].answer, Answer::Done);
    assert_eq!(harness.verdicts().await, [(true, true)]);

    harness.check(3, &[7]);
    assert_eq!(harness.verdicts().await, [(false, false)]);
    // A retransmission must be logged, because another copy of the frame may still be in flight.
    harness.check_again(4, &[7]);
    harness.settle().await;
    assert!(harness.fake.commit());
    assert_eq!(harness.verdicts().await, [(false, true)]);
    harness.fake.inner().lease = false;
    harness.check(4, &[7]);
    harness.settle().await;
    assert!(harness.fake.commit());
    assert_eq!(harness.verdicts().await, [(false, true)]);
}
