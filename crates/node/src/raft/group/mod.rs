//! One Raft group on this node: starting and stopping it, proposing to it, and tracking its leader.
//!
//! A new leader is reported as leading only after it has applied an entry of its own term. Before that, its state may
//! lack decisions that an earlier leader returned to clients.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, Fatal};
use openraft::impls::ProgressResponder;
use openraft::storage::{RaftSnapshotBuilder as _, RaftStateMachine};
use openraft::{ChangeMembers, Config, EmptyNode, LogIndexOptionExt as _, Raft, ServerState};
use quorate_core::{GroupId, Index, NodeId, Span, Term};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::applied::Applied;
use super::codec::to_entry_id;
use super::lease::Lease;
use super::log_storage::LogStorage;
use super::network::Peers;
use super::types::{LogId, Proposal, TypeConfig, Vote};
use crate::caps;
use crate::clock::Clock;
use crate::log::GroupLog;
use crate::snapshot_files::{SnapshotFiles, SnapshotHandle};
use crate::transport::Transport;

/// This node's view of a group's leadership.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    /// The current term.
    pub term: Term,
    /// The leader of that term, if this node knows one.
    pub leader: Option<NodeId>,
    /// True if this node is the leader and has applied an entry of the term, so that its state includes every decision
    /// ever returned.
    pub is_self: bool,
}

/// The reason why a proposal produced no response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Nothing was proposed, because this node is not the leader.
    #[error("this node does not lead the group")]
    NotLeader {
        /// The current leader, if known.
        leader: Option<NodeId>,
    },
    /// The entry was proposed, but this node lost leadership before it learned whether the entry was committed.
    #[error("leadership was lost; the proposal may or may not have been committed")]
    Unknown,
    /// The group has stopped on this node.
    #[error("the group has stopped on this node: {0}")]
    Stopped(String),
}

/// The status of a group's replica on this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupStatus {
    /// The current term and leader.
    pub leadership: Leadership,
    /// The index of the last entry in the log.
    pub last: Index,
    /// The index of the last entry known to be committed.
    pub committed: Index,
    /// The index of the last applied entry.
    pub applied: Index,
    /// The index of the last entry covered by a snapshot.
    pub snapshot: Index,
    /// The size of the group's log, in bytes.
    pub log_bytes: u64,
    /// True if this node is a voter of the group.
    pub voter: bool,
    /// The voter sets according to the log; a quorum needs a majority of each set. While a membership change is not
    /// known to be committed, this also includes the previous voters.
    pub voters: Vec<BTreeSet<NodeId>>,
    /// The term and index of the entry that set the current membership.
    pub voters_since: (Term, Index),
    /// On the leader: the other voters that have not responded recently or are far behind. Empty on other nodes.
    pub lagging: Vec<NodeId>,
    /// The error that stopped the group, if any.
    pub problem: Option<String>,
}

/// A Raft group's replica on this node. Cheap to clone.
pub struct Group<M: RaftStateMachine<TypeConfig>> {
    id: GroupId,
    me: NodeId,
    raft: Raft<TypeConfig, M>,
    log: GroupLog,
    files: SnapshotFiles,
    leadership: watch::Receiver<Leadership>,
    lease: Lease,
    /// Until this time the node grants no votes, because it may have forgotten a leader lease that it granted.
    silent_until: Option<Instant>,
    /// The first index at which the group's log was found to conflict with an entry committed on this node.
    refuted: watch::Sender<Option<Index>>,
}

impl<M: RaftStateMachine<TypeConfig>> Clone for Group<M> {
    fn clone(&self) -> Self {
        Group {
            id: self.id,
            me: self.me,
            raft: self.raft.clone(),
            log: self.log.clone(),
            files: self.files.clone(),
            leadership: self.leadership.clone(),
            lease: self.lease.clone(),
            silent_until: self.silent_until,
            refuted: self.refuted.clone(),
        }
    }
}

impl<M> Group<M>
where
    M: RaftStateMachine<TypeConfig, SnapshotData = SnapshotHandle>,
{
    /// Starts the group from the contents of its log and its state machine. `files` stores the machine's snapshots.
    ///
    /// A replica that may have participated before grants no votes and starts no elections for the maximum election
    /// timeout, because it has forgotten the leader lease that it may have granted. That period counts from
    /// `last_active`, the latest time at which it can have heard from a leader: the start of this process, or the last
    /// time the group stopped in it. Such a replica also starts no election until
    /// [`enable_elections`](Self::enable_elections) is called.
    ///
    /// # Errors
    ///
    /// Returns a description of the problem if the log and the state machine are inconsistent, or if the disk fails.
    pub async fn start(
        log: GroupLog,
        files: SnapshotFiles,
        mut machine: M,
        transport: Arc<dyn Transport>,
        clock: Arc<dyn Clock>,
        config: Arc<Config>,
        forgot: Instant,
    ) -> Result<Self, String> {
        let (me, id) = (log.log().identity().node, log.id());
        let marks = log.marks();
        let mut has_history = marks.vote.is_some() || marks.last.is_some();
        if quorate_core::planted!(VotesAtOnce) {
            has_history = false;
        }
        if quorate_core::planted!(VoteNotSynced) {
            // Withholding votes after a restart would hide the lost vote, so this fault disables that too.
            has_history = false;
        }
        let election_max = Duration::from_millis(config.election_timeout_max);
        let silent_until = forgets.then(|| forgot + election_max);
        let lease = Lease::new(clock, election_max);
        let peers = Peers::new(id, transport, lease.clone());
        let config = Arc::new(Config { enable_elect: !forgets, ..Config::clone(&config) });
        let cannot = |error: &dyn std::fmt::Display| format!("group {id} cannot start: {error}");
        let storage = LogStorage::new(log.clone());
        let (applied, _) = machine.applied_state().await.map_err(|error| cannot(&error))?;
        storage.follow(applied).await.map_err(|error| cannot(&error))?;
        // A state machine with its own storage may be ahead of a log that lost its tail, and the log then resumes after
        // the applied entry. A new replica can catch up only from a snapshot that reaches that entry, so build one if
        // necessary.
        let (marks, applied) = (log.marks(), applied.map(to_entry_id));
        let begins_after = marks.purged.max(applied.filter(|applied| marks.last < Some(*applied)));
        let snapshot = machine.get_current_snapshot().await.map_err(|error| cannot(&error))?;
        if begins_after > snapshot.and_then(|snapshot| snapshot.meta.last_log_id).map(to_entry_id) {
            machine.get_snapshot_builder().await.build_snapshot().await.map_err(|error| cannot(&error))?;
        }
        let raft = Raft::new(me, config, peers, storage, machine).await.map_err(|error| cannot(&error))?;
        let (sender, leadership) = watch::channel(Leadership::default());
        tokio::spawn(follow(me, raft.clone(), sender));
        Ok(Group { id, me, raft, log, files, leadership, lease, silent_until, refuted: watch::Sender::default() })
    }

    /// Allows this replica to start elections as soon as its post-restart delay ends. Call this once, when the node
    /// starts serving requests: a leader elected earlier could serve no one, and would displace nodes that can.
    pub fn stand(&self) {
        let Some(until) = self.silent_until else { return };
        let raft = self.raft.clone();
        tokio::spawn(async move {
            sleep_until(until).await;
            raft.runtime_config().elect(true);
        });
    }

    /// Returns the group's ID.
    pub fn id(&self) -> GroupId {
        self.id
    }

    /// Returns the openraft handle.
    pub fn raft(&self) -> &Raft<TypeConfig, M> {
        &self.raft
    }

    /// Returns the group's snapshot files.
    pub fn files(&self) -> &SnapshotFiles {
        &self.files
    }

    /// Returns how long this node refuses votes after hearing from a leader.
    pub(super) fn patience(&self) -> Span {
        self.lease.patience()
    }

    /// Returns true while this replica refuses to vote because it has just restarted.
    pub fn is_silent(&self) -> bool {
        self.silent_until.is_some_and(|until| Instant::now() < until)
    }

    /// Returns true if this node holds the leader lease for `term`. No other leader can then have been elected up to
    /// this moment, which is after everything that the caller did before the call.
    pub fn has_lease(&self, term: Term) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        self.lease.holds(term, self.me, metrics.membership_config.membership().get_joint_config())
    }

    /// Checks that `entries`, sent by the leader with `vote`, are consistent with the entries committed on this node.
    ///
    /// They can conflict only if the group has lost a committed entry that this replica has, because enough nodes lost
    /// power before syncing it.
    ///
    /// # Errors
    ///
    /// Fails on a conflict. This replica must then be rebuilt.
    pub(super) fn agrees(&self, vote: &Vote, entries: impl IntoIterator<Item = LogId>) -> Result<(), String> {
        let entries = entries.into_iter().map(to_entry_id);
        let Some(id) = self.log.refuted(Term(vote.leader_id.term), entries) else { return Ok(()) };
        self.refuted.send_if_modified(|refuted| {
            let first = refuted.is_none();
            refuted.get_or_insert(id.index);
            first
        });
        Err(Diverged(id))
    }

    /// Returns a watch channel that receives the index at which the group's log conflicts with an entry committed on
    /// this node, if that ever happens.
    pub fn refuted(&self) -> watch::Receiver<Option<Index>> {
        self.refuted.subscribe()
    }

    /// Returns a watch channel of the group's leadership.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.clone()
    }

    /// Submits a proposal and returns a future for its response. Proposals are committed in the order of the calls.
    ///
    /// # Errors
    ///
    /// Fails if the group has stopped. If this node is not the leader, the returned future reports that.
    pub async fn propose(
        &self,
        proposal: Bytes,
    ) -> Result<impl Future<Output = Result<Applied, ProposeError>> + Send + use<M>, ProposeError> {
        let (responder, answered) = ProgressResponder::complete_only();
        self.raft.client_write_ff(Proposal(proposal), Some(responder)).await.map_err(|error| stopped(&error))?;
        Ok(async move {
            match answered.await {
                Ok(Ok(response)) => Ok(response.data),
                Ok(Err(ClientWriteError::ForwardToLeader(forward))) => {
                    Err(ProposeError::NotLeader { leader: forward.leader_id })
                }
                // In both remaining cases, the proposal may still be committed.
                Ok(Err(_)) | Err(_) => Err(ProposeError::Unknown),
            }
        })
    }

    /// Bootstraps the group with its first voters, unless it already has members or log entries. Every caller must pass
    /// the same voters.
    ///
    /// # Errors
    ///
    /// Fails if the group has stopped.
    pub async fn initialize(&self, voters: &[NodeId]) -> Result<(), String> {
        match self.raft.is_initialized().await {
            Ok(false) => {}
            Ok(true) => return Ok(()),
            Err(error) => return Err(error.to_string()),
        }
        let members: BTreeMap<NodeId, EmptyNode> = voters.iter().map(|node| (*node, EmptyNode::new())).collect();
        match self.raft.initialize(members).await {
            Ok(()) => tracing::info!(node = self.me.0, group = self.id.0, ?voters, "initialized a Raft group"),
            // Another member initialized the group first: its entry arrived between the check and the call.
            Err(error) if error.api_error().is_some() => {}
            Err(error) => return Err(error.to_string()),
        }
        Ok(())
    }

    /// Adds those of `nodes` that are not yet members as learners. Has no effect unless this node is the leader.
    pub async fn add_learners(&self, nodes: impl Iterator<Item = NodeId>) {
        for node in nodes {
            let known = self.raft.metrics().borrow_watched().membership_config.membership().get_node(&node).is_some();
            if known {
                continue;
            }
            match self.raft.add_learner(node, EmptyNode::new(), false).await {
                Ok(_) => {
                    tracing::info!(
                        node = self.me.0,
                        group = self.id.0,
                        learner = node.0,
                        "added a learner to the group"
                    )
                }
                Err(error) => {
                    tracing::debug!(node = self.me.0, group = self.id.0, learner = node.0, %error, "cannot add a learner to the group");
                    return;
                }
            }
        }
    }

    /// Takes the next step toward a membership of exactly `voters` and `learners`. A new voter joins as a learner, and
    /// is promoted once it has nearly caught up. Returns true once that membership is committed, so that the group
    /// needs no other node. Call it repeatedly: each call continues from the current membership, even if another leader
    /// started the change.
    ///
    /// # Errors
    ///
    /// Returns the reason if no step is possible right now, for example because this node is not the leader.
    pub async fn go_over(&self, voters: &BTreeSet<NodeId>, learners: &BTreeSet<NodeId>) -> Result<bool, String> {
        if !self.leadership.borrow().is_self {
            return Err("this node does not lead the group".to_owned());
        }
        let (configs, known, agreed) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            let membership = metrics.membership_config.membership();
            let known: BTreeSet<NodeId> = membership.nodes().map(|(node, _)| *node).collect();
            let agreed = metrics.membership_config == metrics.committed_membership_config;
            (membership.get_joint_config().clone(), known, agreed)
        };
        let votes = |node: &NodeId| configs.iter().any(|config| config.contains(node));
        let settled = configs.len() == 1 && configs[0] == *voters;
        let all: BTreeSet<NodeId> = voters.union(learners).copied().collect();
        if settled && known == all {
            // Until the membership is committed, a quorum may still need the departing voters.
            return Ok(agreed);
        }
        // A leader that is being removed transfers leadership to a remaining voter, if one has caught up.
        if !voters.contains(&self.me)
            && let Some(heir) = voters.iter().find(|node| votes(node) && self.keeps_up(**node))
        {
            self.hand_over_to(*heir).await;
            return Ok(false);
        }
        for node in all.difference(&known) {
            soon(self.raft.add_learner(*node, EmptyNode::new(), false)).await?;
        }
        if !all.is_subset(&known) {
            return Ok(false);
        }
        if let Some(late) = voters.iter().find(|node| **node != self.me && !votes(node) && !self.keeps_up(**node)) {
            return Err(format!("{late} has not caught up with the leader yet"));
        }
        let change = if settled {
            ChangeMembers::RemoveNodes(known.difference(&all).copied().collect())
        } else {
            ChangeMembers::ReplaceAllVoters(voters.clone())
        };
        if !voters.contains(&self.me) {
            // The remaining voters need not wait for this node's lease to expire (a sole voter becomes leader
            // immediately), so revoke the lease first.
            self.lease.give_up(self.leadership.borrow().term);
        }
        tracing::info!(node = self.me.0, group = self.id.0, ?change, "changing the group's membership");
        soon(self.raft.change_membership(change, false)).await?;
        Ok(false)
    }

    /// Returns the group's voters. During a membership change, returns the new voters.
    pub fn voters(&self) -> BTreeSet<NodeId> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.membership().get_joint_config().last().cloned().unwrap_or_default()
    }

    /// Returns true if `node` has responded to this leader recently and has nearly caught up, so that it could vote
    /// immediately.
    pub fn may_vote(&self, node: NodeId) -> bool {
        let term = self.leadership.borrow().term;
        node == self.me || (self.lease.hears(term, node) && self.keeps_up(node))
    }

    /// Returns true if `node` has replicated nearly all of this leader's log. A node that has acknowledged nothing
    /// never qualifies, however short the log, because it may not even be running.
    fn keeps_up(&self, node: NodeId) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let matched = metrics.replication.as_ref().and_then(|matched| matched.get(&node).copied().flatten());
        matched.is_some_and(|id| id.index() + caps::BEHIND >= metrics.last_log_index.unwrap_or(0))
    }

    /// Sets whether this node may lead the group. Pass false if the node cannot do a leader's work: it then starts no
    /// elections, and transfers leadership if it has it.
    pub async fn lead(&self, leads: bool) {
        if quorate_core::planted!(ElectionsStayOff) && leads {
            return;
        }
        if !self.is_silent() {
            self.raft.runtime_config().elect(leads);
        }
        if !leads {
            self.hand_over().await;
        }
    }

    /// Returns the status of this replica.
    pub fn status(&self) -> GroupStatus {
        let leadership = *self.leadership.borrow();
        let heirs = if leadership.is_self { self.heirs() } else { Vec::new() };
        let (log_bytes, metrics) = (self.log.bytes(), self.raft.metrics());
        let metrics = metrics.borrow_watched();
        let memberships = [&metrics.membership_config, &metrics.committed_membership_config];
        let voters: BTreeSet<_> = memberships.into_iter().flat_map(|one| one.get_joint_config()).cloned().collect();
        let index = |id: Option<LogId>| Index(id.map_or(0, |id| id.index()));
        let said_by = *metrics.membership_config.log_id();
        GroupStatus {
            leadership,
            last: Index(metrics.last_log_index.unwrap_or(0)),
            committed: index(metrics.local_committed.max(metrics.cluster_committed)),
            applied: index(metrics.last_applied),
            snapshot: index(metrics.snapshot),
            log_bytes,
            voter: metrics.membership_config.voter_ids().any(|voter| voter == self.me),
            voters: voters.into_iter().collect(),
            voters_since: said_by.map_or_else(Default::default, |id| (Term(id.leader_id.term), Index(id.index()))),
            lagging: heirs.into_iter().filter(|heir| heir.lags).map(|heir| heir.node).collect(),
            problem: metrics.running_state.as_ref().err().map(ToString::to_string),
        }
    }

    /// Returns the other voters as this leader sees them, best successor first.
    fn heirs(&self) -> Vec<Heir> {
        let term = self.leadership.borrow().term;
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let last = metrics.last_log_index.unwrap_or(0);
        let matched = |node: &NodeId| metrics.replication.as_ref()?.get(node)?.map(|id| id.index());
        let others = metrics.membership_config.voter_ids().filter(|node| *node != self.me);
        let mut heirs: Vec<Heir> = others
            .map(|node| {
                let matched = matched(&node).unwrap_or(0);
                let lags = matched + caps::BEHIND < last || !self.lease.hears(term, node);
                Heir { lags, lacks: last.saturating_sub(matched), node }
            })
            .collect();
        heirs.sort_unstable();
        heirs
    }

    /// Transfers leadership to the most suitable follower, if this node is the leader. Returns once another node leads,
    /// or after a timeout.
    pub async fn hand_over(&self) {
        self.offer(self.heirs().into_iter().map(|heir| heir.node).collect()).await;
    }

    /// Transfers leadership to the voter `target`, if this node is the leader. Returns once another node leads, or
    /// after a timeout.
    pub async fn hand_over_to(&self, heir: NodeId) {
        let mut heirs: Vec<NodeId> = self.heirs().into_iter().map(|heir| heir.node).collect();
        heirs.sort_by_key(|node| *node != heir);
        if heirs.first() == Some(&heir) {
            self.offer(heirs).await;
        }
    }

    /// Offers leadership to each candidate in turn. The leader stops proposing after the first offer, so an unreachable
    /// candidate must not block the others.
    async fn offer(&self, heirs: Vec<NodeId>) {
        let mut leadership = self.leadership.clone();
        if !leadership.borrow().is_self || heirs.is_empty() {
            return;
        }
        self.revoke_lease_for_transfer();
        let offered = async {
            for heir in heirs.iter().cycle() {
                tracing::info!(node = self.me.0, group = self.id.0, heir = heir.0, "transferring leadership");
                if self.raft.trigger().transfer_leader(*heir).await.is_err() {
                    return;
                }
                let taken = leadership.wait_for(|now| !now.is_self && now.leader.is_some());
                if tokio::time::timeout(caps::OFFER, taken).await.is_ok() {
                    return;
                }
            }
        };
        let _ = tokio::time::timeout(caps::HAND_OVER, offered).await;
    }

    /// Revokes the leader lease, because voters grant the target of a leadership transfer their votes immediately.
    fn revoke_lease_for_transfer(&self) {
        if quorate_core::planted!(LeaseOutlivesOffer) {
            return;
        }
        self.lease.give_up(self.leadership.borrow().term);
    }

    /// Waits until the group has stopped. Returns the error that stopped it, or `None` after an orderly shutdown.
    pub async fn stopped(&self) -> Option<String> {
        let mut metrics = self.raft.server_metrics();
        while metrics.changed().await.is_ok() {}
        match self.raft.metrics().borrow_watched().running_state.clone() {
            Err(Fatal::Stopped) => None,
            Err(error) => Some(error.to_string()),
            // openraft records both an orderly shutdown and an error before it exits, so only a panic leaves `Ok`.
            Ok(()) => Some("the Raft task panicked; see the node's log output".to_owned()),
        }
    }

    /// Stops the group on this node, and discards any snapshot that is still being written.
    pub async fn shutdown(&self) {
        if let Err(error) = self.raft.shutdown().await {
            tracing::error!(node = self.me.0, group = self.id.0, %error, "a Raft group did not shut down cleanly");
        }
        if let Err(error) = self.files.close().await {
            tracing::error!(node = self.me.0, group = self.id.0, %error, "cannot remove a partly written snapshot");
        }
    }

    /// Compacts the log until the group stops. Checks every `period`, and takes a snapshot once the log has grown by
    /// `threshold()` bytes since the last one; each entry counts [`caps::LOG_ENTRY`] in addition to its size. Purges
    /// only the entries covered by the second-newest snapshot. The log thus stays within about twice the threshold, and
    /// a follower that receives a snapshot can still get the entries after it. If the disk is full and this group pins
    /// the oldest segment, it takes a snapshot and purges up to it without waiting.
    ///
    /// Only applied entries count toward the threshold, because a snapshot covers no others. They keep counting until a
    /// snapshot covers them, because a snapshot request is ignored while another snapshot is being written.
    pub async fn keep_compact(self, period: Duration, threshold: impl Fn() -> u64) {
        let marks = || {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            let index = |id: &Option<LogId>| id.as_ref().map(LogId::index);
            (index(&metrics.snapshot), index(&metrics.purged), index(&metrics.last_applied))
        };
        let ((mut last, ..), mut before_last, mut asked) = (marks(), None, 0);
        let (mut counted, mut grown) = (last, 0);
        loop {
            tokio::time::sleep(period).await;
            let (now, purged, applied) = marks();
            if now > last {
                (before_last, last) = (last, now);
                (counted, grown) = (now, 0);
            }
            let is_in_the_way = self.log.is_in_the_way();
            let mut due = covered.filter(|upto| purged < Some(*upto));
            if quorate_core::planted!(LogKept) {
                due = None;
            }
            let due = covered.filter(|upto| purged < Some(*upto) && !quorate_core::planted!(LogKept));
            if let Some(upto) = due {
                // A leader postpones purging entries that it is about to replicate. If it then loses leadership,
                // openraft forgets the postponed purge until it is asked for a higher index, so each retry asks for one
                // more.
                asked = upto.max(asked + 1).min(last.unwrap_or(upto));
                if self.raft.trigger().purge_log(asked).await.is_err() {
                    return;
                }
            }
            if quorate_core::planted!(NeverCompacted) {
                continue;
            }
            grown += self.log.weight(counted.next_index()..applied.next_index());
            counted = counted.max(applied);
            // On a full disk no more entries may arrive until space is freed, so any newly applied entry justifies a
            // snapshot.
            let is_due = if is_in_the_way { applied > last } else { grown >= threshold() };
            if is_due && self.raft.trigger().snapshot().await.is_err() {
                return;
            }
        }
    }
}

/// A voter that could take over leadership. Better candidates sort first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Heir {
    /// True if the voter has not responded recently or is far behind.
    lags: bool,
    /// The number of entries that the voter is not known to have.
    lacks: u64,
    node: NodeId,
}

/// Awaits a membership change, with a timeout: a leader that is deposed during the change never learns that it was
/// committed.
async fn soon<T, E: std::fmt::Display>(agreed: impl Future<Output = Result<T, E>>) -> Result<T, String> {
    match tokio::time::timeout(caps::GO_OVER, agreed).await {
        Ok(agreed) => agreed.map_err(|error| error.to_string()),
        Err(_) => Err(format!("the group has not agreed on its replicas within {:?}", caps::GO_OVER)),
    }
}

fn stopped(error: &Fatal<TypeConfig>) -> ProposeError {
    ProposeError::Stopped(error.to_string())
}

/// Publishes the group's leadership to `sender` until the group stops.
async fn follow<M: RaftStateMachine<TypeConfig>>(
    me: NodeId,
    raft: Raft<TypeConfig, M>,
    sender: watch::Sender<Leadership>,
) {
    let mut server = raft.server_metrics();
    let mut data = raft.data_metrics();
    loop {
        let (term, leader, leads) = {
            let now = server.borrow_watched();
            (now.vote.leader_id().term, now.current_leader, now.state == ServerState::Leader)
        };
        let applied = data.borrow_watched().last_applied.map(|id| id.committed_leader_id().term);
        let is_self = leads && leader == Some(me) && applied == Some(term);
        let now = Leadership { term: Term(term), leader, is_self };
        sender.send_if_modified(|before| std::mem::replace(before, now) != now);
        // The data metrics change with every entry, so watch them only while a new leader waits for its first entry to
        // be applied.
        let changed = if leads && !is_self {
            tokio::select! {
                changed = server.changed() => changed,
                changed = data.changed() => changed,
            }
        } else {
            server.changed().await
        };
        if changed.is_err() {
            sender.send_replace(Leadership::default());
            return;
        }
    }
}

#[cfg(test)]
mod tests;
