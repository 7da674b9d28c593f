//! A shard's local replica: the sequencer's [`Proposer`], and the source of the replica's status.

use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt};
use quorate_client::task;
use quorate_core::{
    Answer, Applied, Bounds, Budget, BudgetStatus, CommandResult, Index, Micros, NodeId, PolicyDefs, Receipt, Shard,
    ShardId, ShardVersion, Stamp, Term,
};
use quorate_proto::v1;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::clock::lag;
use crate::control::ControlState;
use crate::control::placement::pool;
use crate::disk::Disk;
use crate::log::RoundMember;
use crate::metrics::ShardMetrics;
use crate::raft::{self, Children, Group, GroupStatus, Handover, Leadership, ProposeError, ShardMachine, SharedShard};
use crate::sequencer::{DenialCandidate, Directives, Proposer};
use crate::shares::ReplicaShares;
use crate::{caps, memory};

/// A handle to a shard's local replica. Clones refer to the same replica.
#[derive(Clone)]
pub(super) struct Replica {
    shard: ShardId,
    state: SharedShard,
    group: Group<ShardMachine>,
    children: Children,
    feeds: Feeds,
    metrics: Arc<ShardMetrics>,
}

/// The parts of the control state that a replica follows.
#[derive(Clone)]
pub(super) struct Feeds {
    pub(super) allowed_version: watch::Receiver<ShardVersion>,
    pub(super) directives: watch::Receiver<Directives>,
}

/// A future that resolves to the result of a proposed batch.
pub(super) struct Ticket(BoxFuture<'static, Result<raft::Applied, ProposeError>>);

impl Future for Ticket {
    type Output = Result<Applied, ProposeError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Poll::Ready(match ready!(self.0.poll_unpin(context)) {
            Ok(raft::Applied::Shard(applied)) => Ok(applied),
            // An entry commits without a result only if a snapshot install covered it.
            Ok(raft::Applied::None | raft::Applied::Control(_)) => Err(ProposeError::Unknown),
            Err(error) => Err(error),
        })
    }
}

impl Replica {
    /// Creates the handle for `group`, which applies entries to `state` and adds to `children`.
    pub(super) fn new(
        state: SharedShard,
        children: Children,
        group: Group<ShardMachine>,
        feeds: Feeds,
        metrics: Arc<ShardMetrics>,
    ) -> Replica {
        let shard = state.lock().id();
        Replica { shard, state, group, children, feeds, metrics }
    }

    /// Frees the state of a replica that has stopped, once its tasks have let go of it.
    pub(super) fn free_state(&self, disk: Disk) {
        task::spawn(self.state.clone().discard_when_unused(disk));
    }

    /// Returns the children that still depend on this replica's log.
    pub(super) fn children(&self) -> &Children {
        &self.children
    }

    /// Returns whether the replica's applied range contains `hash`.
    pub(super) fn owns(&self, hash: u64) -> bool {
        self.state.lock().arc().contains(hash)
    }

    /// Returns whether a leader with another memory budget than this node's has set the shard's capacity.
    pub(super) fn has_foreign_bounds(&self) -> bool {
        let directives = *self.feeds.directives.borrow();
        let shard = self.state.lock();
        let own = directives.bounds_for(*shard.bounds());
        // Once a shard has applied an entry, its bounds come from a leader's memory budget.
        shard.stamp() > Stamp(0) && own.is_some_and(|own| *shard.bounds() != shard.inspect().bounds_after_split(own))
    }

    /// Returns the shard's Raft group.
    pub(super) fn group(&self) -> &Group<ShardMachine> {
        &self.group
    }

    /// Returns the approximate size of the shard's state, which is also the size of its snapshot.
    pub(super) fn state_bytes(&self) -> u64 {
        let shard = self.state.lock();
        let (usage, records) = (shard.usage(), shard.inspect().idempotency_usage());
        usage.keys * 48 + usage.log_bytes + usage.session_bytes + records.key_bytes + records.handle_bytes
    }

    /// Returns the number of open sessions: those of live clients, and of clients that crashed within the last hour.
    pub(super) fn sessions(&self) -> u64 {
        self.state.lock().usage().sessions
    }

    /// Returns the memory that each policy and principal holds at the cluster time `now`.
    pub(super) fn shares(&self, now: Stamp) -> ReplicaShares {
        let is_leader = self.group.leads();
        let shard_time = Stamp(now.0 - self.lag(now).0);
        ReplicaShares::read(&self.state.lock(), is_leader, shard_time)
    }

    /// Returns the time by which the shard is behind the cluster time `now`, according to its log.
    pub(super) fn lag(&self, now: Stamp) -> Micros {
        lag::remaining(self.state.lock().time_lag(), now)
    }

    /// Returns the number of totals that were dropped for lack of memory, if this replica leads and dropped any recently.
    pub(super) fn recently_dropped_totals(&self) -> u64 {
        let is_leader = self.group.leads();
        let shard = self.state.lock();
        let (count, last_at) = shard.inspect().dropped_totals();
        if is_leader && shard.stamp() < last_at.saturating_add(caps::DROPPED_TOTALS_ADVICE_TTL) { count } else { 0 }
    }

    /// Returns the use of each memory budget.
    pub(super) fn budgets(&self) -> [BudgetStatus; 4] {
        let shard = self.state.lock();
        Budget::ALL.map(|budget| shard.inspect().budget(budget))
    }

    /// Returns the replica's status on a node with a budget of `state_bytes`.
    pub(super) fn status(&self, state_bytes: u64) -> v1::ReplicaStatus {
        let state = self.state.lock();
        let usage = state.usage();
        let budgets = Budget::ALL.map(|budget| {
            let BudgetStatus { held, bound, foreign } = state.inspect().budget(budget);
            v1::BudgetStatus { held, bound, foreign, evictable: state.inspect().evictable(budget), ceiling: 0 }
        });
        let [keys_percent, sliding_logs_percent, keys, handles] =
            budgets.map(|budget| percent(budget.held, budget.bound));
        v1::ReplicaStatus {
            keys: usage.keys,
            keys_percent,
            sliding_logs_percent,
            idempotency_percent: keys.max(handles),
            budgets: budgets.into(),
            bounds_generation: state.inspect().bounds_generation(),
            evicted: usage.evicted,
            dropped_totals: state.inspect().dropped_totals().0,
            needs_split: is_near_a_cap(&state) || is_too_large_to_copy(&state, state_bytes),
            overrides: state.inspect().override_count(),
            sessions: usage.sessions,
            policy_version: state.policy_defs().version().0,
            stamp_us: state.stamp().0,
            digest: state.digest().0.to_be_bytes().to_vec().into(),
            // Read under the same lock as the digest, so that the two correspond.
            applied_index: state.applied().0,
            ..status_to_wire(self.shard.0, &self.group.status())
        }
    }
}

impl Proposer for Replica {
    type Ticket = Ticket;
    const CONFIRMS_READS: bool = true;

    fn id(&self) -> ShardId {
        self.shard
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.group.leadership()
    }

    fn is_local(&self, node: NodeId) -> bool {
        self.group.node() == node
    }

    async fn propose(&self, batch: Bytes) -> Result<Ticket, ProposeError> {
        let (began, metrics) = (Instant::now(), Arc::clone(&self.metrics));
        let applied = self.group.propose(batch).await?;
        let timed = async move {
            let applied = applied.await;
            if applied.is_ok() {
                metrics.commits.add(began.elapsed());
            }
            applied
        };
        Ok(Ticket(timed.boxed()))
    }

    fn confirm_read(&self) -> Option<Ticket> {
        let group = self.group.clone();
        // A ticket is polled only after those before it, but the round can start now.
        let round = task::spawn(async move {
            if quorate_core::planted!(PeekNotConfirmed) {
                return true;
            }
            group.confirm_leadership(caps::READ_TIMEOUT).await
        });
        let outcome = round.map(|confirmed| match confirmed {
            Ok(true) => Ok(raft::Applied::Shard(Applied::default())),
            _ => Err(ProposeError::Unknown),
        });
        Some(Ticket(outcome.boxed()))
    }

    fn stamp(&self) -> Stamp {
        self.state.lock().stamp()
    }

    fn bounds(&self) -> Bounds {
        *self.state.lock().bounds()
    }

    fn deny(
        &self,
        term: Term,
        stamp: Stamp,
        coming: u64,
        candidates: &[DenialCandidate<'_>],
    ) -> Vec<Option<CommandResult>> {
        let state = self.state.lock();
        let index = state.applied();
        let receipt =
            Receipt { shard: self.shard, term, index, place: Receipt::UNLOGGED, stamp: stamp.max(state.stamp()) };
        let try_deny = |candidate: &DenialCandidate<'_>| {
            let decision = candidate.denial(&state, stamp, coming)?;
            Some(CommandResult { place: candidate.place, receipt, answer: Answer::Decision(decision) })
        };
        let answers: Vec<_> = candidates.iter().map(try_deny).collect();
        let policies = state.policy_defs().clone();
        drop(state);
        // Check the leader lease after reading the state: a newer leader could have made decisions that this state
        // lacks.
        if !self.group.has_lease(term) {
            return vec![None; candidates.len()];
        }
        self.metrics.count_verdicts(answers.iter().flatten(), &policies);
        answers
    }

    fn expires_at(&self) -> Option<Stamp> {
        self.state.lock().expires_at()
    }

    fn version(&self) -> ShardVersion {
        self.state.lock().version()
    }

    fn allowed_version(&self) -> watch::Receiver<ShardVersion> {
        self.feeds.allowed_version.clone()
    }

    fn directives(&self) -> watch::Receiver<Directives> {
        self.feeds.directives.clone()
    }

    fn policy_defs(&self) -> PolicyDefs {
        self.state.lock().policy_defs().clone()
    }

    fn read<R>(&self, read: impl FnOnce(&Shard, Index) -> R) -> Option<R> {
        let state = self.state.lock();
        Some(read(&state, state.applied()))
    }

    fn has_lease(&self, term: Term) -> bool {
        self.group.has_lease(term)
    }

    fn handover(&self) -> Handover {
        self.group.handover().clone()
    }

    fn rounds(&self) -> Option<RoundMember> {
        Some(self.group.node_log().rounds().member())
    }

    fn metrics(&self) -> Option<&ShardMetrics> {
        Some(&self.metrics)
    }
}

/// Returns a channel with the newest shard version that the cluster version in `control` allows.
pub(super) fn watch_allowed_version(mut control: watch::Receiver<Arc<ControlState>>) -> watch::Receiver<ShardVersion> {
    let allowed_by = |state: &Arc<ControlState>| ShardVersion::for_cluster(state.cluster_version);
    let mut allowed = allowed_by(&control.borrow());
    let (sender, receiver) = watch::channel(allowed);
    task::spawn(async move {
        while allowed < ShardVersion::NEWEST {
            allowed = tokio::select! {
                biased;
                () = sender.closed() => return,
                raised = control.wait_for(|state| allowed_by(state) > allowed) => match raised {
                    Ok(state) => allowed_by(&state),
                    Err(_) => return,
                },
            };
            sender.send_replace(allowed);
        }
    });
    receiver
}

/// Returns a channel with the bounds and the pending split of `shard` in `control`, for a budget of `state_bytes`.
pub(super) fn watch_directives(
    mut control: watch::Receiver<Arc<ControlState>>,
    shard: ShardId,
    state_bytes: u64,
) -> watch::Receiver<Directives> {
    let directives = move |state: &ControlState| Directives {
        bounds: memory::shard_bounds(state_bytes, state, shard),
        first_keys: memory::first_keys(state_bytes, state, shard),
        split: state.splits.pending.filter(|split| split.parent == shard),
    };
    let (sender, receiver) = watch::channel(directives(&control.borrow_and_update()));
    task::spawn(async move {
        loop {
            tokio::select! {
                biased;
                () = sender.closed() => return,
                changed = control.changed() => if changed.is_err() { return },
            }
            let next = directives(&control.borrow_and_update());
            sender.send_if_modified(|last| std::mem::replace(last, next) != next);
        }
    });
    receiver
}

/// Returns whether the shard is close to a fixed limit, although the node's memory would allow more.
fn is_near_a_cap(shard: &Shard) -> bool {
    Budget::ALL.into_iter().any(|budget| {
        let BudgetStatus { held, bound, .. } = shard.inspect().budget(budget);
        let cap = budget.cap_at(shard.version());
        bound >= cap && held >= cap / 100 * caps::SPLIT_USAGE_PERCENT && shard.inspect().would_gain_from_split(budget)
    })
}

/// Returns whether a second copy of the shard would not fit beside `state_bytes`, and a split would change that.
fn is_too_large_to_copy(shard: &Shard, state_bytes: u64) -> bool {
    let bytes = |budget: &Budget| shard.inspect().budget(*budget).held * pool::unit(*budget);
    Budget::ALL.iter().map(bytes).sum::<u64>() > (state_bytes / caps::SPLIT_MEMORY_PARTS).max(caps::SPLIT_MIN_BYTES)
        && Budget::ALL.into_iter().max_by_key(bytes).is_some_and(|most| shard.inspect().would_gain_from_split(most))
}

/// Converts a group's status to protobuf. `shard` is 0 for the control group.
pub(super) fn status_to_wire(shard: u32, status: &GroupStatus) -> v1::ReplicaStatus {
    v1::ReplicaStatus {
        shard,
        leader: status.leadership.leader.map_or(0, |leader| leader.0),
        term: status.leadership.term.0,
        last_index: status.last.0,
        commit_index: status.committed.0,
        applied_index: status.applied.0,
        snapshot_index: status.snapshot.0,
        log_bytes: status.log_bytes,
        voter: status.voter,
        voters: status.voters.iter().map(voter_set).collect(),
        voters_term: status.voters_since.0.0,
        voters_index: status.voters_since.1.0,
        lagging: status.lagging.iter().map(|node| node.0).collect(),
        acknowledgments: Vec::from_iter(
            status
                .latencies
                .iter()
                .map(|(node, took)| v1::Acknowledgment { node: node.0, latency_us: took.0.unsigned_abs() }),
        ),
        follows_leader: status.follows_leader,
        problem: status.problem.clone().unwrap_or_default(),
        ..v1::ReplicaStatus::default()
    }
}

fn percent(part: u64, whole: u64) -> u32 {
    (part.saturating_mul(100) / whole.max(1)).min(100) as u32
}

fn voter_set(nodes: &BTreeSet<NodeId>) -> v1::VoterSet {
    v1::VoterSet { nodes: nodes.iter().map(|node| node.0).collect() }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A shard version that is introduced later than its cluster version would reach nodes that cannot read it.
    #[test]
    fn every_cluster_version_has_its_own_shard_version() {
        assert_eq!(ShardVersion::NEWEST.get(), crate::control::COMMANDS_VERSION);
    }

    #[test]
    fn percent_rounds_down_and_is_capped_at_100() {
        let full = [(0, 10), (8_999, 10_000), (9_000, 10_000), (11, 10), (1, 0)];
        assert_eq!(full.map(|(part, whole)| percent(part, whole)), [0, 89, 90, 100, 100]);
    }
}
