//! The findings of `cluster health --production`: what a cluster needs before money depends on it.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_client::admin::ClusterStatus;
use quorate_proto::problem::{CALLER_ERROR, CALLER_REFUSED};

use super::wording::{group_names, node_names};
use crate::human::{duration, micros, time};
use crate::views::cluster::{ShardView, StatusView};
use crate::views::health::{HealthView, NO_FAULT_TOLERANCE, Problem};

/// The greatest age of the last backup. It suits a daily schedule, like the alert.
const BACKUP_AGE_US: i64 = 26 * 3_600 * 1_000_000;
/// The clients' default deadline, which counts until the nodes have seen another.
const DEFAULT_DEADLINE: Duration = Duration::from_secs(1);
/// The advice that describes a choice of the operator, passes by itself, or is about one caller.
const HARMLESS: [&str; 5] = ["distant", "probation", "probe_skipped", CALLER_ERROR, CALLER_REFUSED];

impl HealthView {
    /// Turns the advice into problems, and adds the requirements of production that `cluster` does not meet at `now_us`.
    pub(crate) fn for_production(mut self, cluster: &ClusterStatus, status: &StatusView, now_us: i64) -> HealthView {
        self.problems.extend(self.advice.extract_if(.., |advice| !HARMLESS.contains(&&*advice.code)));
        if status.in_cluster {
            let findings =
                [single_replicas(status), zones(status), tls(status), backup(cluster, now_us), disks(cluster)];
            self.problems.extend(findings.into_iter().flatten());
        }
        HealthView { healthy: self.problems.is_empty(), ..self }
    }
}

fn voters(group: &ShardView) -> impl Iterator<Item = u64> {
    group.replicas.iter().filter(|replica| replica.voter).map(|replica| replica.node)
}

/// Reports groups with one voter. Those with two have advice already.
fn single_replicas(status: &StatusView) -> Option<Problem> {
    let groups = Vec::from_iter(status.groups().filter(|group| voters(group).count() == 1));
    (!groups.is_empty()).then(|| {
        Problem::new(
            NO_FAULT_TOLERANCE,
            format!("there is only one replica of {}, so the loss of one disk loses counts", group_names(&groups)),
            "run three nodes or more, in a cluster with three or five replicas per shard",
        )
    })
}

/// Reports groups that lose their majority with one zone. A node without a zone may be in any.
fn zones(status: &StatusView) -> Option<Problem> {
    let unknown = Vec::from_iter(status.nodes.iter().filter(|node| node.zone.is_empty()).map(|node| node.id));
    if status.nodes.len() < 3 {
        return None;
    }
    if !unknown.is_empty() {
        return Some(Problem::new(
            "zone_unset",
            format!("these nodes have no zone, so replicas may share a rack or a site: {}", node_names(&unknown)),
            "start a node with --join and --zone for each, in three zones, and run `quorate node replace OLD --with NEW`",
        ));
    }
    let zones = BTreeSet::from_iter(status.nodes.iter().map(|node| &node.zone));
    zones.into_iter().find_map(|zone| {
        let is_in_zone = |id: &u64| status.nodes.iter().any(|node| node.id == *id && node.zone == *zone);
        let needs_zone = |group: &&ShardView| voters(group).filter(is_in_zone).count() * 2 >= voters(group).count();
        let groups = Vec::from_iter(status.groups().filter(needs_zone));
        (!groups.is_empty()).then(|| {
            let problem = format!("the loss of zone {zone:?} stops {}", group_names(&groups));
            Problem::new("zone_holds_majority", problem, "spread the nodes evenly over three zones")
        })
    })
}

/// Reports a cluster without any certificate. One that has some gets advice on the rest of its migration.
fn tls(status: &StatusView) -> Option<Problem> {
    status.nodes.iter().all(|node| node.security.is_none()).then(|| {
        Problem::new(
            "tls_off",
            "the nodes use no TLS, so anyone who can reach them can change policies and reset counts",
            "create certificates with `quorate cert`, and turn TLS on as docs/operations/security.md describes",
        )
    })
}

fn backup(cluster: &ClusterStatus, now_us: i64) -> Option<Problem> {
    let remedy = "run `quorate snapshot save` at least daily, and keep the files on another machine";
    match cluster.last_backup {
        None => Some(Problem::new("backup_missing", "the cluster has recorded no backup", remedy)),
        Some(last) if now_us.saturating_sub(last.0) > BACKUP_AGE_US => {
            let problem = format!("the last backup is more than 26 hours old: it was stored at {}", time(last.0));
            Some(Problem::new("backup_old", problem, remedy))
        }
        Some(_) => None,
    }
}

/// Reports disks on which a check can miss its deadline: it waits for the sync before its own, and then for its own.
fn disks(cluster: &ClusterStatus) -> Option<Problem> {
    let seen = cluster.nodes.iter().filter_map(|node| node.usual_deadline).min();
    let deadline = seen.unwrap_or(DEFAULT_DEADLINE);
    let syncs = cluster.nodes.iter().filter_map(|node| Some((node.id.0, node.sync_latency?)));
    let (nodes, syncs): (Vec<u64>, Vec<Duration>) = syncs.filter(|(_, sync)| 2 * *sync > deadline).unzip();
    let slowest = syncs.into_iter().max()?;
    let problem = format!(
        "a sync takes up to {} on {}, and a check waits for up to two within {} of {}",
        duration(micros(slowest)),
        node_names(&nodes),
        if seen.is_some() { "its deadline" } else { "the default deadline" },
        duration(micros(deadline).next_multiple_of(1_000)),
    );
    Some(Problem::new("disk_too_slow", problem, "use faster disks, or raise the callers' deadline"))
}

#[cfg(test)]
mod tests {
    use quorate_proto::v1;

    use super::*;
    use crate::views::fixtures::status;

    const NOW_US: i64 = 100 * 86_400 * 1_000_000;

    /// Returns the codes of the problems of `nodes` nodes that are ready for production but for `change`.
    fn problems(nodes: u64, change: impl Fn(&mut v1::NodeStatus)) -> String {
        let mut cluster = status(nodes, &[&Vec::from_iter(1..=nodes)]);
        for node in &mut cluster.nodes {
            (node.zone, node.last_backup_us, node.sync_us) = (format!("z{}", node.id), NOW_US - BACKUP_AGE_US, 500_000);
            let mode = v1::security_status::Mode::Required.into();
            let expiry = 365 * 86_400;
            node.security =
                Some(v1::SecurityStatus { mode, certificate_expiry: expiry, ca_expiry: expiry, ..Default::default() });
            change(node);
        }
        let cluster = ClusterStatus::from_proto(cluster);
        let status = StatusView::from(cluster.clone());
        assert!(status.healthy, "plain health must keep its exit code: {:?}", status.problems);
        let health = HealthView::from(&status).for_production(&cluster, &status, NOW_US);
        assert_eq!(health.healthy, health.problems.is_empty());
        Vec::from_iter(health.problems.iter().map(|problem| &*problem.code)).join(" ")
    }

    fn advise(node: &mut v1::NodeStatus, code: &str) {
        if node.id == 1 {
            (node.advice, node.advice_details) = (vec![String::new()], vec![v1::NodeProblem::new(code, "", "")]);
        }
    }

    #[test]
    fn each_missing_requirement_is_one_problem() {
        assert_eq!(problems(3, |_| {}), "");
        assert_eq!(problems(1, |_| {}), "no_fault_tolerance");
        assert_eq!(problems(2, |_| {}), "no_fault_tolerance");
        assert_eq!(problems(3, |node| node.zone.clear()), "zone_unset");
        assert_eq!(problems(3, |node| node.zone = format!("z{}", node.id % 2)), "zone_holds_majority");
        assert_eq!(problems(5, |node| node.zone = format!("z{}", node.id % 3)), "");
        assert_eq!(problems(3, |node| node.security = None), "tls_off");
        assert_eq!(problems(3, |node| node.last_backup_us = 0), "backup_missing");
        assert_eq!(problems(3, |node| node.last_backup_us -= 1), "backup_old");
        assert_eq!(problems(3, |node| node.sync_us += 1), "disk_too_slow");
        assert_eq!(problems(3, |node| (node.sync_us, node.deadline_us) = (600_000, 3_000_000)), "");
        assert_eq!(problems(3, |node| node.deadline_us = 20_000), "disk_too_slow");
    }

    #[test]
    fn advice_fails_production_unless_it_is_harmless() {
        assert_eq!(problems(3, |node| advise(node, "deadlines_missed_disk")), "deadlines_missed_disk");
        assert_eq!(problems(3, |node| advise(node, "distant")), "");
        assert_eq!(problems(3, |node| advise(node, "caller_error")), "");
        assert_eq!(problems(3, |node| advise(node, "calls_failing")), "calls_failing");
    }
}
