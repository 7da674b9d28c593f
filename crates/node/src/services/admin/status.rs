//! Collects the status of every node and assembles the cluster's status.

use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use prost::Message;
use quorate_client::wire::WireError;
use quorate_core::NodeId;
use quorate_proto::problem;
use quorate_proto::v1::memory_pressure::Owner;
use quorate_proto::v1::{self, peer_request::Kind};
use tokio::sync::Mutex;

use super::cluster::Cluster;
use crate::auth::Access;
use crate::caps;
use crate::control::placement::repair::is_down;
use crate::control::{ControlState, MembershipState};
use crate::shares::PRESSURE_ADVICE;
use crate::transport::CallError;

/// Coalesces concurrent requests for the cluster's status. Only one query runs at a time, because each one calls every
/// node.
#[derive(Debug, Default)]
pub(super) struct StatusQueries {
    started: AtomicU64,
    /// The sequence number and result of the last completed query.
    last: Mutex<(u64, v1::ClusterStatusResponse)>,
}

impl StatusQueries {
    /// Returns the result of a query that starts after this call, because an older one might miss a change that the
    /// caller has just made. Callers that wait for the same query share its result; only the first of them runs its
    /// `query`.
    pub(super) async fn run(
        &self,
        query: impl Future<Output = v1::ClusterStatusResponse>,
    ) -> v1::ClusterStatusResponse {
        let started = self.started.load(Ordering::SeqCst);
        let mut last = self.last.lock().await;
        if last.0 <= started {
            let number = self.started.fetch_add(1, Ordering::SeqCst) + 1;
            *last = (number, query.await);
        }
        last.1.clone()
    }
}

/// The reason why a node's status is missing.
#[derive(Debug, thiserror::Error)]
pub(super) enum StatusError {
    /// The node's ID is left out of the message, because the status that shows it already names the node.
    #[error("{}", .0.clone().into_problem())]
    Call(#[from] CallError),
    #[error("cannot decode the node's status: {0}")]
    Decode(#[from] prost::DecodeError),
}

impl StatusError {
    /// Returns the code for `NodeStatus.problem_code`.
    fn code(&self) -> &'static str {
        let is_refusal = |why: &str| WireError(why.into()).is_refusal();
        match self {
            StatusError::Call(CallError::WrongPeer { is_member: true, .. }) => problem::WRONG_NODE,
            StatusError::Call(CallError::WrongPeer { is_member: false, .. }) => problem::DATA_LOST,
            StatusError::Call(CallError::Unreachable { problem: why, .. }) if is_refusal(why) => problem::TLS_REFUSED,
            _ => problem::UNREACHABLE,
        }
    }
}

/// Requests the status of all nodes concurrently. A node that does not respond within the timeout gets an error.
pub(super) async fn gather(
    cluster: &dyn Cluster,
    state: &ControlState,
    timeout: Duration,
) -> Vec<(NodeId, Result<v1::NodeStatus, StatusError>)> {
    let me = cluster.me();
    let requests = state.nodes.keys().map(|&node| async move {
        if Some(node) == me {
            return (node, Ok(cluster.status()));
        }
        let answer = match cluster.call(node, Kind::Status, Bytes::new(), timeout).await {
            Ok(body) => v1::NodeStatus::decode(body).map_err(StatusError::Decode),
            Err(error) => Err(StatusError::Call(error)),
        };
        (node, answer)
    });
    join_all(requests).await
}

/// Returns the false positive counts of the current policies, summed over all nodes, and the addresses of the
/// unreachable nodes.
pub(super) fn false_positives(
    state: &ControlState,
    status: v1::ClusterStatusResponse,
) -> (HashMap<String, u64>, Vec<String>) {
    let (mut counts, mut unreachable) = (HashMap::new(), Vec::new());
    for node in status.nodes {
        if !node.reachable {
            unreachable.push(node.address);
            continue;
        }
        for (policy, count) in node.false_positives {
            let sum: &mut u64 = counts.entry(policy).or_default();
            *sum = sum.saturating_add(count);
        }
    }
    counts.retain(|name, _| state.policy_defs().iter().any(|policy| policy.name == *name));
    (counts, unreachable)
}

/// Removes from a node's status what `caller` may not see: the policies and principals of other teams, and the patterns
/// of clients.
pub(super) fn restrict(node: &mut v1::NodeStatus, caller: &Access) {
    node.client_groups.clear();
    let scope = caller.scope();
    if !scope.is_limited() {
        return;
    }
    node.false_positives.retain(|policy, _| scope.covers(policy));
    node.memory_pressure.retain(|pressure| match &pressure.owner {
        Some(Owner::Policy(policy)) => scope.covers(policy),
        Some(Owner::Principal(principal)) => principal == caller.name(),
        None => false,
    });
    node.memory_pressure_unlisted = 0;
    caller.hide_foreign_advice(node);
    // This advice names the most urgent owner of all.
    if let Some(at) = node.advice_details.iter().position(|advice| advice.code == PRESSURE_ADVICE) {
        let text = node.advice_details.remove(at).to_string();
        node.advice.retain(|advice| *advice != text);
    }
}

/// Queries every node and returns the status of the whole cluster.
pub(crate) async fn cluster_status(cluster: &impl Cluster) -> v1::ClusterStatusResponse {
    query_status(cluster).await
}

pub(super) async fn query_status(cluster: &dyn Cluster) -> v1::ClusterStatusResponse {
    let Some(state) = cluster.state() else {
        // This node is in no cluster, or has not received the control state yet, so it can only report on itself.
        let me = v1::NodeStatus { reachable: true, ..cluster.status() };
        return v1::ClusterStatusResponse { nodes: vec![me], ..v1::ClusterStatusResponse::default() };
    };
    let answers = gather(cluster, &state, caps::STATUS_TIMEOUT).await;
    let describe = |error: StatusError| (error.to_string(), error.code());
    combine(
        &state,
        answers.into_iter().map(|(node, answer)| node_status(&state, node, answer.map_err(describe))).collect(),
    )
}

/// Combines the nodes' responses with the control state into the cluster's status.
pub fn assemble(
    state: &ControlState,
    answers: Vec<(NodeId, Result<v1::NodeStatus, String>)>,
) -> v1::ClusterStatusResponse {
    // A text error has no known code.
    let status = |(node, answer): (_, Result<_, _>)| node_status(state, node, answer.map_err(|text| (text, "")));
    combine(state, answers.into_iter().map(status).collect())
}

fn combine(state: &ControlState, mut nodes: Vec<v1::NodeStatus>) -> v1::ClusterStatusResponse {
    let shards: Vec<v1::ShardStatus> = state
        .shards
        .iter()
        .map(|shard| v1::ShardStatus {
            first: shard.arc.start,
            last: shard.arc.end_inclusive,
            moving_to: if shard.moving { shard.replicas.iter().map(|node| node.0).collect() } else { Vec::new() },
            splitting_into: state
                .splits
                .pending
                .filter(|split| split.parent == shard.id)
                .map_or(0, |split| split.child.0),
            parent: state.splits.creating(shard.id).map_or(0, |split| split.parent.0),
            ..group_status(shard.id.0, shard.holders().map(|node| (node, true)).collect(), &nodes)
        })
        .collect();
    let voters = state.control_voters();
    let members = state.nodes.values().filter(|node| node.standing != MembershipState::Joining);
    let control = group_status(0, members.map(|node| (node.id, voters.contains(&node.id))).collect(), &nodes);
    for node in &mut nodes {
        node.leads = shards.iter().filter(|shard| shard.leader == node.id).count() as u32;
    }
    v1::ClusterStatusResponse {
        cluster_id: Bytes::copy_from_slice(&state.cluster_id),
        name: state.name.clone(),
        epoch: state.epoch.0,
        policy_version: state.policy_defs().version().0,
        shards,
        control: Some(control),
        nodes,
    }
}

/// Completes a node's status from the control state. An error holds the problem and its code.
fn node_status(state: &ControlState, node: NodeId, answer: Result<v1::NodeStatus, (String, &str)>) -> v1::NodeStatus {
    let info = state.nodes.get(&node);
    let (address, zone) = info.map(|info| (info.address.clone(), info.zone.clone())).unwrap_or_default();
    let standing = info.map_or(0, |info| info.standing.to_wire().0);
    let status = match answer {
        Ok(status) => v1::NodeStatus { reachable: true, ..status },
        Err((problem, code)) => v1::NodeStatus { problem, problem_code: code.to_owned(), ..v1::NodeStatus::default() },
    };
    v1::NodeStatus { id: node.0, address, zone, standing, ..status }
}

/// Returns one group's status. `listed` has the nodes to which the control state assigns the group, and whether each
/// should vote. A listed replica that did not report is included with a `problem`.
///
/// The leader is the one of the highest term. It is reported as 0 if no quorum of voters responded, because the group
/// cannot commit anything then, whatever its replicas believe.
///
/// The voters come from the leader, or else from the replica with the newest configuration, because `listed` has extra
/// nodes while a shard is moving. `listed` is used only if no replica reports any voters.
fn group_status(shard: u32, listed: Vec<(NodeId, bool)>, nodes: &[v1::NodeStatus]) -> v1::ShardStatus {
    let mut replicas = Vec::new();
    // A node whose disk hangs cannot learn that its replica has been rebuilt elsewhere.
    let is_replaced = |node: &v1::NodeStatus| is_down(node) && listed.iter().all(|(holder, _)| holder.0 != node.id);
    for node in nodes.iter().filter(|node| !is_replaced(node)) {
        let of_group = node.replicas.iter().filter(|replica| replica.shard == shard);
        replicas.extend(of_group.map(|replica| v1::ReplicaStatus { node: node.id, ..replica.clone() }));
    }
    let newest = replicas.iter().filter(|replica| replica.leader > 0).max_by_key(|replica| replica.term);
    let (leader, term) = newest.map_or((0, 0), |replica| (replica.leader, replica.term));
    let responded: BTreeSet<u64> = replicas.iter().map(|replica| replica.node).collect();
    let with_voters = replicas.iter().filter(|replica| !replica.voters.is_empty());
    let with_voters =
        with_voters.max_by_key(|replica| (replica.node == leader, replica.voters_term, replica.voters_index));
    let listed_voters = || listed.iter().filter(|(_, votes)| *votes).map(|(node, _)| node.0).collect();
    let sets =
        with_voters.map_or_else(|| vec![v1::VoterSet { nodes: listed_voters() }], |replica| replica.voters.clone());
    let has_majority = |set: &v1::VoterSet| {
        let live = set.nodes.iter().filter(|node| responded.contains(*node)).count();
        live * 2 > set.nodes.len()
    };
    let leader = if sets.iter().all(has_majority) { leader } else { 0 };
    for (NodeId(node), _) in listed.into_iter().filter(|(node, _)| !responded.contains(&node.0)) {
        let reached = nodes.iter().any(|one| one.id == node && one.reachable);
        let problem = if reached { "replica is not running on its node" } else { "node is unreachable" }.to_owned();
        replicas.push(v1::ReplicaStatus { shard, node, problem, ..v1::ReplicaStatus::default() });
    }
    for replica in &mut replicas {
        replica.voter = sets.iter().any(|set| set.nodes.contains(&replica.node));
    }
    v1::ShardStatus { id: shard, leader, term, replicas, ..v1::ShardStatus::default() }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn concurrent_callers_share_a_query_that_starts_after_their_calls() {
        let (queries, queries_run) = (StatusQueries::default(), Cell::new(0));
        let ask = || {
            queries.run(async {
                queries_run.set(queries_run.get() + 1);
                let epoch = queries_run.get();
                tokio::task::yield_now().await;
                v1::ClusterStatusResponse { epoch, ..Default::default() }
            })
        };
        // The last four callers arrive while the first query is running, so they share the second.
        let epochs: Vec<u64> = join_all([(); 5].map(|()| ask())).await.iter().map(|status| status.epoch).collect();
        assert_eq!(epochs, [1, 2, 2, 2, 2]);
        assert_eq!(ask().await.epoch, 3);
    }

    #[tokio::test]
    async fn canceled_query_does_not_block_the_next() {
        let queries = StatusQueries::default();
        let never = queries.run(std::future::pending());
        assert!(never.now_or_never().is_none());
        let status = v1::ClusterStatusResponse { epoch: 7, ..Default::default() };
        assert_eq!(queries.run(std::future::ready(status.clone())).await, status);
    }
}
