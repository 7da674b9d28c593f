//! Operator commands that remove nodes, move replicas, and transfer leadership.

use std::collections::BTreeSet;
use std::time::Duration;

use prost::Message;
use quorate_core::{GroupId, NodeId, ShardId};
use quorate_proto::trailers;
use quorate_proto::v1::control_reply::Reply;
use quorate_proto::v1::{self, peer_request::Kind};
use tokio::time::Instant;
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

use super::audit::commit_audited;
use super::change::commit_command;
use super::cluster::Cluster;
use super::evidence::Evidence;
use super::status::query_status;
use super::turn;
use crate::caps;
use crate::control::command::node_from_wire;
use crate::control::majority::{Harm, Majority};
use crate::control::outlook::{ensure_removable, is_up};
use crate::control::placement::headroom::{TooSmall, ensure_move_fits, ensure_removal_fits};
use crate::control::{ControlCommand, ControlState};
use crate::transport::CallError;

/// Starts the removal of a node, or cancels it if `undo` is set.
pub(super) async fn remove(
    cluster: &dyn Cluster,
    request: v1::NodeRemoveRequest,
    entry: &v1::AuditEntry,
    timeout: Duration,
) -> Result<v1::NodeRemoveResponse, Status> {
    let mut response = v1::NodeRemoveResponse::default();
    let v1::NodeRemoveRequest { node, heir, undo } = request;
    let (node, deadline) = (NodeId(node), Instant::now() + timeout);
    let command = ControlCommand::RemoveNode { node, heir: node_from_wire(heir), undo };
    let turn = if undo { None } else { Some(turn::take(cluster, timeout).await?) };
    if let Some((_, Evidence { state, status, .. })) = &turn
        && let Some(info) = state.nodes.get(&node)
    {
        let mut leaving = ControlState::clone(state);
        leaving.apply(command.clone());
        if !info.is_leaving() {
            ensure_removable(&leaving, status, node).map_err(|(group, harm)| {
                harmful(harm, format!("cannot remove {node}: {} {harm}", group_name(group)))
            })?;
        }
        // This also says why a removal waits that has begun.
        match ensure_removal_fits(&leaving, status, node) {
            Err(lack) if is_up(status, node) => return Err(final_refusal(format!("cannot remove {node}: {lack}"))),
            // A shard that is short of memory is better than one that is short of a replica.
            Err(TooSmall(heir)) => response.short_of_memory = heir.0,
            Ok(()) => {}
        }
    }
    outcome(commit_audited(cluster, command, entry, true, deadline).await).map(|()| response)
}

/// Starts to move one replica of a shard to another node.
pub(super) async fn move_shard(
    cluster: &dyn Cluster,
    state: &ControlState,
    request: &v1::ShardMoveRequest,
    entry: &v1::AuditEntry,
    timeout: Duration,
) -> Result<(), Status> {
    let deadline = Instant::now() + timeout;
    let (shard, from, to) = (ShardId(request.shard), NodeId(request.from), NodeId(request.to));
    let (mut replicas, is_move_back) = moved_replicas(state, shard, from, to)?;
    let turn = if is_move_back { None } else { Some(turn::take(cluster, timeout).await?) };
    if let Some((_, Evidence { state, status, .. })) = &turn {
        // The command that had the turn may have moved this shard.
        (replicas, _) = moved_replicas(state, shard, from, to)?;
        let refusal = |why: String| format!("cannot move the replica of {shard}: {why}");
        // A move to an unreachable node would stay in progress until the node returns, and would block other moves.
        if let Some(problem) = unreachable(status, to) {
            return Err(Status::failed_precondition(refusal(format!(
                "{to} is unreachable ({problem}); start it first"
            ))));
        }
        if let Some(group) = Majority::of(status, shard.into()) {
            group
                .ensure_can_change_to(&replicas)
                .map_err(|harm| harmful(harm, refusal(format!("the shard {harm}"))))?;
        }
        if is_up(status, from) {
            ensure_move_fits(state, status, shard, to).map_err(|lack| final_refusal(refusal(lack.to_string())))?;
        }
    }
    outcome(commit_audited(cluster, ControlCommand::PlaceShard(shard, replicas), entry, true, deadline).await)
}

/// Returns the replicas of `shard` after a move, and whether that reverses a move in progress.
fn moved_replicas(
    state: &ControlState,
    shard: ShardId,
    from: NodeId,
    to: NodeId,
) -> Result<(Vec<NodeId>, bool), Status> {
    let info = state.shard(shard).ok_or_else(|| Status::not_found(format!("there is no shard {}", shard.0)))?;
    let is_move_back = info.leaving.contains(&to);
    if info.moving && !is_move_back {
        return Err(Status::failed_precondition(format!(
            "{shard} is already being moved; wait for that move to finish, or move the replica back"
        )));
    }
    let Some(at) = info.replicas.iter().position(|node| *node == from) else {
        return Err(Status::invalid_argument(format!("{from} holds no replica of {shard} to move")));
    };
    if info.replicas.contains(&to) {
        return Err(Status::invalid_argument(format!("the target, {to}, already holds a replica of {shard}")));
    }
    let mut replicas = info.replicas.clone();
    replicas[at] = to;
    Ok((replicas, is_move_back))
}

/// Returns why `node` is unreachable, or `None` if it is reachable or not part of the cluster.
fn unreachable(status: &v1::ClusterStatusResponse, node: NodeId) -> Option<String> {
    status.nodes.iter().find(|one| one.id == node.0 && !one.reachable).map(|one| one.problem.clone())
}

/// Handles a request to transfer a group's leadership to another voter.
pub(super) async fn transfer(cluster: &dyn Cluster, request: &v1::LeaderTransferRequest) -> Result<(), Status> {
    let (group, to) = (GroupId(request.shard), NodeId(request.to));
    let status = query_status(cluster).await;
    let Some(group_status) = status.control.iter().chain(&status.shards).find(|shard| shard.id == request.shard) else {
        return Err(Status::not_found(format!("there is no shard {}", request.shard)));
    };
    let voters = group_status.replicas.iter().filter(|replica| replica.voter).map(|replica| NodeId(replica.node));
    let voters: BTreeSet<NodeId> = voters.collect();
    if !voters.contains(&to) {
        let all = voters.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ");
        return Err(Status::invalid_argument(format!(
            "cannot transfer the leadership: {to} is not a voter of {group}; the voters are {all}"
        )));
    }
    let Some(leader) = node_from_wire(group_status.leader) else {
        return Err(Status::unavailable(
            "cannot transfer the leadership: the group has no leader; check the cluster's status",
        ));
    };
    if leader == to {
        return Ok(());
    }
    let done = transfer_leadership(cluster, group, leader, to).await;
    done.map_err(|problem| {
        Status::aborted(format!(
            "the leadership transfer to {to} is unconfirmed: {problem}; check the cluster's status, then retry"
        ))
    })
}

/// The failure of a request to a group's leader.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LeaderCallError {
    /// This node is the leader, and the [`Cluster`] method failed with this message.
    #[error("{0}")]
    Local(String),
    #[error(transparent)]
    Call(#[from] CallError),
    #[error(transparent)]
    Decode(#[from] prost::DecodeError),
}

/// Asks `leader`, which may be this node, to transfer the leadership of `group` to `to`.
pub(crate) async fn transfer_leadership(
    cluster: &dyn Cluster,
    group: GroupId,
    leader: NodeId,
    to: NodeId,
) -> Result<(), LeaderCallError> {
    if Some(leader) == cluster.me() {
        return cluster.hand_over_to(group, to).await.map_err(LeaderCallError::Local);
    }
    call_leader(cluster, leader, Kind::HandOver, group, &[to]).await.map(drop)
}

/// Asks `leader`, which may be this node, to change the shard's membership to `replicas`. Returns whether the change is
/// complete.
pub(crate) async fn change_membership(
    cluster: &dyn Cluster,
    shard: ShardId,
    leader: NodeId,
    replicas: &[NodeId],
) -> Result<bool, LeaderCallError> {
    if Some(leader) == cluster.me() {
        return cluster.go_over(shard, replicas).await.map_err(LeaderCallError::Local);
    }
    call_leader(cluster, leader, Kind::Replicas, shard.into(), replicas).await
}

async fn call_leader(
    cluster: &dyn Cluster,
    leader: NodeId,
    kind: Kind,
    group: GroupId,
    nodes: &[NodeId],
) -> Result<bool, LeaderCallError> {
    let body = v1::GroupReplicas { group: group.0, nodes: nodes.iter().map(|node| node.0).collect() }.encode_to_vec();
    let answer = cluster.call(leader, kind, body.into(), caps::MEMBERSHIP_CHANGE_TIMEOUT).await?;
    let reply = v1::ControlReply::decode(answer)?;
    Ok(matches!(reply.reply, Some(Reply::Done(true))))
}

pub(crate) fn group_name(group: GroupId) -> String {
    group.shard().map_or("the control group".to_owned(), |shard| format!("shard {}", shard.0))
}

/// Returns the refusal of a step that would do `harm`. The caller asks another node only if this one lacks the evidence.
pub(super) fn harmful(harm: Harm, message: String) -> Status {
    if harm == Harm::NoEvidence { Status::failed_precondition(message) } else { final_refusal(message) }
}

fn final_refusal(message: String) -> Status {
    let mut refusal = Status::failed_precondition(message);
    refusal.metadata_mut().insert(trailers::REASON, MetadataValue::from_static(trailers::HARMFUL));
    refusal
}

/// Commits an idempotent command. A conflict is reported as `FAILED_PRECONDITION`.
pub(super) async fn commit_idempotent(
    cluster: &dyn Cluster,
    command: &ControlCommand,
    deadline: Instant,
) -> Result<(), Status> {
    outcome(commit_command(cluster, command, true, deadline).await)
}

/// Converts the result of a change to nodes or shards. A conflict is reported as `FAILED_PRECONDITION`.
pub(super) fn outcome(committed: Result<Reply, Status>) -> Result<(), Status> {
    match committed {
        Ok(_) => Ok(()),
        Err(status) if status.code() == Code::Aborted => Err(Status::failed_precondition(status.message())),
        Err(status) => Err(status),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::state::tests::sample_state;
    use crate::services::admin::status::assemble;

    #[test]
    fn moving_shard_counts_only_its_actual_voters() {
        let mut state = sample_state();
        for command in [
            ControlCommand::AddNode { address: "node-4:7600".into(), zone: String::new() },
            ControlCommand::NodeArrived(NodeId(4)),
            ControlCommand::PlaceShard(ShardId(1), [1, 2, 4].map(NodeId).to_vec()),
        ] {
            state.apply(command);
        }
        // Returns the cluster's status if the nodes in `dead` are down and the leader of shard 1 reports the voter
        // `sets`. Node 4 is the target of the move.
        let status_with = |dead: &[u64], sets: &[&[u64]]| {
            let voters: Vec<_> = sets.iter().map(|set| v1::VoterSet { nodes: set.to_vec() }).collect();
            let replica = v1::ReplicaStatus { shard: 1, leader: 1, term: 3, ..Default::default() };
            let answer = |node: u64| match (dead.contains(&node), node) {
                (true, _) => Err("connection refused".to_owned()),
                (_, 1) => Ok(vec![v1::ReplicaStatus { voters: voters.clone(), ..replica.clone() }]),
                _ => Ok(vec![replica.clone()]),
            };
            let status = |replicas| v1::NodeStatus { replicas, ..Default::default() };
            assemble(&state, (1..=4).map(|node| (NodeId(node), answer(node).map(status))).collect())
        };
        let voters = |status: &v1::ClusterStatusResponse| {
            let replicas = status.shards[0].replicas.iter().filter(|replica| replica.voter);
            (status.shards[0].leader, replicas.map(|replica| replica.node).collect::<Vec<_>>())
        };
        let has_quorum_without = |status: &v1::ClusterStatusResponse, node| {
            Majority::of(status, GroupId(1)).unwrap().survives_without(NodeId(node))
        };
        let one_dead = status_with(&[4], &[&[1, 2, 3]]);
        assert_eq!(voters(&one_dead), (1, vec![1, 2, 3]));
        assert!(has_quorum_without(&one_dead, 2), "node 4 is not a voter yet, so nodes 1 and 3 are a quorum");
        let two_dead = status_with(&[3, 4], &[&[1, 2, 3]]);
        assert_eq!(voters(&two_dead), (1, vec![1, 2, 3]));
        assert!(!has_quorum_without(&two_dead, 2));
        // In a joint configuration, a quorum needs a majority of both sets.
        assert_eq!(voters(&status_with(&[3, 4], &[&[1, 2, 3], &[1, 2, 4]])).0, 1);
        assert_eq!(voters(&status_with(&[2, 4], &[&[1, 2, 3], &[1, 2, 4]])).0, 0);
    }
}
