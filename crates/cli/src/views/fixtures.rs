//! Test fixtures: status responses of imaginary clusters.

use quorate_client::admin::ClusterStatus;
use quorate_proto::v1;

use crate::views::cluster::StatusView;

/// Returns a working voter on `node` that has applied the log up to index `applied`.
pub(crate) fn replica(node: u64, applied: u64, digest: u8) -> v1::ReplicaStatus {
    v1::ReplicaStatus {
        node,
        applied_index: applied,
        commit_index: applied,
        digest: vec![digest; 2].into(),
        voter: true,
        keys: 1200,
        log_bytes: 2048,
        budgets: vec![v1::BudgetStatus::default(); 4],
        term: 2,
        ..Default::default()
    }
}

/// Returns a voter for which its node reported no state, only `problem`.
pub(crate) fn missing(node: u64, problem: &str) -> v1::ReplicaStatus {
    v1::ReplicaStatus { node, voter: true, problem: problem.into(), ..Default::default() }
}

/// Returns a healthy cluster of `nodes` nodes. Each entry of `shards` lists one shard's nodes, leader first.
pub(crate) fn status(nodes: u64, shards: &[&[u64]]) -> v1::ClusterStatusResponse {
    let node = |id: u64| v1::NodeStatus {
        id,
        address: format!("127.0.0.1:{}", 7599 + id),
        reachable: true,
        uptime_us: 65_400_000,
        leads: 1,
        clock_offset_us: -1500,
        version: "0.7.0".into(),
        commands_version: 8,
        cluster_version: 8,
        log_bytes: 64 << 20,
        ..Default::default()
    };
    let shard = |(at, on): (usize, &&[u64])| v1::ShardStatus {
        id: at as u32 + 1,
        leader: on[0],
        term: 2,
        replicas: on.iter().rev().map(|id| replica(*id, 9, 1)).collect(),
        ..Default::default()
    };
    let control = v1::ShardStatus {
        leader: nodes,
        term: 1,
        replicas: (1..=nodes).map(|id| replica(id, 4, 0)).collect(),
        ..Default::default()
    };
    v1::ClusterStatusResponse {
        cluster_id: vec![0xab, 0x01].into(),
        name: "quorate".into(),
        epoch: 1,
        policy_version: 2,
        nodes: (1..=nodes).rev().map(node).collect(),
        shards: shards.iter().enumerate().map(shard).collect(),
        control: Some(control),
    }
}

/// Makes node `id` and all its replicas unreachable.
pub(crate) fn kill(status: &mut v1::ClusterStatusResponse, id: u64) {
    for node in status.nodes.iter_mut().filter(|node| node.id == id) {
        let v1::NodeStatus { address, standing, .. } = node.clone();
        let problem = "connection refused".into();
        *node = v1::NodeStatus { id, address, standing, problem, ..Default::default() };
    }
    for replica in status.shards.iter_mut().chain(&mut status.control).flat_map(|group| &mut group.replicas) {
        if replica.node == id {
            *replica = missing(id, "node unreachable");
        }
    }
}

/// Adds a warning to `node`.
pub(crate) fn warn(node: &mut v1::NodeStatus, summary: &str, remedy: &str) {
    let warning = v1::NodeProblem::new("some_warning", summary, remedy);
    node.warnings.push(warning.to_string());
    node.warning_details.push(warning);
}

/// Sets the membership state of node `id`.
pub(crate) fn set_standing(status: &mut v1::ClusterStatusResponse, id: u64, standing: v1::node::Standing) {
    for node in status.nodes.iter_mut().filter(|node| node.id == id) {
        node.set_standing(standing);
    }
}

/// Converts a status response as the CLI does, including the diagnosis.
pub(crate) fn view(status: v1::ClusterStatusResponse) -> StatusView {
    StatusView::from(ClusterStatus::from_proto(status))
}
