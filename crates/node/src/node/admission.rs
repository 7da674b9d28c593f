//! The members' side of the [`join`](super::join) protocol: admits a new node to the cluster.

use bytes::Bytes;
use quorate_core::NodeId;
use quorate_proto::v1;
use quorate_proto::v1::control_reply::Reply;
use quorate_proto::v1::peer_request::Kind;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::Node;
use super::bootstrap::identify;
use super::member::ensure_not_removed;
use crate::caps;
use crate::control::{ControlCommand, Standing};
use crate::identity::ClusterId;
use crate::services::JOINING;
use crate::services::admin::change::commit_command;
use crate::settings::{is_advertisable, is_zone};

/// Handles a `Join` call: assigns a node ID if the request has none, and otherwise completes the join.
pub(super) async fn admit(node: &Node, request: v1::JoinRequest) -> Result<v1::JoinResponse, Status> {
    let Some(member) = node.member().filter(|member| member.state().is_initialized()) else {
        return Err(Status::unavailable(JOINING));
    };
    let cluster = member.identity().cluster.0.to_be_bytes();
    if !request.cluster_id.is_empty() && request.cluster_id[..] != cluster {
        return Err(Status::already_exists(format!(
            "the node at {} belongs to another cluster; empty its data directory to let it join this one",
            request.address
        )));
    }
    if request.node_id != 0 {
        let (id, state) = (NodeId(request.node_id), member.state());
        ensure_not_removed(id, &state).map_err(|removed| Status::not_found(removed.to_string()))?;
        if state.nodes.get(&id).is_some_and(|node| node.standing != Standing::Joining) {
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
    if request.node_id == 0 {
        ensure_reachable(node, &request.address, member.identity().cluster).await?;
    }
    let command = match request.node_id {
        0 => ControlCommand::AddNode { address: request.address.clone(), zone: request.zone },
        id => ControlCommand::NodeArrived(NodeId(id)),
    };
    let deadline = Instant::now() + caps::FORWARD_TIMEOUT;
    let reply = commit_command(node, &command, true, deadline).await.map_err(|status| match status.code() {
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
async fn ensure_reachable(node: &Node, address: &String, cluster: ClusterId) -> Result<(), Status> {
    let found = identify(node, address).await.map_err(|status| match status.code() {
        Code::Unavailable => Status::unavailable(format!(
            "the cluster cannot reach the node that wants to join ({}): set its `advertise` to an address that the \
             members can reach",
            status.message()
        )),
        _ => status,
    })?;
    if found.began && found.cluster == Some(cluster) {
        return Err(Status::already_exists(format!(
            "{address} is the address of a running member of this cluster: set `advertise` on the joining node to \
             its own address"
        )));
    }
    Ok(())
}
