//! Joins an existing cluster. [`admission`](super::admission) is the members' side of the protocol.
//!
//! ```text
//!   joining node                            any member ─► control group
//!   Join (no ID) ─────────────────────────► checks that the node is reachable at its address
//!                                           AddNode: assigns an unused node ID
//!   saves the ID in its member file
//!   Join (with ID) ───────────────────────► NodeArrived: the node may receive replicas
//!   starts as a member
//! ```
//!
//! An interrupted join resumes where it stopped. Before `NodeArrived`, the same address gets the same ID again; after
//! it, the ID is on the node's disk.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures::future::{FutureExt, join_all};
use quorate_core::{GroupId, NodeId};
use quorate_proto::v1;
use quorate_proto::v1::control_reply::Reply;
use quorate_proto::v1::peer_request::Kind;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

use super::found::identify;
use super::member::{Member, belongs};
use super::record::Record;
use super::{Failure, Node};
use crate::caps;
use crate::control::{ControlCommand, Standing};
use crate::identity::{ClusterId, Identity};
use crate::services::JOINING;
use crate::services::admin::change::agree;
use crate::services::admin::cluster_status;
use crate::services::admin::members::without;
use crate::settings::{is_advertisable, is_zone};
use crate::transport::JoinError;

/// Retries joining through `members` until the node is a member, by this or any other means, or is rejected.
pub(super) async fn join(node: Arc<Node>, members: Vec<String>) {
    let mut told = String::new();
    while node.member().is_none() {
        for address in &members {
            match ask(&node, address).await {
                Ok(()) => return,
                Err(JoinError::Refused(problem)) => return node.fail(problem),
                Err(JoinError::Removed(problem)) => return node.fail(Failure::Removed(problem)),
                Err(JoinError::NotNow(problem)) if problem != told => {
                    tracing::warn!(problem, "cannot join the cluster yet; retrying");
                    told = problem;
                }
                Err(JoinError::NotNow(_)) => {}
            }
        }
        sleep(caps::JOIN_RETRY_DELAY).await;
    }
}

/// Runs whenever no member has called this node for a while, and asks the others whether it is still a member.
///
/// If the node was removed, it fails. If the others cannot call it, it gives up the leadership of every group that has
/// a quorum without it, until they can again.
pub(super) async fn keep_place(node: Weak<Node>, spoken_to: Arc<Notify>) {
    // The groups that this node currently declines to lead.
    let mut left = BTreeSet::new();
    loop {
        let is_heard = tokio::time::timeout(caps::PEER_SILENCE_TIMEOUT, spoken_to.notified()).await.is_ok();
        if is_heard && left.is_empty() {
            continue;
        }
        let Some(node) = node.upgrade() else { return };
        let Some(member) = node.member() else { continue };
        if !is_heard && let Some(problem) = is_removed(&node, &member).await {
            return node.fail(Failure::Removed(problem));
        }
        let (me, is_called) = (member.identity().node, is_heard || spoken_to.notified().now_or_never().is_some());
        let leaves = if is_called { BTreeSet::new() } else { spared(&cluster_status(&*node).await, me) };
        if leaves == left {
            continue;
        }
        let told = who_leads(is_called, leaves.is_empty());
        if is_called {
            tracing::info!(node = me.0, "{told}");
        } else {
            tracing::warn!(node = me.0, "{told}");
        }
        member.lead_only(|group| !leaves.contains(&group)).await;
        left = leaves;
    }
}

/// Returns the log message for a change in the set of groups that this node declines to lead.
fn who_leads(is_called: bool, leaves_nothing: bool) -> &'static str {
    match (is_called, leaves_nothing) {
        (true, _) => "other members can reach this node again",
        (false, true) => {
            "the other members have no quorum without this node, so it leads again although they cannot reach it"
        }
        (false, false) => {
            "other members cannot reach this node although it can reach them, so it gives up its leaderships; check its firewall and that `advertise` points to it"
        }
    }
}

/// Asks all other members concurrently about this node's membership. Returns the error message if any of them says that
/// it was removed.
async fn is_removed(node: &Node, member: &Member) -> Option<String> {
    let (me, state) = (member.identity(), member.state());
    let others = state.nodes.values().map(|other| &other.address);
    // A node that was killed while joining has no control state yet, so it asks the members in its member file.
    let others = others.chain(member.record().members.iter().filter(|_| state.nodes.is_empty()));
    let others = others.filter(|address| **address != node.settings.advertise);
    let answers = join_all(others.map(|other| take_up(node, other, me))).await;
    answers.into_iter().find_map(|answer| match answer {
        Err(JoinError::Removed(problem)) => Some(problem),
        _ => None,
    })
}

/// Returns the groups with a replica on `node` that have a quorum without it.
fn spared(status: &v1::ClusterStatusResponse, node: NodeId) -> BTreeSet<GroupId> {
    without(status, node).filter(|(_, goes_on)| *goes_on).map(|(group, _)| group).collect()
}

/// Periodically checks whether another process answers at this node's address with this node's identity, which means
/// that the data directory was copied.
///
/// The process that the address does not lead to fails. Otherwise the cluster would attribute the acknowledgments of
/// both processes to one node.
pub(super) async fn keep_alone(node: Weak<Node>) {
    loop {
        let Some(this) = node.upgrade() else { return };
        let (newcomers, address) = (Arc::clone(&this.parts.newcomers), this.advertise());
        let (me, process) = (this.record().map(|record| record.identity), this.process);
        drop(this);
        let answered = newcomers.identify(&address).await.ok();
        let is_other = |other: &v1::IdentifyResponse| {
            let cluster = ClusterId::from_bytes(&other.cluster_id);
            other.process != process
                && other.began
                && me.is_some_and(|me| (cluster, other.node_id) == (Some(me.cluster), me.node.0))
        };
        if answered.as_ref().is_some_and(is_other)
            && let Some(this) = node.upgrade()
        {
            return this.fail(format!(
                "another process runs as this node at {address}: one of the two uses a copy of the other's data directory. Running both can lose acknowledged writes: keep the one that has been running all along, and start the other with `join` on an empty directory"
            ));
        }
        sleep(caps::DUPLICATE_CHECK_INTERVAL).await;
    }
}

async fn ask(node: &Node, address: &str) -> Result<(), JoinError> {
    let record = match node.record() {
        Some(record) => record,
        None => {
            let place = node.parts.newcomers.join(address, here(node)).await?;
            let record = from_wire(place).map_err(|problem| JoinError::NotNow(format!("{address}: {problem}")))?;
            node.hold(record.clone()).await.map_err(JoinError::Refused)?;
            record
        }
    };
    take_up(node, address, record.identity).await?;
    node.begin(&record).await.map_err(JoinError::Refused)
}

/// Sends the second `Join` call, which confirms the assigned identity. The call is idempotent, so members also use it
/// to check that they have not been removed.
async fn take_up(node: &Node, address: &str, place: Identity) -> Result<(), JoinError> {
    let Identity { cluster, node: id } = place;
    let arrives = v1::JoinRequest { node_id: id.0, cluster_id: cluster.0.to_be_bytes().to_vec().into(), ..here(node) };
    node.parts.newcomers.join(address, arrives).await.map(drop)
}

fn here(node: &Node) -> v1::JoinRequest {
    v1::JoinRequest {
        address: node.settings.advertise.clone(),
        zone: node.settings.zone.clone(),
        ..v1::JoinRequest::default()
    }
}

fn from_wire(place: v1::JoinResponse) -> Result<Record, &'static str> {
    let cluster =
        ClusterId::from_bytes(&place.cluster_id).ok_or("the cluster ID in the join response is not 16 bytes long")?;
    if place.node_id == 0 || place.nodes.is_empty() {
        return Err("the join response has no node ID or no nodes");
    }
    let (ids, members) = place.nodes.into_iter().map(|node| (NodeId(node.id), node.address)).unzip();
    Ok(Record {
        identity: Identity { cluster, node: NodeId(place.node_id) },
        cluster_name: place.cluster_name,
        members,
        ids,
        began: false,
    })
}

/// Checks that a joining node is reachable at its advertised address. Otherwise the cluster would add a node that it
/// cannot reach, and keep waiting for it.
async fn is_there(node: &Node, address: &String, cluster: ClusterId) -> Result<(), Status> {
    let found = identify(node, address).await.map_err(|status| match status.code() {
        Code::Unavailable => Status::unavailable(format!(
            "the cluster cannot reach the node that wants to join ({}): set its `advertise` to an address that the members can reach",
            status.message()
        )),
        _ => status,
    })?;
    if found.began && found.cluster == Some(cluster) {
        return Err(Status::already_exists(format!(
            "{address} is the address of a running member of this cluster: set the joining node's `advertise` to its own address"
        )));
    }
    Ok(())
}

/// Handles a `Join` call: assigns a node ID if the request has none, and otherwise completes the join.
pub(super) async fn admit(node: &Node, request: v1::JoinRequest) -> Result<v1::JoinResponse, Status> {
    let Some(member) = node.member().filter(|member| member.state().is_born()) else {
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
        belongs(id, &state).map_err(|removed| Status::not_found(removed.to_string()))?;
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
        is_there(node, &request.address, member.identity().cluster).await?;
    }
    let command = match request.node_id {
        0 => ControlCommand::AddNode { address: request.address.clone(), zone: request.zone },
        id => ControlCommand::NodeArrived(NodeId(id)),
    };
    let deadline = Instant::now() + caps::FORWARD_TIMEOUT;
    let reply = agree(node, &command, true, deadline).await.map_err(|status| match status.code() {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_message_distinguishes_reachable_again_from_needed_for_quorum() {
        assert!(who_leads(true, true).starts_with("other members can reach this node again"));
        assert!(who_leads(false, false).contains("it gives up its leaderships"));
        let alone = who_leads(false, true);
        assert!(alone.contains("it leads again") && alone.contains("they cannot reach it"), "{alone}");
    }
}
