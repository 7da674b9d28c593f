//! Replies to frames. Every frame gets exactly one.

use quorate_core::{CommandResult, NodeId, ShardId};
use tokio::sync::mpsc;

use crate::hot_keys::FrameKeys;
use crate::metrics::DecisionTimer;

/// The reason why a whole frame failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// This node does not lead the shard. The frame was not proposed.
    NotLeader {
        /// The current leader, if known.
        leader: Option<NodeId>,
    },
    /// More commands are queued than the shard can answer in time. The frame was not proposed.
    Overloaded,
    /// The frame's deadline passed before it could be proposed.
    Deadline,
    /// The frame was proposed, but it is not yet known whether it was charged.
    Unknown,
    /// The shard's replica on this node has stopped. The frame was not proposed.
    Stopped,
}

/// The reply to a frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply {
    /// The frame's tag.
    pub tag: u64,
    /// The shard that the frame was addressed to.
    pub shard: ShardId,
    /// One answer per command, or the reason why the whole frame failed.
    pub outcome: Result<Vec<CommandResult>, Failure>,
}

/// The destination of one frame's reply. If it is dropped unused, it replies [`Failure::Unknown`] if the frame was
/// proposed, and [`Failure::Stopped`] otherwise.
#[derive(Debug)]
pub(crate) struct ReplySlot {
    tag: u64,
    shard: ShardId,
    to: Option<mpsc::UnboundedSender<Reply>>,
    proposed: bool,
    /// Early denials and refusals, held until the frame's other commands are answered.
    early_answers: Vec<CommandResult>,
    /// The frame's keys, which are counted together with their answers.
    keys: Option<Box<FrameKeys>>,
    timer: Option<DecisionTimer>,
}

impl ReplySlot {
    /// Creates a slot for the frame with this `tag`. The channel is unbounded, so its receiver must limit the number of
    /// outstanding slots.
    pub(crate) fn new(tag: u64, shard: ShardId, to: mpsc::UnboundedSender<Reply>) -> ReplySlot {
        ReplySlot { tag, shard, to: Some(to), proposed: false, early_answers: Vec::new(), keys: None, timer: None }
    }

    /// Counts `keys` as hot keys if the frame is answered.
    pub(crate) fn counting(mut self, keys: Option<Box<FrameKeys>>) -> ReplySlot {
        self.keys = keys;
        self
    }

    /// Stops `timer` when the frame is answered or fails.
    pub(crate) fn timed(mut self, timer: DecisionTimer) -> ReplySlot {
        self.timer = Some(timer);
        self
    }

    pub(super) fn mark_proposed(&mut self) {
        self.proposed = true;
    }

    /// Stores an early answer, to be sent with the frame's other answers. If the frame fails, it is discarded.
    pub(super) fn add_early_answer(&mut self, answer: CommandResult) {
        self.early_answers.push(answer);
    }

    /// Sends the reply. On success, the stored early answers are merged in by position.
    pub(crate) fn reply(mut self, outcome: Result<Vec<CommandResult>, Failure>) {
        let early_answers = std::mem::take(&mut self.early_answers);
        let (keys, mut timer) = (self.keys.take(), self.timer.take());
        if let Err(failure) = outcome
            && let Some(timer) = timer.take()
        {
            timer.fail(matches!(failure, Failure::Overloaded | Failure::Deadline));
        }
        self.send(outcome.map(|mut answers| {
            if !early_answers.is_empty() {
                answers.extend(early_answers);
                answers.sort_by_key(|answer| answer.place);
            }
            if let Some(keys) = keys {
                keys.count(&answers);
            }
            if let Some(timer) = timer {
                timer.stop(&answers);
            }
            answers
        }));
    }

    fn send(&mut self, outcome: Result<Vec<CommandResult>, Failure>) {
        if let Some(to) = self.to.take() {
            // A send error means that the client has disconnected and no longer needs the reply.
            let _ = to.send(Reply { tag: self.tag, shard: self.shard, outcome });
        }
    }
}

impl Drop for ReplySlot {
    fn drop(&mut self) {
        self.send(Err(if self.proposed { Failure::Unknown } else { Failure::Stopped }));
    }
}
