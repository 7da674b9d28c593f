//! Finds the nodes that are running, but cut off from the rest of their cluster.
//!
//! To the majority, such a node looks dead. Only a caller that reaches both sides can tell the difference.

use std::time::Duration;

use futures::future::join_all;
use quorate_proto::{problem, rpc, v1};
use tokio::time::Instant;

use super::super::Admin;
use super::super::call::Answer;
use crate::address;
use crate::transport::grpc;
use crate::transport::rpc::encode;

/// The code of the warning of a node that the caller reaches, but its cluster does not.
const PARTITIONED: &str = "partitioned";
/// Time for connecting to a node that its cluster does not reach. A dead machine delays each status by this much.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for the whole request to such a node, which first waits for the nodes that it cannot reach.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);
/// The uptime from which the others should have reconnected to a node.
const RECONNECTED_US: u64 = 10_000_000;

impl Admin {
    /// Asks the endpoints that `status` does not show as reachable, and adds the reports of those that are cut off.
    pub(super) async fn add_partitioned_nodes(&self, status: &mut v1::ClusterStatusResponse, deadline: Instant) {
        if !status.nodes.iter().any(is_silent) {
            return;
        }
        let is_known = |endpoint: &str| {
            status.nodes.iter().any(|node| !is_silent(node) && address::is_same(&node.address, endpoint))
        };
        let now = Instant::now();
        let (connected_by, deadline) = (deadline.min(now + CONNECT_TIMEOUT), deadline.min(now + STATUS_TIMEOUT));
        let views = self.endpoints.iter().filter(|endpoint| !is_known(endpoint)).map(|endpoint| {
            let call = grpc::request(encode(rpc::admin::CLUSTER_STATUS, &v1::ClusterStatusRequest {}));
            self.attempt(endpoint, connected_by, deadline, call)
        });
        let views = join_all(views).await;
        for view in views.into_iter().flatten().flat_map(Answer::decode::<v1::ClusterStatusResponse>) {
            merge(status, &view);
        }
    }
}

/// Returns whether `node` has not responded, for no more specific reason.
fn is_silent(node: &v1::NodeStatus) -> bool {
    !node.reachable && ["", problem::UNREACHABLE].contains(&&*node.problem_code)
}

/// Gives each silent node of `status` the report that it has in `view`, if that shows a partition and not a node that has
/// just come back. Its replicas still count as down.
fn merge(status: &mut v1::ClusterStatusResponse, view: &v1::ClusterStatusResponse) {
    let Some(control) = view.control.as_ref().filter(|_| view.cluster_id == status.cluster_id) else { return };
    let report_of = |id: u64| view.nodes.iter().find(|node| node.id == id && node.reachable);
    let voters = || control.replicas.iter().filter(|replica| replica.voter);
    let is_minority = voters().filter(|voter| report_of(voter.node).is_some()).count() * 2 <= voters().count();
    let missed_by = Vec::from_iter(status.nodes.iter().flat_map(|node| node.broken_links.iter().copied()));
    for node in status.nodes.iter_mut().filter(|node| is_silent(node)) {
        let Some(own) = report_of(node.id) else { continue };
        let summary = if is_minority {
            "it is running, but cannot reach a majority of the cluster"
        } else if own.uptime_us >= RECONNECTED_US && missed_by.contains(&node.id) {
            "it is running, but the other nodes cannot reach it"
        } else {
            continue;
        };
        let warning = v1::NodeProblem::new(PARTITIONED, summary, "repair the network between the nodes");
        // Its own findings would bury the cause under its effects.
        *node = v1::NodeStatus {
            standing: node.standing,
            leads: node.leads,
            warnings: vec![warning.to_string()],
            warning_details: vec![warning],
            advice: Vec::new(),
            advice_details: Vec::new(),
            ..own.clone()
        };
    }
}
