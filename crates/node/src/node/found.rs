//! Bootstraps a new cluster from nodes that are in no cluster (`quorate cluster init`).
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
use quorate_client::address::is_same;
use quorate_core::{NodeId, PolicyVersion, Ring};
use quorate_proto::v1;
use quorate_proto::v1::control_reply::Reply;
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::Node;
use crate::caps;
use crate::control::{ControlCommand, ControlState, Genesis, NodeInfo, ShardInfo};
use crate::identity::{ClusterId, Identity};
use crate::services::admin::change::{propose, unfinished, until_none_lags};
use crate::settings::{is_advertisable, is_zone};

use super::record::{Record, same_nodes};

/// A validated bootstrap request.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Plan {
    nodes: Vec<String>,
    name: String,
    shards: u32,
    replicas: u32,
    /// The target number of replicas per shard. `replicas`, the initial number, is lower if there are too few nodes.
    wanted: u32,
}

/// A prospective member's response to `Identify`.
#[derive(Clone, Debug)]
pub(super) struct Candidate {
    address: String,
    zone: String,
    pub(super) cluster: Option<ClusterId>,
    members: Vec<String>,
    cluster_name: String,
    /// Whether the node has been activated as a member.
    pub(super) began: bool,
    /// The newest command version that the node supports.
    commands_version: u32,
    /// The cluster whose members call this node as one of their own, although it has no member file.
    missed_by: Option<ClusterId>,
}

/// Creates the cluster, or completes an interrupted bootstrap.
pub(super) async fn found(node: &Node, request: v1::ClusterInitRequest) -> Result<v1::ClusterInitResponse, Status> {
    let deadline = Instant::now() + caps::BOOTSTRAP_TIMEOUT;
    let asked = request.clone();
    let plan = plan(request).map_err(Status::invalid_argument)?;
    let own = node.advertise();
    match node.member() {
        Some(member) => same_members(&own, member.identity().cluster, &member.record().members, &plan)?,
        None if !plan.nodes.contains(&own) => {
            return Err(Status::invalid_argument(format!(
                "this node advertises {own}, which is not among the nodes listed; add that address, or send the request to a listed node"
            )));
        }
        None => {}
    }
    match node.member().filter(|member| member.state().is_born()) {
        None => assemble(node, &plan, deadline).await?,
        Some(member) => none_is_blank(node, &plan, member.identity().cluster).await?,
    }
    until_born(node, deadline).await?;
    until_none_lags(node, PolicyVersion(0), deadline).await.map_err(|lagging| {
        unfinished(format!(
            "the cluster is initialized, but these shards have no leader yet: {lagging}; check the cluster's status, or repeat the request to wait for them"
        ))
    })?;
    let Some(member) = node.member() else { return Err(Status::unavailable(crate::services::JOINING)) };
    let state = member.state();
    is_as_asked(&asked, &state).map_err(Status::already_exists)?;
    let number =
        |address: &String| member.record().numbered().find(|(_, known)| *known == address).map(|(node, _)| node.0);
    Ok(v1::ClusterInitResponse {
        cluster_id: state.cluster_id.to_vec().into(),
        name: state.name.clone(),
        nodes: plan.nodes.iter().filter_map(number).collect(),
        shards: state.shards.len() as u32,
    })
}

fn plan(request: v1::ClusterInitRequest) -> Result<Plan, String> {
    let v1::ClusterInitRequest { nodes, name, shards, replicas } = request;
    let name = if name.is_empty() { "quorate".to_owned() } else { name };
    can_be(&nodes, &name, (replicas != 0).then_some(replicas as usize))?;
    let shards = if shards == 0 { caps::SHARDS_DEFAULT } else { shards };
    if shards > caps::SHARDS {
        return Err(format!("{shards} shards; a cluster is made with 1 to {}", caps::SHARDS));
    }
    let wanted = if replicas == 0 { caps::DEFAULT_REPLICAS } else { replicas };
    Ok(Plan { replicas: wanted.min(nodes.len() as u32), nodes, name, shards, wanted })
}

/// Validates a new cluster's node addresses, name and optional replica count.
pub(crate) fn can_be(nodes: &[String], name: &str, replicas: Option<usize>) -> Result<(), String> {
    if !(1..=caps::NODES).contains(&nodes.len()) {
        return Err(format!("{} nodes; a cluster is made of 1 to {}", nodes.len(), caps::NODES));
    }
    for (at, node) in nodes.iter().enumerate() {
        if !is_advertisable(node) {
            let shown: String = node.chars().take(64).collect();
            return Err(format!("node {shown:?} must be a host and a port, such as node-1.example.com:7600"));
        }
        if nodes[..at].iter().any(|other| is_same(other, node)) {
            return Err(format!("node {node:?} is named twice; name each node once"));
        }
    }
    let letters = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    if name.is_empty() || !letters || name.len() > caps::CLUSTER_NAME_BYTES {
        return Err(format!("the name must be 1 to {} letters, digits and -", caps::CLUSTER_NAME_BYTES));
    }
    match replicas {
        Some(replicas) if !caps::REPLICA_COUNTS.contains(&replicas) => {
            Err(format!("{replicas} replicas; a shard has {}", caps::REPLICA_COUNTS_TOLD))
        }
        Some(replicas) if replicas > nodes.len() => {
            Err(format!("{replicas} replicas of each shard need as many nodes, and {} are named", nodes.len()))
        }
        _ => Ok(()),
    }
}

/// Fails if a node of the existing cluster has lost its data, so that a repeated request reports it. Unreachable nodes
/// are ignored.
async fn none_is_blank(node: &Node, plan: &Plan, cluster: ClusterId) -> Result<(), Status> {
    for candidate in join_all(plan.nodes.iter().map(|address| identify(node, address))).await.into_iter().flatten() {
        if candidate.cluster.is_none() {
            return Err(Status::failed_precondition(lost_its_memory(&candidate.address, cluster)));
        }
    }
    Ok(())
}

/// Checks that the existing cluster matches the request. A repeated request with different parameters must not succeed.
fn is_as_asked(asked: &v1::ClusterInitRequest, state: &ControlState) -> Result<(), String> {
    let (shards, replicas) = (state.shards.len() as u32, state.replicas);
    let mut others = Vec::new();
    if !asked.name.is_empty() && asked.name != state.name {
        others.push(format!("is named {}, not {}", state.name, asked.name));
    }
    if ![0, shards].contains(&asked.shards) {
        others.push(format!("has {shards} shards, not {}", asked.shards));
    }
    if ![0, replicas].contains(&asked.replicas) {
        others.push(format!("has {replicas} replicas per shard, not {}", asked.replicas));
    }
    if others.is_empty() {
        return Ok(());
    }
    Err(format!(
        "these nodes are a cluster already, which {}; that cannot be changed: to begin anew, stop the nodes and empty their data directories",
        others.join(", and ")
    ))
}

/// Activates every node as a member, then commits the genesis command.
async fn assemble(node: &Node, plan: &Plan, deadline: Instant) -> Result<(), Status> {
    let (candidates, records) = loop {
        match gather(node, plan).await? {
            Gathered::Begun { candidates, records } => break (candidates, records),
            // A concurrent bootstrap is using the same nodes. Retry until one of the two wins.
            Gathered::Displaced(problem) if Instant::now() >= deadline => return Err(Status::aborted(problem)),
            Gathered::Displaced(_) => sleep(caps::ADMIN_RETRY_DELAY).await,
        }
    };
    let Some(Record { identity: Identity { cluster, .. }, cluster_name: name, members, .. }) =
        records.into_iter().next()
    else {
        return Err(Status::internal("cannot create a cluster without nodes"));
    };
    let genesis = genesis(node, plan, cluster, name, &members, &candidates);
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
enum Gathered {
    /// All nodes are active members.
    Begun { candidates: Vec<Candidate>, records: Vec<Record> },
    /// A node rejected its assignment, usually because a concurrent bootstrap reserved it. Holds the error message.
    Displaced(String),
}

/// Reserves all nodes, then activates them.
async fn gather(node: &Node, plan: &Plan) -> Result<Gathered, Status> {
    let mut candidates = Vec::new();
    for answer in join_all(plan.nodes.iter().map(|address| identify(node, address))).await {
        candidates.push(answer?);
    }
    let records = records(node, plan, &candidates)?;
    let own = node.advertise();
    let (mine, others): (Vec<_>, Vec<_>) = records.iter().zip(&records[0].members).partition(|(_, at)| **at == own);
    let began = candidates.iter().any(|candidate| candidate.began);
    let tell = async |record: &Record, address: &String, begin: bool| {
        if *address == own {
            node.assign(assign_to_wire(record, begin)).await.map_err(|error| error.to_string())
        } else {
            node.parts().newcomers.assign(address, assign_to_wire(record, begin)).await
        }
    };
    if !began {
        // Reserve sequentially, so that two concurrent coordinators meet at the same node and agree on the winner.
        for (record, address) in records.iter().zip(&records[0].members) {
            if let Err(problem) = tell(record, address, false).await {
                return Ok(Gathered::Displaced(problem));
            }
        }
        for (record, _) in mine {
            if let Err(problem) = node.begin(record).await {
                return Ok(Gathered::Displaced(problem));
            }
        }
    }
    let told = if began { records.iter().zip(&records[0].members).collect() } else { others };
    for told in join_all(told.into_iter().map(|(record, address)| tell(record, address, true))).await {
        told.map_err(Status::unavailable)?;
    }
    Ok(Gathered::Begun { candidates, records })
}

/// Returns the member file for each node. The cluster is the one already active on some node, or else the reserved one
/// with the lowest ID, or else a new one.
fn records(node: &Node, plan: &Plan, candidates: &[Candidate]) -> Result<Vec<Record>, Status> {
    if let Some((found, cluster)) = candidates.iter().find_map(|found| Some((found, found.missed_by?))) {
        return Err(Status::failed_precondition(lost_its_memory(&found.address, cluster)));
    }
    let placed = candidates.iter().filter_map(|found| Some((found, found.cluster?)));
    let first = placed.clone().min_by_key(|(found, cluster)| (!found.began, *cluster));
    let (cluster, name, members) = match first {
        Some((found, cluster)) => (cluster, found.cluster_name.clone(), found.members.clone()),
        None => (draw_cluster(node), plan.name.clone(), in_order(&node.advertise(), &plan.nodes)),
    };
    for (candidate, other) in placed {
        same_members(&candidate.address, other, &candidate.members, plan)?;
        if other != cluster && candidate.began {
            return Err(Status::already_exists(format!(
                "{} belongs to cluster {other}, but another listed node belongs to cluster {cluster}; empty the data directories of the nodes that should form the new cluster",
                candidate.address
            )));
        }
    }
    if first.is_some_and(|(found, _)| found.began)
        && let Some(blank) = candidates.iter().find(|candidate| candidate.cluster.is_none())
    {
        return Err(Status::failed_precondition(lost_its_memory(&blank.address, cluster)));
    }
    let record = |(id, _)| Record {
        identity: Identity { cluster, node: NodeId(id) },
        cluster_name: name.clone(),
        members: members.clone(),
        ids: Vec::new(),
        began: false,
    };
    Ok((1..).zip(&members).map(record).collect())
}

/// Why a node without a place is not given one in a cluster that was made with it.
pub(super) fn lost_its_memory(address: &str, cluster: ClusterId) -> String {
    format!(
        "{address} holds no place in cluster {cluster}, which has a node there and has begun: its data directory was emptied, or is \
         another's. What that node voted and acknowledged is forgotten, so nothing may take its place under its id; the cluster goes \
         on without it as long as a majority of each shard's replicas runs. Put its data directory back if there is one; or give its \
         place up with `quorate node remove`, and start the node here with `--join`"
    )
}

pub(super) async fn identify(node: &Node, address: &String) -> Result<Candidate, Status> {
    let answer = if *address == node.advertise() {
        node.identify()
    } else {
        node.parts().newcomers.identify(address).await.map_err(Status::unavailable)?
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
        commands_version: answer.commands_version,
    })
}

/// Orders the members with the coordinating node first, which makes it a voter of the control group in a cluster of any
/// size.
fn in_order(own: &str, nodes: &[String]) -> Vec<String> {
    let others = nodes.iter().filter(|node| *node != own);
    std::iter::once(own.to_owned()).chain(others.cloned()).collect()
}

fn same_members(address: &str, cluster: ClusterId, members: &[String], plan: &Plan) -> Result<(), Status> {
    if same_nodes(members, &plan.nodes) {
        return Ok(());
    }
    Err(Status::already_exists(format!(
        "{address} already belongs to cluster {cluster}, whose nodes are {}; list the same nodes to finish creating that cluster, or other nodes to create a new one. If two concurrent attempts block each other, neither holds data yet: stop the nodes, empty their data directories, and start over",
        members.join(", ")
    )))
}

fn draw_cluster(node: &Node) -> ClusterId {
    let mut id = [0; 16];
    node.parts().random.fill(&mut id);
    ClusterId(u128::from_be_bytes(id))
}

pub(super) fn assign_to_wire(record: &Record, begin: bool) -> v1::AssignRequest {
    v1::AssignRequest {
        cluster_id: record.identity.cluster.0.to_be_bytes().to_vec().into(),
        cluster_name: record.cluster_name.clone(),
        node_id: record.identity.node.0,
        nodes: record.members.clone(),
        begin,
    }
}

pub(super) fn assign_from_wire(request: v1::AssignRequest) -> Result<Record, &'static str> {
    let cluster = ClusterId::from_bytes(&request.cluster_id).ok_or("the cluster ID is not 16 bytes long")?;
    let members = request.nodes.len() as u64;
    if !(1..=members).contains(&request.node_id) || request.nodes.len() > caps::NODES {
        return Err("the node ID is not in the list of nodes, or the list is too long");
    }
    if !request.nodes.iter().all(|node| is_advertisable(node)) || request.cluster_name.len() > caps::CLUSTER_NAME_BYTES
    {
        return Err("a node address or the cluster name is invalid");
    }
    Ok(Record {
        identity: Identity { cluster, node: NodeId(request.node_id) },
        cluster_name: request.cluster_name,
        members: request.nodes,
        ids: Vec::new(),
        began: false,
    })
}

fn genesis(
    node: &Node,
    plan: &Plan,
    cluster: ClusterId,
    name: String,
    members: &[String],
    candidates: &[Candidate],
) -> ControlCommand {
    let zone = |address: &String| {
        let candidate = candidates.iter().find(|candidate| candidate.address == *address);
        candidate.map(|candidate| candidate.zone.clone()).unwrap_or_default()
    };
    let nodes: Vec<NodeInfo> =
        (1..).map(NodeId).zip(members).map(|(id, address)| NodeInfo::new(id, address.clone(), zone(address))).collect();
    let ring = Ring::even(plan.shards);
    let shards =
        ring.arcs().iter().map(|&(arc, id)| ShardInfo::place(id, arc, &nodes, plan.replicas as usize)).collect();
    let (mut ring_secret, mut table_secret) = ([0; 16], [0; 16]);
    node.parts().random.fill(&mut ring_secret);
    node.parts().random.fill(&mut table_secret);
    let cluster_id = cluster.0.to_be_bytes();
    // A node that reports no command version supports version 1.
    let version = candidates.iter().map(|candidate| candidate.commands_version.max(1)).min().unwrap_or(1);
    ControlCommand::Genesis(Genesis {
        version,
        cluster_id,
        name,
        nodes,
        shards,
        ring_secret,
        table_secret,
        replicas: plan.wanted,
    })
}

/// Waits until this node has applied the genesis command.
async fn until_born(node: &Node, deadline: Instant) -> Result<(), Status> {
    let Some(member) = node.member() else { return Err(Status::unavailable(crate::services::JOINING)) };
    let mut state = member.watch_state();
    let born = tokio::time::timeout_at(deadline, state.wait_for(|state| state.is_born()));
    match born.await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(_)) => Err(Status::unavailable("this node is stopping")),
        Err(_) => Err(Status::unavailable(crate::services::JOINING)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(nodes: &[&str]) -> v1::ClusterInitRequest {
        v1::ClusterInitRequest { nodes: nodes.iter().map(|node| node.to_string()).collect(), ..Default::default() }
    }

    #[test]
    fn invalid_requests_are_rejected() {
        assert!(plan(request(&[])).unwrap_err().contains("1 to 64"));
        for twice in [["a:1", "a:1"], ["a:1", "A:01"]] {
            assert!(plan(request(&twice)).unwrap_err().contains("name each node once"), "{twice:?}");
        }
        assert!(plan(request(&["a"])).unwrap_err().contains("a host and a port"));
        let with = |shards, replicas| v1::ClusterInitRequest { shards, replicas, ..request(&["a:1", "b:1", "c:1"]) };
        assert!(plan(with(1025, 0)).unwrap_err().contains("1 to 1024"));
        assert!(plan(with(0, 2)).unwrap_err().contains("1, 3 or 5"));
        assert!(plan(with(0, 5)).unwrap_err().contains("need as many nodes"));
        let named = v1::ClusterInitRequest { name: "a b".into(), ..request(&["a:1"]) };
        assert!(plan(named).unwrap_err().contains("letters, digits and -"));
        let mut state = ControlState::default();
        (state.name, state.replicas) = ("quorate".into(), 3);
        assert_eq!(is_as_asked(&with(0, 3), &state), Ok(()));
        let other = is_as_asked(&v1::ClusterInitRequest { name: "ours".into(), ..with(24, 1) }, &state).unwrap_err();
        for part in ["named quorate, not ours", "has 0 shards, not 24", "3 replicas per shard, not 1"] {
            assert!(other.contains(part), "{other}");
        }
        assert_eq!(plan(with(0, 0)).unwrap().shards, 12);
        assert_eq!(plan(request(&["a:1", "b:1"])).unwrap().replicas, 2);
    }
}
