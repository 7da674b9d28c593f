//! Asks a node who it is, by its address. Bootstrapping and joining a cluster both begin with this.

use quorate_proto::v1;
use tonic::Status;

use super::Node;
use crate::identity::ClusterId;
use crate::settings::is_zone;

/// A prospective member's response to `Identify`.
#[derive(Clone, Debug)]
pub(super) struct Candidate {
    pub(super) address: String,
    pub(super) zone: String,
    pub(super) cluster: Option<ClusterId>,
    /// The members' addresses at the time of the node's assignment.
    pub(super) members: Vec<String>,
    pub(super) cluster_name: String,
    /// Whether the node has been activated as a member.
    pub(super) began: bool,
    /// The newest cluster version that the node supports.
    pub(super) commands_version: u32,
    /// The cluster whose members call this node as one of their own, although it has no member file.
    pub(super) missed_by: Option<ClusterId>,
    /// The random ID of the process that responded.
    pub(super) process: u64,
    /// The cluster that the node is set to form.
    pub(super) forming: Option<v1::Forming>,
    /// Whether the node got its ID by joining.
    pub(super) joined: bool,
    /// The cluster's current nodes. Empty if the node has no control state.
    pub(super) nodes: Vec<v1::Node>,
}

impl Candidate {
    /// Returns the node's cluster, unless it is only reserved for one that may never be bootstrapped.
    pub(super) fn held_cluster(&self) -> Option<ClusterId> {
        self.cluster.filter(|_| self.began || self.joined)
    }

    /// Returns the addresses of the members of the node's cluster, as far as it knows them, including its own.
    pub(super) fn known_members(&self) -> Vec<String> {
        let assigned = self.members.iter().filter(|_| self.nodes.is_empty());
        self.nodes.iter().map(|node| &node.address).chain(assigned).chain([&self.address]).cloned().collect()
    }
}

/// Asks the node at `address` for its identity, and validates the response.
pub(super) async fn identify(node: &Node, address: &String) -> Result<Candidate, Status> {
    let answer = if *address == node.advertise() {
        node.identify()
    } else {
        node.env().newcomers.identify(address).await.map_err(Status::unavailable)?
    };
    if answer.address != *address {
        return Err(Status::invalid_argument(format!(
            "the node at {address} advertises {}; use that address, or set its `advertise` to {address}",
            answer.address
        )));
    }
    if !is_zone(&answer.zone) {
        return Err(Status::invalid_argument(format!("the node at {address} reports an invalid zone name")));
    }
    Ok(Candidate {
        address: address.clone(),
        zone: answer.zone,
        cluster: ClusterId::from_bytes(&answer.cluster_id),
        missed_by: ClusterId::from_bytes(&answer.missed_by),
        members: answer.members,
        cluster_name: answer.cluster_name,
        began: answer.began,
        // A node that reports no version supports version 1.
        commands_version: answer.commands_version.max(1),
        process: answer.process,
        forming: answer.forming,
        joined: answer.joined,
        nodes: answer.nodes,
    })
}
