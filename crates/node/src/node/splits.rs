//! A node's part in splits: it finishes the one whose child it leads, and starts those that the cluster needs while it
//! leads the control group.

use std::sync::Weak;

use quorate_core::GroupId;
use quorate_proto::v1;
use tokio::time::{Instant, sleep};

use super::Node;
use crate::auth::Action;
use crate::caps;
use crate::control::placement::growth;
use crate::control::{ControlCommand, ControlState};
use crate::services::admin::change::commit_command;
use crate::services::admin::members::group_name;

/// Adds the child of each split to the topology as soon as this node leads it. Returns when the control group stops.
pub(super) async fn finish_splits(node: Weak<Node>) {
    let Some(member) = node.upgrade().and_then(|node| node.member()) else { return };
    let mut states = member.watch_state();
    loop {
        let pending = states.borrow_and_update().splits.pending;
        let leads_child = async {
            let Some(split) = pending else { return std::future::pending().await };
            member.await_leadership(split.child).await;
            split.child
        };
        let child = tokio::select! {
            biased;
            changed = states.changed() => if changed.is_ok() { continue } else { return },
            child = leads_child => child,
        };
        let Some(node) = node.upgrade() else { return };
        let deadline = Instant::now() + caps::FORWARD_TIMEOUT;
        if let Err(status) = commit_command(&*node, &ControlCommand::ShardSplit(child), true, deadline).await {
            tracing::info!(%child, problem = status.message(), "cannot finish a split yet; retrying");
        }
        drop(node);
        sleep(caps::REBALANCE_ACTIVE_INTERVAL).await;
    }
}

/// The rebalancer's memory of the number of members.
#[derive(Default)]
pub(super) struct Growth {
    /// The number, and the time since which it has been the same.
    members: Option<(usize, Instant)>,
}

impl Growth {
    /// Starts a split if the cluster needs one and may make it by itself. Returns whether it tried to.
    pub(super) async fn advance(
        &mut self,
        node: &Node,
        state: &ControlState,
        status: &v1::ClusterStatusResponse,
    ) -> bool {
        let members = state.live_members().count();
        // A node that joins while another is down is probably its replacement.
        let is_down = |id: u64| status.nodes.iter().any(|node| node.id == id && !node.reachable);
        let are_all_up = state.live_members().all(|node| !is_down(node.id.0));
        let known = self.members.filter(|(known, _)| *known == members && are_all_up);
        let (_, since) = *self.members.insert(known.unwrap_or((members, Instant::now())));
        if !node.settings.auto_split {
            return false;
        }
        // The operator chose the initial shard count for the initial nodes, so only further nodes cause a split. While
        // every node holds every shard, one of them leads all.
        let has_grown = members > state.splits.initial_nodes.max(state.replicas) as usize
            && since.elapsed() >= caps::SPLIT_SETTLE_DELAY;
        let Some((shard, why)) = growth::next_split(state, status, has_grown) else { return false };
        let child = state.next_shard();
        let (target, detail) = (group_name(GroupId::from(shard)), format!("new shard {}, because {why}", child.0));
        let command = ControlCommand::SplitShard { shard, child };
        if let Err(status) = node.commit_own_change(command, Action::ShardSplit, target, detail).await {
            tracing::info!(%shard, problem = status.message(), "cannot start a split; it will be retried");
        }
        true
    }
}
