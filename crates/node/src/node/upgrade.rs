//! Raises the cluster version: the check by the control group's leader, and the raise that a node asks for by itself.
//!
//! Invariant: the leader has checked every node whose `AddNode` precedes the raise in the log. A node whose `AddNode`
//! follows it is checked by [`admission`](super::admission) before it becomes a member.
//!
//! The check comes before the proposal, not in the state machine, because even a rejected raise would be a log entry
//! that an older build cannot read.

use std::sync::{Arc, Weak};

use futures::future::join_all;
use quorate_core::{GroupId, NodeId};
use quorate_proto::v1;
use quorate_proto::v1::control_reply::Reply;

use super::Node;
use super::member::RunningMember;
use crate::caps;
use crate::control::{ControlAnswer, ControlCommand, ControlRefusal, SERVING_VERSION};
use crate::raft::ProposeError;
use crate::services::admin::members::transfer_leadership;
use crate::services::admin::{change, cluster_status};

/// The code of the warning that a node serves nothing, because the cluster version is too low.
pub(super) const UPGRADE_PENDING: &str = "upgrade_pending";

/// Proposes `command` to the control group. No node is added while a raise is being checked.
pub(super) async fn propose(
    node: &Node,
    member: &RunningMember,
    command: &ControlCommand,
) -> Result<ControlAnswer, ProposeError> {
    match *command {
        ControlCommand::RaiseVersion(version) => {
            let _guard = node.upgrade_lock.lock().await;
            raise(node, member, version).await
        }
        ControlCommand::AddNode { .. } => {
            let _guard = node.upgrade_lock.lock().await;
            member.propose(command).await
        }
        _ => member.propose(command).await,
    }
}

/// Raises the cluster version if every node supports `version`.
async fn raise(node: &Node, member: &RunningMember, version: u32) -> Result<ControlAnswer, ProposeError> {
    let leadership = member.control_leadership();
    // This entry changes nothing, and every node can read it. Once it is applied, so is every earlier `AddNode`,
    // including one whose caller has gone away.
    member.propose(&ControlCommand::RaiseVersion(member.state().cluster_version)).await?;
    let state = member.state();
    if state.cluster_version >= version {
        return Ok(ControlAnswer::Done);
    }
    if let Err(error) = state.ensure_nodes_support(version, &cluster_status(node).await.nodes) {
        return Ok(ControlAnswer::Refused(ControlRefusal::Conflict(error.to_string())));
    }
    // Another leader may have added a node during the check.
    let now = member.control_leadership();
    if now.term != leadership.term {
        return Err(ProposeError::NotLeader { leader: now.leader });
    }
    let answer = member.propose(&ControlCommand::RaiseVersion(version)).await?;
    tracing::info!(from = state.cluster_version, to = version, "raised the cluster version");
    Ok(answer)
}

/// Asks for [`SERVING_VERSION`] until the cluster has it. Meanwhile, this node leaves the shards to nodes that serve them.
pub(super) async fn reach_serving_version(node: Weak<Node>) -> Option<()> {
    let mut states = node.upgrade()?.member()?.watch_state();
    states.wait_for(|state| state.is_initialized()).await.ok()?;
    while !states.borrow().is_served() {
        let node = node.upgrade()?;
        let member = node.member()?;
        let status = cluster_status(&*node).await;
        if let Err(obstacle) = ask_for_raise(&node, &member, &status).await {
            if member.set_upgrade_obstacle(&obstacle) {
                tracing::warn!(obstacle, "this node serves nothing until the cluster is at version {SERVING_VERSION}");
            }
            leave_shards(&member, &status).await;
        }
        drop((node, member));
        let raised = states.wait_for(|state| state.is_served());
        if let Ok(outcome) = tokio::time::timeout(caps::REBALANCE_ACTIVE_INTERVAL, raised).await {
            outcome.ok()?;
        }
    }
    Some(())
}

/// Makes one attempt to raise the cluster to [`SERVING_VERSION`]. The error tells an operator what it waits for.
async fn ask_for_raise(node: &Node, member: &RunningMember, status: &v1::ClusterStatusResponse) -> Result<(), String> {
    // This node may only lag behind the raise.
    if status.nodes.iter().any(|other| other.cluster_version >= SERVING_VERSION) {
        return Ok(());
    }
    member.state().ensure_nodes_support(SERVING_VERSION, &status.nodes).map_err(|error| error.to_string())?;
    match change::propose(node, &ControlCommand::RaiseVersion(SERVING_VERSION)).await {
        Ok(Reply::Refused(refusal)) => take_control_leadership(node, member, refusal.message).await,
        Ok(_) => Ok(()),
        Err(error) => Err(format!("the raise needs a majority of the control group ({error})")),
    }
}

/// Takes the control group's leadership, because a leader of release 0.7.0 refuses the raise while any node is unreachable.
/// If that fails, the error is the leader's `refusal`, with any further remedy.
async fn take_control_leadership(node: &Node, member: &RunningMember, refusal: String) -> Result<(), String> {
    let (me, voters) = (member.identity().node, member.state().control_voters());
    if !voters.contains(&me) {
        let voters = Vec::from_iter(voters.iter().map(NodeId::to_string)).join(", ");
        return Err(format!(
            "{refusal}; or upgrade a running voter of the control group next ({voters}), which needs only a majority"
        ));
    }
    match member.control_leadership().leader {
        Some(leader) if leader != me && transfer_leadership(node, GroupId::CONTROL, leader, me).await.is_ok() => Ok(()),
        _ => Err(refusal),
    }
}

/// Transfers each shard that this node leads to a replica whose node can serve it at the present version.
async fn leave_shards(member: &Arc<RunningMember>, status: &v1::ClusterStatusResponse) {
    let serves = |node: &NodeId| {
        let status = status.nodes.iter().find(|other| other.id == node.0 && other.reachable);
        status.is_some_and(|other| !other.stops && other.warning_details.iter().all(|it| it.code != UPGRADE_PENDING))
    };
    let state = member.state();
    let transfers = state.shards_of(member.identity().node).filter_map(|shard| {
        Some(member.transfer_leadership_to(shard.id.into(), shard.replicas.iter().copied().find(serves)?))
    });
    // A transfer does nothing unless this node leads, and the next attempt repeats one that has failed.
    join_all(transfers).await;
}
