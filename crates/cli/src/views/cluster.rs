//! The output of `quorate cluster init` and `quorate cluster status`, with the node and shard tables.

use std::collections::BTreeSet;

use quorate_client::admin::{
    CreatedCluster, MembershipState, NodeProblem, NodeStatus, ReplicaStatus, ShardStatus, UnreachableCause,
};
use quorate_core::text::escape;
use serde::{Serialize, Serializer};

use crate::human::{bytes, count, duration};
use crate::output::{View, columns};
use crate::views::security::{SecurityView, security_tables};
use crate::views::{hex, or_dash};

/// Percentage of a shard's capacity at or above which the shard is reported as nearly full.
pub(crate) const NEARLY_FULL: u32 = 90;

/// A newly initialized cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct InitView {
    /// The cluster's ID in hex.
    pub cluster_id: String,
    /// The cluster's name.
    pub name: String,
    /// The node IDs, in the order of `--nodes`.
    pub nodes: Vec<u64>,
    /// The number of shards.
    pub shards: u32,
}

impl View for InitView {
    fn table(&self) -> String {
        format!(
            "cluster {} ({}) is initialized with {} nodes and {} shards\n",
            escape::line(&self.name),
            self.cluster_id,
            self.nodes.len(),
            self.shards
        )
    }
}

impl From<CreatedCluster> for InitView {
    fn from(created: CreatedCluster) -> Self {
        InitView {
            cluster_id: hex(&created.cluster_id),
            name: created.name,
            nodes: created.nodes,
            shards: created.shards,
        }
    }
}

/// The status of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct StatusView {
    /// True if every node is reachable and has no warnings, and every shard has a leader and a full set of working
    /// replicas.
    pub healthy: bool,
    /// True if the contacted node belongs to a cluster and has heard from it. If false, `nodes` lists only that node.
    pub in_cluster: bool,
    /// The reasons why the cluster is unhealthy.
    pub problems: Vec<String>,
    /// The cluster's ID in hex.
    pub cluster_id: String,
    /// The cluster's name.
    pub name: String,
    /// The version of the topology.
    pub epoch: u64,
    /// The version of the policy set.
    pub policy_version: u64,
    /// The nodes, sorted by ID.
    pub nodes: Vec<NodeView>,
    /// The control group, shown as shard 0.
    pub control: Option<ShardView>,
    /// The shards, sorted by ID.
    pub shards: Vec<ShardView>,
}

/// The status of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[allow(missing_docs)]
pub struct NodeView {
    pub id: u64,
    pub address: String,
    pub zone: String,
    pub reachable: bool,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub problem: String,
    pub version: String,
    pub uptime_us: u64,
    pub leads: u32,
    pub clock_offset_us: i64,
    pub log_bytes: u64,
    #[serde(serialize_with = "serialize_membership")]
    pub standing: MembershipState,
    /// The number of shards with a replica on this node.
    pub replicas: usize,
    /// The newest cluster version that the node supports.
    pub commands_version: u32,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// Recommendations from the node. Unlike warnings, they do not make the cluster unhealthy.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub advice: Vec<String>,
    /// True if the node is shutting down and transferring its leaderships.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub stops: bool,
    /// The cause behind `problem`, unless a node of release 0.1.0 reported it.
    #[serde(skip)]
    pub unreachable_cause: Option<UnreachableCause>,
    /// The entries of `warnings` with their codes. Incomplete if a node of release 0.1.0 reported them.
    #[serde(skip)]
    pub warning_details: Vec<NodeProblem>,
    /// The entries of `advice` with their codes, like `warning_details`.
    #[serde(skip)]
    pub advice_details: Vec<NodeProblem>,
    /// The number of clients on the node that announce no capabilities, or `None` if that is unknown.
    pub old_clients: Option<u64>,
    /// The state of TLS and authentication, if the node has a certificate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub security: Option<SecurityView>,
}

fn serialize_membership<S: Serializer>(standing: &MembershipState, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(standing.as_str())
}

/// The status of a shard as reported by its leader or, if it has none, by its most up-to-date replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[allow(missing_docs)]
pub struct ShardView {
    pub id: u32,
    /// The leader's node ID, or 0 if there is no leader.
    pub leader: u64,
    pub term: u64,
    pub commit_index: u64,
    pub applied_index: u64,
    pub log_bytes: u64,
    pub keys: u64,
    /// The number of keys, as a percentage of the shard's key capacity.
    pub keys_percent: u32,
    /// The memory used by sliding logs and reservations, as a percentage of their budget.
    pub sliding_logs_percent: u32,
    /// The total number of keys of enforced policies that were evicted because the shard was full.
    pub evicted: u64,
    pub policy_version: u64,
    pub replicas: Vec<ReplicaView>,
    /// The nodes that will hold the shard once its current move completes. Empty if it is not moving.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub moving_to: Vec<u64>,
}

/// The status of a replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[allow(missing_docs)]
pub struct ReplicaView {
    pub node: u64,
    pub voter: bool,
    pub term: u64,
    pub last_index: u64,
    pub commit_index: u64,
    pub applied_index: u64,
    pub snapshot_index: u64,
    pub log_bytes: u64,
    pub keys: u64,
    pub keys_percent: u32,
    pub sliding_logs_percent: u32,
    pub evicted: u64,
    pub sessions: u64,
    pub policy_version: u64,
    pub stamp_us: i64,
    pub digest: String,
    /// On the leader: the voters that are lagging behind it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub lagging: Vec<u64>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub problem: String,
}

impl From<&ReplicaStatus> for ReplicaView {
    fn from(replica: &ReplicaStatus) -> Self {
        ReplicaView {
            node: replica.node.0,
            voter: replica.voter,
            term: replica.term.0,
            last_index: replica.last_index.0,
            commit_index: replica.commit_index.0,
            applied_index: replica.applied_index.0,
            snapshot_index: replica.snapshot_index.0,
            log_bytes: replica.log_bytes,
            keys: replica.keys,
            keys_percent: replica.keys_percent,
            sliding_logs_percent: replica.sliding_logs_percent,
            evicted: replica.evicted,
            sessions: replica.sessions,
            policy_version: replica.policy_version.0,
            stamp_us: replica.stamp.0,
            digest: hex(&replica.digest),
            lagging: replica.lagging.iter().map(|node| node.0).collect(),
            problem: replica.problem.clone(),
        }
    }
}

impl From<&ShardStatus> for ShardView {
    fn from(shard: &ShardStatus) -> Self {
        let leader = shard.leader.map_or(0, |node| node.0);
        let mut replicas: Vec<ReplicaView> = shard.replicas.iter().map(ReplicaView::from).collect();
        replicas.sort_by_key(|replica| replica.node);
        let led = replicas.iter().find(|replica| leader != 0 && replica.node == leader);
        let source = led
            .or_else(|| replicas.iter().max_by_key(|replica| (replica.term, replica.applied_index)))
            .cloned()
            .unwrap_or_default();
        ShardView {
            id: shard.id.0,
            leader,
            term: shard.term.0,
            commit_index: source.commit_index,
            applied_index: source.applied_index,
            log_bytes: source.log_bytes,
            keys: source.keys,
            keys_percent: source.keys_percent,
            sliding_logs_percent: source.sliding_logs_percent,
            evicted: source.evicted,
            policy_version: source.policy_version,
            replicas,
            moving_to: shard.moving_to.iter().map(|node| node.0).collect(),
        }
    }
}

impl From<&NodeStatus> for NodeView {
    fn from(node: &NodeStatus) -> Self {
        NodeView {
            id: node.id.0,
            address: node.address.clone(),
            zone: node.zone.clone(),
            reachable: node.reachable,
            problem: node.problem.clone(),
            version: node.version.clone(),
            uptime_us: u64::try_from(node.uptime.as_micros()).unwrap_or(u64::MAX),
            leads: node.leads,
            clock_offset_us: node.clock_offset_us,
            log_bytes: node.log_bytes,
            standing: node.standing,
            replicas: 0,
            commands_version: node.commands_version,
            warnings: node.warnings.clone(),
            advice: node.advice.clone(),
            stops: node.stops,
            unreachable_cause: node.unreachable_cause,
            warning_details: node.warning_details.clone(),
            advice_details: node.advice_details.clone(),
            old_clients: node.old_clients,
            security: node.security.as_ref().map(SecurityView::from),
        }
    }
}

impl StatusView {
    /// Returns all Raft groups: the control group, then the shards.
    pub(crate) fn groups(&self) -> impl Iterator<Item = &ShardView> {
        self.control.iter().chain(&self.shards)
    }

    /// Returns the shards that have a replica on `node`.
    pub(crate) fn shards_on(&self, node: u64) -> impl Iterator<Item = &ShardView> {
        self.shards.iter().filter(move |shard| shard.replicas.iter().any(|replica| replica.node == node))
    }

    /// Returns true if `node` is being removed.
    pub(crate) fn is_leaving(&self, node: u64) -> bool {
        self.nodes.iter().any(|one| one.id == node && one.standing == MembershipState::Leaving)
    }

    /// Returns the IDs of the unreachable nodes.
    pub(crate) fn unreachable(&self) -> BTreeSet<u64> {
        self.nodes.iter().filter(|node| !node.reachable).map(|node| node.id).collect()
    }
}

impl ShardView {
    /// Returns the group's name for messages: `the control group` or `shard 7`.
    pub(crate) fn title(&self) -> String {
        if self.id == 0 { "the control group".into() } else { format!("shard {}", self.id) }
    }

    fn row(&self) -> [String; 8] {
        [
            if self.id == 0 { "control".into() } else { self.id.to_string() },
            if self.leader == 0 { "none".into() } else { format!("n{}", self.leader) },
            self.term.to_string(),
            count(self.commit_index),
            count(self.applied_index),
            bytes(self.log_bytes),
            match self.percent_full() {
                _ if self.id == 0 => "-".into(),
                percent if percent >= NEARLY_FULL => format!("{} ({percent} % full)", count(self.keys)),
                _ => count(self.keys),
            },
            self.placement(),
        ]
    }

    /// Returns the higher of key usage and sliding-log memory usage, in percent.
    fn percent_full(&self) -> u32 {
        self.keys_percent.max(self.sliding_logs_percent)
    }

    /// Formats the current replicas and, during a move, the target nodes: `n1 n2 n3 → n1 n2 n4`.
    fn placement(&self) -> String {
        let held: Vec<String> = self.replicas.iter().map(ReplicaView::short).collect();
        let to: Vec<String> = self.moving_to.iter().map(|node| format!("n{node}")).collect();
        if to.is_empty() { held.join(" ") } else { format!("{} → {}", held.join(" "), to.join(" ")) }
    }
}

impl ReplicaView {
    /// Formats the replica as `n3`, as `n3 (learner)`, or as `n3!` if it has a problem.
    fn short(&self) -> String {
        let mark = match (self.problem.is_empty(), self.voter) {
            (false, _) => "!",
            (true, true) => "",
            (true, false) => " (learner)",
        };
        format!("n{}{mark}", self.node)
    }
}

impl NodeView {
    /// Returns the node's name for messages, such as `n3 (10.0.0.3:7600)`.
    pub(crate) fn name(&self) -> String {
        format!("n{} ({})", self.id, self.address)
    }

    /// Formats the node's health and membership state, such as `up` or `unreachable, leaving`.
    pub(crate) fn state(&self) -> String {
        let state = match (self.reachable, self.problem.is_empty() && self.warnings.is_empty()) {
            (true, true) => "up",
            (true, false) => "problem",
            (false, _) => "unreachable",
        };
        match self.standing {
            MembershipState::Member => state.into(),
            standing => format!("{state}, {}", standing.as_str()),
        }
    }

    /// Formats the node's clock minus the cluster's clock, with a sign.
    pub(crate) fn clock(&self) -> String {
        match self.clock_offset_us {
            0 => "0s".into(),
            us => format!("{}{}", if us < 0 { "-" } else { "+" }, duration(us.unsigned_abs())),
        }
    }

    /// Formats the node's uptime, rounded down to whole seconds.
    pub(crate) fn uptime_text(&self) -> String {
        duration(self.uptime_us / 1_000_000 * 1_000_000)
    }

    fn row(&self) -> [String; 11] {
        let known = |text: String| or_dash(self.reachable.then_some(text));
        [
            if self.id == 0 { "-".into() } else { format!("n{}", self.id) },
            self.address.clone(),
            or_dash((!self.zone.is_empty()).then(|| self.zone.clone())),
            self.state(),
            self.replicas.to_string(),
            known(self.leads.to_string()),
            known(self.uptime_text()),
            known(self.clock()),
            known(bytes(self.log_bytes)),
            known(self.version.clone()),
            known(format!("cluster version {}", self.commands_version)),
        ]
    }
}

/// Renders the node table.
pub(crate) fn nodes_table(nodes: &[NodeView]) -> String {
    columns(
        ["NODE", "ADDRESS", "ZONE", "STATE", "REPLICAS", "LEADS", "UP FOR", "CLOCK", "LOG", "VERSION", "SUPPORTS"],
        &["REPLICAS", "LEADS", "UP FOR", "CLOCK", "LOG"],
        nodes.iter().map(NodeView::row).collect(),
    )
}

/// Renders the shard table, which can include the control group.
pub(crate) fn shards_table<'a>(groups: impl Iterator<Item = &'a ShardView>) -> String {
    columns(
        ["SHARD", "LEADER", "TERM", "COMMITTED", "APPLIED", "LOG", "KEYS", "REPLICAS"],
        &["SHARD", "TERM", "COMMITTED", "APPLIED", "LOG", "KEYS"],
        groups.map(ShardView::row).collect(),
    )
}

impl View for StatusView {
    fn table(&self) -> String {
        self.table_with("")
    }
}

impl StatusView {
    /// Renders the status, with the lines of `summary` below the headline.
    pub(crate) fn table_with(&self, summary: &str) -> String {
        let nodes = nodes_table(&self.nodes);
        if !self.in_cluster {
            return format!("no cluster\n\n{nodes}");
        }
        let reachable = self.nodes.iter().filter(|node| node.reachable);
        let security = security_tables(&reachable.map(|node| (node.id, node.security.as_ref())).collect::<Vec<_>>());
        format!(
            "cluster {} ({})  topology {}  policy set {}  {}\n{summary}\n{nodes}\n{}{security}",
            escape::line(&self.name),
            self.cluster_id,
            self.epoch,
            self.policy_version,
            if self.healthy { "healthy" } else { "UNHEALTHY" },
            shards_table(self.groups())
        )
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::v1;

    use super::*;
    use crate::views::fixtures::{kill, set_standing, status, view};

    #[test]
    fn healthy_cluster_renders_node_and_shard_tables() {
        assert_eq!(
            view(status(2, &[&[1, 2]])).table(),
            "\
cluster quorate (ab01)  topology 1  policy set 2  healthy

NODE  ADDRESS         ZONE  STATE  REPLICAS  LEADS  UP FOR   CLOCK     LOG  VERSION  SUPPORTS
n1    127.0.0.1:7600  -     up            1      1    1m5s  -1.5ms  64 MiB  0.1.0    cluster version 3
n2    127.0.0.1:7601  -     up            1      1    1m5s  -1.5ms  64 MiB  0.1.0    cluster version 3

  SHARD  LEADER  TERM  COMMITTED  APPLIED    LOG   KEYS  REPLICAS
control  n2         1          4        4  2 KiB      -  n1 n2
      1  n1         2          9        9  2 KiB  1,200  n1 n2
"
        );
    }

    #[test]
    fn nearly_full_shard_shows_its_usage() {
        let mut status = status(2, &[&[1, 2], &[1, 2]]);
        status.shards[0].replicas.iter_mut().for_each(|replica| replica.sliding_logs_percent = 93);
        status.shards[1].replicas.iter_mut().for_each(|replica| replica.keys_percent = 89);
        let table = view(status).table();
        let keys: Vec<&str> = table.lines().rev().take(2).collect();
        assert!(keys[1].ends_with("1,200 (93 % full)  n1 n2") && keys[0].ends_with("  1,200  n1 n2"), "{table}");
    }

    #[test]
    fn membership_changes_and_moves_are_shown() {
        let mut status = status(4, &[&[1, 2, 3], &[1, 2, 4]]);
        set_standing(&mut status, 3, v1::node::Standing::Leaving);
        set_standing(&mut status, 4, v1::node::Standing::Joining);
        status.nodes[2].warnings = vec!["its disk is 93 % full; free up space".into()];
        status.shards[0].moving_to = vec![1, 2, 4];
        status.shards[0].replicas.push(v1::ReplicaStatus { node: 4, term: 2, ..Default::default() });
        kill(&mut status, 3);
        let table = view(status).table();
        let (nodes, shards) = table.split_once("\n\n").unwrap().1.split_once("\n\n").unwrap();
        assert_eq!(
            nodes,
            "\
NODE  ADDRESS         ZONE  STATE                 REPLICAS  LEADS  UP FOR   CLOCK     LOG  VERSION  SUPPORTS
n1    127.0.0.1:7600  -     up                           2      1    1m5s  -1.5ms  64 MiB  0.1.0    cluster version 3
n2    127.0.0.1:7601  -     problem                      2      1    1m5s  -1.5ms  64 MiB  0.1.0    cluster version 3
n3    127.0.0.1:7602  -     unreachable, leaving         1      -       -       -       -  -        -
n4    127.0.0.1:7603  -     up, joining                  2      1    1m5s  -1.5ms  64 MiB  0.1.0    cluster version 3"
        );
        assert!(shards.contains("  n1 n2 n3! n4 (learner) → n1 n2 n4\n"), "{shards}");
    }

    #[test]
    fn node_outside_a_cluster_is_unhealthy_and_shows_the_remedy() {
        let me = v1::NodeStatus { address: "10.0.0.1:7600".into(), reachable: true, ..Default::default() };
        let alone =
            |id| v1::ClusterStatusResponse { nodes: vec![v1::NodeStatus { id, ..me.clone() }], ..Default::default() };
        let fresh = view(alone(0));
        assert_eq!(
            fresh.problems,
            ["node 10.0.0.1:7600 is in no cluster yet; if it belonged to one, its data is gone: query the other \
                 nodes, and do not initialize a new cluster with it. To create a new cluster: quorate cluster init \
                 --nodes 10.0.0.1:7600,…"]
        );
        assert!(!fresh.healthy && fresh.table().starts_with("no cluster\n\nNODE"), "{}", fresh.table());
        let json = serde_json::to_string(&fresh).unwrap();
        assert!(
            json.starts_with(r#"{"healthy":false,"in_cluster":false,"problems":["node 10.0.0.1:7600 is in no"#),
            "{json}"
        );
        assert_eq!(
            view(alone(3)).problems,
            ["node n3 (10.0.0.1:7600) has not heard from its cluster yet; retry in a moment, or query another node"]
        );
    }

    #[test]
    fn control_characters_in_names_are_escaped() {
        let mut status = status(2, &[&[1, 2]]);
        status.name = "q\u{1b}]0;x\u{7}\n".into();
        status.nodes[0].zone = "\u{1b}[2J\nroot".into();
        let table = view(status).table();
        assert!(table.starts_with("cluster q\\u001b]0;x\\u0007\\n (ab01)"), "{table}");
        assert!(table.contains("\\u001b[2J\\nroot") && !table.contains('\u{1b}'), "{table}");
    }
}
