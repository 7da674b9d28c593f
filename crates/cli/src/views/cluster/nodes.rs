//! The status of a node, and the table of nodes.

use quorate_client::admin::{MembershipState, MemoryPressure, NodeProblem, NodeStatus, UnreachableCause};
use serde::{Serialize, Serializer};

use crate::human::{bytes, duration, micros};
use crate::output::columns;
use crate::views::or_dash;
use crate::views::security::SecurityView;

/// The status of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct NodeView {
    pub(crate) id: u64,
    pub(crate) address: String,
    pub(crate) zone: String,
    pub(crate) reachable: bool,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) problem: String,
    pub(crate) version: String,
    pub(crate) uptime_us: u64,
    pub(crate) leads: u32,
    pub(crate) clock_offset_us: i64,
    pub(crate) log_bytes: u64,
    #[serde(serialize_with = "serialize_membership")]
    pub(crate) standing: MembershipState,
    /// The number of shards with a replica on this node.
    pub(crate) replicas: usize,
    /// The newest cluster version that the node supports.
    pub(crate) commands_version: u32,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) warnings: Vec<String>,
    /// Recommendations from the node. Unlike warnings, they do not make the cluster unhealthy.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) advice: Vec<String>,
    /// True if the node is shutting down and transferring its leaderships.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) stops: bool,
    /// The cause behind `problem`, if the node is unreachable.
    #[serde(skip)]
    pub(crate) unreachable_cause: Option<UnreachableCause>,
    /// The entries of `warnings` with their codes.
    #[serde(skip)]
    pub(crate) warning_details: Vec<NodeProblem>,
    /// The entries of `advice` with their codes, like `warning_details`.
    #[serde(skip)]
    pub(crate) advice_details: Vec<NodeProblem>,
    /// The state of TLS and authentication, if the node has a certificate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) security: Option<SecurityView>,
    /// The policies and principals that are at or near their share of a memory budget on this node.
    #[serde(skip)]
    pub(crate) memory_pressure: Vec<MemoryPressure>,
    /// The number of entries that `memory_pressure` omits.
    #[serde(skip)]
    pub(crate) memory_pressure_unlisted: u32,
}

fn serialize_membership<S: Serializer>(standing: &MembershipState, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(standing.as_str())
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
            uptime_us: micros(node.uptime),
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
            security: node.security.as_ref().map(SecurityView::from),
            memory_pressure: node.memory_pressure.clone(),
            memory_pressure_unlisted: node.memory_pressure_unlisted,
        }
    }
}

impl NodeView {
    /// Returns the node's name for messages, such as `n3 (10.0.0.3:7600)`.
    pub(crate) fn name(&self) -> String {
        format!("n{} ({})", self.id, self.address)
    }

    /// Returns whether the node is being removed.
    pub(crate) fn is_leaving(&self) -> bool {
        self.standing == MembershipState::Leaving
    }

    /// Returns whether the node responds to this program, but not to its cluster.
    pub(crate) fn is_partitioned(&self) -> bool {
        self.warning_details.iter().any(|warning| warning.code == "partitioned")
    }

    /// Returns whether the node responds to its cluster.
    pub(crate) fn is_connected(&self) -> bool {
        self.reachable && !self.is_partitioned()
    }

    /// Formats the node's health and membership state, such as `up` or `unreachable, leaving`.
    pub(crate) fn state(&self) -> String {
        let state = match (self.reachable, self.problem.is_empty() && self.warnings.is_empty()) {
            (true, _) if self.is_partitioned() => "partitioned",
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
