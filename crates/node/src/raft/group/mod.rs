//! One Raft group on this node: starting it, proposing to it, and stopping it.
//!
//! The submodules add leadership transfer, failover, heartbeats while idle, membership changes, log compaction, scrubbing and
//! status reports to [`Group`].

mod compaction;
mod failover;
mod idle;
mod leadership;
mod membership;
mod scrub;
mod status;

use std::future::Future;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, Fatal, RaftError};
use openraft::impls::ProgressResponder;
use openraft::raft::AppendEntriesRequest;
use openraft::storage::{RaftSnapshotBuilder as _, RaftStateMachine};
use openraft::{Config, Raft};
use quorate_client::task;
use quorate_core::{GroupId, Index, Micros, NodeId, Term};
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep_until};

pub(crate) use idle::IdleHeartbeats;
pub(crate) use leadership::Leadership;
pub(crate) use status::GroupStatus;

use super::applied::Applied;
use super::codec::to_entry_id;
use super::election_hold::ElectionHold;
use super::handover::Handover;
use super::leader_lease::LeaderLease;
use super::log_storage::LogStorage;
use super::network::Peers;
use super::runtime;
use super::types::{LogId, Proposal, TypeConfig, Vote, log_id};
use crate::clock::Clock;
use crate::fitness::Ranking;
use crate::log::{EntryId, GroupLog, Log};
use crate::raft::snapshots::{SnapshotFiles, SnapshotHandle};
use crate::transport::Transport;
use leadership::watch_leadership;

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

/// A leader sent an entry that conflicts with one that this replica has committed.
#[derive(Debug, thiserror::Error)]
#[error("entry {0} conflicts with an entry committed on this node; this replica must be rebuilt")]
pub(super) struct Diverged(EntryId);

/// A Raft group's replica on this node. Cheap to clone.
pub(crate) struct Group<M: RaftStateMachine<TypeConfig>> {
    id: GroupId,
    me: NodeId,
    raft: Raft<TypeConfig, M>,
    log: GroupLog,
    files: SnapshotFiles,
    leadership: watch::Receiver<Leadership>,
    /// The newest leader that has sent a heartbeat while this node's disk was slow or hung.
    overheard: watch::Sender<Leadership>,
    lease: LeaderLease,
    hold: ElectionHold,
    handover: Handover,
    /// The node's latest ranking of leaders.
    ranking: Arc<Mutex<Arc<Ranking>>>,
    /// Whether this replica starts elections.
    may_campaign: Arc<AtomicBool>,
    /// Until this time the node grants no votes, because it may have forgotten a leader lease that it granted.
    no_votes_until: Option<Instant>,
    /// The first index at which the group's log was found to conflict with an entry committed on this node.
    divergence: watch::Sender<Option<Index>>,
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
            overheard: self.overheard.clone(),
            lease: self.lease.clone(),
            hold: self.hold.clone(),
            handover: self.handover.clone(),
            ranking: Arc::clone(&self.ranking),
            may_campaign: Arc::clone(&self.may_campaign),
            no_votes_until: self.no_votes_until,
            divergence: self.divergence.clone(),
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
    pub(crate) async fn start(
        log: GroupLog,
        files: SnapshotFiles,
        mut machine: M,
        transport: Arc<dyn Transport>,
        clock: Arc<dyn Clock>,
        config: Arc<Config>,
        last_active: Instant,
    ) -> Result<Self, String> {
        let (me, id) = (log.log().identity().node, log.id());
        let marks = log.marks();
        let mut has_history = marks.vote.is_some() || marks.last.is_some();
        if quorate_core::planted!(RestartedNodeVotesEarly) {
            has_history = false;
        }
        if quorate_core::planted!(VoteNotSynced) {
            // Withholding votes after a restart would hide the lost vote, so this fault disables that too.
            has_history = false;
        }
        let election_max = Duration::from_millis(config.election_timeout_max);
        let no_votes_until = has_history.then(|| last_active + election_max);
        let lease = LeaderLease::new(clock, election_max);
        let heartbeat_pause = Duration::from_millis(config.quorum_loss_probe_interval.unwrap_or_default());
        let hold = ElectionHold::new(log.log().clone(), heartbeat_pause);
        let peers = Peers::new(id, Arc::clone(&transport), lease.clone()).with_hold(hold.clone());
        let config = Arc::new(Config { enable_elect: !has_history, ..Config::clone(&config) });
        let start_error = |error: &dyn std::fmt::Display| format!("group {id} cannot start: {error}");
        let storage = LogStorage::new(log.clone()).with_hold(hold.clone());
        let (applied, _) = machine.applied_state().await.map_err(|error| start_error(&error))?;
        storage.reconcile_with_applied(applied).await.map_err(|error| start_error(&error))?;
        // A state machine with its own storage may be ahead of a log that lost its tail, and the log then resumes after
        // the applied entry. A new replica can catch up only from a snapshot that reaches that entry, so build one if
        // necessary.
        let (marks, applied) = (log.marks(), applied.map(to_entry_id));
        let begins_after = marks.purged.max(applied.filter(|applied| marks.last < Some(*applied)));
        let snapshot = machine.get_current_snapshot().await.map_err(|error| start_error(&error))?;
        if begins_after > snapshot.and_then(|snapshot| snapshot.meta.last_log_id).map(to_entry_id) {
            machine.get_snapshot_builder().await.build_snapshot().await.map_err(|error| start_error(&error))?;
        }
        let recoveries = peers.recoveries();
        let raft = Raft::new(me, config, peers, storage, machine).await.map_err(|error| start_error(&error))?;
        let (sender, leadership) = watch::channel(Leadership::default());
        let overheard = watch::Sender::default();
        let handover = Handover::default();
        task::spawn(watch_leadership(me, raft.clone(), overheard.subscribe(), handover.clone(), sender));
        let (may_campaign, divergence) = (Arc::new(AtomicBool::new(!has_history)), watch::Sender::default());
        let group = Group {
            id,
            me,
            raft,
            log,
            files,
            leadership,
            overheard,
            lease,
            hold,
            handover,
            ranking: Arc::default(),
            may_campaign,
            no_votes_until,
            divergence,
        };
        let watched = group.clone();
        task::spawn(async move {
            tokio::select! {
                biased;
                _ = watched.stopped() => {}
                _ = watched.watch_leader(&*transport) => {}
                () = recoveries.resume_replication(&watched.raft) => {}
            }
        });
        Ok(group)
    }

    /// Allows this replica to start elections as soon as its post-restart delay ends. Call this once, when the node
    /// starts serving requests: a leader elected earlier could serve no one, and would displace nodes that can.
    pub(crate) fn enable_elections(&self) {
        let Some(until) = self.no_votes_until else { return };
        let group = self.clone();
        task::spawn(async move {
            sleep_until(until).await;
            group.allow_elections(true);
        });
    }

    /// Returns the group's ID.
    pub(crate) fn id(&self) -> GroupId {
        self.id
    }

    /// Returns the openraft handle.
    pub(crate) fn raft(&self) -> &Raft<TypeConfig, M> {
        &self.raft
    }

    /// Returns the group's snapshot files.
    pub(crate) fn files(&self) -> &SnapshotFiles {
        &self.files
    }

    /// Returns the log that this node's groups share.
    pub(crate) fn node_log(&self) -> &Log {
        self.log.log()
    }

    /// Returns this replica's hold on elections.
    pub(super) fn hold(&self) -> &ElectionHold {
        &self.hold
    }

    /// Returns the signal that precedes an orderly end of this replica's leadership.
    pub(crate) fn handover(&self) -> &Handover {
        &self.handover
    }

    /// Returns how long this node refuses votes after hearing from a leader.
    pub(super) fn vote_timeout(&self) -> Micros {
        self.lease.vote_timeout()
    }

    /// Returns the replica's vote, and the time at which it was last confirmed. Unlike `Raft::with_raft_state`, this logs
    /// no error if the caller stops waiting.
    pub(super) async fn read_vote(&self) -> Result<(Vote, Option<runtime::Instant>), Fatal<TypeConfig>> {
        let (sender, receiver) = oneshot::channel();
        self.raft.external_request(|state| _ = sender.send((*state.vote_ref(), state.vote_last_modified()))).await?;
        receiver.await.map_err(|_| Fatal::Stopped)
    }

    /// Returns true while this replica refuses to vote because it has just restarted.
    pub(crate) fn is_withholding_votes(&self) -> bool {
        self.no_votes_until.is_some_and(|until| Instant::now() < until)
    }

    /// Returns true if this node holds the leader lease for `term`. No other leader can then have been elected up to
    /// this moment, which is after everything that the caller did before the call.
    pub(crate) fn has_lease(&self, term: Term) -> bool {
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
    pub(super) fn check_consistency(
        &self,
        vote: &Vote,
        entries: impl IntoIterator<Item = LogId>,
    ) -> Result<(), Diverged> {
        let entries = entries.into_iter().map(to_entry_id);
        let Some(id) = self.log.find_conflict(Term(vote.leader_id.term), entries) else { return Ok(()) };
        self.divergence.send_if_modified(|divergence| {
            let first = divergence.is_none();
            divergence.get_or_insert(id.index);
            first
        });
        Err(Diverged(id))
    }

    /// Truncates the entries that conflict with a snapshot up to `last`, which the leader with `vote` has sent.
    ///
    /// openraft overlooks a conflict in a log that is shorter than the snapshot. For any other, it truncates too much,
    /// even a committed membership. It handles an append correctly whose previous entry conflicts, so this sends it one.
    pub(super) async fn truncate_before_install(&self, vote: Vote, last: LogId) -> Result<(), RaftError<TypeConfig>> {
        let Some(index) = self.log.first_conflict_with(to_entry_id(last)) else { return Ok(()) };
        let prev_log_id = Some(log_id(last.leader_id.term, index.0));
        let append = AppendEntriesRequest { vote, prev_log_id, entries: Vec::new(), leader_commit: None };
        // The answer is a conflict, or a higher vote, which refuses the snapshot too.
        self.raft.append_entries(append).await.map(drop)
    }

    /// Returns a watch channel that receives the index at which the group's log conflicts with an entry committed on
    /// this node, if that ever happens.
    pub(crate) fn divergence(&self) -> watch::Receiver<Option<Index>> {
        self.divergence.subscribe()
    }

    /// Returns a watch channel of the group's leadership.
    pub(crate) fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.clone()
    }

    /// Returns whether this node leads the group.
    pub(crate) fn leads(&self) -> bool {
        self.leadership.borrow().is_self
    }

    /// Submits a proposal and returns a future for its response. Proposals are committed in the order of the calls.
    ///
    /// # Errors
    ///
    /// Fails if the group has stopped. If this node is not the leader, the returned future reports that.
    pub(crate) async fn propose(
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

    /// Returns false once the group has stopped.
    pub(crate) fn is_running(&self) -> bool {
        self.leadership.has_changed().is_ok()
    }

    /// Waits until the group has stopped. Returns the error that stopped it, or `None` after an orderly shutdown.
    pub(crate) async fn stopped(&self) -> Option<String> {
        // This channel closes after Raft's metrics, which would wake the caller for each message from the leader.
        let mut leadership = self.leadership();
        while leadership.changed().await.is_ok() {}
        match self.raft.metrics().borrow_watched().running_state.clone() {
            Err(Fatal::Stopped) => None,
            Err(error) => Some(error.to_string()),
            // openraft records both an orderly shutdown and an error before it exits, so only a panic leaves `Ok`.
            Ok(()) => Some("the Raft task panicked; see the node's log output".to_owned()),
        }
    }

    /// Stops the group on this node, and discards any snapshot that is still being written.
    pub(crate) async fn shutdown(&self) {
        let _handover = self.handover.begin().await;
        if let Err(error) = self.raft.shutdown().await {
            tracing::error!(node = self.me.0, group = self.id.0, %error, "a Raft group did not shut down cleanly");
        }
        if let Err(error) = self.files.close().await {
            tracing::error!(node = self.me.0, group = self.id.0, %error, "cannot remove a partly written snapshot");
        }
    }
}

fn stopped(error: &Fatal<TypeConfig>) -> ProposeError {
    ProposeError::Stopped(error.to_string())
}

#[cfg(test)]
mod tests;
