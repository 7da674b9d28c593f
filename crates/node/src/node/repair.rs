//! The rebalancer's part in repairs: it marks nodes as lost and as returned, and starts the moves that
//! [`placement::repair`](crate::control::placement::repair) plans.
//!
//! Downtime counts only while one leader of the control group has a quorum. So an outage of the whole cluster, or a
//! partition of this node, makes no node look lost, and an election can only delay a repair.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_core::NodeId;
use quorate_proto::v1::{self, NodeProblem};
use tokio::time::Instant;

use super::Node;
use crate::auth::Action;
use crate::control::placement::repair::{self, Move, Obstacle};
use crate::control::{ControlCommand, ControlState};
use crate::memory;
use crate::mutex::locked;
use crate::services::Cluster as _;
use crate::services::admin::members::group_name;

/// The rebalancer's memory of the nodes that are down.
#[derive(Default)]
pub(super) struct Repair {
    /// The control group's term in which `down_since` was observed.
    term: u64,
    down_since: BTreeMap<NodeId, Instant>,
}

/// A command with the action, target and detail of its audit entry.
type Change = (ControlCommand, Action, String, String);

impl Repair {
    /// Takes the next step of a repair, if there is one. Returns whether it tried to.
    pub(super) async fn advance(
        &mut self,
        node: &Node,
        state: &ControlState,
        status: &v1::ClusterStatusResponse,
    ) -> bool {
        if !self.observe(status) {
            return false;
        }
        *locked(&node.shortage) = repair::shortage(state, status);
        let next = self.next_mark(state, node.repair_delay()).or_else(|| node.next_repair(state, status));
        let Some((command, action, target, detail)) = next else { return false };
        if let Err(status) = node.commit_own_change(command, action, target, detail).await {
            tracing::info!(problem = status.message(), "cannot commit a step of a repair; it will be retried");
        }
        true
    }

    /// Takes in which nodes are down. Returns false if the control group has no quorum.
    fn observe(&mut self, status: &v1::ClusterStatusResponse) -> bool {
        let mut before = std::mem::take(&mut self.down_since);
        let Some(control) = status.control.as_ref().filter(|control| control.leader != 0) else { return false };
        if std::mem::replace(&mut self.term, control.term) != control.term {
            before.clear();
        }
        let down = status.nodes.iter().filter(|node| repair::is_down(node)).map(|node| NodeId(node.id));
        self.down_since = down.map(|node| (node, before.remove(&node).unwrap_or_else(Instant::now))).collect();
        true
    }

    /// Returns the change of a node's mark that is due. `delay` is `None` if repair is off.
    fn next_mark(&self, state: &ControlState, delay: Option<Duration>) -> Option<Change> {
        if let Some(&node) = state.lost.iter().find(|node| delay.is_none() || !self.down_since.contains_key(node)) {
            let detail = if delay.is_some() { "it responds again" } else { "repair is turned off" };
            return Some((ControlCommand::NodeReturned(node), Action::NodeReturn, node.to_string(), detail.to_owned()));
        }
        let delay = delay?;
        let mut downtimes =
            state.live_members().filter_map(|node| Some((node.id, self.down_since.get(&node.id)?.elapsed())));
        let (node, downtime) = downtimes.find(|(_, downtime)| *downtime >= delay)?;
        Some((
            ControlCommand::NodeLost(node),
            Action::NodeLost,
            node.to_string(),
            format!("down for {} s", downtime.as_secs()),
        ))
    }
}

impl Node {
    /// Returns the downtime after which a node counts as lost, or `None` if repair is off.
    fn repair_delay(&self) -> Option<Duration> {
        Some(self.settings.repair_after).filter(|delay| !delay.is_zero())
    }

    /// Returns the next move of a lost node's replica, and notes any obstacle for the status.
    fn next_repair(&self, state: &ControlState, status: &v1::ClusterStatusResponse) -> Option<Change> {
        let state_bytes = self.member()?.state_bytes();
        let planned = repair::next(state, status, &|state, shard| memory::shard_bounds(state_bytes, state, shard));
        *locked(&self.repair_obstacle) = planned.as_ref().err().copied();
        let Move { shard, from, to, replicas } = planned.ok()??;
        let detail = format!("from {from} to {to}, because {from} is lost");
        Some((ControlCommand::PlaceShard(shard, replicas), Action::ShardMove, group_name(shard.into()), detail))
    }

    /// Returns the report of the control group's leader on shards that cannot get all their replicas. It is sent as
    /// advice, because a warning would make this node unfit.
    pub(super) fn advice_on_shortage(&self) -> Option<NodeProblem> {
        let state = self.state().filter(|_| self.leadership().is_self)?;
        let (shortage, wanted) = (locked(&self.shortage), state.wanted_replicas());
        let short = shortage.shards.iter().filter_map(|id| state.shard(*id)).filter(|it| it.replicas.len() < wanted);
        let ids = Vec::from_iter(short.map(|shard| shard.id.0.to_string()));
        let shards = match &ids[..] {
            [] => return None,
            [id] => format!("shard {id} has"),
            _ => format!("shards {} have", ids.join(", ")),
        };
        let (cause, remedy) = match shortage.lacks_memory {
            true => ("no other node has the memory", "raise `memory.state_bytes` on the smaller nodes, or add a node"),
            false => ("no other node is healthy", "resolve the problems of the other nodes"),
        };
        let summary = format!("{shards} fewer than {wanted} replicas, because {cause}");
        Some(NodeProblem::new("replicas_missing", summary, remedy))
    }

    /// Returns the advice of the control group's leader, if repair is blocked.
    pub(super) fn advice_on_repair(&self) -> Option<NodeProblem> {
        let state = self.state().filter(|_| self.leadership().is_self)?;
        let Obstacle { shard, lost, lacks_memory } =
            locked(&self.repair_obstacle).filter(|it| state.lost.contains(&it.lost))?;
        let (cause, remedy) = match lacks_memory {
            true => {
                ("no suitable node has the memory for it", "add a node, or raise `memory.state_bytes` on all nodes")
            }
            false => ("every healthy node already has one", "add a node, or resolve the problems of the others"),
        };
        let summary = format!("{lost}'s replica of {} cannot be rebuilt: {cause}", group_name(shard.into()));
        Some(NodeProblem::new("repair_blocked", summary, remedy))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::state::tests::sample_state;

    const REPAIR_DELAY: Duration = Duration::from_secs(600);

    /// Returns the status with the control group's `leader` and `term`, in which n3 is up or down.
    fn status((leader, term, reachable): (u64, u64, bool)) -> v1::ClusterStatusResponse {
        v1::ClusterStatusResponse {
            control: Some(v1::ShardStatus { leader, term, ..Default::default() }),
            nodes: vec![v1::NodeStatus { id: 3, reachable, ..Default::default() }],
            ..Default::default()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn downtime_starts_anew_after_a_response_an_election_or_a_lost_quorum() {
        let down = (1, 7, false);
        for (between, is_lost) in [(down, true), ((1, 7, true), false), ((1, 8, false), false), ((0, 7, false), false)]
        {
            let mut repair = Repair::default();
            for seen in [down, between, (1, between.1, false)] {
                tokio::time::advance(REPAIR_DELAY / 2).await;
                repair.observe(&status(seen));
            }
            let mark = |delay| repair.next_mark(&sample_state(), delay).map(|(command, ..)| command);
            assert_eq!(mark(Some(REPAIR_DELAY)), is_lost.then_some(ControlCommand::NodeLost(NodeId(3))));
            assert_eq!(mark(None), None);
        }
    }
}
