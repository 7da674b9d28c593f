//! Bootstraps a group, and changes its voters and learners.

use std::collections::{BTreeMap, BTreeSet};

use openraft::async_runtime::WatchReceiver;
use openraft::storage::RaftStateMachine;
use openraft::{ChangeMembers, EmptyNode};
use quorate_core::NodeId;

use super::Group;
use crate::caps;
use crate::fitness::Verdict;
use crate::raft::snapshots::SnapshotHandle;
use crate::raft::types::TypeConfig;

impl<M> Group<M>
where
    M: RaftStateMachine<TypeConfig, SnapshotData = SnapshotHandle>,
{
    /// Bootstraps the group with its first voters, unless it already has members or log entries. Every caller must pass
    /// the same voters.
    ///
    /// # Errors
    ///
    /// Fails if the group has stopped.
    pub(crate) async fn initialize(&self, voters: &[NodeId]) -> Result<(), String> {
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
    pub(crate) async fn add_learners(&self, nodes: impl Iterator<Item = NodeId>) {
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
    pub(crate) async fn change_membership(
        &self,
        voters: &BTreeSet<NodeId>,
        learners: &BTreeSet<NodeId>,
    ) -> Result<bool, String> {
        if !self.leads() {
            return Err("this node does not lead the group".to_owned());
        }
        let (configs, known, committed) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            let membership = metrics.membership_config.membership();
            let known: BTreeSet<NodeId> = membership.nodes().map(|(node, _)| *node).collect();
            let committed = metrics.membership_config == metrics.committed_membership_config;
            (membership.get_joint_config().clone(), known, committed)
        };
        let votes = |node: &NodeId| configs.iter().any(|config| config.contains(node));
        let has_target_voters = configs.len() == 1 && configs[0] == *voters;
        let all: BTreeSet<NodeId> = voters.union(learners).copied().collect();
        if has_target_voters && known == all {
            // Until the membership is committed, a quorum may still need the departing voters.
            return Ok(committed);
        }
        // A leader that is being removed transfers leadership to a remaining voter, if one has caught up.
        let mut voters = voters.clone();
        if !voters.contains(&self.me)
            && let mut successors = self.successors().into_iter()
            && let Some(best) = successors.find(|one| voters.contains(&one.node) && self.is_caught_up(one.node))
        {
            if best.verdict > Verdict::Worse || voters.iter().all(votes) {
                self.transfer_leadership_to(best.node).await;
                return Ok(false);
            }
            // The remaining voters would lead badly, so this node stays until the new ones can take over.
            voters.insert(self.me);
        }
        for node in all.difference(&known) {
            with_change_timeout(self.raft.add_learner(*node, EmptyNode::new(), false))
                .await
                .map_err(|error| error.to_string())?;
        }
        if !all.is_subset(&known) {
            return Ok(false);
        }
        if let Some(lagging) =
            voters.iter().find(|node| **node != self.me && !votes(node) && !self.is_caught_up(**node))
        {
            return Err(format!("{lagging} has not caught up with the leader yet"));
        }
        let change = if has_target_voters {
            ChangeMembers::RemoveNodes(known.difference(&all).copied().collect())
        } else {
            ChangeMembers::ReplaceAllVoters(voters.clone())
        };
        if !voters.contains(&self.me) {
            // The remaining voters need not wait for this node's lease to expire (a sole voter becomes leader
            // immediately), so revoke the lease first.
            self.lease.revoke(self.leadership.borrow().term);
        }
        tracing::info!(node = self.me.0, group = self.id.0, ?change, "changing the group's membership");
        // A voter that becomes a learner must miss no entry meanwhile. A leader that was retained would not step down.
        let retain = voters.contains(&self.me) && learners.iter().any(votes);
        with_change_timeout(self.raft.change_membership(change, retain)).await.map_err(|error| error.to_string())?;
        Ok(false)
    }

    /// Returns the group's voters. During a membership change, returns the new voters.
    pub(crate) fn voters(&self) -> BTreeSet<NodeId> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.membership().get_joint_config().last().cloned().unwrap_or_default()
    }

    /// Returns true if `node` has responded to this leader recently and has nearly caught up, so that it could vote
    /// immediately.
    pub(crate) fn is_ready_to_vote(&self, node: NodeId) -> bool {
        let term = self.leadership.borrow().term;
        node == self.me || (self.lease.is_responsive(term, node) && self.is_caught_up(node))
    }

    /// Returns true if `node` has replicated nearly all of this leader's log. A node that has acknowledged nothing
    /// never qualifies, however short the log, because it may not even be running.
    fn is_caught_up(&self, node: NodeId) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let matched = metrics.replication.as_ref().and_then(|matched| matched.get(&node).copied().flatten());
        matched.is_some_and(|id| id.index() + caps::CAUGHT_UP_LAG_ENTRIES >= metrics.last_log_index.unwrap_or(0))
    }
}

/// The failure of one step of a membership change.
#[derive(Debug, thiserror::Error)]
enum ChangeError<E> {
    #[error(transparent)]
    Raft(E),
    #[error("the membership change was not committed within {:?}", caps::MEMBERSHIP_CHANGE_TIMEOUT)]
    Timeout,
}

/// Awaits a membership change, with a timeout: a leader that is deposed during the change never learns that it was
/// committed.
async fn with_change_timeout<T, E>(change: impl Future<Output = Result<T, E>>) -> Result<T, ChangeError<E>> {
    match tokio::time::timeout(caps::MEMBERSHIP_CHANGE_TIMEOUT, change).await {
        Ok(result) => result.map_err(ChangeError::Raft),
        Err(_) => Err(ChangeError::Timeout),
    }
}
