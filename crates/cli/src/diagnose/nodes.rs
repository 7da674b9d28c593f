//! Problems of individual nodes.

use quorate_client::admin::{MembershipState, NodeProblem, UnreachableCause};

use super::quorum::has_quorum;
use super::removal::removal_blocker;
use super::wording::replica_count;
use crate::views::cluster::{NodeView, StatusView};
use crate::views::health::Problem;

/// Describes a node that belongs to no cluster (ID 0), or that has not heard from its cluster yet.
pub(super) fn outside_cluster(node: &NodeView) -> Problem {
    let address = &node.address;
    if node.id == 0 {
        let remedy = format!(
            "a node with `initial_members` waits for the others, and states its reason in its log and at /readyz. If \
             it belonged to a cluster, its data is gone: query the other nodes, and do not initialize a new cluster \
             with it. To create a new cluster by hand: quorate cluster init --nodes {address},…"
        );
        return Problem::new("not_in_cluster", format!("node {address} is in no cluster yet"), remedy);
    }
    Problem::new(
        "no_cluster_state",
        format!("node {} has not heard from its cluster yet", node.name()),
        "retry in a moment, or query another node",
    )
}

/// Returns at most one problem with the node's state, followed by the node's own warnings.
pub(super) fn node_problems(status: &StatusView, node: &NodeView) -> Vec<Problem> {
    let (id, name) = (node.id, node.name());
    let cause = if node.problem.is_empty() { String::new() } else { format!(": {}", node.problem) };
    let if_lost = || match status.control.as_ref().is_none_or(|control| has_quorum(control, &status.unreachable())) {
        true if node.replicas == 0 => {
            format!("it holds no shard, so if it is permanently lost, run: quorate node remove n{id}")
        }
        true => format!(
            "if it is permanently lost, start a new node with --join, then run: quorate node replace n{id} --with NODE"
        ),
        false => "no node can be replaced until the control group has a quorum".into(),
    };
    let state = match node.standing {
        // A leaving node may well be down. It is a problem only if its replicas cannot move.
        MembershipState::Leaving => removal_blocker(status, id).map(|Problem { problem, what_to_do, .. }| {
            let replicas = replica_count(node.replicas);
            Problem::new(
                "removal_blocked",
                format!("node {name} is leaving but still holds {replicas}: {problem}"),
                what_to_do,
            )
        }),
        MembershipState::Joining if !node.reachable => Some(Problem::new(
            "join_unfinished",
            format!("node {name} was admitted but has not finished joining{cause}"),
            format!("restart it with the same options and data directory, or remove it: quorate node remove n{id}"),
        )),
        _ if !node.reachable && node.unreachable_cause == Some(UnreachableCause::DataLost) => Some(Problem::new(
            "data_lost",
            format!("node {name} has lost its data{cause}"),
            format!(
                "restart it with `rejoin`, or remove it from the cluster: quorate node remove n{id} --no-wait; then \
                 start it with --join, unless it has `initial_members`"
            ),
        )),
        _ if !node.reachable && node.unreachable_cause == Some(UnreachableCause::WrongNode) => Some(Problem::new(
            "wrong_node",
            format!("a different node responds at the address of {name}{cause}"),
            format!(
                "find out which node should have this address: one was started with the other's address, or a host \
                 name resolves to the wrong machine; fix that and restart n{id}; {}",
                if_lost()
            ),
        )),
        _ if !node.reachable && node.unreachable_cause == Some(UnreachableCause::TlsRefused) => Some(Problem::new(
            "tls_refused",
            format!("node {name} is unreachable for the node that reports this status{cause}"),
            "compare the certificates and CA files of the nodes with `quorate cert inspect`; corrected files need no \
             restart",
        )),
        _ if !node.reachable => Some(Problem::new(
            "unreachable",
            format!("node {name} is unreachable{cause}"),
            format!("restart it or fix its network; {}", if_lost()),
        )),
        _ if !node.problem.is_empty() => Some(Problem::new(
            "node_failed",
            format!("node {name} has a problem{cause}"),
            "check its log and restart it",
        )),
        _ if node.warnings.len() > node.warning_details.len() => Some(Problem::new(
            "node_too_old",
            format!("node {name} has warnings that this program cannot read: it runs release {}", node.version),
            "upgrade it, or use the `quorate` of its release",
        )),
        _ => None,
    };
    state.into_iter().chain(reported_problems(node, &node.warning_details)).collect()
}

/// Converts `reported`, which are the warnings or the advice of `node`, to problems.
pub(super) fn reported_problems<'a>(
    node: &NodeView,
    reported: impl IntoIterator<Item = &'a NodeProblem>,
) -> impl Iterator<Item = Problem> {
    let name = node.name();
    reported.into_iter().map(move |one| {
        let remedy = if one.remedy.is_empty() { "check the node's machine and log" } else { &one.remedy };
        Problem::new(&one.code, format!("node {name}: {}", one.summary), remedy)
    })
}
