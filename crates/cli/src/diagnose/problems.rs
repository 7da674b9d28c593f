//! Collects all problems of a cluster, in the order in which they are shown.

use quorate_proto::problem::CALLS_UNDECIDED;

use super::node_messages::{CAUSE_UNKNOWN, callers_unserved};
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
    let mut problems: Vec<Problem> = of_nodes
        .chain(security::problems(status))
        .chain(groups::leaderless(status, &down))
        .chain(status.groups().flat_map(|group| groups::faulty_replicas(group, &down)))
        .chain(groups::under_replicated(status, &down))
        .chain(groups::unplaced_replicas(status))
        .chain(groups::lagging(status, &down))
        .chain(groups::lost_time_or_data(status))
        .chain(shares::problems(status))
        .collect();
    let unserved = status.nodes.iter().flat_map(|node| nodes::reported_problems(node, callers_unserved(node)));
    let unserved = Vec::from_iter(unserved.filter_map(|finding| in_light_of(&problems, finding)));
    problems.extend(unserved);
    problems
}

/// Corrects a node's `finding` that knows no cause, if one of `problems` is that cause or may be. A shard without a leader
/// explains it fully, so it is left out.
pub(super) fn in_light_of(problems: &[Problem], finding: Problem) -> Option<Problem> {
    let mut causes = problems.iter().filter(|problem| problem.code != CALLS_UNDECIDED).peekable();
    if !finding.what_to_do.contains(CAUSE_UNKNOWN) || causes.peek().is_none() {
        return Some(finding);
    }
    if causes.any(|cause| cause.code == "no_leader") {
        return None;
    }
    Some(Problem { what_to_do: "resolve the problems above first".to_owned(), ..finding })
}
