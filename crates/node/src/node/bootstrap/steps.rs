//! The steps of a bootstrap: choosing each node's identity, reserving and activating the nodes, and building the
//! genesis command. The [parent module](super) states their order and their invariants.

use quorate_core::{NodeId, Ring};
use quorate_proto::v1;
use tonic::Status;

use crate::control::{Genesis, NodeInfo, ShardInfo};
use crate::identity::{ClusterId, Identity};
use crate::node::Node;
use crate::node::assignment::{MembershipError, assign_to_wire};
use crate::node::candidate::Candidate;
use crate::node::member_file::{MemberFile, same_nodes};
use crate::node::spec::ClusterSpec;

/// A node rejected its assignment, or did not respond.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(in crate::node) struct NotAssigned(String);

/// Reserves every node, then activates this one.
pub(in crate::node) async fn reserve_all(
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
pub(super) fn with_candidates<'a>(
    member_files: &'a [MemberFile],
    candidates: &'a [Candidate],
) -> impl Iterator<Item = (&'a MemberFile, &'a Candidate)> {
    let addressed = member_files.iter().zip(&member_files[0].members);
    addressed.filter_map(|(file, address)| Some((file, candidates.iter().find(|found| found.address == *address)?)))
}

/// Reserves `candidate`, which may be this node, or activates it if `begin` is set.
pub(in crate::node) async fn assign(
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
pub(in crate::node) fn member_files(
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
pub(super) fn data_lost(address: String, cluster: ClusterId) -> Status {
    Status::failed_precondition(MembershipError::DataLost { address, cluster }.to_string())
}

/// Orders the members with the coordinating node first, which makes it a voter of the control group in a cluster of any
/// size.
fn coordinator_first(own: &str, nodes: &[String]) -> Vec<String> {
    let others = nodes.iter().filter(|node| *node != own);
    std::iter::once(own.to_owned()).chain(others.cloned()).collect()
}

/// Returns the error for a listed node whose cluster has different `members` than the request. The cluster may have
/// served even if this node has not `began`, because a joining node is reserved too. So no remedy may destroy data.
pub(super) fn other_nodes(
    address: &str,
    cluster: ClusterId,
    began: bool,
    members: &[String],
    spec: &ClusterSpec,
) -> Status {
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
pub(in crate::node) fn genesis(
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
