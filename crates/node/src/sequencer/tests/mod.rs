//! Tests of the sequencer against a fake shard, whose commits and leadership each test controls.

mod batching;
mod early_denials;
mod escrow;
mod leader_commands;
mod leadership;
mod overload;
mod random_histories;
mod upgrades;

use std::collections::VecDeque;
use std::future::Future;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::{Mutex, MutexGuard};
use std::task::{Context, Poll};

use bytes::Bytes;
use quorate_core::*;
use tokio::sync::{mpsc, oneshot};

use super::*;
use crate::clock::{Clock as _, ManualClock, Monotonic, Wall};
use crate::metrics::ShardMetrics;
use crate::raft::{Handover, Leadership, ProposeError};

const ME: NodeId = NodeId(1);
const OTHER: NodeId = NodeId(2);
const START: i64 = 1_000_000_000;
const LONG_TIMEOUT: i64 = 3_600_000_000;

type Outcome = Result<Applied, ProposeError>;

/// A shard that commits a proposal only when the test calls [`FakeShard::commit`].
#[derive(Clone)]
struct FakeShard(std::sync::Arc<Mutex<Inner>>, watch::Receiver<Leadership>, std::sync::Arc<ShardMetrics>);

struct Inner {
    leadership: Option<watch::Sender<Leadership>>,
    state: Shard,
    index: u64,
    waiting: VecDeque<(Term, ShardEntry, oneshot::Sender<Outcome>)>,
    /// The committed entries that have commands and are outside the escrow.
    log: Vec<ShardEntry>,
    /// The committed changes of the policies.
    policy_entries: Vec<ShardEntry>,
    allowed_version: watch::Sender<ShardVersion>,
    refuse: bool,
    lease: bool,
    /// Makes the leader lease end during the next call of [`Proposer::read`].
    loses_lease_on_read: bool,
    handover: Handover,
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

    fn is_local(&self, node: NodeId) -> bool {
        node == ME
    }

    async fn propose(&self, batch: Bytes) -> Result<Ticket, ProposeError> {
        tokio::task::yield_now().await;
        let mut inner = self.inner();
        let now = *self.1.borrow();
        if !now.is_self || inner.refuse {
            return Err(ProposeError::NotLeader { leader: now.leader.filter(|&node| node != ME) });
        }
        let (sender, ticket) = oneshot::channel();
        inner.waiting.push_back((now.term, ShardEntry::decode(&batch).unwrap(), sender));
        Ok(Ticket(ticket))
    }

    fn stamp(&self) -> Stamp {
        self.inner().state.stamp()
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
    ) -> Vec<Option<CommandResult>> {
        let mut on_deny = self.inner().on_deny.take();
        if let Some(hook) = &mut on_deny {
            hook(self);
        }
        let mut inner = self.inner();
        inner.on_deny = on_deny;
        let receipt = Receipt { shard: ShardId(1), term, index: Index(inner.index), place: Receipt::UNLOGGED, stamp };
        let evaluate = |candidate: &DenialCandidate<'_>| {
            let decision = candidate.denial(&inner.state, stamp, limits_in_flight)?;
            Some(CommandResult { place: candidate.place, receipt, answer: Answer::Decision(decision) })
        };
        candidates.iter().map(|candidate| evaluate(candidate).filter(|_| inner.lease)).collect()
    }

    fn expires_at(&self) -> Option<Stamp> {
        self.inner().state.expires_at()
    }

    fn version(&self) -> ShardVersion {
        self.inner().state.version()
    }

    fn allowed_version(&self) -> watch::Receiver<ShardVersion> {
        self.inner().allowed_version.subscribe()
    }

    fn policy_defs(&self) -> PolicyDefs {
        self.inner().state.policy_defs().clone()
    }

    fn read<R>(&self, read: impl FnOnce(&Shard, Index) -> R) -> Option<R> {
        let mut inner = self.inner();
        inner.lease &= !std::mem::take(&mut inner.loses_lease_on_read);
        Some(read(&inner.state, Index(inner.index)))
    }

    fn has_lease(&self, _: Term) -> bool {
        self.inner().lease
    }

    fn handover(&self) -> Handover {
        self.inner().handover.clone()
    }

    fn metrics(&self) -> Option<&ShardMetrics> {
        Some(&self.2)
    }
}

impl FakeShard {
    fn new() -> FakeShard {
        let (sender, receiver) = watch::channel(Leadership::default());
        let mut state = Shard::new(ShardId(1), quorate_core::HashRange::WHOLE);
        state.apply_log_entry(Term(1), Index(0), &ShardEntry::Upgrade(ShardVersion::NEWEST), false).unwrap();
        let inner = Inner {
            leadership: Some(sender),
            state,
            index: 0,
            waiting: VecDeque::new(),
            log: Vec::new(),
            policy_entries: Vec::new(),
            allowed_version: watch::Sender::new(ShardVersion::NEWEST),
            refuse: false,
            lease: true,
            loses_lease_on_read: false,
            handover: Handover::default(),
            on_deny: None,
        };
        FakeShard(std::sync::Arc::new(Mutex::new(inner)), receiver, std::sync::Arc::default())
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
        let Some((term, entry, ticket)) = inner.waiting.pop_front() else { return false };
        inner.index += 1;
        let index = Index(inner.index);
        let applied = inner.state.apply_log_entry(term, index, &entry, true).unwrap();
        if matches!(entry, ShardEntry::Policies { .. }) {
            inner.policy_entries.push(entry);
        } else if is_batch(&entry) {
            inner.log.push(entry);
        }
        let _ = ticket.send(Ok(applied));
        true
    }

    /// Applies a command as if another leader had proposed it.
    fn apply_foreign(&self, command: &ShardCommand) {
        let mut inner = self.inner();
        inner.index += 1;
        let index = Index(inner.index);
        inner.state.apply_command(Term(1), index, Stamp(1), command);
    }

    /// Installs policies as if another leader had proposed them.
    fn apply_foreign_policies(&self, policies: &PolicyDefs) {
        self.apply_foreign(&ShardCommand::ChangePolicies(PolicyChange::new(&PolicyDefs::default(), policies)));
    }

    fn apply_foreign_bounds(&self) {
        self.apply_foreign(&ShardCommand::Bounds(Bounds { keys: 7, ..Bounds::default() }));
    }
}

struct Harness {
    fake: FakeShard,
    time: ManualClock,
    sequencer: Sequencer,
    policies: watch::Sender<PolicyDefs>,
    to: mpsc::UnboundedSender<Reply>,
    replies: mpsc::UnboundedReceiver<Reply>,
    task: JoinHandle<()>,
}

fn harness(caps: QueueCaps) -> Harness {
    let time = ManualClock::at(Wall(START));
    let clock = ClusterClock::new(ME, std::sync::Arc::new(time.clone()));
    clock.set_voters(vec![ME]);
    harness_with(caps, clock, time)
}

fn harness_with(caps: QueueCaps, clock: ClusterClock, time: ManualClock) -> Harness {
    let (fake, (policies, policies_seen)) = (FakeShard::new(), watch::channel(PolicyDefs::default()));
    let (sequencer, task) = Sequencer::spawn(fake.clone(), clock, policies_seen, Bounds::default(), caps);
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
        let reset = ShardCommand::Reset { policy: PolicyId(1), key: Fingerprint { ring: tag, table: tag } };
        let group = CommandList::new(frame, (0..commands).map(|place| (place, reset.clone())).collect());
        let arrived = self.time.monotonic();
        let deadline = Monotonic(arrived.0 + timeout);
        let reply = ReplySlot::new(tag, ShardId(1), self.to.clone());
        self.sequencer.enqueue(QueuedFrame { group, from, arrived, deadline, first: true, reply });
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
    async fn publish_policies(&self, policies: &PolicyDefs) {
        self.policies.send_replace(policies.clone());
        self.settle().await;
    }
}

/// Returns a policy set with the given policy IDs.
fn policy_set(version: u64, ids: impl IntoIterator<Item = u32>) -> PolicyDefs {
    let algorithm = AlgorithmDef::FixedWindow { limit: 5, window: Micros(1_000_000) };
    let policy = |id| PolicyDef::new(format!("policy-{id}"), algorithm.clone()).with_id(PolicyId(id));
    PolicyDefs::new(PolicyVersion(version), ids.into_iter().map(policy))
}

fn is_batch(entry: &ShardEntry) -> bool {
    matches!(entry, ShardEntry::Steps(_)) && entry.sequence().is_none()
}

/// Returns the number of commands in a batch.
fn command_count(batch: &ShardEntry) -> usize {
    batch.steps().iter().map(|step| step.group.commands.len()).sum()
}

/// Returns the tags of a batch's frames in order, with 0 for the leader's own commands.
fn tags(batch: &ShardEntry) -> Vec<u64> {
    let tag = |step: &ShardStep| match &step.group.commands[0].1 {
        ShardCommand::Reset { key, .. } => key.ring,
        _ => 0,
    };
    batch.steps().iter().map(tag).collect()
}
