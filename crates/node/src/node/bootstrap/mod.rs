//! Bootstraps a new cluster from nodes that are in no cluster (`quorate cluster init`). [`form`](super::form) takes the
//! same steps without a request.
//!
//! ```text
//!  request ─► identify ─► reserve ─► activate this node ─► activate the others ─► genesis ─► shards initialize
//!             all nodes   a slot on                                               (once)
//!                         each node
//! ```
//!
//! Every step is idempotent, so repeating the request on any of the nodes completes an interrupted bootstrap. The
//! genesis command comes last, when every node knows that it is a member, so an initialized cluster always has all its
//! members.
//!
//! A *reserved* node has saved its node ID and cluster ID, but has not voted or written to a log, so its reservation
//! can be replaced. No node is *activated* (started as a member) until all nodes are reserved. So once any node is
//! active, a node without a reservation must have lost its data directory. It may have voted, and must never get its ID
//! back.
//!
//! Two operators may send requests to different nodes at once. A reservation for a lower cluster ID replaces one for a
//! higher ID, and the losing coordinator continues with the winning cluster. A coordinator activates only a cluster
//! that it saw reserved on all nodes, so at most one of the two is activated.

pub(super) mod steps;

use futures::future::join_all;
use quorate_core::PolicyVersion;
use quorate_proto::v1;
use quorate_proto::v1::control_reply::Reply;
use tokio::time::{Instant, sleep};
use tonic::Status;

use self::steps::{assign, data_lost, genesis, member_files, other_nodes, reserve_all, with_candidates};
use super::Node;
use super::candidate::{Candidate, identify};
use super::member::RunningMember;
use super::member_file::{MemberFile, same_nodes};
use super::spec::{ClusterSpec, ensure_matches_existing, parse_spec, with_settings};
use crate::caps;
use crate::control::ControlCommand;
use crate::identity::{ClusterId, Identity};
use crate::services::admin::change::{propose, unfinished, wait_for_shards};

/// Creates the cluster, or completes an interrupted bootstrap.
pub(super) async fn create_cluster(
    node: &Node,
    request: v1::ClusterInitRequest,
) -> Result<v1::ClusterInitResponse, Status> {
    let deadline = Instant::now() + caps::BOOTSTRAP_TIMEOUT;
    let requested = request.clone();
    // An existing cluster is compared with the request below.
    let is_new = node.member().is_none_or(|member| !member.state().is_initialized());
    let request = if is_new { with_settings(request, &node.forming.settings) } else { Ok(request) };
    let spec = request.and_then(parse_spec).map_err(|error| Status::invalid_argument(error.to_string()))?;
    let own = node.advertise();
    match node.member() {
        Some(member) => ensure_own_cluster(&own, &member, &spec)?,
        None if !spec.nodes.contains(&own) => {
            return Err(Status::invalid_argument(format!(
                "this node advertises {own}, which is not among the nodes listed; add that address, or send the \
                 request to a listed node"
            )));
        }
        None => {}
    }
    match node.member().filter(|member| member.state().is_initialized()) {
        None => initialize_cluster(node, &spec, deadline).await?,
        Some(member) => ensure_no_data_lost(node, &spec, member.identity().cluster).await?,
    }
    wait_until_initialized(node, deadline).await?;
    wait_for_shards(node, PolicyVersion(0), deadline).await.map_err(|lagging| {
        unfinished(format!(
            "the cluster is initialized, but these shards have no leader yet: {lagging}; check the \
            cluster's status, or repeat the request to wait for them"
        ))
    })?;
    let Some(member) = node.member() else { return Err(Status::unavailable(crate::services::JOINING)) };
    let state = member.state();
    ensure_matches_existing(&requested, &state).map_err(|error| Status::already_exists(error.to_string()))?;
    let number = |address: &String| {
        let current = state.members().map(|node| (node.id, &node.address));
        let mut known = current.chain(member.member_file().members_with_ids());
        known.find(|(_, known)| *known == address).map(|(node, _)| node.0)
    };
    Ok(v1::ClusterInitResponse {
        cluster_id: state.cluster_id.to_vec().into(),
        name: state.name.clone(),
        nodes: spec.nodes.iter().filter_map(number).collect(),
        shards: state.shards.len() as u32,
    })
}

/// Fails if a node of the existing cluster has lost its data, so that a repeated request reports it. Unreachable nodes
/// are ignored.
async fn ensure_no_data_lost(node: &Node, spec: &ClusterSpec, cluster: ClusterId) -> Result<(), Status> {
    for candidate in join_all(spec.nodes.iter().map(|address| identify(node, address))).await.into_iter().flatten() {
        if candidate.cluster.is_none() {
            return Err(data_lost(candidate.address, cluster));
        }
    }
    Ok(())
}

/// Activates every node as a member, then commits the genesis command.
async fn initialize_cluster(node: &Node, spec: &ClusterSpec, deadline: Instant) -> Result<(), Status> {
    let (candidates, member_files) = loop {
        match activate_all(node, spec).await? {
            Activation::Complete { candidates, member_files } => break (candidates, member_files),
            // A concurrent bootstrap is using the same nodes. Retry until one of the two wins.
            Activation::Displaced(problem) if Instant::now() >= deadline => return Err(Status::aborted(problem)),
            Activation::Displaced(_) => sleep(caps::ADMIN_RETRY_DELAY).await,
        }
    };
    let Some(MemberFile { identity: Identity { cluster, .. }, cluster_name: name, members, .. }) =
        member_files.into_iter().next()
    else {
        return Err(Status::internal("cannot create a cluster without nodes"));
    };
    let genesis = ControlCommand::Genesis(genesis(node, spec, cluster, name, &members, &candidates));
    loop {
        let problem = match propose(node, &genesis).await {
            Ok(Reply::Done(_)) => return Ok(()),
            Ok(Reply::Refused(refusal)) => return Err(Status::invalid_argument(refusal.message)),
            other => format!("{other:?}"),
        };
        if Instant::now() >= deadline {
            return Err(Status::unavailable(format!(
                "the nodes are members, but their control group is not working yet ({problem}); repeat the request"
            )));
        }
        sleep(caps::ADMIN_RETRY_DELAY).await;
    }
}

/// The outcome of one attempt to reserve and activate all nodes.
enum Activation {
    /// All nodes are active members.
    Complete { candidates: Vec<Candidate>, member_files: Vec<MemberFile> },
    /// A node rejected its assignment, usually because a concurrent bootstrap reserved it. Holds the error message.
    Displaced(String),
}

/// Reserves all nodes, then activates them.
async fn activate_all(node: &Node, spec: &ClusterSpec) -> Result<Activation, Status> {
    let mut candidates = Vec::new();
    for answer in join_all(spec.nodes.iter().map(|address| identify(node, address))).await {
        candidates.push(answer?);
    }
    let member_files = member_files(node, spec, &candidates)?;
    if !candidates.iter().any(|candidate| candidate.began)
        && let Err(problem) = reserve_all(node, &member_files, &candidates).await
    {
        return Ok(Activation::Displaced(problem.to_string()));
    }
    let activations = with_candidates(&member_files, &candidates).map(|(file, found)| assign(node, file, found, true));
    for activated in join_all(activations).await {
        activated.map_err(|problem| Status::unavailable(problem.to_string()))?;
    }
    Ok(Activation::Complete { candidates, member_files })
}

/// Checks that the request lists the nodes of this member's cluster: the current ones, or those that it started with.
fn ensure_own_cluster(own: &str, member: &RunningMember, spec: &ClusterSpec) -> Result<(), Status> {
    let initial = &member.member_file().members;
    let current: Vec<String> = member.state().members().map(|node| node.address.clone()).collect();
    if same_nodes(initial, &spec.nodes) || same_nodes(&current, &spec.nodes) {
        return Ok(());
    }
    Err(other_nodes(own, member.identity().cluster, true, if current.is_empty() { initial } else { &current }, spec))
}

/// Waits until this node has applied the genesis command.
async fn wait_until_initialized(node: &Node, deadline: Instant) -> Result<(), Status> {
    let Some(member) = node.member() else { return Err(Status::unavailable(crate::services::JOINING)) };
    let mut state = member.watch_state();
    let initialized = tokio::time::timeout_at(deadline, state.wait_for(|state| state.is_initialized()));
    match initialized.await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(_)) => Err(Status::unavailable("this node is stopping")),
        Err(_) => Err(Status::unavailable(crate::services::JOINING)),
    }
}
