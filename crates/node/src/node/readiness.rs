//! Tracks whether the node is ready to serve and, while it is not, the reason. The readiness probe, the gRPC health
//! service and the service manager all show this one value.
//!
//! ```text
//!  Waiting(reason) ─► Ready ─► Stopping
//! ```
//!
//! Readiness never depends on a quorum, and never goes back: a probe must not take a node out of service because other
//! nodes are down. But an orchestrator stops the next node once this one is ready, so it waits for the leaders that do
//! run to reach it, and it is not ready while running members turn it away.

use std::collections::VecDeque;
use std::fmt;
use std::sync::{Mutex, Weak};

use quorate_core::NodeId;
use quorate_core::text::escape;
use quorate_proto::problem::TLS_REFUSED;
use quorate_proto::v1;
use tokio::sync::watch;
use tokio::time::Instant;

use super::Node;
use super::member::RunningMember;
use crate::caps;
use crate::control::ControlState;
use crate::mutex::locked;
use crate::services::Health;
use crate::services::admin::cluster_status;

/// The stage of a node's life.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// The node does not serve yet, for this reason.
    Waiting(String),
    Ready,
    Stopping,
}

impl Stage {
    /// Returns the stage of a node that is reading its data directory.
    pub(super) fn starting() -> Stage {
        Stage::Waiting("the node is starting".to_owned())
    }
}

impl fmt::Display for Stage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Stage::Waiting(reason) => reason,
            Stage::Ready => "the node is serving",
            Stage::Stopping => "the node is stopping",
        })
    }
}

/// A node's current [`Stage`].
pub(super) struct Readiness {
    stage: watch::Sender<Stage>,
    /// Locked during an update, so that the health service ends at the newest stage.
    health: tokio::sync::Mutex<Health>,
    /// The reasons that were logged within [`caps::WAIT_LOG_INTERVAL`], oldest first.
    logged: Mutex<VecDeque<(Instant, String)>>,
}

impl Readiness {
    /// Creates the readiness of a starting node, which reports to `health`.
    pub(super) async fn new(health: Health) -> Readiness {
        health.set_serving(false).await;
        Readiness { stage: watch::channel(Stage::starting()).0, health: health.into(), logged: Mutex::default() }
    }

    /// Subscribes to the stage.
    pub(super) fn watch(&self) -> watch::Receiver<Stage> {
        self.stage.subscribe()
    }

    /// Moves on to `next`, unless the node is stopping.
    pub(super) async fn advance(&self, next: Stage) {
        let health = self.health.lock().await;
        if *self.stage.borrow() != Stage::Stopping {
            let is_ready = next == Stage::Ready;
            self.stage.send_replace(next);
            health.set_serving(is_ready).await;
        }
    }

    /// Records why a waiting node waits. Returns whether the caller should log `reason`: each is logged once per
    /// interval, even if several alternate.
    pub(super) fn wait(&self, reason: &str) -> bool {
        let next = Stage::Waiting(escape::line(reason).into_owned());
        self.stage.send_if_modified(|stage| {
            let is_new = matches!(stage, Stage::Waiting(_)) && *stage != next;
            if is_new {
                *stage = next;
            }
            is_new
        });
        let mut logged = locked(&self.logged);
        logged.retain(|(at, _)| at.elapsed() < caps::WAIT_LOG_INTERVAL);
        let is_due = logged.len() < caps::WAIT_LOG_LINES && logged.iter().all(|(_, text)| text != reason);
        if is_due {
            logged.push_back((Instant::now(), reason.to_owned()));
        }
        is_due
    }
}

/// The reason why a member is not ready yet.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum Unsettled {
    #[error("waiting for the cluster's state, which needs a majority of the members")]
    NoState,
    #[error("taking over the replicas of {0}, which had this address; `quorate cluster health` shows what remains")]
    Replacing(NodeId),
    #[error("waiting for dns_cache_ms to pass, because DNS caches may still hold this node's previous IP address")]
    DnsCache,
    #[error("waiting for the leader {0} to reach this node, and for this node to catch up")]
    Lagging(NodeId),
    #[error(
        "{0} is running, but it and this node do not accept each other ({1}); correct the TLS settings or certificates"
    )]
    TurnedAway(NodeId, String),
}

fn ensure_settled(me: NodeId, state: &ControlState) -> Result<(), Unsettled> {
    let own = state.nodes.get(&me).ok_or(Unsettled::NoState)?;
    let former = state.nodes.values().find(|other| other.id < me && other.address == own.address);
    former.map_or(Ok(()), |former| Err(Unsettled::Replacing(former.id)))
}

/// Fails if a leader in `status` cannot count on the replica of node `me`.
fn ensure_caught_up(me: NodeId, status: &v1::ClusterStatusResponse) -> Result<(), Unsettled> {
    for group in status.control.iter().chain(&status.shards) {
        if group.replicas.iter().any(|replica| replica.node == group.leader && replica.lagging.contains(&me.0)) {
            return Err(Unsettled::Lagging(NodeId(group.leader)));
        }
    }
    Ok(())
}

/// Fails if members refuse this node, and those that accept it are no majority. With a majority, the fault is theirs.
fn ensure_accepted(status: &v1::ClusterStatusResponse) -> Result<(), Unsettled> {
    let has_majority = status.nodes.iter().filter(|node| node.reachable).count() * 2 > status.nodes.len();
    match status.nodes.iter().find(|node| node.problem_code == TLS_REFUSED) {
        Some(node) if !has_majority => Err(Unsettled::TurnedAway(NodeId(node.id), node.problem.clone())),
        _ => Ok(()),
    }
}

/// The conditions that a starting member waits for.
#[derive(Clone, Copy, Debug)]
pub(super) enum Conditions {
    /// The running members accept it.
    Accepted,
    /// It also has the control state, has replaced its former self, can be reached and has caught up. DNS caches have its
    /// current address from `dns_fresh` on.
    Settled { dns_fresh: Instant },
}

async fn ensure_ready(node: &Node, member: &RunningMember, conditions: Conditions) -> Result<(), Unsettled> {
    let Conditions::Settled { dns_fresh } = conditions else { return ensure_accepted(&cluster_status(node).await) };
    let (me, is_dns_stale) = (member.identity().node, Instant::now() < dns_fresh);
    member.set_dns_stale(is_dns_stale);
    ensure_settled(me, &member.state())?;
    if is_dns_stale {
        return Err(Unsettled::DnsCache);
    }
    let status = cluster_status(node).await;
    ensure_accepted(&status)?;
    ensure_caught_up(me, &status)
}

/// Marks a member as ready once it meets the `conditions`. An orchestrator that stopped the next node before then could cost a
/// group its majority.
pub(super) async fn await_ready(node: Weak<Node>, conditions: Conditions) {
    while let Some(node) = node.upgrade() {
        let Some(member) = node.member() else { return };
        let me = member.identity().node;
        let Err(reason) = ensure_ready(&node, &member, conditions).await.map_err(|reason| reason.to_string()) else {
            return node.readiness.advance(Stage::Ready).await;
        };
        if *node.readiness.stage.borrow() == Stage::Stopping {
            return;
        }
        if node.readiness.wait(&reason) {
            tracing::info!(node = me.0, "{reason}");
        }
        drop((node, member));
        tokio::time::sleep(caps::READINESS_CHECK_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::ControlCommand;
    use crate::control::state::tests::sample_state;

    #[tokio::test(start_paused = true)]
    async fn alternating_and_ever_new_reasons_do_not_flood_the_log() {
        let readiness = Readiness::new(Health::default()).await;
        assert_eq!(["a", "b", "a", "b"].map(|reason| readiness.wait(reason)), [true, true, false, false]);
        let logged = (0..1_000).filter(|number| readiness.wait(&format!("attempt\n{number}"))).count();
        assert_eq!(logged + 2, caps::WAIT_LOG_LINES);
        assert_eq!(readiness.watch().borrow().to_string(), "attempt\\n999");
        tokio::time::advance(caps::WAIT_LOG_INTERVAL).await;
        assert!(readiness.wait("a"));
    }

    #[tokio::test]
    async fn stage_never_goes_back() {
        let readiness = Readiness::new(Health::default()).await;
        readiness.advance(Stage::Ready).await;
        readiness.wait("late");
        assert_eq!(*readiness.watch().borrow(), Stage::Ready);
        readiness.advance(Stage::Stopping).await;
        readiness.advance(Stage::Ready).await;
        assert_eq!(*readiness.watch().borrow(), Stage::Stopping);
    }

    #[test]
    fn node_is_unready_only_if_it_is_the_one_that_is_turned_away() {
        let is_ready = |codes: [&str; 2]| {
            let node = |code: &str| v1::NodeStatus {
                reachable: code.is_empty(),
                problem_code: code.into(),
                ..Default::default()
            };
            let nodes = ["", codes[0], codes[1]].map(node).into();
            ensure_accepted(&v1::ClusterStatusResponse { nodes, ..Default::default() }).is_ok()
        };
        assert!(is_ready(["unreachable"; 2]) && is_ready(["", TLS_REFUSED]));
        assert!(!is_ready([TLS_REFUSED; 2]) && !is_ready(["unreachable", TLS_REFUSED]));
    }

    #[test]
    fn replacement_is_unsettled_while_its_former_self_is_listed() {
        let mut state = sample_state();
        assert_eq!(ensure_settled(NodeId(4), &state), Err(Unsettled::NoState));
        let address = state.nodes[&NodeId(3)].address.clone();
        state.apply(ControlCommand::RemoveNode { node: NodeId(3), heir: None, undo: false });
        state.apply(ControlCommand::AddNode { address, zone: String::new() });
        assert_eq!(ensure_settled(NodeId(4), &state), Err(Unsettled::Replacing(NodeId(3))));
        state.nodes.remove(&NodeId(3));
        assert_eq!(ensure_settled(NodeId(4), &state), Ok(()));
    }
}
