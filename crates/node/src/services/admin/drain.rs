//! Drains a node, unless a group would serve worse without it.
//!
//! ```text
//!  the node that gets the command: take the turn ─► judge ─► the drained node: announce ─► judge again ─► stop
//! ```
//!
//! The first judgment changes nothing if it refuses. The second has the drained node's own view. It follows the
//! announcement, so of two drains that cannot take turns, such as across a partition, at least one sees the other.

use std::time::Duration;

use quorate_core::{GroupId, NodeId};
use quorate_proto::v1::{self, peer_request::Kind};
use tokio::time::{Instant, sleep_until};
use tonic::Status;

use super::change::unknown_outcome;
use super::cluster::Cluster;
use super::evidence::{self, Evidence};
use super::members::{group_name, harmful};
use super::turn;
use crate::caps;
use crate::control::ControlState;
use crate::control::majority::{Harm, Majority};
use crate::control::outlook::ensure_accepted_steps_can_spare;
use crate::transport::CallError;

/// Asks a node to transfer its leaderships and shut down. If it is this node, that starts when the result is dropped.
pub(super) async fn drain<'a>(
    cluster: &'a dyn Cluster,
    state: &ControlState,
    request: &v1::NodeDrainRequest,
    timeout: Duration,
) -> Result<Option<StoppingGuard<'a>>, Status> {
    let node = NodeId(request.node);
    if !state.nodes.contains_key(&node) {
        return Err(Status::not_found(format!("the cluster has no {node}; list the nodes to see their IDs")));
    }
    let is_own = Some(node) == cluster.me();
    // The caller needs its time to find the node itself.
    if !cluster.is_responsive(node) && cluster.status().broken_links.contains(&node.0) {
        return Err(out_of_reach(node));
    }
    if request.force {
        return send(cluster, node, true).await;
    }
    let arrived = Instant::now();
    let (_turn, evidence) = turn::take(cluster, timeout).await?;
    if !evidence.status.nodes.iter().any(|one| one.id == node.0 && one.reachable) {
        return Err(out_of_reach(node));
    }
    let is_final = match ensure_can_spare(&evidence, node) {
        // The drained node may see more than this one.
        Err(refusal) if refusal.harm == Harm::NoEvidence && !is_own => false,
        Err(refusal) => return Err(refusal.into()),
        // Such a node cannot judge, and needs no announcement, because no other drain counts on it.
        Ok(()) => !is_own && reaches_nobody(&evidence.status, node),
    };
    // A leader that has only just lost its links cannot tell that from the death of all others.
    if is_own && state.nodes.len() > 1 && reaches_nobody(&evidence.status, node) {
        sleep_until(arrived + caps::EVIDENCE_ELECTION_TIME.min(timeout / 2)).await;
    }
    send(cluster, node, is_final).await
}

/// Has `node` stop. It judges that once more, unless the decision `is_final`.
async fn send(cluster: &dyn Cluster, node: NodeId, is_final: bool) -> Result<Option<StoppingGuard<'_>>, Status> {
    if Some(node) == cluster.me() {
        return Ok(Some(stop(cluster, is_final).await?));
    }
    let response = cluster.call(node, Kind::Drain, vec![u8::from(is_final)].into(), 4 * caps::STATUS_TIMEOUT).await;
    response.map(|_| None).map_err(|error| match error {
        CallError::Remote { problem, .. } => Status::failed_precondition(problem),
        CallError::Lost { .. } => unknown_outcome(&error.to_string()),
        CallError::Unreachable { .. } | CallError::WrongPeer { .. } => Status::unavailable(error.to_string()),
    })
}

/// Returns the error that makes the caller ask its next endpoint.
fn out_of_reach(node: NodeId) -> Status {
    Status::unavailable(format!(
        "this node cannot reach {node}, so nothing was changed; if {node} is running, add its address to the endpoints"
    ))
}

/// Returns whether this node has for some seconds reached no majority of the control group's voters.
pub(super) fn is_cut_off(cluster: &dyn Cluster, state: &ControlState) -> bool {
    let (voters, broken_links) = (state.control_voters(), cluster.status().broken_links);
    let reached = voters.iter().filter(|voter| !broken_links.contains(&voter.0));
    !cluster.is_up_to_date() && reached.count() * 2 <= voters.len()
}

/// Returns whether `node` reports that its link to every node that has answered is broken.
fn reaches_nobody(status: &v1::ClusterStatusResponse, node: NodeId) -> bool {
    let Some(own) = status.nodes.iter().find(|own| own.id == node.0) else { return false };
    let mut others = status.nodes.iter().filter(|other| other.reachable && other.id != node.0);
    others.all(|other| own.broken_links.contains(&other.id))
}

/// A drain was rejected because `group` needs `node`.
#[derive(Debug, thiserror::Error)]
#[error("without {node}, {} {harm}, or force the drain with `--force`{note}", group_name(*.group))]
pub(crate) struct QuorumLoss {
    node: NodeId,
    group: GroupId,
    harm: Harm,
    note: String,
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

fn ensure_can_spare(Evidence { state, status, .. }: &Evidence, node: NodeId) -> Result<(), QuorumLoss> {
    for group in Majority::on(status, node) {
        if let Err(harm) = group.ensure_can_spare(node) {
            let absent = if harm == Harm::NoEvidence { Vec::new() } else { group.absent_besides(node) };
            return Err(QuorumLoss { node, group: group.id(), harm, note: absent_note(&absent) });
        }
        if quorate_core::planted!(DrainTestsFirstGroup) {
            break;
        }
    }
    ensure_accepted_steps_can_spare(state, status, node).map_err(|(group, harm)| {
        let note = " (this counts a move or removal that is in progress)".to_owned();
        QuorumLoss { node, group, harm, note }
    })
}

/// Shuts this node down when the result is dropped, unless `force` is unset and a group would serve worse without it.
///
/// # Errors
///
/// Fails with the group that needs this node.
pub(crate) async fn stop(cluster: &dyn Cluster, force: bool) -> Result<StoppingGuard<'_>, QuorumLoss> {
    let mut guard = StoppingGuard::announce(cluster);
    if !force && let Some(node) = cluster.me() {
        ensure_can_spare(&evidence::collect(cluster).await, node)?;
    }
    guard.confirmed = true;
    Ok(guard)
}

/// Announces in this node's status that it is stopping. Dropping the guard stops the node if `confirmed` is set, and
/// otherwise withdraws the announcement, which also covers a request that is canceled midway.
pub(crate) struct StoppingGuard<'a> {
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
        if quorate_core::planted!(RefusedDrainStaysAnnounced) && !self.confirmed {
            return;
        }
        if self.confirmed {
            self.cluster.drain();
        } else {
            self.cluster.say_it_stops(false);
        }
    }
}
