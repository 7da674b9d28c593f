//! Drains a node, unless a group would serve worse without it.
//!
//! ```text
//!  the node that gets the command: judge ─► the drained node: announce ─► judge again ─► stop
//! ```
//!
//! The first judgment changes nothing if it refuses, and also covers a drained node of an earlier release. The second
//! follows the announcement, so of two concurrent drains at least one sees the other.

use bytes::Bytes;
use futures::future::{join, join_all};
use quorate_core::{GroupId, NodeId};
use quorate_proto::v1::{self, peer_request::Kind};
use tonic::Status;

use super::change::unknown_outcome;
use super::cluster::Cluster;
use super::members::{group_name, harmful};
use super::status::query_status;
use crate::caps;
use crate::control::ControlState;
use crate::control::majority::{Harm, Majority};
use crate::transport::CallError;

/// The body of a status request that asks for [`Cluster::probe_disk`]. An older node takes it for another harmless question.
pub(crate) const PROBE_DISK: Bytes = Bytes::from_static(&[2]);

/// Asks a node to transfer its leaderships and shut down.
pub(super) async fn drain(
    cluster: &dyn Cluster,
    state: &ControlState,
    request: &v1::NodeDrainRequest,
) -> Result<(), Status> {
    let (node, mut is_final) = (NodeId(request.node), request.force);
    if !state.nodes.contains_key(&node) {
        return Err(Status::not_found(format!("the cluster has no {node}; list the nodes to see their IDs")));
    }
    let is_own = Some(node) == cluster.me();
    if !request.force {
        let status = evidence(cluster).await;
        match ensure_can_spare(&status, node) {
            // The drained node may see more than this one.
            Err(refusal) if refusal.harm == Harm::NoEvidence && !is_own => {}
            Err(refusal) => return Err(refusal.into()),
            // Such a node cannot judge, and needs no announcement, because no other drain counts on it.
            Ok(()) => is_final = !is_own && reaches_nobody(&status, node),
        }
    }
    if is_own {
        return Ok(stop(cluster, is_final).await?);
    }
    let response = cluster.call(node, Kind::Drain, vec![u8::from(is_final)].into(), 4 * caps::STATUS_TIMEOUT).await;
    response.map(drop).map_err(|error| match error {
        CallError::Remote { problem, .. } => Status::failed_precondition(problem),
        CallError::Lost { .. } => unknown_outcome(&error.to_string()),
        CallError::Unreachable { .. } | CallError::WrongPeer { .. } => Status::unavailable(error.to_string()),
    })
}

/// Returns the cluster's status, after the nodes that respond have measured their disks.
async fn evidence(cluster: &dyn Cluster) -> v1::ClusterStatusResponse {
    let nodes = Vec::from_iter(cluster.state().iter().flat_map(|state| state.nodes.keys().copied()));
    let peers = nodes.into_iter().filter(|node| Some(*node) != cluster.me() && cluster.is_responsive(*node));
    let timeout = caps::DISK_PROBE_TIMEOUT + caps::STATUS_TIMEOUT / 4;
    join(cluster.probe_disk(), join_all(peers.map(|node| cluster.call(node, Kind::Status, PROBE_DISK, timeout)))).await;
    query_status(cluster).await
}

/// Returns whether `node` reports that its link to every node that has answered is broken.
fn reaches_nobody(status: &v1::ClusterStatusResponse, node: NodeId) -> bool {
    let Some(own) = status.nodes.iter().find(|own| own.id == node.0) else { return false };
    let mut others = status.nodes.iter().filter(|other| other.reachable && other.id != node.0);
    others.all(|other| own.broken_links.contains(&other.id))
}

/// A drain was rejected because `group` needs `node`.
#[derive(Debug, thiserror::Error)]
#[error("without {node}, {} {harm}, or force the drain with `--force`{}", group_name(*.group), absent_note(.absent))]
pub(crate) struct QuorumLoss {
    node: NodeId,
    group: GroupId,
    harm: Harm,
    absent: Vec<NodeId>,
}

impl From<QuorumLoss> for Status {
    fn from(refusal: QuorumLoss) -> Status {
        harmful(refusal.harm, refusal.to_string())
    }
}

fn absent_note(absent: &[NodeId]) -> String {
    let names = Vec::from_iter(absent.iter().map(NodeId::to_string));
    if names.is_empty() { String::new() } else { format!(" (down, lagging or stopping: {})", names.join(", ")) }
}

fn ensure_can_spare(status: &v1::ClusterStatusResponse, node: NodeId) -> Result<(), QuorumLoss> {
    for group in Majority::on(status, node) {
        if let Err(harm) = group.ensure_can_spare(node) {
            let absent = if harm == Harm::NoEvidence { Vec::new() } else { group.absent_besides(node) };
            return Err(QuorumLoss { node, group: group.id(), harm, absent });
        }
        if quorate_core::planted!(DrainTestsFirstGroup) {
            break;
        }
    }
    Ok(())
}

/// Shuts this node down, unless `force` is unset and a group would serve worse without it.
///
/// # Errors
///
/// Fails with the group that needs this node.
pub(crate) async fn stop(cluster: &dyn Cluster, force: bool) -> Result<(), QuorumLoss> {
    let mut guard = StoppingGuard::announce(cluster);
    if quorate_core::planted!(RefusedDrainStaysAnnounced) {
        guard.confirmed = true;
    }
    if !force && let Some(node) = cluster.me() {
        ensure_can_spare(&evidence(cluster).await, node)?;
    }
    guard.confirmed = true;
    cluster.drain();
    Ok(())
}

/// Announces in this node's status that it is stopping. Dropping the guard withdraws the announcement unless
/// `confirmed` is set, which also covers a request that is canceled midway.
struct StoppingGuard<'a> {
    cluster: &'a dyn Cluster,
    confirmed: bool,
}

impl<'a> StoppingGuard<'a> {
    fn announce(cluster: &'a dyn Cluster) -> Self {
        cluster.say_it_stops(true);
        StoppingGuard { cluster, confirmed: false }
    }
}

impl Drop for StoppingGuard<'_> {
    fn drop(&mut self) {
        if !self.confirmed {
            self.cluster.say_it_stops(false);
        }
    }
}
