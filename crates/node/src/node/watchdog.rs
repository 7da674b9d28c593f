//! Background checks for problems that no other member reports to this node.
//!
//! Members poll each other's status and clock all the time, so a node that receives no calls asks the others whether it
//! is still a member. That detects two problems:
//!
//! - The node was removed while it was down. The members no longer call it, so nothing else would tell it.
//! - The node can call the others, but they cannot call it. A member that is asked calls back, so continued silence
//!   proves this. The node would keep its quorum and lead shards that no client can reach, so it gives them up.
//!
//! Each member also checks which process answers at its own address, to detect a second process that runs on a copy of
//! its data directory.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use futures::future::{FutureExt, join_all};
use quorate_core::{GroupId, NodeId};
use quorate_proto::v1;
use tokio::sync::Notify;
use tokio::time::sleep;

use super::Node;
use super::failure::Failure;
use super::join::confirm_identity;
use super::member::RunningMember;
use crate::caps;
use crate::control::majority::Majority;
use crate::identity::ClusterId;
use crate::services::admin::cluster_status;
use crate::transport::JoinError;

/// Runs whenever no member has called this node for a while, and asks the others whether it is still a member.
///
/// If the node was removed, it fails. If the others cannot call it, it gives up the leadership of every group that has
/// a quorum without it, until they can again.
pub(super) async fn monitor_membership(node: Weak<Node>, peer_called: Arc<Notify>) {
    // The groups that this node currently declines to lead.
    let mut declined = BTreeSet::new();
    loop {
        let was_called = tokio::time::timeout(caps::PEER_SILENCE_TIMEOUT, peer_called.notified()).await.is_ok();
        if was_called && declined.is_empty() {
            continue;
        }
        let Some(node) = node.upgrade() else { return };
        let Some(member) = node.member() else { continue };
        if !was_called && let Some(problem) = is_removed(&node, &member).await {
            return node.fail(Failure::Removed(problem));
        }
        let (me, is_reachable) =
            (member.identity().node, was_called || peer_called.notified().now_or_never().is_some());
        let to_decline =
            if is_reachable { BTreeSet::new() } else { groups_with_quorum_without(&cluster_status(&*node).await, me) };
        if to_decline == declined {
            continue;
        }
        let message = leadership_message(is_reachable, to_decline.is_empty());
        if is_reachable {
            tracing::info!(node = me.0, "{message}");
        } else {
            tracing::warn!(node = me.0, "{message}");
        }
        member.lead_only(|group| !to_decline.contains(&group)).await;
        declined = to_decline;
    }
}

/// Returns the log message for a change in the set of groups that this node declines to lead.
fn leadership_message(is_reachable: bool, declines_nothing: bool) -> &'static str {
    match (is_reachable, declines_nothing) {
        (true, _) => "other members can reach this node again",
        (false, true) => {
            "the other members have no quorum without this node, so it leads again although they cannot \
            reach it"
        }
        (false, false) => {
            "other members cannot reach this node although it can reach them, so it gives up its \
            leaderships; check its firewall and that `advertise` points to it"
        }
    }
}

/// Asks all other members concurrently about this node's membership. Returns the error message if any of them says that
/// it was removed.
async fn is_removed(node: &Node, member: &RunningMember) -> Option<String> {
    let (me, state) = (member.identity(), member.state());
    let others = state.nodes.values().map(|other| &other.address);
    // A node that was killed while joining has no control state yet, so it asks the members in its member file.
    let others = others.chain(member.member_file().members.iter().filter(|_| state.nodes.is_empty()));
    let others = others.filter(|address| **address != node.settings.advertise);
    let answers = join_all(others.map(|other| confirm_identity(node, other, me))).await;
    answers.into_iter().find_map(|answer| match answer {
        Err(JoinError::Removed(problem)) => Some(problem),
        _ => None,
    })
}

/// Returns the groups with a replica on `node` that have a quorum without it.
fn groups_with_quorum_without(status: &v1::ClusterStatusResponse, node: NodeId) -> BTreeSet<GroupId> {
    Majority::on(status, node).filter(|group| group.survives_without(node)).map(Majority::id).collect()
}

/// Periodically checks whether another process answers at this node's address with this node's identity, which means
/// that the data directory was copied.
///
/// The process that the address does not lead to fails. Otherwise the cluster would attribute the acknowledgments of
/// both processes to one node.
pub(super) async fn detect_duplicate_node(node: Weak<Node>) {
    loop {
        let Some(this) = node.upgrade() else { return };
        let (newcomers, address) = (Arc::clone(&this.env.newcomers), this.advertise());
        let (me, process) = (this.member_file().map(|member_file| member_file.identity), this.process);
        drop(this);
        let answered = newcomers.identify(&address).await.ok();
        let is_other = |other: &v1::IdentifyResponse| {
            let cluster = ClusterId::from_bytes(&other.cluster_id);
            other.process != process
                && other.began
                && me.is_some_and(|me| (cluster, other.node_id) == (Some(me.cluster), me.node.0))
        };
        if answered.as_ref().is_some_and(is_other)
            && let Some(this) = node.upgrade()
        {
            return this.fail(format!(
                "another process runs as this node at {address}: one of the two uses a copy of the other's data \
                 directory. Running both can lose acknowledged writes: keep the one that has been running all along, \
                 and start the other with `join` on an empty directory"
            ));
        }
        sleep(caps::DUPLICATE_CHECK_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_message_distinguishes_reachable_again_from_needed_for_quorum() {
        assert!(leadership_message(true, true).starts_with("other members can reach this node again"));
        assert!(leadership_message(false, false).contains("it gives up its leaderships"));
        let needed = leadership_message(false, true);
        assert!(needed.contains("it leads again") && needed.contains("they cannot reach it"), "{needed}");
    }
}
