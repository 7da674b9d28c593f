//! The output of `quorate cluster init` and `quorate cluster status`.

mod nodes;
mod shards;

use std::collections::BTreeSet;

use quorate_client::admin::CreatedCluster;
use quorate_core::text::escape;
use serde::Serialize;

pub(crate) use self::nodes::NodeView;
pub(crate) use self::nodes::nodes_table;
pub(crate) use self::shards::{NEARLY_FULL, shards_table};
pub(crate) use self::shards::{ReplicaView, ShardView};
use crate::output::View;
use crate::views::hex;
use crate::views::security::security_tables;

/// A newly initialized cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct InitView {
    /// The cluster's ID in hex.
    pub(crate) cluster_id: String,
    /// The cluster's name.
    pub(crate) name: String,
    /// The node IDs, in the order of `--nodes`.
    pub(crate) nodes: Vec<u64>,
    /// The number of shards.
    pub(crate) shards: u32,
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
pub(crate) struct StatusView {
    /// True if every node is reachable and has no warnings, every shard has a leader and a full set of working
    /// replicas, and no policy or principal was recently refused memory.
    pub(crate) healthy: bool,
    /// True if the contacted node belongs to a cluster and has heard from it. If false, `nodes` lists only that node.
    pub(crate) in_cluster: bool,
    /// The reasons why the cluster is unhealthy.
    pub(crate) problems: Vec<String>,
    /// The cluster's ID in hex.
    pub(crate) cluster_id: String,
    /// The cluster's name.
    pub(crate) name: String,
    /// The version of the topology.
    pub(crate) epoch: u64,
    /// The version of the policy set.
    pub(crate) policy_version: u64,
    /// The nodes, sorted by ID.
    pub(crate) nodes: Vec<NodeView>,
    /// The control group, shown as shard 0.
    pub(crate) control: Option<ShardView>,
    /// The shards, sorted by ID.
    pub(crate) shards: Vec<ShardView>,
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
        self.nodes.iter().any(|one| one.id == node && one.is_leaving())
    }

    /// Returns the IDs of the nodes that the cluster cannot reach.
    pub(crate) fn unreachable(&self) -> BTreeSet<u64> {
        self.nodes.iter().filter(|node| !node.is_connected()).map(|node| node.id).collect()
    }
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
    use crate::views::fixtures::{kill, set_standing, status, view, warn};

    #[test]
    fn records_count_toward_a_full_shard() {
        let mut status = status(1, &[&[1]]);
        status.shards[0].replicas[0].idempotency_percent = 88;
        assert_eq!(view(status).shards[0].percent_full(), 88);
    }

    #[test]
    fn healthy_cluster_renders_node_and_shard_tables() {
        assert_eq!(
            view(status(2, &[&[1, 2]])).table(),
            "\
cluster quorate (ab01)  topology 1  policy set 2  healthy

NODE  ADDRESS         ZONE  STATE  REPLICAS  LEADS  UP FOR   CLOCK     LOG  VERSION  SUPPORTS
n1    127.0.0.1:7600  -     up            1      1    1m5s  -1.5ms  64 MiB  0.7.0    cluster version 8
n2    127.0.0.1:7601  -     up            1      1    1m5s  -1.5ms  64 MiB  0.7.0    cluster version 8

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
        status.shards[1].replicas.iter_mut().for_each(|replica| replica.keys_percent = 79);
        let table = view(status).table();
        let keys: Vec<&str> = table.lines().rev().take(2).collect();
        assert!(keys[1].ends_with("1,200 (93 % full)  n1 n2") && keys[0].ends_with("  1,200  n1 n2"), "{table}");
    }

    #[test]
    fn membership_changes_and_moves_are_shown() {
        let mut status = status(4, &[&[1, 2, 3], &[1, 2, 4]]);
        set_standing(&mut status, 3, v1::node::Standing::Leaving);
        set_standing(&mut status, 4, v1::node::Standing::Joining);
        warn(&mut status.nodes[2], "its disk is 93 % full", "free up space");
        status.shards[0].moving_to = vec![1, 2, 4];
        status.shards[0].replicas.push(v1::ReplicaStatus { node: 4, term: 2, ..Default::default() });
        kill(&mut status, 3);
        let table = view(status).table();
        let (nodes, shards) = table.split_once("\n\n").unwrap().1.split_once("\n\n").unwrap();
        assert_eq!(
            nodes,
            "\
NODE  ADDRESS         ZONE  STATE                 REPLICAS  LEADS  UP FOR   CLOCK     LOG  VERSION  SUPPORTS
n1    127.0.0.1:7600  -     up                           2      1    1m5s  -1.5ms  64 MiB  0.7.0    cluster version 8
n2    127.0.0.1:7601  -     problem                      2      1    1m5s  -1.5ms  64 MiB  0.7.0    cluster version 8
n3    127.0.0.1:7602  -     unreachable, leaving         1      -       -       -       -  -        -
n4    127.0.0.1:7603  -     up, joining                  2      1    1m5s  -1.5ms  64 MiB  0.7.0    cluster version 8"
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
            [
                "node 10.0.0.1:7600 is in no cluster yet; a node with `initial_members` waits for the others, and states \
                 its reason in its log and at /readyz. If it belonged to a cluster, its data is gone: query the other \
                 nodes, and do not initialize a new cluster with it. To create a new cluster by hand: quorate cluster \
                 init --nodes 10.0.0.1:7600,…"
            ]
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
