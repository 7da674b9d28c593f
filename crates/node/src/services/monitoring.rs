//! The `Monitoring` gRPC service: collects every node's counters, its memory use, or its settings and metrics.
//!
//! A node that gives no report is listed with the reason, so that the others' reports still reach the caller.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use futures::future::join_all;
use prost::Message as _;
use quorate_core::{Mode, NodeId, PolicyDef, PolicyId};
use quorate_proto::v1::node_report::Report;
use quorate_proto::v1::peer_request::Kind;
use quorate_proto::v1::{self, monitoring_server};
use tokio::sync::Semaphore;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};

use super::admin::Cluster;
use super::admin::catch_up::Freshness;
use super::errors::{JOINING, NO_CLUSTER, check_cluster_id};
use crate::auth::{Access, Scope};
use crate::caps;
use crate::control::ControlState;

/// A node that can report on itself.
pub(crate) trait Monitored: Cluster {
    fn activity(&self) -> v1::NodeActivity;
    fn diagnostics(&self) -> v1::NodeDiagnostics;
    /// Returns the memory of each policy in the shards that the node leads.
    fn memory(&self) -> v1::MemoryReport;
}

/// The `Monitoring` gRPC service.
pub(crate) struct Monitoring<N> {
    node: Arc<N>,
    collections: Semaphore,
}

/// Returns the response to another node's `KIND_MONITORING` call.
pub(crate) fn answer(node: &impl Monitored, body: Bytes) -> Result<Bytes, prost::DecodeError> {
    let report = Some(own_report(node, v1::MonitoringCall::decode(body)?));
    Ok(v1::NodeReport { report, ..v1::NodeReport::default() }.encode_to_vec().into())
}

fn own_report(node: &impl Monitored, call: v1::MonitoringCall) -> Report {
    match call {
        v1::MonitoringCall { memory: true, .. } => Report::Memory(node.memory()),
        v1::MonitoringCall { diagnostics: true, .. } => Report::Diagnostics(node.diagnostics()),
        _ => Report::Activity(node.activity()),
    }
}

impl<N: Monitored> Monitoring<N> {
    pub(crate) fn new(node: Arc<N>) -> Monitoring<N> {
        Monitoring { node, collections: Semaphore::new(caps::MONITORING_COLLECTIONS) }
    }

    /// Returns the control state, if this node belongs to the cluster that the caller expects.
    fn state(&self, metadata: &MetadataMap) -> Result<Arc<ControlState>, Status> {
        let state = self.node.state().ok_or_else(|| match self.node.me() {
            None => Status::failed_precondition(NO_CLUSTER),
            Some(_) => Status::unavailable(JOINING),
        })?;
        check_cluster_id(&state.name, state.cluster(), metadata)?;
        Ok(state)
    }

    /// Asks all nodes of the cluster at once.
    async fn collect(&self, state: &ControlState, call: v1::MonitoringCall) -> Vec<v1::NodeReport> {
        let _permit = self.collections.acquire().await;
        let reports = state.nodes.values().map(|node| async move {
            v1::NodeReport { id: node.id.0, address: node.address.clone(), report: self.ask(node.id, call).await }
        });
        join_all(reports).await
    }

    async fn ask(&self, node: NodeId, call: v1::MonitoringCall) -> Option<Report> {
        if Some(node) == self.node.me() {
            return Some(own_report(&*self.node, call));
        }
        match self.node.call(node, Kind::Monitoring, call.encode_to_vec().into(), caps::STATUS_TIMEOUT).await {
            Ok(body) => match v1::NodeReport::decode(body) {
                Ok(answer) => answer.report,
                Err(error) => Some(Report::Problem(format!("cannot decode the node's report: {error}"))),
            },
            Err(error) => Some(Report::Problem(error.into_problem())),
        }
    }
}

/// Returns a response that names the cluster, so that the caller's next calls stay with it.
fn response<A>(state: &ControlState, answer: A) -> Response<A> {
    let mut response = Response::new(answer);
    if let Ok(cluster) = state.cluster().to_string().parse() {
        response.metadata_mut().insert(quorate_proto::CLUSTER, cluster);
    }
    response
}

/// Adds up the nodes' reports on the shards in `all`. During an election, two nodes may report the same shard. Only the
/// first report then counts, so that no key counts twice.
fn sum_memory(all: impl IntoIterator<Item = u32>, nodes: Vec<v1::NodeReport>) -> v1::MemoryReport {
    let (mut uncounted, mut shards) = (BTreeSet::from_iter(all), BTreeSet::new());
    let mut policies: BTreeMap<u32, v1::PolicyMemory> = BTreeMap::new();
    for node in nodes {
        let Some(Report::Memory(report)) = node.report else { continue };
        if !report.shards.iter().all(|shard| uncounted.contains(shard)) {
            continue;
        }
        shards.extend(report.shards.iter().filter_map(|shard| uncounted.take(shard)));
        for v1::PolicyMemory { policy, keys, bytes } in report.policies {
            let sum = policies.entry(policy).or_insert(v1::PolicyMemory { policy, keys: 0, bytes: 0 });
            (sum.keys, sum.bytes) = (sum.keys.saturating_add(keys), sum.bytes.saturating_add(bytes));
        }
    }
    v1::MemoryReport {
        policies: policies.into_values().collect(),
        shards: shards.into_iter().collect(),
        uncounted_shards: uncounted.into_iter().collect(),
    }
}

fn freshness(nodes: &[v1::NodeReport]) -> Freshness {
    let answered = nodes.iter().filter(|node| !matches!(node.report, Some(Report::Problem(_))));
    Freshness::of_answers(answered.count(), nodes.len())
}

fn scope_of<Q>(request: &Request<Q>) -> Scope {
    Access::of(request.extensions()).scope()
}

/// Returns whether a caller with `scope` may see the figures of the policy with this ID, which may have been removed.
fn is_visible(state: &ControlState, scope: &Scope, policy: u32) -> bool {
    !scope.is_limited() || state.policy_defs().get(PolicyId(policy)).is_some_and(|policy| scope.covers(&policy.name))
}

fn label(policy: &PolicyDef) -> v1::PolicyLabel {
    let mode = match policy.mode {
        Mode::Enforce => v1::Mode::Enforce,
        Mode::Shadow => v1::Mode::Shadow,
        Mode::Disabled => v1::Mode::Disabled,
    };
    v1::PolicyLabel { id: policy.id.0, name: policy.name.clone(), mode: mode.into() }
}

#[tonic::async_trait]
impl<N: Monitored> monitoring_server::Monitoring for Monitoring<N> {
    async fn activity(&self, request: Request<v1::ActivityRequest>) -> Result<Response<v1::ActivityResponse>, Status> {
        let state = self.state(request.metadata())?;
        let (mut nodes, scope) = (self.collect(&state, v1::MonitoringCall::default()).await, scope_of(&request));
        for node in &mut nodes {
            if let Some(Report::Activity(activity)) = &mut node.report {
                activity.policies.retain(|counts| is_visible(&state, &scope, counts.policy));
            }
        }
        let policies = state.policy_defs().iter().filter(|policy| scope.covers(&policy.name)).map(label).collect();
        freshness(&nodes).label(Ok(response(&state, v1::ActivityResponse { policies, nodes })))
    }

    async fn memory(&self, request: Request<v1::MemoryRequest>) -> Result<Response<v1::MemoryReport>, Status> {
        let state = self.state(request.metadata())?;
        let nodes = self.collect(&state, v1::MonitoringCall { diagnostics: false, memory: true }).await;
        let freshness = freshness(&nodes);
        let (mut report, scope) = (sum_memory(state.shards.iter().map(|shard| shard.id.0), nodes), scope_of(&request));
        report.policies.retain(|memory| is_visible(&state, &scope, memory.policy));
        freshness.label(Ok(response(&state, report)))
    }

    async fn diagnostics(
        &self,
        request: Request<v1::DiagnosticsRequest>,
    ) -> Result<Response<v1::DiagnosticsResponse>, Status> {
        let call = v1::MonitoringCall { diagnostics: true, memory: false };
        let Some(state) = self.node.state().filter(|_| !request.get_ref().local) else {
            let (id, address) = (self.node.me().map_or(0, |me| me.0), self.node.status().address);
            let nodes = vec![v1::NodeReport { id, address, report: Some(own_report(&*self.node, call)) }];
            return Ok(Response::new(v1::DiagnosticsResponse { nodes }));
        };
        check_cluster_id(&state.name, state.cluster(), request.metadata())?;
        let nodes = self.collect(&state, call).await;
        freshness(&nodes).label(Ok(response(&state, v1::DiagnosticsResponse { nodes })))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_counts_each_shard_at_most_once_and_names_the_others() {
        let memory = |keys| v1::PolicyMemory { policy: 7, keys, bytes: 10 * keys };
        let leads = |shards: &[u32], keys| {
            Report::Memory(v1::MemoryReport {
                policies: vec![memory(keys)],
                shards: shards.to_vec(),
                ..Default::default()
            })
        };
        let (down, old) = (Report::Problem("down".into()), Report::Activity(Default::default()));
        let reports = [leads(&[1, 4], 1), down, leads(&[3, 4], 20), old, leads(&[2], 300)];
        let nodes = reports.map(|report| v1::NodeReport { report: Some(report), ..Default::default() });
        let sum = sum_memory(1..=5, nodes.into());
        assert_eq!((sum.policies, sum.shards, sum.uncounted_shards), (vec![memory(301)], vec![1, 2, 4], vec![3, 5]));
    }
}
