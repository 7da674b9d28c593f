//! Leadership transfers, heartbeats and Raft membership changes for the groups on this node.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use futures::future::join_all;
use quorate_core::{GroupId, NodeId, ShardId};
use tokio::time::Instant;

use super::RunningMember;
use super::error::MemberError;
use crate::caps;
use crate::control::MembershipState;
use crate::raft::IdleHeartbeats;

impl RunningMember {
    /// Prepares for shutdown: reports that the node is stopping, so that it receives no more leaderships, and transfers
    /// those that it has. Repeats the transfer in case another node handed it a leadership just before seeing the
    /// report.
    pub(in crate::node) async fn prepare_to_stop(&self) {
        self.set_stopping(true);
        // An escrow that opened from now on might find no quorum to close it, if the other nodes are stopping too.
        self.replicas().values().for_each(|replica| replica.group().handover().announce_stop());
        let deadline = Instant::now() + caps::LEADER_TRANSFER_TIMEOUT;
        loop {
            self.transfer_leaderships().await;
            tokio::time::sleep(caps::TRANSFER_RECHECK_DELAY).await;
            let shards = self.replicas();
            let mut led =
                shards.values().map(|replica| replica.group().leadership()).chain([self.control.leadership()]);
            // Give up at the deadline: the other nodes may have stopped already.
            if !led.any(|leadership| leadership.borrow().is_self) || Instant::now() >= deadline {
                return;
            }
        }
    }

    /// Transfers the leadership of every group that this node leads, so that no group has to wait for an election.
    pub(in crate::node) async fn transfer_leaderships(&self) {
        let replicas = self.replicas();
        let shards = join_all(replicas.values().map(|replica| replica.group().transfer_leadership()));
        futures::join!(shards, self.control.transfer_leadership());
    }

    /// Sends fewer heartbeats for idle shards while this node leads many, until it stops.
    pub(in crate::node) async fn pace_heartbeats(member: Weak<RunningMember>) -> Option<()> {
        let mut replicas = member.upgrade()?.replicas.subscribe();
        replicas.wait_for(|replicas| replicas.len() > caps::FULL_HEARTBEAT_SHARDS).await.ok()?;
        let mut heartbeats = IdleHeartbeats::new(&member.upgrade()?.raft)?;
        loop {
            heartbeats.next_turn().await;
            let replicas = member.upgrade().filter(|member| member.control.is_running())?.replicas();
            let leads = replicas.values().filter(|replica| replica.group().leads()).count();
            for replica in replicas.values() {
                heartbeats.visit(replica.group(), leads > caps::FULL_HEARTBEAT_SHARDS).await;
            }
        }
    }

    /// Allows this node to lead only the groups for which `leads` returns true, and gives up the others.
    pub(in crate::node) async fn lead_only(&self, leads: impl Fn(GroupId) -> bool) {
        let replicas = self.replicas();
        let shards =
            join_all(replicas.iter().map(|(shard, replica)| replica.group().set_electable(leads((*shard).into()))));
        futures::join!(shards, self.control.set_electable(leads(GroupId::CONTROL)));
    }

    /// Advances the membership of a shard that this node leads toward `replicas`. Returns whether the change is
    /// complete.
    ///
    /// # Errors
    ///
    /// Fails if the shard has no replica here, the control state names different replicas, or the Raft change fails.
    pub(in crate::node) async fn change_membership(
        &self,
        shard: ShardId,
        replicas: &[NodeId],
    ) -> Result<bool, MemberError> {
        let Some(replica) = self.replicas().get(&shard).cloned() else {
            return Err(MemberError::NoReplica(shard));
        };
        // The request may have been delayed, and superseded by a newer placement.
        let state = Arc::clone(&self.state.borrow());
        if state.shards.iter().find(|known| known.id == shard).is_none_or(|known| known.replicas != replicas) {
            return Err(MemberError::PlacementSuperseded(shard));
        }
        // A leader that removes itself steps down without a transfer if none of the new voters can take over yet.
        let is_leaving = !replicas.contains(&self.identity().node);
        let _handover = if is_leaving { Some(replica.group().handover().begin().await) } else { None };
        replica
            .group()
            .change_membership(&replicas.iter().copied().collect(), &BTreeSet::new())
            .await
            .map_err(MemberError::Raft)
    }

    /// Transfers the leadership of a group that this node leads to `target`.
    ///
    /// # Errors
    ///
    /// Fails if the group has no replica here, or `target` is not the leader afterward.
    pub(in crate::node) async fn transfer_leadership_to(
        &self,
        group: GroupId,
        target: NodeId,
    ) -> Result<(), MemberError> {
        let leadership = match group.shard() {
            None => {
                self.control.transfer_leadership_to(target).await;
                self.control.leadership()
            }
            Some(shard) => {
                let replica = self.replicas().get(&shard).cloned().ok_or(MemberError::NoReplica(shard))?;
                replica.group().transfer_leadership_to(target).await;
                replica.group().leadership()
            }
        };
        let leader = leadership.borrow().leader;
        match leader {
            Some(leader) if leader == target => Ok(()),
            Some(leader) => Err(MemberError::TransferFailed { group, leader, target }),
            None => Err(MemberError::NoLeader(group)),
        }
    }

    /// While this node leads the control group, keeps the group's voters and learners in line with the cluster's nodes.
    pub(super) async fn reconcile_voters(self: Arc<Self>) {
        let (mut state, mut leadership) = (self.state.clone(), self.control.leadership());
        loop {
            let now = Arc::clone(&state.borrow_and_update());
            let leads = leadership.borrow_and_update().is_self;
            let mut settled = true;
            if leads && !now.is_initialized() {
                self.control.add_learners(self.member_file.members_with_ids().map(|(node, _)| node)).await;
            } else if leads {
                // Keep a removed node as a learner for a moment, so that it learns of its removal.
                tokio::time::sleep(caps::REMOVAL_GRACE).await;
                // Choose the voters from the newest state, so that a node removed during the delay is never made a
                // voter.
                let newest = Arc::clone(&self.state.borrow());
                let voters = newest.next_voters(&self.control.voters(), |node| self.control.is_ready_to_vote(node));
                let known = now.nodes.values().chain(newest.nodes.values());
                let here = known.filter(|node| node.standing != MembershipState::Joining).map(|node| node.id);
                let learners = here.filter(|node| !voters.contains(node)).collect();
                settled = self.control.change_membership(&voters, &learners).await.unwrap_or_else(|problem| {
                    tracing::debug!(
                        node = self.identity().node.0,
                        problem,
                        "the control group's membership change is not complete"
                    );
                    false
                });
                settled &= voters == newest.control_voters();
            }
            tokio::select! {
                changed = state.changed() => if changed.is_err() { return },
                changed = leadership.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(caps::REBALANCE_ACTIVE_INTERVAL), if !settled => {}
            }
        }
    }
}
