//! The sequencer: the only path into a shard's log. Each replica has one sequencer task, which is active while this
//! node leads the shard.
//!
//! ```text
//! submit ─► bounded queue ─► batch, up to its size caps ─► stamp ─► propose ─► … ─► applied ─► one reply per frame
//!             │                │ expired: Deadline                     │ a few batches in flight, in order
//!             ├ full or over the admission limit: Overloaded           └ leadership lost: Unknown
//!             └ not the leader: NotLeader
//! ```
//!
//! Frames that arrive while earlier batches are in flight go into the next batch together; there is no linger timer.
//! Under light load each frame is its own batch, and under heavy load batches grow naturally.
//!
//! During an election, frames wait briefly in the queue for its result, and are then proposed or redirected to the new
//! leader. Rejecting them would make clients back off, which takes longer than a leadership transfer.
//!
//! A check whose key was denied recently is first evaluated against the applied state. If nothing in flight could
//! change the result and no other node can be the leader, the check is denied at once, without a log entry. A flood of
//! denied checks is therefore not replicated.
//!
//! While the shard's escrow is open, checks of policies with escrow are also granted at once, and logged within 100 ms.
//! See `early::escrow`.
//!
//! A frame with any command other than a check, such as an adjustment or a reservation, always waits for its commit.
//! A batch of nothing but `peeks` needs none.
//!
//! `term` decides what to propose and never waits; `leader` is the task that drives it.
//!
//! Invariants:
//!
//! - Every submitted frame gets exactly one reply. A dropped [`ReplySlot`] replies automatically.
//! - Nothing is stamped until the cluster clock is trusted.
//! - Within a term, batches are proposed in the order of their stamps.
//! - Upgrades, lags, policies, capacity bounds, splits, forfeits and the ticks that advance an idle shard's time enter the log only
//!   here.
//! - No entry has a version above the cluster version, and no batch has a version above the shard's. Until the shard can
//!   be served, the only entry is its upgrade.

mod admission;
mod context;
mod directives;
mod early;
mod in_flight;
mod leader;
mod own_entries;
mod peeks;
mod proposer;
mod queue;
mod reader;
mod reply;
mod term;
mod version;

#[cfg(test)]
mod tests;

use std::sync::Arc;

use quorate_client::task;
use quorate_core::{Bounds, NodeId, PolicyDefs, ShardId, TimeLag};
use tokio::sync::watch;
use tokio::task::JoinHandle;

pub(crate) use directives::Directives;
pub(crate) use early::denials::DenialCandidate;
pub(crate) use proposer::Proposer;
pub(crate) use queue::QueueCaps;
pub(crate) use reply::{Failure, Reply, ReplySlot};

use crate::clock::ClusterClock;
use queue::Queue;
pub(crate) use queue::QueuedFrame;
pub(crate) use reader::ShardReader;

/// A handle for submitting frames to one shard. Clones share the same queue.
#[derive(Clone, Debug)]
pub struct Sequencer {
    shard: ShardId,
    queue: Arc<Queue>,
    reader: ShardReader,
}

impl Sequencer {
    /// Spawns the task that proposes the shard's frames whenever this node leads it. The task also proposes each newer
    /// set of `policies`, and `bounds` if they differ from the shard's. It ends when the shard's leadership channel
    /// closes.
    pub(crate) fn spawn(
        shard: impl Proposer,
        clock: ClusterClock,
        policies: watch::Receiver<PolicyDefs>,
        bounds: Bounds,
        caps: QueueCaps,
    ) -> (Sequencer, JoinHandle<()>) {
        let queue = Arc::new(Queue::new(shard.leadership().borrow().leader, caps));
        let shard = Arc::new(shard);
        let sequencer = Sequencer { shard: shard.id(), queue: Arc::clone(&queue), reader: ShardReader::new(&shard) };
        (sequencer, task::spawn(leader::run(shard, clock, policies, bounds, queue)))
    }

    /// Returns the shard's ID.
    pub fn shard(&self) -> ShardId {
        self.shard
    }

    /// Submits a frame. The reply arrives through its [`ReplySlot`]. If the frame is rejected or answered early, that can
    /// happen before this call returns.
    pub(crate) fn enqueue(&self, frame: QueuedFrame) {
        self.queue.push(frame);
    }

    /// Returns the time at which a command would be decided now, if this node leads. Must not be called under the
    /// shard's lock.
    pub(crate) fn time(&self) -> Option<TimeLag> {
        Some(self.queue.fast_path()?.time())
    }

    /// Makes the shard's time jump forward to the cluster clock, if this node leads.
    pub(crate) fn end_lag(&self) {
        if let Some(leader) = self.queue.fast_path() {
            leader.end_lag();
        }
    }

    /// Returns read access to the replica's applied state.
    pub(crate) fn reader(&self) -> &ShardReader {
        &self.reader
    }

    /// Returns `Ok` if the sequencer [leads](Self::leads), or holds frames during an election. Otherwise returns the
    /// leader, if known.
    pub(crate) fn accepts(&self) -> Result<(), Option<NodeId>> {
        self.queue.accepts()
    }

    /// Returns `Ok` if the sequencer proposes frames: this node leads the shard, that can be served, and the cluster
    /// clock is trusted.
    /// Otherwise returns the leader, if known.
    pub fn leads(&self) -> Result<(), Option<NodeId>> {
        self.queue.is_open()
    }
}
