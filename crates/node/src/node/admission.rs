//! The members' side of the [`join`](super::join) protocol: admits a new node to the cluster.

use bytes::Bytes;
use quorate_core::NodeId;
use quorate_proto::v1;
use quorate_proto::v1::control_reply::Reply;
use quorate_proto::v1::peer_request::Kind;
use tokio::time::{Instant, timeout};
use tonic::{Code, Status};

use super::Node;
use super::candidate::{Candidate, identify};
use super::member::{RunningMember, ensure_not_removed};
use super::replacement::{holder_of, replace};
use crate::auth::Access;
use crate::caps;
use crate::control::{ControlCommand, MembershipState};
use crate::services::JOINING;
use crate::services::admin::change::commit_command;
use crate::settings::{is_advertisable, is_zone};

/// Handles a `Join` call: assigns a node ID if the request has none, and otherwise completes the join.
pub(super) async fn admit(node: &Node, request: v1::JoinRequest, access: &Access) -> Result<v1::JoinResponse, Status> {
    let Some(member) = node.member().filter(|member| member.state().is_initialized()) else {
        return Err(Status::unavailable(JOINING));
    };
    let cluster = member.identity().cluster.0.to_be_bytes();
    if !request.cluster_id.is_empty() && request.cluster_id[..] != cluster {
        return Err(Status::already_exists(format!(
            "the node at {} belongs to another cluster; check its `join` setting. To move the machine to this cluster, \
             first remove its node from the other with `quorate node remove`, then start it with a new data directory",
            request.address
        )));
    }
    if request.node_id != 0 {
        let (id, state) = (NodeId(request.node_id), member.state());
        ensure_not_removed(id, &state).map_err(|removed| Status::not_found(removed.to_string()))?;
        if state.nodes.get(&id).is_some_and(|node| node.standing != MembershipState::Joining) {
            // An existing member is asking because it has received no calls for a while. Call it back so that it learns
            // whether it is reachable; the response is irrelevant.
            let _ = member.call(id, Kind::Clock, Bytes::new(), caps::STATUS_TIMEOUT).await;
        }
    }
    if !is_advertisable(&request.address) {
        return Err(Status::invalid_argument("the joining node's address is not a valid host and port"));
    }
    if !is_zone(&request.zone) {
        return Err(Status::invalid_argument("the joining node's zone name is invalid"));
    }
    if member.state().nodes.get(&NodeId(request.node_id)).is_none_or(|node| node.standing == MembershipState::Joining) {
        let former =
            holder_of(&request.address, &node.identify().nodes).filter(|_| request.replace && request.node_id == 0);
        let joiner = ensure_reachable(node, &request.address).await?;
        if request.node_id == 0 && joiner.began && joiner.cluster == Some(member.identity().cluster) {
            return Err(Status::already_exists(format!(
                "{} is the address of a running member of this cluster: set `advertise` on the joining node to its own \
                 address",
                request.address
            )));
        }
        // Two processes with one address would both get the ID of its unfinished join.
        if ![0, joiner.process].contains(&request.process) {
            return Err(Status::unavailable(format!(
                "another process responds at {}: check `advertise`, and that the name resolves to this node",
                request.address
            )));
        }
        ensure_version_supported(node, &member, &request, joiner.commands_version).await?;
        if let Some(former) = former {
            if quorate_core::planted!(RejoinKeepsId) {
                let state = member.state();
                return Ok(v1::JoinResponse {
                    cluster_id: cluster.to_vec().into(),
                    cluster_name: state.name.clone(),
                    node_id: former.0,
                    nodes: state.nodes.values().map(|node| node.to_wire()).collect(),
                });
            }
            replace(node, former, &request, &joiner, access).await?;
        }
    }
    let command = match request.node_id {
        0 => ControlCommand::AddNode { address: request.address.clone(), zone: request.zone },
        id => ControlCommand::NodeArrived(NodeId(id)),
    };
    let deadline = Instant::now() + caps::FORWARD_TIMEOUT;
    let reply = commit_command(node, &command, true, deadline).await.map_err(|status| match status.code() {
        // This member may not have known of the node to replace yet.
        Code::Aborted if request.replace && request.node_id == 0 => Status::unavailable(status.message()),
        Code::Aborted => Status::already_exists(status.message()),
        _ => status,
    })?;
    let id = match reply {
        Reply::Node(id) => id,
        _ => request.node_id,
    };
    let state = member.state();
    let own = (!state.nodes.contains_key(&NodeId(id))).then(|| v1::Node {
        id,
        address: request.address,
        ..v1::Node::default()
    });
    Ok(v1::JoinResponse {
        cluster_id: cluster.to_vec().into(),
        cluster_name: state.name.clone(),
        node_id: id,
        nodes: state.nodes.values().map(|node| node.to_wire()).chain(own).collect(),
    })
}

/// Checks that a joining node is reachable at its advertised address. Otherwise the cluster would add a node that it
/// cannot reach, and keep waiting for it.
async fn ensure_reachable(node: &Node, address: &String) -> Result<Candidate, Status> {
    identify(node, address).await.map_err(|status| match status.code() {
        Code::Unavailable => Status::unavailable(format!(
            "the cluster cannot reach the node that wants to join ({}): set its `advertise` to an address that the \
             members can reach",
            status.message()
        )),
        _ => status,
    })
}

/// Checks that a joining node, which supports versions up to `supported`, supports the cluster version.
///
/// Both calls of a join are checked, because the version may rise between them. The second check is conclusive: it sees
/// every raise that precedes the node's `AddNode`, and a later raise checks the node itself.
async fn ensure_version_supported(
    node: &Node,
    member: &RunningMember,
    request: &v1::JoinRequest,
    supported: u32,
) -> Result<(), Status> {
    // The cluster version cannot exceed what this member supports.
    if supported >= node.env().commands_version {
        return Ok(());
    }
    let mut states = member.watch_state();
    let has_added_node = states.wait_for(|state| state.last_node.0 >= request.node_id);
    let Ok(Ok(version)) =
        timeout(caps::FORWARD_TIMEOUT, has_added_node).await.map(|state| state.map(|state| state.cluster_version))
    else {
        return Err(Status::unavailable(
            "cannot check the joining node's version: this node is behind the control group; retry shortly, or ask \
             another node",
        ));
    };
    if supported >= version {
        return Ok(());
    }
    // With this code, the joining node prints the message and exits.
    Err(Status::invalid_argument(format!(
        "the joining node at {} supports cluster versions up to {supported}, but the cluster is at version {version}; \
         install the quorated that the other nodes run, and start it again",
        request.address
    )))
}
