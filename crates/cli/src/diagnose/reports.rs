//! Constructors of the views that contain a diagnosis. They are here so that `views` need not import this module.

use quorate_client::admin::ClusterStatus;

use super::capacity::nearly_full_shards;
use super::groups::without_fault_tolerance;
use super::node_messages::advice;
use super::nodes::reported_problems;
use super::problems::{in_light_of, problems};
use super::removal::removal_blocker;
use super::wording::group_names;
use super::{security, shares};
use crate::views::cluster::{NodeView, ShardView, StatusView};
use crate::views::health::{HealthView, ProbeView, Problem};
use crate::views::hex;
use crate::views::node::{NodeInfoView, NodeReplicaView};

impl From<ClusterStatus> for StatusView {
    fn from(status: ClusterStatus) -> Self {
        let mut view = StatusView {
            healthy: true,
            in_cluster: !status.cluster_id.is_empty(),
            problems: Vec::new(),
            cluster_id: hex(&status.cluster_id),
            name: status.name,
            epoch: status.epoch.0,
            policy_version: status.policy_version.0,
            nodes: status.nodes.iter().map(NodeView::from).collect(),
            control: status.control.as_ref().map(ShardView::from),
            shards: status.shards.iter().map(ShardView::from).collect(),
        };
        view.nodes.sort_by_key(|node| node.id);
        view.shards.sort_by_key(|shard| shard.id);
        for at in 0..view.nodes.len() {
            view.nodes[at].replicas = view.shards_on(view.nodes[at].id).count();
        }
        // Outside a cluster the tables show almost nothing, so include the remedy with each problem.
        let text = |one: Problem| if view.in_cluster { one.problem } else { one.to_string() };
        view.problems = problems(&view).into_iter().map(text).collect();
        view.healthy = view.problems.is_empty();
        view
    }
}

impl From<&StatusView> for HealthView {
    fn from(status: &StatusView) -> Self {
        let problems = problems(status);
        let node_advice = status.nodes.iter().flat_map(|node| reported_problems(node, advice(node)));
        let node_advice = node_advice.filter_map(|finding| in_light_of(&problems, finding));
        let memory_advice = shares::advice(status).into_iter().chain(nearly_full_shards(status));
        let advice = without_fault_tolerance(status)
            .filter(|_| problems.is_empty())
            .into_iter()
            .chain(node_advice)
            .chain(memory_advice)
            .chain(security::advice(status))
            .collect();
        HealthView { healthy: problems.is_empty(), problems, advice, probes: Vec::new() }
    }
}

impl HealthView {
    /// Adds the probe results, and a problem if any probe failed. No results mean that there is no policy to probe
    /// with, which is not a fault of the cluster.
    pub(crate) fn with_probes(mut self, status: &StatusView, probes: Vec<ProbeView>) -> HealthView {
        if probes.is_empty() {
            self.advice.push(Problem::new(
                "probe_skipped",
                "the shards were not probed: a probe needs a policy that is not disabled, and there is none",
                "apply one with `quorate policy apply`",
            ));
        }
        let failed = |shard: &&ShardView| probes.iter().any(|probe| probe.shard == shard.id && probe.problem.is_some());
        let unresponsive: Vec<&ShardView> = status.shards.iter().filter(failed).collect();
        if !unresponsive.is_empty() {
            self.problems.push(Problem::new(
                "probe_failed",
                format!("{} failed the probe, a zero-cost check", group_names(&unresponsive)),
                "check the leaders' logs and disks, and the network between the nodes",
            ));
            self.healthy = false;
        }
        HealthView { probes, ..self }
    }

    /// Adds the problem that no probe could be sent.
    pub(crate) fn with_probe_failure(mut self, reason: &str) -> HealthView {
        let problem = format!("the shards could not be probed: {reason}");
        self.problems.push(Problem::new("probe_failed", problem, "check that you can reach the nodes' own addresses"));
        HealthView { healthy: false, ..self }
    }
}

impl NodeInfoView {
    /// Collects the details of `node` from `status`, including anything that blocks its removal.
    pub(crate) fn new(status: &StatusView, node: &NodeView) -> NodeInfoView {
        let replicas = status.groups().flat_map(|group| {
            let here = group.replicas.iter().filter(|replica| replica.node == node.id);
            here.map(|replica| NodeReplicaView {
                shard: group.id,
                leads: group.leader == node.id,
                behind: group.commit_index.saturating_sub(replica.applied_index),
                replica: replica.clone(),
            })
        });
        let held_up = node.is_leaving().then(|| removal_blocker(status, node.id)).flatten();
        NodeInfoView {
            node: node.clone(),
            held_up: held_up.map(|problem| problem.to_string()),
            replicas: replicas.collect(),
        }
    }
}
