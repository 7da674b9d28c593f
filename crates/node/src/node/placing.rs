//! The rebalancer, which moves replicas and leaderships while this node leads the control group.
//!
//! Each round collects the cluster's status, asks [`placement`] for the next steps and executes them. It also publishes
//! the cluster-wide client count.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use futures::future::join_all;
use quorate_core::GroupId;
use quorate_proto::v1::{self, peer_request::Kind};
use tokio::time::{Instant, sleep};

use super::Node;
use crate::caps;
use crate::control::command::some_node;
use crate::control::placement::{self, Step};
use crate::control::{ControlAnswer, ControlCommand};
use crate::services::Cluster as _;
use crate::services::admin::cluster_status;
use crate::services::admin::members::{go_over, hand_over};

/// Runs rebalancing rounds until the node is dropped.
pub(super) async fn keep_placing(node: Weak<Node>) {
    let (mut pause, mut clients) = (caps::REBALANCE_INTERVAL, Clients::default());
    loop {
        sleep(pause).await;
        let Some(node) = node.upgrade() else { return };
        pause = caps::REBALANCE_INTERVAL;
        let leads = node.leadership().is_self;
        let Some(state) = node.state().filter(|_| leads) else {
            clients.since = None;
            continue;
        };
        let status = cluster_status(&*node).await;
        let leader = status.control.as_ref().and_then(|control| some_node(control.leader));
        if leader.is_some_and(|leader| Some(leader) != node.me()) {
            // Another node has been elected, and this node has not heard of it.
            clients.since = None;
            continue;
        }
        if let Some(all) = clients.count(&status) {
            tokio::spawn(tell_of_clients(Arc::clone(&node), all));
        }
        for step in placement::next(&state, &status) {
            tracing::debug!(?step, "executing a rebalancing step");
            let taken = take(&node, &step).await;
            // A failed leadership transfer stalls its shard, so do not retry it quickly. A transfer is always the last
            // step, so no later step overwrites this delay.
            let in_vain = taken.is_err() && matches!(step, Step::HandOver { .. });
            pause = if in_vain { caps::REBALANCE_INTERVAL } else { caps::REBALANCE_ACTIVE_INTERVAL };
            if let Err(problem) = taken {
                tracing::info!(?step, problem, "a rebalancing step failed and will be retried");
            }
        }
    }
}

/// Sums the nodes' client counts.
#[derive(Default)]
struct Clients {
    /// The last count that each node reported. An unreachable node keeps its last count.
    of_nodes: BTreeMap<u64, u64>,
    /// The time since which this node has led the control group with a quorum.
    since: Option<Instant>,
}

impl Clients {
    /// Returns the total number of clients, or `None` during the grace period after an election or a quorum loss, while
    /// clients may still be reconnecting.
    fn count(&mut self, status: &v1::ClusterStatusResponse) -> Option<u64> {
        self.of_nodes.retain(|id, _| status.nodes.iter().any(|node| node.id == *id));
        self.of_nodes.extend(status.nodes.iter().filter(|node| node.reachable).map(|node| (node.id, node.clients)));
        if status.control.as_ref().is_none_or(|control| control.leader == 0) {
            self.since = None;
            return None;
        }
        let are_back = self.since.get_or_insert_with(Instant::now).elapsed() >= caps::CLIENT_RECONNECT_GRACE;
        are_back.then(|| self.of_nodes.values().fold(0, |all: u64, here| all.saturating_add(*here)))
    }
}

/// Sends the total client count to every node, which forwards it to its clients. Errors are ignored because the next
/// round sends it again.
async fn tell_of_clients(node: Arc<Node>, all: u64) {
    let (Some(me), Some(state)) = (node.me(), node.state()) else { return };
    node.hear_of_clients(all);
    let others = state.nodes.keys().filter(|other| **other != me);
    let told =
        others.map(|other| node.call(*other, Kind::Clients, all.to_le_bytes().to_vec().into(), caps::STATUS_TIMEOUT));
    join_all(told).await;
}

async fn take(node: &Arc<Node>, step: &Step) -> Result<(), String> {
    match step {
        Step::Agree(command) => agree(node, command.clone()).await,
        Step::GoOver { shard, leader, replicas } => {
            let is_there = go_over(&**node, *shard, *leader, replicas).await?;
            if is_there || quorate_core::planted!(MovedTooSoon) {
                agree(node, ControlCommand::ShardPlaced(*shard, replicas.clone())).await?;
            }
            Ok(())
        }
        Step::HandOver { shard, leader, to } => hand_over(&**node, GroupId::from(*shard), *leader, *to).await,
    }
}

async fn agree(node: &Node, command: ControlCommand) -> Result<(), String> {
    match node.propose(command).await {
        Ok(ControlAnswer::Refused(refusal)) => Err(refusal.to_string()),
        Ok(_) => Ok(()),
        Err(error) => Err(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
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
        let mut clients = Clients::default();
        assert_eq!(clients.count(&status(1, [2, 3])), None, "clients may still be reconnecting");
        sleep(caps::CLIENT_RECONNECT_GRACE).await;
        assert_eq!(clients.count(&status(1, [2, 3])), Some(5));
        assert_eq!(clients.count(&status(1, [4, 0])), Some(7), "an unreachable node keeps its last count");
        assert_eq!(clients.count(&status(0, [4, 0])), None);
        sleep(caps::CLIENT_RECONNECT_GRACE).await;
        assert_eq!(clients.count(&status(1, [4, 3])), None);
    }
}
