//! The rebalancer, which moves replicas and leaderships while this node leads the control group.
//!
//! Each round collects the cluster's status, asks [`placement`] for the next steps and executes them. It also resizes
//! the shards, starts the repairs and splits that the cluster needs, records the end of a restore, and publishes the
//! cluster-wide client count.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures::future::join_all;
use prost::Message as _;
use quorate_client::task;
use quorate_core::GroupId;
use quorate_proto::v1::{self, peer_request::Kind};
use tokio::time::Instant;

use super::Node;
use super::repair::Repair;
use super::resizer::{self, Resizer};
use super::splits::Growth;
use crate::caps;
use crate::control::command::node_from_wire;
use crate::control::majority::{Harm, Majority};
use crate::control::outlook::is_up;
use crate::control::placement::load::{Leaders, LoadHistory};
use crate::control::placement::{self, CrashBackoff, Step};
use crate::control::{ControlAnswer, ControlCommand, ControlRefusal, ControlState};
use crate::raft::ProposeError;
use crate::services::admin::members::{LeaderCallError, change_membership, transfer_leadership};
use crate::services::admin::{audit, cluster_status, evidence};
use crate::services::{Cluster as _, client_groups};

/// The reason why a rebalancing step failed.
#[derive(Debug, thiserror::Error)]
enum StepError {
    #[error(transparent)]
    Propose(#[from] ProposeError),
    #[error(transparent)]
    Rejected(#[from] ControlRefusal),
    #[error(transparent)]
    Leader(#[from] LeaderCallError),
    #[error("the shard {0}")]
    Unsafe(Harm),
}

/// Runs rebalancing rounds until the node is dropped.
pub(super) async fn run(node: Weak<Node>) {
    let (mut pause, mut clients) = (caps::REBALANCE_INTERVAL, ClientCounter::default());
    let (mut backoff, mut growth) = (CrashBackoff::default(), Growth::default());
    let mut repair = Repair::default();
    let (mut resizer, mut load) = (Resizer::default(), LoadHistory::default());
    loop {
        resizer::sleep(&node, pause).await;
        let Some(node) = node.upgrade() else { return };
        pause = caps::REBALANCE_INTERVAL;
        let leads = node.leadership().is_self;
        let Some(state) = node.state().filter(|_| leads) else {
            load = LoadHistory::default();
            clients.since = None;
            continue;
        };
        let mut status = cluster_status(&*node).await;
        let leader = status.control.as_ref().and_then(|control| node_from_wire(control.leader));
        if leader.is_some_and(|leader| Some(leader) != node.me()) {
            // Another node has been elected, and this node has not heard of it.
            load = LoadHistory::default();
            clients.since = None;
            continue;
        }
        if let Some(all) = clients.count(&status) {
            task::spawn(broadcast_client_count(Arc::clone(&node), all, clients.groups()));
        }
        for crashed in backoff.observe(&status.nodes) {
            tracing::warn!(
                crashed = crashed.0,
                seconds = backoff.min_uptime(crashed).as_secs(),
                "a node keeps crashing, and receives no leaderships until it has run this long; see that node's log"
            );
        }
        let (mut is_resizing, mut has_changed) = (false, false);
        if state.is_served() {
            if let Some(entry) = state.end_of_gap(node.now().0) {
                audit::record(node.clone(), entry).await;
            }
            is_resizing = resizer.advance(&node, &state, &status).await;
            has_changed = repair.advance(&node, &state, &status).await || growth.advance(&node, &state, &status).await;
        }
        if has_changed || is_resizing || state.splits.pending.is_some() {
            pause = caps::REBALANCE_ACTIVE_INTERVAL;
        }
        let state = node.state().filter(|_| has_changed).unwrap_or(state);
        let leaders = if node.settings.spread_leaders || !state.can_gather_leaders() {
            load = LoadHistory::default();
            Leaders::Spread
        } else {
            load.observe(&status.nodes, Instant::now())
        };
        let observed = node.member().map(|member| member.fitness().ranking()).unwrap_or_default();
        let ranking = placement::ranking(observed, &state, &status, node.settings.leader_zone.as_deref());
        // The status of many shards is expensive, so one serves for several transfers in a row.
        let until = Instant::now() + caps::TRANSFERS_TIMEOUT;
        for _ in 0..state.shards.len().div_ceil(caps::SHARDS_PER_TRANSFER) {
            let mut steps = placement::next_steps(&state, &status, &backoff, leaders, &ranking);
            if steps.iter().any(|step| replaces_working_node(step, &state, &status)) {
                status = evidence::collect(&*node).await.status;
                steps = placement::next_steps(&state, &status, &backoff, leaders, &ranking);
            }
            let mut transfer_failed = false;
            for step in &steps {
                tracing::debug!(?step, "executing a rebalancing step");
                let result = execute(&node, step, &status).await;
                // A failed leadership transfer stalls its shard, so do not retry it quickly. A transfer is always the
                // last step, so no later step overwrites this delay.
                transfer_failed = result.is_err() && matches!(step, Step::HandOver { .. });
                pause = if transfer_failed { caps::REBALANCE_INTERVAL } else { caps::REBALANCE_ACTIVE_INTERVAL };
                if let Err(problem) = result {
                    let problem = problem.to_string();
                    tracing::info!(?step, problem, "a rebalancing step failed and will be retried");
                }
            }
            if transfer_failed || Instant::now() >= until {
                break;
            }
            let [Step::HandOver { shard, to, .. }] = steps[..] else { break };
            let Some(moved) = status.shards.iter_mut().find(|moved| moved.id == shard.0) else { break };
            moved.leader = to.0;
        }
    }
}

/// Returns whether `step` chooses the heir of a leaving node that still works. Like the removal, that needs probes.
fn replaces_working_node(step: &Step, state: &ControlState, status: &v1::ClusterStatusResponse) -> bool {
    let Step::Agree(ControlCommand::PlaceShard(shard, replicas)) = step else { return false };
    let mut leaving = state.nodes.values().filter(|node| node.is_leaving() && is_up(status, node.id));
    leaving.any(|node| {
        !replicas.contains(&node.id) && state.shard(*shard).is_some_and(|shard| shard.replicas.contains(&node.id))
    })
}

impl Node {
    /// Returns advice if no node is in the leader zone.
    pub(super) fn advice_on_leader_zone(&self) -> Option<v1::NodeProblem> {
        let zone = self.settings.leader_zone.as_ref()?;
        let state = self.state()?;
        let zones = BTreeSet::from_iter(state.nodes.values().map(|node| &node.zone));
        (!zones.contains(zone)).then(|| {
            let summary = format!("its `leader_zone` is {zone:?}, but the nodes' zones are {zones:?}");
            v1::NodeProblem::new("leader_zone_empty", summary, "set it to the `zone` of a node")
        })
    }
}

/// Sums the nodes' client counts.
#[derive(Default)]
struct ClientCounter {
    /// The last count that each node reported. An unreachable node keeps its last count.
    by_node: BTreeMap<u64, (u64, Vec<v1::ClientGroup>)>,
    /// The time since which this node has led the control group with a quorum.
    since: Option<Instant>,
}

impl ClientCounter {
    /// Returns the total number of clients, or `None` during the grace period after an election or a quorum loss, while
    /// clients may still be reconnecting.
    fn count(&mut self, status: &v1::ClusterStatusResponse) -> Option<u64> {
        self.by_node.retain(|id, _| status.nodes.iter().any(|node| node.id == *id));
        let reachable = status.nodes.iter().filter(|node| node.reachable);
        self.by_node.extend(reachable.map(|node| (node.id, (node.clients, node.client_groups.clone()))));
        if status.control.as_ref().is_none_or(|control| control.leader == 0) {
            self.since = None;
            return None;
        }
        let grace_elapsed = self.since.get_or_insert_with(Instant::now).elapsed() >= caps::CLIENT_RECONNECT_GRACE;
        grace_elapsed.then(|| self.by_node.values().fold(0, |all: u64, (here, _)| all.saturating_add(*here)))
    }

    /// Returns those of the counted clients that have policy patterns.
    fn groups(&self) -> Vec<v1::ClientGroup> {
        client_groups::sum(self.by_node.values().flat_map(|(_, groups)| groups).cloned())
    }
}

/// Sends the total client count to every node, which forwards it to its clients. Errors are ignored because the next
/// round sends it again.
async fn broadcast_client_count(node: Arc<Node>, all: u64, groups: Vec<v1::ClientGroup>) {
    let (Some(me), Some(state)) = (node.me(), node.state()) else { return };
    node.record_clients(all, groups.clone());
    let body = Bytes::from([&all.to_le_bytes()[..], &v1::ClientGroups { groups }.encode_to_vec()].concat());
    let others = state.nodes.keys().filter(|other| **other != me);
    join_all(others.map(|other| node.call(*other, Kind::Clients, body.clone(), caps::STATUS_TIMEOUT))).await;
}

async fn execute(node: &Arc<Node>, step: &Step, status: &v1::ClusterStatusResponse) -> Result<(), StepError> {
    match step {
        Step::Agree(command) => commit(node, command.clone()).await,
        Step::GoOver { shard, leader, replicas } => {
            let harm =
                Majority::of(status, (*shard).into()).and_then(|group| group.ensure_can_change_to(replicas).err());
            // A distant node may stay slow forever, and a move that waits holds up the others.
            if let Some(harm @ (Harm::TooFew | Harm::BrokenLink(..))) = harm {
                return Err(StepError::Unsafe(harm));
            }
            let mut is_complete = change_membership(&**node, *shard, *leader, replicas).await?;
            if quorate_core::planted!(MoveCompletedEarly) {
                is_complete = true;
            }
            if is_complete {
                commit(node, ControlCommand::ShardPlaced(*shard, replicas.clone())).await?;
            }
            Ok(())
        }
        Step::HandOver { shard, leader, to } => {
            Ok(transfer_leadership(&**node, GroupId::from(*shard), *leader, *to).await?)
        }
    }
}

async fn commit(node: &Node, command: ControlCommand) -> Result<(), StepError> {
    match node.propose(command).await? {
        ControlAnswer::Refused(refusal) => Err(refusal.into()),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn client_total_needs_a_quorum_and_a_grace_period() {
        let status = |leader, clients: [u64; 2]| {
            let node = |(id, clients)| v1::NodeStatus { id, clients, reachable: clients > 0, ..Default::default() };
            v1::ClusterStatusResponse {
                nodes: (1..).zip(clients).map(node).collect(),
                control: Some(v1::ShardStatus { leader, ..Default::default() }),
                ..Default::default()
            }
        };
        let mut clients = ClientCounter::default();
        assert_eq!(clients.count(&status(1, [2, 3])), None, "clients may still be reconnecting");
        sleep(caps::CLIENT_RECONNECT_GRACE).await;
        assert_eq!(clients.count(&status(1, [2, 3])), Some(5));
        assert_eq!(clients.count(&status(1, [4, 0])), Some(7), "an unreachable node keeps its last count");
        assert_eq!(clients.count(&status(0, [4, 0])), None);
        sleep(caps::CLIENT_RECONNECT_GRACE).await;
        assert_eq!(clients.count(&status(1, [4, 3])), None);
    }
}
