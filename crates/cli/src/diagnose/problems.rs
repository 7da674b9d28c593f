//! Collects all problems of a cluster, in the order in which they are shown.

use super::node_messages::callers_unserved;
use super::{groups, nodes, security, shares};
use crate::views::cluster::StatusView;
use crate::views::health::Problem;

/// Returns every problem that makes the cluster unhealthy: those of nodes, then of groups, then of memory, and last
/// the callers that go unserved, because the others may explain that.
pub(super) fn problems(status: &StatusView) -> Vec<Problem> {
    if !status.in_cluster {
        return status.nodes.iter().map(nodes::outside_cluster).collect();
    }
    let down = status.unreachable();
    let of_nodes = status.nodes.iter().flat_map(|node| nodes::node_problems(status, node));
    of_nodes
        .chain(security::problems(status))
        .chain(groups::leaderless(status, &down))
        .chain(status.groups().flat_map(|group| groups::faulty_replicas(group, &down)))
        .chain(groups::under_replicated(status, &down))
        .chain(groups::unplaced_replicas(status))
        .chain(groups::lagging(status, &down))
        .chain(groups::lost_time_or_data(status))
        .chain(shares::problems(status))
        .chain(status.nodes.iter().flat_map(|node| nodes::reported_problems(node, callers_unserved(node))))
        .collect()
}
