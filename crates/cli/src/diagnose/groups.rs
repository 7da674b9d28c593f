//! Problems of Raft groups: no leader, and replicas that are failed, diverged, down or lagging.
//!
//! Throughout, `down` holds the IDs of the unreachable nodes.

use std::collections::{BTreeMap, BTreeSet};

use super::node_messages::{REPLICAS_MISSING, time_or_data_lost};
use super::nodes::reported_problems;
use super::quorum::{count_voters, has_quorum, is_pending, is_up, lagging_voters};
use super::removal::removal_blocker;
use super::wording::{group_names, node_names};
use crate::views::cluster::{ReplicaView, ShardView, StatusView};
use crate::views::health::{NO_FAULT_TOLERANCE, Problem};

/// Reports groups without a leader: one problem for those that can elect one, and one for those without a quorum.
pub(super) fn leaderless(status: &StatusView, down: &BTreeSet<u64>) -> Vec<Problem> {
    let (with_quorum, without_quorum): (Vec<_>, Vec<_>) =
        status.groups().filter(|group| group.leader == 0).partition(|group| has_quorum(group, down));
    let report = |groups: Vec<&ShardView>, remedy: &str| {
        let has = if groups.len() == 1 { "has" } else { "have" };
        (!groups.is_empty())
            .then(|| Problem::new("no_leader", format!("{} {has} no leader", group_names(&groups)), remedy))
    };
    let electing = report(
        with_quorum,
        "wait a few seconds for an election; if no leader is elected, free up space on full disks and check the \
         nodes' logs",
    );
    let stuck = report(without_quorum, "bring back a majority of the replicas; no leader can be elected without one");
    electing.into_iter().chain(stuck).collect()
}

/// Reports the group's replicas that have failed on a reachable node, and replicas whose states have diverged.
pub(super) fn faulty_replicas(group: &ShardView, down: &BTreeSet<u64>) -> Vec<Problem> {
    let rebuild_command = |from: &str| match group.id {
        0 => format!("quorate node replace {from} --with NODE"),
        shard => format!("quorate shard move {shard} --from {from} --to NODE"),
    };
    let has_failed = |replica: &&ReplicaView| {
        !replica.problem.is_empty() && !down.contains(&replica.node) && !is_pending(group, replica, down)
    };
    let failed = group.replicas.iter().filter(has_failed).map(|replica| {
        let node = format!("n{}", replica.node);
        Problem::new(
            "replica_failed",
            format!("{} on node {node}: {}", group.title(), replica.problem),
            format!(
                "check the log of {node} and restart it; if the problem persists, rebuild the replica: {}",
                rebuild_command(&node)
            ),
        )
    });
    let diverged = diverged_pair(group).map(|(a, b)| {
        Problem::new(
            "replicas_diverged",
            format!("{}: nodes n{} and n{} have diverged at index {}", group.title(), a.node, b.node, a.applied_index),
            format!(
                "this is a bug, please report it; rebuild the replica that differs from the rest on a node that has no \
                 replica of this group (if there is none, start one with --join): {}",
                rebuild_command("NODE")
            ),
        )
    });
    failed.chain(diverged).collect()
}

/// Returns two replicas that have the same applied index but different state digests, which must never happen.
fn diverged_pair(group: &ShardView) -> Option<(&ReplicaView, &ReplicaView)> {
    let differ = |a: &ReplicaView, b: &ReplicaView| {
        a.applied_index == b.applied_index && !a.digest.is_empty() && !b.digest.is_empty() && a.digest != b.digest
    };
    let replicas = &group.replicas;
    let mut pairs = replicas.iter().enumerate().flat_map(|(at, a)| replicas[at + 1..].iter().map(move |b| (a, b)));
    pairs.find(|(a, b)| differ(a, b))
}

/// Reports replicas that are up, but that do not respond to their leader or are far behind it. Groups that lag on the
/// same nodes share one problem.
pub(super) fn lagging(status: &StatusView, down: &BTreeSet<u64>) -> impl Iterator<Item = Problem> {
    let mut by_nodes: BTreeMap<Vec<u64>, Vec<&ShardView>> = BTreeMap::new();
    for group in status.groups() {
        let replica_is_up = |node: &u64| group.replicas.iter().any(|one| one.node == *node && is_up(one, down));
        let nodes: Vec<u64> = lagging_voters(group).filter(replica_is_up).collect();
        if !nodes.is_empty() {
            by_nodes.entry(nodes).or_default().push(group);
        }
    }
    by_nodes.into_iter().map(|(nodes, groups)| {
        let is = if nodes.len() == 1 { "is" } else { "are" };
        Problem::new(
            "replica_lagging",
            format!("{}: {} {is} lagging behind the leader", group_names(&groups), node_names(&nodes)),
            "wait, and do not stop any other node meanwhile; if the lag persists, check the disk and the network \
             between the nodes",
        )
    })
}

/// Returns advice about groups with two voters, which need both.
pub(super) fn without_fault_tolerance(status: &StatusView) -> Option<Problem> {
    let has_two_voters =
        |group: &&ShardView| group.moving_to.is_empty() && count_voters(group, &BTreeSet::new()).1 == 2;
    let groups: Vec<&ShardView> = status.groups().filter(has_two_voters).collect();
    (!groups.is_empty()).then(|| {
        Problem::new(
            NO_FAULT_TOLERANCE,
            format!("the loss or restart of either of two nodes stops {}", group_names(&groups)),
            "add a third node with --join, or go back to one with `quorate node remove`",
        )
    })
}

/// Reports shards that have fewer replicas than they should, and that no further node can take.
pub(super) fn unplaced_replicas(status: &StatusView) -> Option<Problem> {
    let mut advice = status.nodes.iter().flat_map(|node| &node.advice_details);
    let report = advice.find(|one| one.code == REPLICAS_MISSING)?;
    Some(Problem::new(REPLICAS_MISSING, &*report.summary, &*report.remedy))
}

/// Reports shards whose time is far behind the clocks, and groups that have lost committed entries.
pub(super) fn lost_time_or_data(status: &StatusView) -> impl Iterator<Item = Problem> {
    status.nodes.iter().flat_map(|node| reported_problems(node, time_or_data_lost(node)))
}

/// The replicas that a group is missing.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Shortage {
    /// The IDs of the nodes whose replica is down.
    missing: Vec<u64>,
    /// The number of replicas that the group should have.
    total: usize,
    /// The number of voters that are up, and the total number of voters.
    voters: (usize, usize),
}

/// Reports groups that have a replica down or no known replicas. Groups with the same shortage share one problem.
pub(super) fn under_replicated(status: &StatusView, down: &BTreeSet<u64>) -> Vec<Problem> {
    let mut by_shortage: BTreeMap<Shortage, Vec<&ShardView>> = BTreeMap::new();
    for group in status.groups() {
        let expected = || group.replicas.iter().filter(|replica| !is_pending(group, replica, down));
        let missing: Vec<u64> =
            expected().filter(|replica| !is_up(replica, down)).map(|replica| replica.node).collect();
        if !missing.is_empty() || group.replicas.is_empty() {
            let shortage = Shortage { missing, total: expected().count(), voters: count_voters(group, down) };
            by_shortage.entry(shortage).or_default().push(group);
        }
    }
    let problem = |(shortage, groups): (Shortage, Vec<&ShardView>)| {
        let Shortage { missing, total, .. } = &shortage;
        let which = if missing.is_empty() { String::new() } else { format!(" (down: {})", node_names(missing)) };
        let quorum = match shortage.voters {
            _ if !shortage.has_quorum_after(0) => "; unavailable without a quorum",
            (up, all) if up == all => "; all voters are up",
            _ => "",
        };
        let up = total - missing.len();
        Problem::new(
            "under_replicated",
            format!("{}: {up} of {total} replicas are up{which}{quorum}", group_names(&groups)),
            shortage.remedy(status),
        )
    };
    by_shortage.into_iter().map(problem).collect()
}

impl Shortage {
    /// Returns true if the group would still have a quorum after `failures` more of its voters fail.
    fn has_quorum_after(&self, failures: usize) -> bool {
        let (up, total) = self.voters;
        up.saturating_sub(failures) * 2 > total
    }

    fn remedy(&self, status: &StatusView) -> String {
        let missing = node_names(&self.missing);
        if self.missing.is_empty() {
            "retry in a moment".into()
        } else if !self.has_quorum_after(0) {
            format!(
                "bring back {missing}: no data is lost if their disks are intact; otherwise, use `quorated salvage`"
            )
        } else if self.missing.iter().all(|node| status.is_leaving(*node)) {
            let blocker = self.missing.iter().find_map(|node| removal_blocker(status, *node));
            blocker
                .map_or_else(|| "wait for other nodes to take over the replicas".into(), |problem| problem.what_to_do)
        } else if self.has_quorum_after(1) {
            format!("bring back {missing}, or replace any node that cannot recover")
        } else {
            format!("bring back {missing}, or replace any node that cannot recover; one more failure would lose quorum")
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::v1::NodeProblem;

    use crate::views::fixtures::{status, view};
    use crate::views::health::{HealthView, Problem};

    #[test]
    fn long_lag_and_lost_entries_are_problems_and_a_short_lag_is_advice() {
        let mut status = status(3, &[&[1, 2, 3]]);
        for (node, code) in status.nodes.iter_mut().zip(["time_far_behind", "entries_lost", "time_behind"]) {
            let report = NodeProblem::new(code, "summary", "remedy");
            (node.advice, node.advice_details) = (vec![report.to_string()], vec![report]);
        }
        let health = HealthView::from(&view(status));
        let codes = |all: &[Problem]| all.iter().map(|one| one.code.clone()).collect::<Vec<_>>();
        assert!(!health.healthy);
        assert_eq!(codes(&health.problems), ["entries_lost", "time_far_behind"]);
        assert_eq!(codes(&health.advice), ["time_behind"]);
    }
}
