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

use futures::future::join_all;
use quorate_core::{NodeId, PolicyVersion, Ring};
use quorate_proto::v1;
use quorate_proto::v1::control_reply::Reply;
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::Node;
use super::assignment::{MembershipError, assign_to_wire};
use super::candidate::{Candidate, identify};
use super::member::Member;
use super::member_file::{MemberFile, same_nodes};
use super::spec::{ClusterSpec, ensure_matches_existing, parse_spec};
use crate::caps;
use crate::control::{ControlCommand, Genesis, NodeInfo, ShardInfo};
use crate::identity::{ClusterId, Identity};
use crate::services::admin::change::{propose, unfinished, wait_for_shards};

/// Creates the cluster, or completes an interrupted bootstrap.
pub(super) async fn create_cluster(
    node: &Node,
    request: v1::ClusterInitRequest,
) -> Result<v1::ClusterInitResponse, Status> {
    let deadline = Instant::now() + caps::BOOTSTRAP_TIMEOUT;
    let requested = request.clone();
    let spec = parse_spec(request).map_err(|error| Status::invalid_argument(error.to_string()))?;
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

/// A node rejected its assignment, or did not respond.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct NotAssigned(String);

/// Reserves every node, then activates this one.
pub(super) async fn reserve_all(
    node: &Node,
    member_files: &[MemberFile],
    candidates: &[Candidate],
) -> Result<(), NotAssigned> {
    // Reserve sequentially, so that two concurrent coordinators meet at the same node and agree on the winner.
    for (member_file, candidate) in with_candidates(member_files, candidates) {
        assign(node, member_file, candidate, false).await?;
    }
    match with_candidates(member_files, candidates).find(|(_, candidate)| candidate.address == node.advertise()) {
        Some((own, _)) => node.begin(own).await.map_err(|error| NotAssigned(error.to_string())),
        None => Ok(()),
    }
}

/// Pairs each member file with the candidate that it is meant for.
fn with_candidates<'a>(
    member_files: &'a [MemberFile],
    candidates: &'a [Candidate],
) -> impl Iterator<Item = (&'a MemberFile, &'a Candidate)> {
    let addressed = member_files.iter().zip(&member_files[0].members);
    addressed.filter_map(|(file, address)| Some((file, candidates.iter().find(|found| found.address == *address)?)))
}

/// Reserves `candidate`, which may be this node, or activates it if `begin` is set.
pub(super) async fn assign(
    node: &Node,
    member_file: &MemberFile,
    candidate: &Candidate,
    begin: bool,
) -> Result<(), NotAssigned> {
    // An activation needs no such guard: only a node that still has its reservation accepts it.
    let process = if begin { 0 } else { candidate.process };
    let request = v1::AssignRequest { process, ..assign_to_wire(member_file, begin) };
    if candidate.address == node.advertise() {
        node.assign(request).await.map_err(|error| NotAssigned(error.to_string()))
    } else {
        node.env().newcomers.assign(&candidate.address, request).await.map_err(NotAssigned)
    }
}

/// Returns the member file for each node. The cluster is the one already active on some node, or else the reserved one
/// with the lowest ID, or else a new one.
pub(super) fn member_files(
    node: &Node,
    spec: &ClusterSpec,
    candidates: &[Candidate],
) -> Result<Vec<MemberFile>, Status> {
    if let Some((found, cluster)) = candidates.iter().find_map(|found| Some((found, found.missed_by?))) {
        return Err(data_lost(found.address.clone(), cluster));
    }
    let placed = candidates.iter().filter_map(|found| Some((found, found.cluster?)));
    let first = placed.clone().min_by_key(|(found, cluster)| (!found.began, *cluster));
    let (cluster, name, members) = match first {
        Some((found, cluster)) => (cluster, found.cluster_name.clone(), found.members.clone()),
        None => (generate_cluster_id(node), spec.name.clone(), coordinator_first(&node.advertise(), &spec.nodes)),
    };
    for (candidate, other) in placed {
        if !same_nodes(&candidate.members, &spec.nodes) {
            return Err(other_nodes(&candidate.address, other, candidate.began, &candidate.members, spec));
        }
        if other != cluster && candidate.began {
            return Err(Status::already_exists(format!(
                "{} belongs to cluster {other}, but another listed node belongs to cluster {cluster}; both may hold \
                 data, so check each with `quorate cluster status`. To move a machine, remove its node from one \
                 cluster with `quorate node remove`, then start it with `--join` for the other",
                candidate.address
            )));
        }
    }
    if first.is_some_and(|(found, _)| found.began)
        && let Some(blank) = candidates.iter().find(|candidate| candidate.cluster.is_none())
    {
        return Err(data_lost(blank.address.clone(), cluster));
    }
    let member_file = |(id, _)| MemberFile {
        identity: Identity { cluster, node: NodeId(id) },
        cluster_name: name.clone(),
        members: members.clone(),
        ids: Vec::new(),
        began: false,
    };
    Ok((1..).zip(&members).map(member_file).collect())
}

/// Returns the error for a node that `cluster` lists as a member, but whose data directory says nothing of it.
fn data_lost(address: String, cluster: ClusterId) -> Status {
    Status::failed_precondition(MembershipError::DataLost { address, cluster }.to_string())
}

/// Orders the members with the coordinating node first, which makes it a voter of the control group in a cluster of any
/// size.
fn coordinator_first(own: &str, nodes: &[String]) -> Vec<String> {
    let others = nodes.iter().filter(|node| *node != own);
    std::iter::once(own.to_owned()).chain(others.cloned()).collect()
}

/// Checks that the request lists the nodes of this member's cluster: the current ones, or those that it started with.
fn ensure_own_cluster(own: &str, member: &Member, spec: &ClusterSpec) -> Result<(), Status> {
    let initial = &member.member_file().members;
    let current: Vec<String> = member.state().members().map(|node| node.address.clone()).collect();
    if same_nodes(initial, &spec.nodes) || same_nodes(&current, &spec.nodes) {
        return Ok(());
    }
    Err(other_nodes(own, member.identity().cluster, true, if current.is_empty() { initial } else { &current }, spec))
}

/// Returns the error for a listed node whose cluster has different `members` than the request. The cluster may have
/// served even if this node has not `began`, because a joining node is reserved too. So no remedy may destroy data.
fn other_nodes(address: &str, cluster: ClusterId, began: bool, members: &[String], spec: &ClusterSpec) -> Status {
    let unknown: Vec<&str> = spec.nodes.iter().filter(|node| !members.contains(node)).map(String::as_str).collect();
    let remedy = match (began, unknown.is_empty()) {
        (true, false) => format!("to add {}, start quorated there with `--join {address}`", unknown.join(", ")),
        (true, true) => "to remove a node, use `quorate node remove`".to_owned(),
        (false, _) => format!(
            "{address} has not started as a member yet, so it can be part of a different cluster if you restart it \
             with a new data directory"
        ),
    };
    Status::already_exists(format!(
        "{address} already belongs to cluster {cluster}, whose nodes are {}; {remedy}. To finish an interrupted \
         `cluster init`, list the same nodes as before",
        members.join(", ")
    ))
}

fn generate_cluster_id(node: &Node) -> ClusterId {
    let mut id = [0; 16];
    node.env().random.fill(&mut id);
    ClusterId(u128::from_be_bytes(id))
}

/// Builds the genesis command: places the shards on the nodes and generates the secrets.
pub(super) fn genesis(
    node: &Node,
    spec: &ClusterSpec,
    cluster: ClusterId,
    name: String,
    members: &[String],
    candidates: &[Candidate],
) -> Genesis {
    let zone = |address: &String| {
        let candidate = candidates.iter().find(|candidate| candidate.address == *address);
        candidate.map(|candidate| candidate.zone.clone()).unwrap_or_default()
    };
    let nodes: Vec<NodeInfo> =
        (1..).map(NodeId).zip(members).map(|(id, address)| NodeInfo::new(id, address.clone(), zone(address))).collect();
    let ring = Ring::even(spec.shards);
    let shards =
        ring.arcs().iter().map(|&(arc, id)| ShardInfo::place(id, arc, &nodes, spec.replicas as usize)).collect();
    let (mut ring_secret, mut table_secret) = ([0; 16], [0; 16]);
    node.env().random.fill(&mut ring_secret);
    node.env().random.fill(&mut table_secret);
    let cluster_id = cluster.0.to_be_bytes();
    let version = candidates.iter().map(|candidate| candidate.commands_version).min().unwrap_or(1);
    Genesis { version, cluster_id, name, nodes, shards, ring_secret, table_secret, replicas: spec.target_replicas }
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
