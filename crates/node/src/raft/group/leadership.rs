//! Tracks the leader of a group, and transfers leadership to another voter.
//!
//! A new leader is reported as leading only after it has applied an entry of its own term. Before that, its state may
//! lack decisions that an earlier leader returned to clients.

use std::sync::Arc;

use openraft::async_runtime::WatchReceiver;
use openraft::storage::RaftStateMachine;
use openraft::{Raft, ServerState};
use quorate_core::{NodeId, Term};
use tokio::sync::watch;

use super::Group;
use crate::caps;
use crate::fitness::{Rank, Ranking, Verdict};
use crate::mutex::locked;
use crate::raft::Handover;
use crate::raft::snapshots::SnapshotHandle;
use crate::raft::types::{TypeConfig, Vote};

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

/// A voter that could take over leadership. Better candidates sort first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Successor {
    /// True if the voter has not responded recently or is far behind.
    pub(super) is_lagging: bool,
    rank: Rank,
    /// The number of entries that the voter is not known to have.
    pub(super) missing_entries: u64,
    pub(super) node: NodeId,
    pub(super) verdict: Verdict,
}

impl<M> Group<M>
where
    M: RaftStateMachine<TypeConfig, SnapshotData = SnapshotHandle>,
{
    /// Returns whether a quorum confirms within `timeout` that this node leads. Its state is then up to date.
    pub(crate) async fn confirm_leadership(&self, timeout: std::time::Duration) -> bool {
        let confirmed = self.raft().ensure_linearizable(openraft::ReadPolicy::ReadIndex);
        matches!(tokio::time::timeout(timeout, confirmed).await, Ok(Ok(_)))
    }

    /// Records that a leader with `vote` exists. Raft reports a new term only after storing its vote, so a node whose disk
    /// hangs would otherwise go on accepting frames as the leader, or send clients to a former one.
    pub(in crate::raft) fn overhear_leader(&self, vote: &Vote) {
        let heard =
            Leadership { term: Term(vote.leader_id.term), leader: Some(vote.leader_id.voted_for), is_self: false };
        self.overheard.send_if_modified(|known| {
            let is_newer = heard.term > known.term;
            if is_newer {
                *known = heard;
            }
            is_newer
        });
    }

    /// Returns the ID of the node that holds this replica.
    pub(crate) fn node(&self) -> NodeId {
        self.me
    }

    /// Sets whether this node may lead the group. Pass false if the node cannot do a leader's work: it then starts no
    /// elections, and transfers leadership if it has it.
    pub(crate) async fn set_electable(&self, should_lead: bool) {
        if quorate_core::planted!(ElectionsStayOff) && should_lead {
            return;
        }
        if !self.is_withholding_votes() {
            self.allow_elections(should_lead);
        }
        if !should_lead {
            self.transfer_leadership().await;
        }
    }

    /// Sets the ranking by which this replica chooses its successor.
    pub(crate) fn set_ranking(&self, ranking: Arc<Ranking>) {
        *locked(&self.ranking) = ranking;
    }

    /// Returns the other voters as this leader sees them, best successor first.
    pub(super) fn successors(&self) -> Vec<Successor> {
        let term = self.leadership.borrow().term;
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let last = metrics.last_log_index.unwrap_or(0);
        let matched = |node: &NodeId| metrics.replication.as_ref()?.get(node)?.map(|id| id.index());
        let membership = metrics.membership_config.membership();
        let replicas = Vec::from_iter(membership.nodes().map(|(node, _)| *node));
        let ranked = locked(&self.ranking).successors(self.id, self.me, &replicas);
        let voters = ranked.into_iter().filter(|ranked| membership.voter_ids().any(|voter| voter == ranked.node));
        let mut successors: Vec<Successor> = voters
            .map(|ranked| {
                let (node, rank, verdict) = (ranked.node, ranked.rank, ranked.verdict);
                let matched = matched(&node).unwrap_or(0);
                let is_lagging = matched + caps::CAUGHT_UP_LAG_ENTRIES < last || !self.lease.is_responsive(term, node);
                Successor { is_lagging, rank, missing_entries: last.saturating_sub(matched), node, verdict }
            })
            .collect();
        successors.sort_unstable();
        successors
    }

    /// Transfers leadership to the most suitable follower, if this node is the leader. Returns once another node leads,
    /// or after a timeout.
    pub(crate) async fn transfer_leadership(&self) {
        self.offer_leadership(self.successors().into_iter().map(|successor| successor.node).collect()).await;
    }

    /// Transfers leadership to the voter `target`, if this node is the leader. Returns once another node leads, or
    /// after a timeout.
    pub(crate) async fn transfer_leadership_to(&self, target: NodeId) {
        let mut successors: Vec<NodeId> = self.successors().into_iter().map(|successor| successor.node).collect();
        successors.sort_by_key(|node| *node != target);
        if successors.first() == Some(&target) {
            self.offer_leadership(successors).await;
        }
    }

    /// Transfers leadership if this node leads, and the ranking calls for a successor that keeps up.
    pub(crate) async fn give_way(&self) {
        if self.leads() {
            let needed = self.successors().into_iter().filter(|one| one.verdict == Verdict::Needed && !one.is_lagging);
            self.offer_leadership(needed.map(|successor| successor.node).collect()).await;
        }
    }

    /// Offers leadership to each candidate in turn. The leader stops proposing after the first offer, so an unreachable
    /// candidate must not block the others. If none takes over, this node campaigns again.
    async fn offer_leadership(&self, successors: Vec<NodeId>) {
        let mut leadership = self.leadership.clone();
        if successors.is_empty() || !leadership.borrow().is_self {
            return;
        }
        let _handover = self.handover.begin().await;
        self.revoke_lease_for_transfer();
        let term = leadership.borrow().term;
        let offered = async {
            for target in successors.iter().cycle() {
                // If this node is elected again meanwhile, the lease of the new term is not revoked.
                if leadership.borrow().term == term {
                    tracing::info!(node = self.me.0, group = self.id.0, heir = target.0, "transferring leadership");
                    if self.raft.trigger().transfer_leader(*target).await.is_err() {
                        return;
                    }
                }
                let taken = leadership.wait_for(|now| !now.is_self && now.leader.is_some());
                if tokio::time::timeout(caps::TRANSFER_ATTEMPT_TIMEOUT, taken).await.is_ok() {
                    return;
                }
            }
        };
        let _ = tokio::time::timeout(caps::LEADER_TRANSFER_TIMEOUT, offered).await;
    }

    /// Revokes the leader lease, because voters grant the target of a leadership transfer their votes immediately.
    fn revoke_lease_for_transfer(&self) {
        if quorate_core::planted!(LeaseOutlivesTransfer) {
            return;
        }
        self.lease.revoke(self.leadership.borrow().term);
    }
}

/// Publishes the group's leadership to `sender` until the group stops.
pub(super) async fn watch_leadership<M: RaftStateMachine<TypeConfig>>(
    me: NodeId,
    raft: Raft<TypeConfig, M>,
    mut overheard: watch::Receiver<Leadership>,
    handover: Handover,
    sender: watch::Sender<Leadership>,
) {
    let mut server = raft.server_metrics();
    let mut data = raft.data_metrics();
    loop {
        let (term, leader, is_leader) = {
            let now = server.borrow_watched();
            (now.vote.leader_id().term, now.current_leader, now.state == ServerState::Leader)
        };
        let applied = data.borrow_watched().last_applied.map(|id| id.committed_leader_id().term);
        let is_self = is_leader && leader == Some(me) && applied == Some(term);
        let heard = *overheard.borrow_and_update();
        let is_outdated = heard.leader.is_some() && heard.term >= Term(term);
        let now = if is_outdated { heard } else { Leadership { term: Term(term), leader, is_self } };
        let before = *sender.borrow();
        if before.is_self && now.term > before.term {
            handover.end_leadership();
        }
        sender.send_if_modified(|before| std::mem::replace(before, now) != now);
        // The data metrics change with every entry, so watch them only while a new leader waits for its first entry to
        // be applied.
        let changed = tokio::select! {
            biased;
            changed = server.changed() => changed,
            changed = data.changed(), if is_leader && !is_self => changed,
            Ok(()) = overheard.changed() => Ok(()),
        };
        if changed.is_err() {
            sender.send_replace(Leadership::default());
            return;
        }
    }
}
