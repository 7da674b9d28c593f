//! Validates the parameters of a new cluster, for bootstrap and for restore.

use quorate_client::address::is_same;
use quorate_proto::v1;

use super::member_file::same_nodes;
use crate::caps;
use crate::control::ControlState;
use crate::settings::{FormingSettings, is_advertisable};

/// An error in the parameters of a new cluster.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SpecError {
    #[error("{0} nodes were listed, but a cluster has 1 to {max}", max = caps::NODES)]
    NodeCount(usize),
    #[error("node address {0:?} must be a host and a port, such as node-1.example.com:7600")]
    InvalidAddress(String),
    #[error("node {0:?} is named twice; name each node once")]
    DuplicateNode(String),
    #[error("the cluster name must be 1 to {max} letters, digits and -", max = caps::CLUSTER_NAME_BYTES)]
    InvalidName,
    #[error("{0} shards were requested, but a cluster has 1 to {max}", max = caps::SHARDS)]
    ShardCount(u32),
    #[error("{0} replicas were requested, but a shard has {allowed}", allowed = caps::REPLICA_COUNTS_TEXT)]
    ReplicaCount(usize),
    #[error("{replicas} replicas per shard need as many nodes, but only {nodes} are listed")]
    TooFewNodes { replicas: usize, nodes: usize },
    #[error("these nodes already form a cluster, which {}; `cluster init` cannot change that: repeat it with the \
        existing values, or create another cluster on other nodes. To add a node, start it with `--join`", differences.join(", and "))]
    DiffersFromExisting { differences: Vec<String> },
    #[error(
        "the request has {requested} {what}, but the nodes have `initial_{what} = {set}`; leave out --{what}, or change that"
    )]
    DiffersFromSettings { what: &'static str, requested: u32, set: u32 },
}

/// A validated bootstrap request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ClusterSpec {
    pub(super) nodes: Vec<String>,
    pub(super) name: String,
    pub(super) shards: u32,
    pub(super) replicas: u32,
    /// The target number of replicas per shard. `replicas`, the initial number, is lower if there are too few nodes.
    pub(super) target_replicas: u32,
}

/// Gives a request for the initial members the layout in their `settings`, so that it does not matter whether it or they
/// form the cluster first.
pub(super) fn with_settings(
    mut request: v1::ClusterInitRequest,
    settings: &FormingSettings,
) -> Result<v1::ClusterInitRequest, SpecError> {
    if !same_nodes(&request.nodes, &settings.initial_members) {
        return Ok(request);
    }
    let layout = [
        ("shards", &mut request.shards, settings.initial_shards),
        ("replicas", &mut request.replicas, settings.initial_replicas),
    ];
    for (what, requested, set) in layout.into_iter().filter(|(_, _, set)| *set != 0) {
        if ![0, set].contains(requested) {
            return Err(SpecError::DiffersFromSettings { what, requested: *requested, set });
        }
        *requested = set;
    }
    Ok(request)
}

/// Validates a bootstrap request and fills in the defaults.
pub(super) fn parse_spec(request: v1::ClusterInitRequest) -> Result<ClusterSpec, SpecError> {
    let v1::ClusterInitRequest { nodes, name, shards, replicas } = request;
    let name = if name.is_empty() { "quorate".to_owned() } else { name };
    validate_cluster(&nodes, &name, (replicas != 0).then_some(replicas as usize))?;
    let target_replicas = if replicas == 0 { caps::DEFAULT_REPLICAS } else { replicas };
    // If every node holds every shard, one node leads them all, and a check of several limits only costs more on several.
    let usual = if nodes.len() as u32 <= target_replicas { 1 } else { nodes.len() as u32 };
    let shards = if shards == 0 { usual } else { shards };
    if shards > caps::SHARDS {
        return Err(SpecError::ShardCount(shards));
    }
    Ok(ClusterSpec { replicas: target_replicas.min(nodes.len() as u32), nodes, name, shards, target_replicas })
}

/// Validates a new cluster's node addresses, name and optional replica count.
pub(crate) fn validate_cluster(nodes: &[String], name: &str, replicas: Option<usize>) -> Result<(), SpecError> {
    if !(1..=caps::NODES).contains(&nodes.len()) {
        return Err(SpecError::NodeCount(nodes.len()));
    }
    for (at, node) in nodes.iter().enumerate() {
        if !is_advertisable(node) {
            return Err(SpecError::InvalidAddress(node.chars().take(64).collect()));
        }
        if nodes[..at].iter().any(|other| is_same(other, node)) {
            return Err(SpecError::DuplicateNode(node.clone()));
        }
    }
    let letters = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    if name.is_empty() || !letters || name.len() > caps::CLUSTER_NAME_BYTES {
        return Err(SpecError::InvalidName);
    }
    match replicas {
        Some(replicas) if !caps::REPLICA_COUNTS.contains(&replicas) => Err(SpecError::ReplicaCount(replicas)),
        Some(replicas) if replicas > nodes.len() => Err(SpecError::TooFewNodes { replicas, nodes: nodes.len() }),
        _ => Ok(()),
    }
}

/// Checks that the existing cluster matches the request. A repeated request with different parameters must not succeed.
pub(super) fn ensure_matches_existing(
    requested: &v1::ClusterInitRequest,
    state: &ControlState,
) -> Result<(), SpecError> {
    // A repeated request names the shards that the cluster began with.
    let (shards, replicas) = (state.shards.len() as u32, state.replicas);
    let mut differences = Vec::new();
    if !requested.name.is_empty() && requested.name != state.name {
        differences.push(format!("is named {}, not {}", state.name, requested.name));
    }
    if ![0, shards, shards - state.layout()].contains(&requested.shards) {
        differences.push(format!("has {shards} shards, not {}", requested.shards));
    }
    if ![0, replicas].contains(&requested.replicas) {
        differences.push(format!("has {replicas} replicas per shard, not {}", requested.replicas));
    }
    if differences.is_empty() {
        return Ok(());
    }
    Err(SpecError::DiffersFromExisting { differences })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(nodes: &[&str]) -> v1::ClusterInitRequest {
        v1::ClusterInitRequest { nodes: nodes.iter().map(|node| node.to_string()).collect(), ..Default::default() }
    }

    #[test]
    fn invalid_requests_are_rejected() {
        assert!(parse_spec(request(&[])).unwrap_err().to_string().contains("1 to 64"));
        for twice in [["a:1", "a:1"], ["a:1", "A:01"]] {
            assert!(parse_spec(request(&twice)).unwrap_err().to_string().contains("name each node once"), "{twice:?}");
        }
        assert!(parse_spec(request(&["a"])).unwrap_err().to_string().contains("a host and a port"));
        let with = |shards, replicas| v1::ClusterInitRequest { shards, replicas, ..request(&["a:1", "b:1", "c:1"]) };
        assert!(parse_spec(with(1025, 0)).unwrap_err().to_string().contains("1 to 1024"));
        assert!(parse_spec(with(0, 2)).unwrap_err().to_string().contains("1, 3 or 5"));
        assert!(parse_spec(with(0, 5)).unwrap_err().to_string().contains("need as many nodes"));
        let named = v1::ClusterInitRequest { name: "a b".into(), ..request(&["a:1"]) };
        assert!(parse_spec(named).unwrap_err().to_string().contains("letters, digits and -"));
        let mut state = ControlState::default();
        (state.name, state.replicas) = ("quorate".into(), 3);
        assert_eq!(ensure_matches_existing(&with(0, 3), &state), Ok(()));
        let other = ensure_matches_existing(&v1::ClusterInitRequest { name: "ours".into(), ..with(24, 1) }, &state)
            .unwrap_err();
        for part in ["named quorate, not ours", "has 0 shards, not 24", "3 replicas per shard, not 1"] {
            assert!(other.to_string().contains(part), "{other}");
        }
        assert_eq!(parse_spec(request(&["a:1", "b:1"])).unwrap().replicas, 2);
    }

    #[test]
    fn default_is_one_shard_if_every_node_holds_it_and_else_one_per_node() {
        let nodes = ["a:1", "b:1", "c:1", "d:1", "e:1"];
        assert_eq!([1, 3, 4, 5].map(|count| parse_spec(request(&nodes[..count])).unwrap().shards), [1, 1, 4, 5]);
        let with = |replicas| parse_spec(v1::ClusterInitRequest { replicas, ..request(&nodes) }).unwrap().shards;
        assert_eq!([1, 5].map(with), [5, 1]);
        assert_eq!(parse_spec(v1::ClusterInitRequest { shards: 2, ..request(&nodes) }).unwrap().shards, 2);
    }

    #[test]
    fn request_for_the_initial_members_takes_their_layout() {
        let nodes = Vec::from_iter((1..=5).map(|node| format!("n{node}:7600")));
        let settings = FormingSettings { initial_members: nodes.clone(), initial_replicas: 5, ..Default::default() };
        let layout = |nodes: &[String], replicas| {
            let request = v1::ClusterInitRequest { nodes: nodes.to_vec(), shards: 7, replicas, ..Default::default() };
            with_settings(request, &settings).map(|request| (request.shards, request.replicas))
        };
        assert_eq!(
            [layout(&nodes, 0), layout(&nodes, 5), layout(&nodes[..3], 0)],
            [Ok((7, 5)), Ok((7, 5)), Ok((7, 0))]
        );
        assert_eq!(layout(&nodes, 3), Err(SpecError::DiffersFromSettings { what: "replicas", requested: 3, set: 5 }));
    }
}
