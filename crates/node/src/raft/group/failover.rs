//! Replaces a failed leader sooner than openraft's election timer would.
//!
//! After the vote timeout, that timer waits a random time, in case the leader is only late and so that two followers do
//! not campaign together. If the leader also fails a probe, as after a crash or a freeze of its process, the followers
//! instead take turns in a fixed order from the end of the vote timeout. They start with a pre-vote, and no voter
//! answers before its own vote timeout has ended, so the leader lease is not affected.
//!
//! A leader whose disk hangs keeps sending heartbeats, so no follower would notice. It transfers its leadership.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::Fatal;
use openraft::storage::RaftStateMachine;
use openraft_rt::{AsyncRuntime as _, Instant as _};
use quorate_core::{GroupId, NodeId, Term};
use quorate_proto::v1::peer_request::Kind;
use tokio::time::sleep;

use super::Group;
use crate::caps;
use crate::raft::runtime::{Instant, Runtime};
use crate::raft::snapshots::SnapshotHandle;
use crate::raft::types::TypeConfig;
use crate::transport::{Call, CallError, Transport};

/// A follower's last contact with its leader.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Contact {
    leader: NodeId,
    at: Instant,
}

impl<M> Group<M>
where
    M: RaftStateMachine<TypeConfig, SnapshotData = SnapshotHandle>,
{
    /// Sets whether this replica starts elections.
    pub(super) fn allow_elections(&self, is_allowed: bool) {
        self.may_campaign.store(is_allowed, Ordering::Relaxed);
        self.raft.runtime_config().elect(is_allowed);
    }

    /// Campaigns in a group that has had no election since `term`, until one begins or the election timer takes over.
    /// The first attempts fail if the other replicas have not started yet.
    pub(crate) async fn campaign_after(self, term: Term) {
        let mut delay = caps::CHILD_CAMPAIGN_DELAY;
        while delay < Duration::from_millis(self.raft.config().election_timeout_max)
            && self.read_vote().await.is_ok_and(|(vote, _)| vote.leader_id.term <= term.0)
            && self.raft.trigger().elect(true).await.is_ok()
        {
            sleep(delay).await;
            delay += delay / 2;
        }
    }

    /// Watches for a failed leader.
    pub(super) async fn watch_leader(&self, transport: &dyn Transport) -> Result<(), Fatal<TypeConfig>> {
        let config = self.raft.config();
        let [heartbeat, max] = [config.heartbeat_interval, config.election_timeout_max].map(Duration::from_millis);
        let period = max / 3;
        // This leaves time for the timer to be a tick late, and for the first probe.
        let silence = max.saturating_sub(2 * heartbeat).max(period);
        let metrics = self.raft.server_metrics();
        // Unlike `last_contact`, this does not wake the group's task.
        let trusted_until = || {
            let until = *metrics.borrow_watched().last_leader_contact? + silence;
            (until > Instant::now()).then_some(until)
        };
        loop {
            // This timer shares the process's tick, so an idle node does not wake for it.
            Runtime::sleep_until(trusted_until().unwrap_or_else(|| Instant::now() + period)).await;
            if self.leads() {
                if self.log.log().is_hung() {
                    self.leave_hung_disk().await;
                }
            } else if trusted_until().is_none()
                && let Some(contact) = self.last_contact().await?
                && contact.at.elapsed() >= period
            {
                self.campaign_if_unreachable(contact, transport).await?;
            }
        }
    }

    /// Transfers leadership if another voter can take it.
    async fn leave_hung_disk(&self) {
        if self.successors().iter().any(|successor| !successor.is_lagging) {
            tracing::warn!(node = self.me.0, group = self.id.0, "the disk hangs, so this node gives up the leadership");
            self.transfer_leadership().await;
        }
    }

    /// Returns the last contact with the leader, or `None` if this replica follows no leader.
    async fn last_contact(&self) -> Result<Option<Contact>, Fatal<TypeConfig>> {
        let (vote, at) = self.read_vote().await?;
        let leader = vote.leader_id.voted_for;
        Ok(at.filter(|_| vote.committed && leader != self.me).map(|at| Contact { leader, at }))
    }

    /// Starts an election in each of this replica's turns, for as long as `contact` is the last one and the leader is
    /// unreachable. The turns end when openraft's timer takes over.
    async fn campaign_if_unreachable(
        &self,
        contact: Contact,
        transport: &dyn Transport,
    ) -> Result<(), Fatal<TypeConfig>> {
        let followers: Vec<NodeId> = self.voters().into_iter().filter(|voter| *voter != contact.leader).collect();
        let Some(position) = followers.iter().position(|voter| *voter == self.me) else { return Ok(()) };
        // The order differs between groups, so that the leaderships spread.
        let rank = (position + self.id.0 as usize) % followers.len();
        let config = self.raft.config();
        let [heartbeat, min, max] =
            [config.heartbeat_interval, config.election_timeout_min, config.election_timeout_max]
                .map(Duration::from_millis);
        let (turn, expiry) = (heartbeat / caps::FAILOVER_TURNS_PER_HEARTBEAT, contact.at + max);
        // The first turn is late enough for a voter that heard from the leader a moment later. A node with a slow disk
        // lets the others go first.
        let mut due = expiry + turn / 4 + turn * rank as u32 + self.hold.own_latency().min(min / 2);
        while due.max(Instant::now()) < expiry + min {
            // The probe's timeout ends with the start of the turn, so a frozen leader costs no more than a dead one.
            sleep(due.saturating_duration_since(Instant::now() + turn)).await;
            if self.last_contact().await? != Some(contact) {
                break;
            }
            let probe = Call { group: GroupId::CONTROL, kind: Kind::Clock, body: Bytes::new() };
            let is_unreachable = matches!(
                transport.call(contact.leader, probe, turn).await,
                Err(CallError::Unreachable { .. } | CallError::WrongPeer { .. } | CallError::Lost { .. })
            );
            sleep(due.saturating_duration_since(Instant::now())).await;
            if is_unreachable
                && self.may_campaign.load(Ordering::Relaxed)
                && self.last_contact().await? == Some(contact)
            {
                self.raft.trigger().elect(true).await?;
            }
            due = due.max(Instant::now()) + turn * followers.len() as u32;
        }
        Ok(())
    }
}
