//! Keeps a raise of the cluster version from racing with a join. This runs on the control group's leader.
//!
//! Invariant: the leader has checked every node whose `AddNode` precedes the raise in the log. A node whose `AddNode`
//! follows it is checked by [`admission`](super::admission) before it becomes a member.
//!
//! The check comes before the proposal, not in the state machine, because even a rejected raise would be a log entry
//! that an older build cannot read.

use super::Node;
use super::member::RunningMember;
use crate::control::{ControlAnswer, ControlCommand, ControlRefusal, MAX_AUTOMATIC_VERSION};
use crate::raft::ProposeError;
use crate::services::admin::cluster_status;

/// Proposes `command` to the control group. No node is added while a raise is being checked.
pub(super) async fn propose(
    node: &Node,
    member: &RunningMember,
    command: &ControlCommand,
) -> Result<ControlAnswer, ProposeError> {
    match *command {
        ControlCommand::RaiseVersion(version) if version > MAX_AUTOMATIC_VERSION => {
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
    // This entry changes nothing, and older builds can read it. Once it is applied, so is every earlier `AddNode`,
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
