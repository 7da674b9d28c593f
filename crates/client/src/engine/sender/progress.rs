//! Leaves a node that accepts a shard's frames but executes none, as a former leader with a hung disk may.
//!
//! Its stream need not be silent, because it also carries errors and other shards. If the node does lead the shard, the
//! next replica says so, and the frames return after one round trip.

use std::time::Duration;

use quorate_core::NodeId;
use tokio::time::Instant;

use super::{SendContext, ShardSender};
use crate::caps;

/// The time for which a shard's frames have had no result.
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// The node that was last sent to, and the time of the first attempt since its last result.
    awaited: Option<(NodeId, Instant)>,
    /// The number of timeouts since the last prompt result.
    timeouts: u32,
}

impl Progress {
    pub(super) fn record_attempt(&mut self, node: NodeId, now: Instant) {
        if self.awaited.is_none_or(|(awaited, _)| awaited != node) {
            self.awaited = Some((node, now));
        }
    }

    /// Records that `node` has executed a frame, whether or not a caller still waits for it.
    pub(super) fn record_result(&mut self, node: NodeId, now: Instant) {
        if self.forget(node).is_some_and(|since| now < since + caps::STALL_TIMEOUT) {
            self.timeouts = 0;
        }
    }

    /// Stops waiting for `node`. Returns the start of the wait, if there was one.
    pub(super) fn forget(&mut self, node: NodeId) -> Option<Instant> {
        self.awaited.take_if(|(awaited, _)| *awaited == node).map(|(_, since)| since)
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.awaited.map(|(_, since)| since + self.timeout())
    }

    fn timeout(&self) -> Duration {
        caps::NO_PROGRESS_TIMEOUT.saturating_mul(2_u32.saturating_pow(self.timeouts)).min(caps::NO_PROGRESS_TIMEOUT_MAX)
    }
}

impl ShardSender {
    /// Moves to another replica if the target has had its time.
    pub(super) fn leave_stuck_node(&mut self, ctx: &SendContext<'_>) {
        let now = ctx.now;
        if self.progress.awaited.is_none()
            && let Some(attempt) = self.frames.iter().find_map(|frame| frame.attempt)
        {
            self.progress.record_attempt(attempt.node, now);
        }
        if self.progress.deadline().is_none_or(|deadline| now < deadline) {
            return;
        }
        let Some((stuck, since)) = self.progress.awaited.take() else { return };
        // A silent stream has a timeout of its own, which moves all its shards.
        if ctx.connections.is_silent_since(stuck, since) {
            return self.progress.record_attempt(stuck, now);
        }
        // The replicas take turns, in case a second one is stuck or names the first.
        let mut others = Vec::from_iter(self.replicas.iter().copied().filter(|node| *node != stuck));
        others.sort_by_key(|node| Some(*node) != self.leader);
        let Some(turn) = (self.progress.timeouts as usize).checked_rem(others.len()) else { return };
        self.progress.timeouts = self.progress.timeouts.wrapping_add(1);
        let next = self.target().filter(|target| *target != stuck).unwrap_or(others[turn]);
        self.switch_to(next);
    }
}
