//! Tracks operations that the cluster completes in the background: node removal, node drain and replica moves.
//!
//! A status can come from a lagging node. An operation that a status does not show yet may therefore already be
//! running, and counts as canceled only if an earlier status showed it.

use crate::diagnose::{removal_blocker, replica_count};
use crate::views::cluster::{NodeView, StatusView};
use crate::views::health::Problem;

/// The state of a background operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Progress {
    /// The operation has completed.
    Done,
    /// The operation is in progress. The text says what remains and what, if anything, blocks it.
    Pending(String),
    /// Another command canceled or superseded the operation. The text says how.
    Canceled(String),
}

/// Tracks the removal of a node.
#[derive(Clone, Debug)]
pub(crate) struct RemovalTracker {
    node: u64,
    started: bool,
    /// The blocker seen at the previous poll. A blocker is reported only if two consecutive polls show it, since a
    /// transient one needs no action.
    blocker: Option<Problem>,
}

impl RemovalTracker {
    pub(crate) fn new(node: u64) -> RemovalTracker {
        RemovalTracker { node, started: false, blocker: None }
    }

    /// Returns the state of the removal according to `status`.
    pub(crate) fn progress(&mut self, status: &StatusView) -> Progress {
        let Some(node) = status.nodes.iter().find(|node| node.id == self.node) else { return Progress::Done };
        if node.is_leaving() {
            self.started = true;
        } else if self.started {
            return Progress::Canceled(format!("the removal of n{} was canceled with --undo", node.id));
        }
        if node.replicas == 0 {
            return Progress::Pending(format!("n{} holds no more replicas and is about to be removed", node.id));
        }
        let holds = still_holds(node);
        let blocker = removal_blocker(status, node.id);
        let before = std::mem::replace(&mut self.blocker, blocker.clone());
        // Compare remedies, not descriptions: a description can contain a changing value, such as a clock offset.
        let is_same = |blocker: &Problem| before.as_ref().is_some_and(|before| before.what_to_do == blocker.what_to_do);
        Progress::Pending(match blocker.filter(is_same) {
            Some(problem) => format!("{holds}: {problem}"),
            None => holds,
        })
    }
}

/// Describes the replicas that a leaving node has left.
pub(crate) fn still_holds(node: &NodeView) -> String {
    format!("n{} still holds {}", node.id, replica_count(node.replicas))
}

/// Tracks the shutdown of a drained node.
#[derive(Clone, Debug)]
pub(crate) struct DrainTracker {
    node: u64,
    /// The node's uptime before the drain. A lower uptime means that the node has stopped and restarted.
    uptime_us: u64,
    /// True if the node was unreachable at the previous poll. One more poll gives it time to finish its last writes.
    was_unreachable: bool,
}

impl DrainTracker {
    pub(crate) fn new(before: &NodeView) -> DrainTracker {
        DrainTracker { node: before.id, uptime_us: before.uptime_us, was_unreachable: false }
    }

    /// Returns the state of the shutdown according to `status`. A node that has already restarted counts as done.
    pub(crate) fn progress(&mut self, status: &StatusView) -> Progress {
        match status.nodes.iter().find(|node| node.id == self.node) {
            Some(node) if node.reachable && node.uptime_us >= self.uptime_us => {
                Progress::Pending(format!("n{} is transferring leadership and finishing requests in flight", node.id))
            }
            Some(node) if !node.reachable && !std::mem::replace(&mut self.was_unreachable, true) => {
                Progress::Pending(format!("n{} has stopped responding and is about to exit", node.id))
            }
            _ => Progress::Done,
        }
    }
}

/// Tracks the move of a replica to another node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MoveTracker {
    shard: u32,
    to: u64,
    started: bool,
}

impl MoveTracker {
    pub(crate) fn new(shard: u32, to: u64) -> MoveTracker {
        MoveTracker { shard, to, started: false }
    }

    /// Returns the state of the move according to `status`.
    pub(crate) fn progress(&mut self, status: &StatusView) -> Progress {
        let (id, to) = (self.shard, self.to);
        let pending = |what: &str| Progress::Pending(format!("shard {id} {what}"));
        let Some(shard) = status.shards.iter().find(|shard| shard.id == id) else {
            return pending("is not in the cluster status yet");
        };
        let is_voter = shard.replicas.iter().any(|replica| replica.node == to && replica.voter);
        if shard.moving_to.is_empty() && is_voter {
            return Progress::Done;
        }
        if !shard.moving_to.contains(&to) && !is_voter {
            return match self.started {
                true => Progress::Canceled(format!(
                    "shard {id} is no longer moving to n{to}: another move superseded this one"
                )),
                false => pending("has not started moving yet"),
            };
        }
        self.started = true;
        if shard.leader == 0 {
            return pending("cannot move without a leader; run `quorate cluster health` for suggested fixes");
        }
        if status.unreachable().contains(&to) {
            return pending(&format!("is moving to n{to}, which is unreachable; start that node"));
        }
        pending(&format!("is moving to n{to}"))
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::v1::node::Standing::{Leaving, Member};

    use super::*;
    use crate::views::fixtures::{kill, set_standing, status, view, warn};

    fn pending(what: &str) -> Progress {
        Progress::Pending(what.into())
    }

    #[test]
    fn removal_progress_follows_the_status() {
        let mut tracker = RemovalTracker::new(3);
        let mut seen = status(4, &[&[1, 2, 3], &[2, 3, 4]]);
        assert_eq!(tracker.progress(&view(seen.clone())), pending("n3 still holds 2 replicas"));
        set_standing(&mut seen, 3, Leaving);
        seen.nodes.retain(|node| node.id != 4);
        seen.shards.pop();
        assert_eq!(
            tracker.progress(&view(seen.clone())),
            pending("n3 still holds 1 replica"),
            "a blocker is not reported until a second poll shows it"
        );
        assert_eq!(
            tracker.progress(&view(seen.clone())),
            pending(
                "n3 still holds 1 replica: every other node already has a replica of this shard; start another node \
                 with --join"
            )
        );
        seen.shards.clear();
        assert_eq!(
            tracker.progress(&view(seen.clone())),
            pending("n3 holds no more replicas and is about to be removed")
        );
        let mut kept = seen.clone();
        set_standing(&mut kept, 3, Member);
        assert_eq!(
            tracker.progress(&view(kept)),
            Progress::Canceled("the removal of n3 was canceled with --undo".into())
        );
        seen.nodes.retain(|node| node.id != 3);
        assert_eq!(tracker.progress(&view(seen)), Progress::Done);
    }

    #[test]
    fn blocker_is_reported_even_if_its_description_changes() {
        let (mut tracker, mut seen) = (RemovalTracker::new(3), status(4, &[&[1, 2, 3]]));
        let mut poll = |off| {
            let candidate = seen.nodes.iter_mut().find(|node| node.id == 4).unwrap();
            (candidate.warnings, candidate.warning_details) = (Vec::new(), Vec::new());
            warn(candidate, &format!("its clock is {off} s off the cluster's"), "check time synchronization");
            tracker.progress(&view(seen.clone()))
        };
        assert_eq!(poll(3), pending("n3 still holds 1 replica"));
        assert_eq!(
            poll(4),
            pending(
                "n3 still holds 1 replica: n4 cannot receive replicas while it has a warning (its clock is 4 s off the \
                 cluster's); resolve the warning, or start another node with --join"
            )
        );
    }

    #[test]
    fn drain_is_done_once_the_node_stops_or_restarts() {
        let running = status(3, &[&[1, 2, 3]]);
        let mut tracker = DrainTracker::new(&view(running.clone()).nodes[2]);
        let draining = pending("n3 is transferring leadership and finishing requests in flight");
        assert_eq!(tracker.progress(&view(running.clone())), draining);
        let mut again = running.clone();
        again.nodes.iter_mut().for_each(|node| node.uptime_us = 1);
        assert_eq!(tracker.progress(&view(again)), Progress::Done, "a lower uptime means that the node restarted");
        let mut stopped = running;
        kill(&mut stopped, 3);
        let stopped = view(stopped);
        assert_eq!(tracker.progress(&stopped), pending("n3 has stopped responding and is about to exit"));
        assert_eq!(tracker.progress(&stopped), Progress::Done);
    }

    #[test]
    fn move_progress_follows_the_status() {
        let mut tracker = MoveTracker::new(1, 4);
        let mut seen = status(4, &[&[1, 2, 3]]);
        assert_eq!(tracker.progress(&view(seen.clone())), pending("shard 1 has not started moving yet"));
        let before = seen.clone();
        seen.shards[0].moving_to = vec![1, 2, 4];
        assert_eq!(tracker.progress(&view(seen.clone())), pending("shard 1 is moving to n4"));
        let mut dead = seen.clone();
        kill(&mut dead, 4);
        assert_eq!(
            tracker.progress(&view(dead)),
            pending("shard 1 is moving to n4, which is unreachable; start that node")
        );
        seen.shards[0].leader = 0;
        assert_eq!(
            tracker.progress(&view(seen)),
            pending("shard 1 cannot move without a leader; run `quorate cluster health` for suggested fixes")
        );
        assert_eq!(tracker.progress(&view(status(4, &[&[1, 2, 4]]))), Progress::Done);
        assert_eq!(
            tracker.progress(&view(before)),
            Progress::Canceled("shard 1 is no longer moving to n4: another move superseded this one".into())
        );
    }
}
