//! Removes the member whose address a node with an empty data directory now has, so that the node can join under a new
//! ID. This is the members' side of the `rejoin` setting.
//!
//! The removal is the ordinary one, so the old ID's replicas move by joint consensus and no mistake here can lose a
//! committed entry. The checks prevent the removal of a running member, or of one that a group needs for its majority.

use quorate_core::{GroupId, NodeId};
use quorate_proto::v1;
use quorate_proto::v1::node::Standing;
use tokio::time::Instant;
use tonic::Status;

use super::Node;
use super::candidate::Candidate;
use crate::auth::{Access, Action};
use crate::caps;
use crate::control::ControlCommand;
use crate::control::majority::Majority;
use crate::services::Cluster as _;
use crate::services::admin::audit::commit_audited;
use crate::services::admin::cluster_status;
use crate::services::admin::members::group_name;

/// The reason why a member is not replaced now.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum Obstacle {
    #[error("{0} is not replaced, because the process at its address is not the empty node that asks for that")]
    OtherProcess(NodeId),
    #[error("{0} is not replaced, because it is still running; stop it, or give this node its own `advertise`")]
    Running(NodeId),
    #[error(
        "{node} is not replaced yet, because {} has no working majority without it; start the other nodes. If a \
         majority has lost its data, restore the cluster from a backup or with `quorated salvage`",
        group_name(*.group)
    )]
    NoMajority { node: NodeId, group: GroupId },
}

/// Returns the one of `nodes` that keeps a new node from joining at `address`.
pub(super) fn holder_of(address: &str, nodes: &[v1::Node]) -> Option<NodeId> {
    let holder = nodes.iter().find(|node| node.address == address && node.standing() == Standing::Member);
    holder.map(|node| NodeId(node.id))
}

/// Starts the removal of `former` on behalf of the node that sent `request`. `found` is the process at its address,
/// which the caller must have identified after it saw `former` as a member: an empty directory then proves a loss.
pub(super) async fn replace(
    node: &Node,
    former: NodeId,
    request: &v1::JoinRequest,
    found: &Candidate,
    access: &Access,
) -> Result<(), Status> {
    let refuse = |obstacle: Obstacle| Status::failed_precondition(obstacle.to_string());
    if found.process != request.process || found.cluster.is_some() {
        return Err(refuse(Obstacle::OtherProcess(former)));
    }
    ensure_replaceable(former, &cluster_status(node).await).map_err(refuse)?;
    let detail = format!("{} has an empty data directory", request.address);
    let entry = access.entry(Action::NodeReplace, former.to_string(), detail, node.now());
    let command = ControlCommand::RemoveNode { node: former, heir: None, undo: false };
    let removed = commit_audited(node, command, &entry, true, Instant::now() + caps::FORWARD_TIMEOUT).await;
    // A refusal means that this member's state was outdated. Its code would make the joining node give up.
    removed.map(drop).map_err(|status| Status::unavailable(status.message()))
}

fn ensure_replaceable(node: NodeId, status: &v1::ClusterStatusResponse) -> Result<(), Obstacle> {
    // An established link outlives a change of the name's IP address.
    if status.nodes.iter().any(|other| other.id == node.0 && other.reachable) {
        return Err(Obstacle::Running(node));
    }
    let works =
        |group: Majority<'_>| group.survives_without(node) && group.leader().is_some_and(|leader| leader != node);
    match Majority::on(status, node).find(|group| !works(*group)) {
        Some(group) => Err(Obstacle::NoMajority { node, group: group.id() }),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the status of five nodes, with a shard on the first three.
    fn status(down: &[u64], shard_leader: u64) -> v1::ClusterStatusResponse {
        let problem = |node| if down.contains(&node) { "node is unreachable".to_owned() } else { String::new() };
        let replica = |node| v1::ReplicaStatus { node, voter: true, problem: problem(node), ..Default::default() };
        let group = |id, leader, nodes| v1::ShardStatus {
            id,
            leader,
            replicas: (1..=nodes).map(replica).collect(),
            ..Default::default()
        };
        let node = |id| v1::NodeStatus { id, reachable: !down.contains(&id), ..Default::default() };
        v1::ClusterStatusResponse {
            nodes: (1..=5).map(node).collect(),
            control: Some(group(0, 1, 5)),
            shards: vec![group(1, shard_leader, 3)],
            ..Default::default()
        }
    }

    #[test]
    fn only_a_silent_member_whose_groups_all_work_is_replaceable() {
        let (node, group) = (NodeId(3), GroupId(1));
        assert_eq!(ensure_replaceable(node, &status(&[3], 1)), Ok(()));
        assert_eq!(ensure_replaceable(node, &status(&[3, 5], 1)), Ok(()));
        assert_eq!(ensure_replaceable(node, &status(&[], 1)), Err(Obstacle::Running(node)));
        for stalled in [status(&[2, 3], 1), status(&[3], 0), status(&[3], 3)] {
            assert_eq!(ensure_replaceable(node, &stalled), Err(Obstacle::NoMajority { node, group }));
        }
        assert_eq!(ensure_replaceable(NodeId(5), &status(&[5], 0)), Ok(()), "n5 has no replica of the stalled shard");
    }
}
