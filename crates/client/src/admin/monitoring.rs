//! Operator calls that read the nodes' own measurements: counters for rates, and settings and metrics for debugging.
//!
//! Any node answers these for the whole cluster, through the `Monitoring` gRPC service.

use std::time::Duration;

use quorate_core::{Mode, NodeId, PolicyId};
use quorate_proto::v1::node_report::Report;
use quorate_proto::{rpc, v1};

use super::Admin;
use super::call::Idempotency;
use crate::error::Error;

/// The counters of a cluster's nodes. Returned by [`Admin::activity`].
///
/// To get a rate, subtract a node's counters in two results with the same [`process`](NodeActivity::process), and
/// divide by the difference in its [`uptime`](NodeActivity::uptime).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Activity {
    /// The policies in force.
    pub policies: Vec<PolicyLabel>,
    /// The counters of each node.
    pub nodes: Vec<NodeReport<NodeActivity>>,
}

/// The name and mode of a policy.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PolicyLabel {
    /// The ID by which nodes count the policy's decisions.
    pub id: PolicyId,
    /// The policy's name.
    pub name: String,
    /// The policy's mode.
    pub mode: Mode,
}

/// One node's part of an answer about the whole cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeReport<T> {
    /// The node's ID, or 0 if it is in no cluster.
    pub id: NodeId,
    /// The node's `host:port`.
    pub address: String,
    /// The node's report, or `None` if it gave none.
    pub report: Option<T>,
    /// The reason why there is no report, or empty if there is one.
    pub problem: String,
}

/// The counters of a node's process, since its start.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeActivity {
    /// A random ID, which changes when the node restarts.
    pub process: u64,
    /// The time at which the node read its counters, since its start.
    pub uptime: Duration,
    /// User and system CPU time.
    pub cpu: Duration,
    /// Resident memory, if the node's system reports it.
    pub resident_bytes: Option<u64>,
    /// The inclusive upper bounds of the buckets in [`PolicyActivity::latency`], in ascending order.
    pub latency_bounds: Vec<Duration>,
    /// The policies under which the node has decided a check, sorted by ID.
    pub policies: Vec<PolicyActivity>,
}

/// The decisions that a node has made under one policy, as a leader.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PolicyActivity {
    /// The policy's ID.
    pub policy: PolicyId,
    /// The number of checks that the policy allowed.
    pub allowed: u64,
    /// The number of checks that the policy denied.
    pub denied: u64,
    /// The number of checks that the policy would have denied if it were not in shadow mode.
    pub shadow_denied: u64,
    /// The number of decisions in each bucket, by the time from their arrival to their answer. A further bucket holds
    /// those above the last bound. Trailing zeros are left out.
    pub latency: Vec<u64>,
}

/// A node's settings, metrics and warnings, which contain no key and no secret. Returned by [`Admin::diagnostics`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeDiagnostics {
    /// Every setting of the node.
    pub settings: Vec<NodeSetting>,
    /// The metrics, in the Prometheus text format.
    pub metrics: String,
    /// The node's release and the way it was compiled, for people.
    pub build: String,
    /// The node's operating system, CPUs and memory, for people.
    pub platform: String,
    /// The latest warnings and errors in the node's log, oldest first, without the parts that could hold a key.
    pub warnings: Vec<String>,
}

/// One setting of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeSetting {
    /// The name in the settings file.
    pub name: String,
    /// The value as TOML, or empty if the setting is unset and has no fixed default.
    pub value: String,
    /// The flag, variable or line of a file that gave the value, or empty for a default.
    pub source: String,
}

impl Admin {
    /// Returns every node's counts of decisions and their latencies, by policy.
    ///
    /// # Errors
    /// [`ErrorKind::Conflict`](crate::ErrorKind::Conflict) if the nodes are in no cluster.
    pub async fn activity(&self) -> Result<Activity, Error> {
        let answer = self.call(Idempotency::ReadOnly, v1::ActivityRequest {}, rpc::monitoring::ACTIVITY).await;
        answer.map(Activity::from_proto)
    }

    /// Returns every node's settings and metrics. A node that is in no cluster returns only its own.
    ///
    /// # Errors
    /// Same as [`status`](Self::status).
    pub async fn diagnostics(&self) -> Result<Vec<NodeReport<NodeDiagnostics>>, Error> {
        self.fetch_diagnostics(false).await
    }

    /// Like [`diagnostics`](Self::diagnostics), for only the first endpoint that responds.
    ///
    /// # Errors
    /// Fails like `diagnostics`.
    pub async fn local_diagnostics(&self) -> Result<Option<NodeReport<NodeDiagnostics>>, Error> {
        Ok(self.fetch_diagnostics(true).await?.pop())
    }

    async fn fetch_diagnostics(&self, local: bool) -> Result<Vec<NodeReport<NodeDiagnostics>>, Error> {
        let answer =
            self.call(Idempotency::ReadOnly, v1::DiagnosticsRequest { local }, rpc::monitoring::DIAGNOSTICS).await;
        let nodes = answer?.nodes;
        Ok(nodes.into_iter().map(|node| NodeReport::from_proto(node, NodeDiagnostics::from_proto)).collect())
    }
}

impl Activity {
    /// Converts a node's response. Not part of the public API: it exists for this repository's own tools.
    #[doc(hidden)]
    pub fn from_proto(activity: v1::ActivityResponse) -> Activity {
        let label = |label: v1::PolicyLabel| {
            let mode = match label.mode() {
                v1::Mode::Enforce => Mode::Enforce,
                v1::Mode::Shadow => Mode::Shadow,
                v1::Mode::Disabled => Mode::Disabled,
            };
            PolicyLabel { id: PolicyId(label.id), name: label.name, mode }
        };
        let nodes = activity.nodes.into_iter().map(|node| NodeReport::from_proto(node, NodeActivity::from_proto));
        Activity { policies: activity.policies.into_iter().map(label).collect(), nodes: nodes.collect() }
    }
}

impl<T> NodeReport<T> {
    fn from_proto(node: v1::NodeReport, convert: fn(Report) -> Option<T>) -> NodeReport<T> {
        let (report, problem) = match node.report {
            Some(Report::Problem(problem)) => (None, problem),
            other => match other.and_then(convert) {
                Some(report) => (Some(report), String::new()),
                None => (None, "the node's report does not match the request".to_owned()),
            },
        };
        NodeReport { id: NodeId(node.id), address: node.address, report, problem }
    }
}

impl NodeActivity {
    fn from_proto(report: Report) -> Option<NodeActivity> {
        let Report::Activity(node) = report else { return None };
        let policy = |v1::PolicyActivity { policy, allowed, denied, shadow_denied, latency }| PolicyActivity {
            policy: PolicyId(policy),
            allowed,
            denied,
            shadow_denied,
            latency,
        };
        Some(NodeActivity {
            process: node.process,
            uptime: Duration::from_micros(node.uptime_us),
            cpu: Duration::from_micros(node.cpu_us),
            resident_bytes: Some(node.resident_bytes).filter(|bytes| *bytes > 0),
            latency_bounds: node.latency_bounds_us.into_iter().map(Duration::from_micros).collect(),
            policies: node.policies.into_iter().map(policy).collect(),
        })
    }
}

impl NodeDiagnostics {
    fn from_proto(report: Report) -> Option<NodeDiagnostics> {
        let Report::Diagnostics(diagnostics) = report else { return None };
        let v1::NodeDiagnostics { settings, metrics, build, platform, warnings } = diagnostics;
        let setting = |v1::NodeSetting { name, value, source }| NodeSetting { name, value, source };
        Some(NodeDiagnostics {
            settings: settings.into_iter().map(setting).collect(),
            metrics,
            build,
            platform,
            warnings,
        })
    }
}
