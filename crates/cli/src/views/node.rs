//! The output of the `quorate node` commands.

use quorate_core::text::escape;
use serde::Serialize;

use crate::human::{bytes, count};
use crate::output::{View, columns};
use crate::views::cluster::{NodeView, ReplicaView, nodes_table};
use crate::views::or_dash;

/// The output of `node ls`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct NodesView {
    /// The nodes, sorted by ID.
    pub(crate) nodes: Vec<NodeView>,
}

impl View for NodesView {
    fn table(&self) -> String {
        nodes_table(&self.nodes)
    }
}

/// The output of `node info`: a node and its replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct NodeInfoView {
    /// The node's status.
    pub(crate) node: NodeView,
    /// For a leaving node: the reason why its replicas cannot move to other nodes, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) held_up: Option<String>,
    /// The node's replicas, sorted by shard. The control group comes first, as shard 0.
    pub(crate) replicas: Vec<NodeReplicaView>,
}

/// One replica in the output of `node info`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct NodeReplicaView {
    /// The shard's ID, or 0 for the control group.
    pub(crate) shard: u32,
    /// True if this replica is the leader.
    pub(crate) leads: bool,
    /// The number of committed entries that this replica has not applied yet.
    pub(crate) behind: u64,
    /// The replica's status.
    #[serde(flatten)]
    pub(crate) replica: ReplicaView,
}

impl NodeReplicaView {
    fn row(&self) -> [String; 8] {
        let role = match (self.leads, self.replica.voter) {
            (true, _) => "leader",
            (false, true) => "follower",
            (false, false) => "learner",
        };
        [
            if self.shard == 0 { "control".into() } else { self.shard.to_string() },
            role.into(),
            self.replica.term.to_string(),
            count(self.replica.applied_index),
            count(self.behind),
            bytes(self.replica.log_bytes),
            if self.shard == 0 { "-".into() } else { count(self.replica.keys) },
            or_dash((!self.replica.problem.is_empty()).then(|| self.replica.problem.clone())),
        ]
    }
}

impl View for NodeInfoView {
    fn table(&self) -> String {
        let node = &self.node;
        let mut lines = vec![("node", node.name()), ("state", node.state())];
        let mut line = |name, text: String| lines.push((name, text));
        if !node.zone.is_empty() {
            line("zone", node.zone.clone());
        }
        if node.reachable {
            line("version", format!("{} (supports cluster versions up to {})", node.version, node.commands_version));
            line("up for", node.uptime_text());
            line("clock", format!("{} from the cluster clock", node.clock()));
            line("log", bytes(node.log_bytes));
        }
        let problem = (!node.problem.is_empty()).then_some(&node.problem);
        problem.into_iter().chain(&node.warnings).chain(&self.held_up).for_each(|text| line("problem", text.clone()));
        node.advice.iter().for_each(|text| line("advice", text.clone()));
        let lines: String = lines.iter().map(|(name, text)| format!("{name:<9}{}\n", escape::line(text))).collect();
        let replicas = columns(
            ["SHARD", "ROLE", "TERM", "APPLIED", "BEHIND", "LOG", "KEYS", "PROBLEM"],
            &["SHARD", "TERM", "APPLIED", "BEHIND", "LOG", "KEYS"],
            self.replicas.iter().map(NodeReplicaView::row).collect(),
        );
        format!("{lines}\n{replicas}")
    }
}

/// The output of `node drain`, `node remove` and `node replace`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct NodeOutcomeView {
    /// The node's ID.
    pub(crate) node: u64,
    /// The node's address.
    pub(crate) address: String,
    /// The node's state when the command ended.
    pub(crate) state: NodeOutcome,
    /// The remaining work if `--wait` expired, or the blocker of a removal that was started with `--no-wait`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) waits_for: Option<String>,
}

/// The state of a node after a drain, a removal or a canceled removal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum NodeOutcome {
    /// The node is transferring its leaderships and will then stop.
    Draining,
    /// The node has been drained and has stopped.
    Stopped,
    /// The node's replicas are moving to other nodes.
    Leaving,
    /// The node has been removed from the cluster.
    Gone,
    /// The removal was canceled, and the node remains a member.
    Member,
}

impl View for NodeOutcomeView {
    fn table(&self) -> String {
        let what = match (self.state, &self.waits_for) {
            (NodeOutcome::Draining, Some(what)) => format!("has not stopped yet: {}", escape::line(what)),
            (NodeOutcome::Leaving, Some(what)) => format!("has not left yet: {}", escape::line(what)),
            (NodeOutcome::Draining, None) => {
                "is transferring leadership and will stop; restart it to bring it back".into()
            }
            (NodeOutcome::Stopped, _) => "was drained and has stopped; restart it to bring it back".into(),
            (NodeOutcome::Leaving, None) => "is leaving; its replicas move to other nodes in the background".into(),
            (NodeOutcome::Gone, _) => "has been removed from the cluster".into(),
            (NodeOutcome::Member, _) => "stays in the cluster".into(),
        };
        format!("n{} ({}) {what}\n", self.node, self.address)
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::v1::node::Standing::Leaving;

    use super::*;
    use crate::views::fixtures::{set_standing, status, view, warn};

    #[test]
    fn node_info_shows_problems_and_replicas() {
        let mut status = status(3, &[&[1, 2, 3], &[3, 1, 2]]);
        set_standing(&mut status, 3, Leaving);
        warn(&mut status.nodes[0], "its disk is 93 % full", "free up space");
        status.nodes[0].commands_version = 9;
        status.nodes[0].zone = "b".into();
        status.shards[0].replicas[0].applied_index = 5;
        let status = view(status);
        let info = NodeInfoView::new(&status, &status.nodes[2]);
        assert_eq!(
            info.table(),
            "\
node     n3 (127.0.0.1:7602)
state    problem, leaving
zone     b
version  0.7.0 (supports cluster versions up to 9)
up for   1m5s
clock    -1.5ms from the cluster clock
log      64 MiB
problem  its disk is 93 % full; free up space
problem  every other node already has a replica of these shards; start another node with --join

  SHARD  ROLE      TERM  APPLIED  BEHIND    LOG   KEYS  PROBLEM
control  leader       2        4       0  2 KiB      -  -
      1  follower     2        5       4  2 KiB  1,200  -
      2  leader       2        9       0  2 KiB  1,200  -
"
        );
        let json = serde_json::to_string(&info).unwrap();
        assert!(
            json.starts_with(r#"{"node":{"id":3,"address":"127.0.0.1:7602","zone":"b","reachable":true"#),
            "{json}"
        );
        assert!(
            json.contains(r#""standing":"leaving","replicas":2,"commands_version":9,"warnings":["its disk"#),
            "{json}"
        );
        assert!(json.contains(r#"{"shard":1,"leads":false,"behind":4,"node":3,"voter":true,"#), "{json}");
    }

    #[test]
    fn removal_outcome_renders_as_text_and_json() {
        let view = NodeOutcomeView { node: 3, address: "c:7600".into(), state: NodeOutcome::Gone, waits_for: None };
        assert_eq!(view.table(), "n3 (c:7600) has been removed from the cluster\n");
        assert_eq!(serde_json::to_string(&view).unwrap(), r#"{"node":3,"address":"c:7600","state":"gone"}"#);
        let leaving = NodeOutcomeView { state: NodeOutcome::Leaving, ..view };
        assert_eq!(leaving.table(), "n3 (c:7600) is leaving; its replicas move to other nodes in the background\n");
        let late = NodeOutcomeView { waits_for: Some("n3 still holds 2 replicas".into()), ..leaving };
        assert_eq!(late.table(), "n3 (c:7600) has not left yet: n3 still holds 2 replicas\n");
    }
}
