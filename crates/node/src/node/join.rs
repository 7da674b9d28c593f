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

use std::sync::Arc;

use quorate_core::NodeId;
use quorate_proto::v1;
use tokio::time::sleep;

use super::Node;
use super::assignment::MembershipError;
use super::failure::Failure;
use super::member_file::MemberFile;
use crate::caps;
use crate::identity::{ClusterId, Identity};
use crate::transport::JoinError;

/// The failure of one attempt to join.
#[derive(Debug, thiserror::Error)]
pub(super) enum AttemptError {
    /// The member refused, or did not respond.
    #[error(transparent)]
    Member(#[from] JoinError),
    /// This node could not save its ID or start as a member. No other member would help.
    #[error(transparent)]
    Local(#[from] MembershipError),
}

/// Retries joining through `members` until the node is a member, by this or any other means, or is rejected.
pub(super) async fn join(node: Arc<Node>, members: Vec<String>) {
    while node.member().is_none() {
        for address in &members {
            let problem = match try_join(&node, address).await {
                Ok(()) => return,
                Err(AttemptError::Local(problem)) => return node.fail(problem.to_string()),
                Err(AttemptError::Member(JoinError::Removed(problem))) => return node.fail(Failure::Removed(problem)),
                Err(AttemptError::Member(JoinError::NotNow(problem))) => problem,
                Err(AttemptError::Member(JoinError::Refused(problem))) => return node.fail(problem),
            };
            if node.readiness.wait(&format!("cannot join the cluster yet: {problem}")) {
                tracing::warn!(problem, "cannot join the cluster yet; retrying");
            }
        }
        sleep(caps::JOIN_RETRY_DELAY).await;
    }
}

/// Makes one attempt to join through the member at `address`, resuming from the saved member file if there is one.
pub(super) async fn try_join(node: &Node, address: &str) -> Result<(), AttemptError> {
    let member_file = match node.member_file() {
        Some(member_file) => member_file,
        None => {
            let assignment = node.env.newcomers.join(address, join_request(node)).await?;
            let member_file =
                from_wire(assignment).map_err(|problem| JoinError::NotNow(format!("{address}: {problem}")))?;
            node.reserve(member_file.clone()).await?;
            member_file
        }
    };
    confirm_identity(node, address, member_file.identity).await?;
    Ok(node.begin(&member_file).await?)
}

/// Sends the second `Join` call, which confirms the assigned identity. The call is idempotent, so members also use it
/// to check that they have not been removed.
pub(super) async fn confirm_identity(node: &Node, address: &str, assignment: Identity) -> Result<(), JoinError> {
    let Identity { cluster, node: id } = assignment;
    let request =
        v1::JoinRequest { node_id: id.0, cluster_id: cluster.0.to_be_bytes().to_vec().into(), ..join_request(node) };
    node.env.newcomers.join(address, request).await.map(drop)
}

/// Returns a `Join` request with this node's address and zone.
fn join_request(node: &Node) -> v1::JoinRequest {
    v1::JoinRequest {
        address: node.settings.advertise.clone(),
        zone: node.settings.zone.clone(),
        replace: node.forming.settings.rejoin,
        process: node.process,
        ..v1::JoinRequest::default()
    }
}

fn from_wire(assignment: v1::JoinResponse) -> Result<MemberFile, &'static str> {
    let cluster = ClusterId::from_bytes(&assignment.cluster_id)
        .ok_or("the cluster ID in the join response is not 16 bytes long")?;
    if assignment.node_id == 0 || assignment.nodes.is_empty() {
        return Err("the join response has no node ID or no nodes");
    }
    let (ids, members) = assignment.nodes.into_iter().map(|node| (NodeId(node.id), node.address)).unzip();
    Ok(MemberFile {
        identity: Identity { cluster, node: NodeId(assignment.node_id) },
        cluster_name: assignment.cluster_name,
        members,
        ids,
        began: false,
    })
}
