//! One Raft group on this node: proposing to it, and knowing who leads it.
//!
//! Leadership is told once it is worth something: a new leader counts as leading from when it has applied an entry of its own
//! term, since before that its state may lack what an earlier leader answered.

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

/// Who leads a group, as this node knows it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    /// The term.
    pub term: Term,
    /// The leader of that term, if it has one that is known here.
    pub leader: Option<NodeId>,
    /// Whether that is this node, and it has applied an entry of the term: so its state holds all that was ever answered.
    pub is_self: bool,
}

/// Why a proposal has no answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// It was not proposed: this node does not lead.
    #[error("this node does not lead the group")]
    NotLeader {
        /// Who does, if it is known.
        leader: Option<NodeId>,
    },
    /// It was proposed, and the leadership was lost before it was known to be committed.
    #[error("the leadership was lost; whether it was committed is not known here")]
    Unknown,
    /// The group has stopped on this node.
    #[error("the group has stopped on this node: {0}")]
    Stopped(String),
}

/// What a group says of itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupStatus {
    /// Who leads.
    pub leadership: Leadership,
    /// The last entry of the log.
    pub last: Index,
    /// The last that is known to be committed.
    pub committed: Index,
    /// The last that was applied.
    pub applied: Index,
    /// The last that a snapshot holds.
    pub snapshot: Index,
    /// Bytes of its log.
    pub log_bytes: u64,
    /// Whether this node votes in it.
    pub voter: bool,
    /// Who does, as its log says: a majority of each set decides. Of a change that is not known to be agreed on, also who did before.
    pub voters: Vec<BTreeSet<NodeId>>,
    /// The entry that said so.
    pub voters_since: (Term, Index),
    /// Where this node leads: the other voters that have not answered it lately, or lack much of the log.
    pub lagging: Vec<NodeId>,
    /// Why it does not work, if it does not.
    pub problem: Option<String>,
}

/// A group on this node. Cheap to clone.
pub struct Group<M: RaftStateMachine<TypeConfig>> {
    id: GroupId,
    me: NodeId,
    raft: Raft<TypeConfig, M>,
    log: GroupLog,
    files: SnapshotFiles,
    leadership: watch::Receiver<Leadership>,
    lease: Lease,
    /// Until then this node grants no vote: it may have forgotten a lease.
    silent_until: Option<Instant>,
    /// Where the group has agreed on something else than was committed here.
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
    /// Starts the group on what its log and its state machine hold. The machine's snapshots go to those files.
    ///
    /// One that may have taken part before grants no vote and stands for no election for the longest election timeout: it has
    /// forgotten whom it has heard from, who may rely on that. It can have heard nobody after `forgot`: when this process began, or the
    /// group last stopped in it. Nor does it stand for any before it is told to [`stand`](Self::stand).
    ///
    /// # Errors
    ///
    /// Log and state do not join, or the disk failed; in words.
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
        let forgets = (marks.vote.is_some() || marks.last.is_some()) && !quorate_core::planted!(VotesAtOnce);
        // A vote that was not synced is hidden by a node that grants none for so long, too.
        let forgets = forgets && !quorate_core::planted!(VoteNotSynced);
        let election_max = Duration::from_millis(config.election_timeout_max);
        let silent_until = forgets.then(|| forgot + election_max);
        let lease = Lease::new(clock, election_max);
        let peers = Peers::new(id, transport, lease.clone());
        let config = Arc::new(Config { enable_elect: !forgets, ..Config::clone(&config) });
        let cannot = |error: &dyn std::fmt::Display| format!("group {id} cannot start: {error}");
        let storage = LogStorage::new(log.clone());
        let (applied, _) = machine.applied_state().await.map_err(|error| cannot(&error))?;
        storage.follow(applied).await.map_err(|error| cannot(&error))?;
        // A state that is kept by itself may have outlived the end of its log, which goes on after it then. Who comes anew is brought up by a
        // snapshot that goes as far, or never.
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

    /// Has it stand for election from now on, as soon as it may. To be called once, when this node answers others: whoever is elected before
    /// that serves nobody, and keeps those from leading who would.
    pub fn stand(&self) {
        let Some(until) = self.silent_until else { return };
        let raft = self.raft.clone();
        tokio::spawn(async move {
            sleep_until(until).await;
            raft.runtime_config().elect(true);
        });
    }

    /// The group's number.
    pub fn id(&self) -> GroupId {
        self.id
    }

    /// openraft's handle.
    pub fn raft(&self) -> &Raft<TypeConfig, M> {
        &self.raft
    }

    /// Its snapshots.
    pub fn files(&self) -> &SnapshotFiles {
        &self.files
    }

    /// For how long this node grants nobody a vote after it has heard from a leader.
    pub(super) fn patience(&self) -> Span {
        self.lease.patience()
    }

    /// Whether this node grants no vote in it yet.
    pub fn is_silent(&self) -> bool {
        self.silent_until.is_some_and(|until| Instant::now() < until)
    }

    /// Whether this node, which leads in that term, is the only one that can: now, after all that was done before the call.
    pub fn has_lease(&self, term: Term) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        self.lease.holds(term, self.me, metrics.membership_config.membership().get_joint_config())
    }

    /// Lets pass what a leader sends if its log, of which these entries are a part, can go on from what was committed here.
    ///
    /// It cannot where the group has forgotten something that this replica knows: enough nodes lost power before they had synced it.
    ///
    /// # Errors
    ///
    /// That, in words. This replica has to start over.
    pub(super) fn agrees(&self, vote: &Vote, entries: impl IntoIterator<Item = LogId>) -> Result<(), String> {
        let entries = entries.into_iter().map(to_entry_id);
        let Some(id) = self.log.refuted(Term(vote.leader_id.term), entries) else { return Ok(()) };
        self.refuted.send_if_modified(|refuted| {
            let first = refuted.is_none();
            refuted.get_or_insert(id.index);
            first
        });
        Err(format!("another entry than {id} was committed here; this replica has to start over"))
    }

    /// Where the group has agreed on something else than was committed here, if it has.
    pub fn refuted(&self) -> watch::Receiver<Option<Index>> {
        self.refuted.subscribe()
    }

    /// Follows who leads.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.clone()
    }

    /// Proposes, and gives back the answer to come. Proposals are committed in the order of the calls.
    ///
    /// # Errors
    ///
    /// The group has stopped. That this node does not lead is told by the answer.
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
                // Of proposals only these two are possible; both say that it may yet be committed.
                Ok(Err(_)) | Err(_) => Err(ProposeError::Unknown),
            }
        })
    }

    /// Gives the group its first members, if it has none and nothing in its log. All who call it give the same ones.
    ///
    /// # Errors
    ///
    /// The group has stopped.
    pub async fn initialize(&self, voters: &[NodeId]) -> Result<(), String> {
        match self.raft.is_initialized().await {
            Ok(false) => {}
            Ok(true) => return Ok(()),
            Err(error) => return Err(error.to_string()),
        }
        let members: BTreeMap<NodeId, EmptyNode> = voters.iter().map(|node| (*node, EmptyNode::new())).collect();
        match self.raft.initialize(members).await {
            Ok(()) => tracing::info!(node = self.me.0, group = self.id.0, ?voters, "a group is born"),
            // Another member was faster: its first entry came between the look and the call.
            Err(error) if error.api_error().is_some() => {}
            Err(error) => return Err(error.to_string()),
        }
        Ok(())
    }

    /// Lets these nodes follow the group, if this node leads it and they do not yet.
    pub async fn add_learners(&self, nodes: impl Iterator<Item = NodeId>) {
        for node in nodes {
            let known = self.raft.metrics().borrow_watched().membership_config.membership().get_node(&node).is_some();
            if known {
                continue;
            }
            match self.raft.add_learner(node, EmptyNode::new(), false).await {
                Ok(_) => {
                    tracing::info!(node = self.me.0, group = self.id.0, learner = node.0, "a node follows the group")
                }
                Err(error) => {
                    tracing::debug!(node = self.me.0, group = self.id.0, learner = node.0, %error, "no learner was added");
                    return;
                }
            }
        }
    }

    /// Has the group consist of these voters and learners, if this node leads it: a new voter learns first, and votes once it
    /// lacks little. Whether the group has agreed that it consists of them, so that it needs nobody else; asked again, it goes on where it
    /// stands, also with what another leader began.
    ///
    /// # Errors
    ///
    /// Why it does not go on just now, in words.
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
            // Until then it may take those who are to go to decide anything.
            return Ok(agreed);
        }
        // Who is to go leaves the rest to one who stays, if there is one.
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
            return Err(format!("{late} has yet to receive most of the state"));
        }
        let change = if settled {
            ChangeMembers::RemoveNodes(known.difference(&all).copied().collect())
        } else {
            ChangeMembers::ReplaceAllVoters(voters.clone())
        };
        if !voters.contains(&self.me) {
            // Who stays need not wait for this node's lease to end: alone among the voters, it leads at once.
            self.lease.give_up(self.leadership.borrow().term);
        }
        tracing::info!(node = self.me.0, group = self.id.0, ?change, "the group goes over to other replicas");
        soon(self.raft.change_membership(change, false)).await?;
        Ok(false)
    }

    /// Who votes in the group, or is about to, where it goes over to others.
    pub fn voters(&self) -> BTreeSet<NodeId> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.membership().get_joint_config().last().cloned().unwrap_or_default()
    }

    /// Whether that node answers this one, which leads the group, and lacks so little that it could vote at once.
    pub fn may_vote(&self, node: NodeId) -> bool {
        let term = self.leadership.borrow().term;
        node == self.me || (self.lease.hears(term, node) && self.keeps_up(node))
    }

    /// Whether that node has nearly all that this one has, which leads. Who has acknowledged nothing may not even run, however little there is
    /// to be had.
    fn keeps_up(&self, node: NodeId) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let matched = metrics.replication.as_ref().and_then(|matched| matched.get(&node).copied().flatten());
        matched.is_some_and(|id| id.index() + caps::BEHIND >= metrics.last_log_index.unwrap_or(0))
    }

    /// Whether this node leads it, where the others want it to: not where it could not do what a leader has to. Then it stands for no
    /// election, and hands over what it has.
    pub async fn lead(&self, leads: bool) {
        let stays_off = leads && quorate_core::planted!(ElectionsStayOff);
        if !self.is_silent() && !stays_off {
            self.raft.runtime_config().elect(leads);
        }
        if !leads {
            self.hand_over().await;
        }
    }

    /// What it says of itself.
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

    /// The other voters, as this node sees them, which leads: those first that could best take its place.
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

    /// Hands the leadership to the follower that can best take it, if this node has it. Returns when somebody else leads, or after
    /// a bound.
    pub async fn hand_over(&self) {
        self.offer(self.heirs().into_iter().map(|heir| heir.node).collect()).await;
    }

    /// Hands the leadership to that voter, if this node has it. Returns when somebody else leads, or after a bound.
    pub async fn hand_over_to(&self, heir: NodeId) {
        let mut heirs: Vec<NodeId> = self.heirs().into_iter().map(|heir| heir.node).collect();
        heirs.sort_by_key(|node| *node != heir);
        if heirs.first() == Some(&heir) {
            self.offer(heirs).await;
        }
    }

    /// Offers the leadership to one after the other. It proposes nothing any more once it has done so: whom the offer does not reach must
    /// not keep the rest waiting.
    async fn offer(&self, heirs: Vec<NodeId>) {
        let mut leadership = self.leadership.clone();
        if !leadership.borrow().is_self || heirs.is_empty() {
            return;
        }
        if !quorate_core::planted!(LeaseOutlivesOffer) {
            self.lease.give_up(leadership.borrow().term);
        }
        let offered = async {
            for heir in heirs.iter().cycle() {
                tracing::info!(node = self.me.0, group = self.id.0, heir = heir.0, "handing the leadership over");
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

    /// Resolves when the group has stopped, with the reason; an ordered stop has none.
    pub async fn stopped(&self) -> Option<String> {
        let mut metrics = self.raft.server_metrics();
        while metrics.changed().await.is_ok() {}
        match self.raft.metrics().borrow_watched().running_state.clone() {
            Err(Fatal::Stopped) => None,
            Err(error) => Some(error.to_string()),
            // Who ends in order, or by an error, has said so before.
            Ok(()) => Some("it panicked, as the log tells".to_owned()),
        }
    }

    /// Stops the group on this node. A snapshot that is being written is none any more.
    pub async fn shutdown(&self) {
        if let Err(error) = self.raft.shutdown().await {
            tracing::error!(node = self.me.0, group = self.id.0, %error, "a group did not stop as it should");
        }
        if let Err(error) = self.files.close().await {
            tracing::error!(node = self.me.0, group = self.id.0, %error, "what was written of a snapshot cannot be cleared away");
        }
    }

    /// Takes a snapshot whenever the log has grown by what `threshold` says since the last one, looking every `period`, and
    /// purges what the snapshot before it covers: so the log never has much more than twice that, and a follower that is sent a
    /// snapshot still finds what comes after it when it has arrived. Each entry counts [`caps::LOG_ENTRY`] besides its bytes. Where the disk
    /// has no room for the log, and the group is in the way, it waits for neither. Ends with the group.
    ///
    /// Only what is applied counts, as a snapshot covers no more; and it counts until a snapshot does cover it, as asking for one comes
    /// to nothing while another is written.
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
            let covered = if is_in_the_way { last } else { before_last };
            let due = covered.filter(|upto| purged < Some(*upto) && !quorate_core::planted!(LogKept));
            if let Some(upto) = due {
                // A leader keeps what it is about to send to somebody. One that leads no more has forgotten what it was to purge,
                // until it is asked for more.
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
            // Nothing more may come before there is room: what has been applied since the last snapshot is worth another.
            let is_due = if is_in_the_way { applied > last } else { grown >= threshold() };
            if is_due && self.raft.trigger().snapshot().await.is_err() {
                return;
            }
        }
    }
}

/// Who may lead after this node; the best first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Heir {
    /// It has not answered lately, or lacks much.
    lags: bool,
    /// Entries that it is not known to have.
    lacks: u64,
    node: NodeId,
}

/// What the group agrees on, unless that takes long: a leader that is voted out in the middle of it never hears that it was agreed on.
async fn soon<T, E: std::fmt::Display>(agreed: impl Future<Output = Result<T, E>>) -> Result<T, String> {
    match tokio::time::timeout(caps::GO_OVER, agreed).await {
        Ok(agreed) => agreed.map_err(|error| error.to_string()),
        Err(_) => Err(format!("the group has not agreed on its replicas within {:?}", caps::GO_OVER)),
    }
}

fn stopped(error: &Fatal<TypeConfig>) -> ProposeError {
    ProposeError::Stopped(error.to_string())
}

/// Tells who leads, until the group stops.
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
        // Data change with every entry: they are looked at only while a new leader waits for its first.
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
