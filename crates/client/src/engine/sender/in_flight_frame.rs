//! The state of one frame in flight: its sequence number, its attempts, and whether it may have been executed.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_core::{NodeId, Sequence, SessionId};
use smallvec::SmallVec;
use tokio::time::Instant;

use crate::caps;
use crate::engine::connections::Generation;
use crate::queue::frame::SealedFrame;
use crate::telemetry::observe;

#[derive(Debug)]
pub(crate) struct InFlightFrame {
    pub(crate) sealed: SealedFrame,
    /// The frame's session and sequence number, once assigned. They never change after the frame may have been
    /// executed.
    pub(crate) number: Option<(SessionId, Sequence)>,
    /// The attempt that is awaiting a response, or `None` if the frame needs to be sent.
    pub(crate) attempt: Option<Attempt>,
    /// The tags of all attempts, because any of them may still get a response.
    tags: SmallVec<[u64; 2]>,
    /// Whether an earlier attempt may have been executed without being answered in full.
    pub(crate) may_have_run: bool,
    /// The positions of the commands that the current attempt had rejected because the session is unknown.
    session_rejected: BTreeSet<u32>,
    /// A lower bound on the time at which the first command in the frame times out.
    pub(crate) earliest: Option<Instant>,
}

/// One transmission of a frame.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Attempt {
    pub(crate) node: NodeId,
    pub(crate) generation: Generation,
    pub(crate) tag: u64,
    pub(crate) at: Instant,
    /// The next time at which, still without a response, the client should ask another node for the topology.
    pub(crate) stalled_at: Instant,
}

impl Attempt {
    pub(crate) fn new(node: NodeId, generation: Generation, tag: u64, now: Instant, timeout: Duration) -> Attempt {
        Attempt { node, generation, tag, at: now, stalled_at: now + timeout }
    }

    pub(crate) fn is_on(&self, node: NodeId, generation: Generation) -> bool {
        (self.node, self.generation) == (node, generation)
    }

    /// Returns whether the attempt has stalled. Returns true at most once per [`caps::STALL_TIMEOUT`].
    pub(crate) fn is_stalled(&mut self, now: Instant) -> bool {
        let due = self.stalled_at <= now;
        if due {
            self.stalled_at = now + caps::STALL_TIMEOUT;
        }
        due
    }
}

impl InFlightFrame {
    /// Returns whether the frame has never been sent.
    pub(crate) fn is_unsent(&self) -> bool {
        self.tags.is_empty()
    }

    pub(crate) fn new(sealed: SealedFrame) -> InFlightFrame {
        let earliest = sealed.earliest();
        InFlightFrame {
            sealed,
            number: None,
            attempt: None,
            tags: SmallVec::new(),
            may_have_run: false,
            session_rejected: BTreeSet::new(),
            earliest,
        }
    }

    pub(crate) fn is_tagged(&self, tag: u64) -> bool {
        self.tags.contains(&tag)
    }

    /// Returns whether `tag` belongs to the most recent attempt.
    pub(crate) fn is_last(&self, tag: u64) -> bool {
        self.tags.last() == Some(&tag)
    }

    /// Returns whether `tag` belongs to the attempt that is awaiting a response.
    pub(crate) fn awaits(&self, tag: u64) -> bool {
        self.attempt.is_some_and(|attempt| attempt.tag == tag)
    }

    pub(crate) fn start_attempt(&mut self, attempt: Attempt) {
        if !self.tags.is_empty() {
            observe::frame_resent();
        }
        self.tags.push(attempt.tag);
        self.session_rejected.clear();
        self.attempt = Some(attempt);
    }

    /// Records that the node rejected the whole current attempt without executing any of it.
    pub(crate) fn mark_rejected(&mut self) {
        self.attempt = None;
    }

    /// Records that the commands at `positions` were rejected because the session is unknown. If that now covers every
    /// awaited command, the whole attempt counts as rejected. Call this once per response, not per command: it scans
    /// the whole frame.
    pub(crate) fn reject_for_session(&mut self, positions: Vec<u32>) {
        self.session_rejected.extend(positions);
        if self.sealed.awaited_positions().all(|awaited| self.session_rejected.contains(&awaited)) {
            self.mark_rejected();
        }
    }

    /// Records that the outcome of the current attempt will never be known, so the frame may have been executed.
    pub(crate) fn mark_lost(&mut self) {
        self.may_have_run |= self.attempt.take().is_some();
    }

    /// Returns whether any command that is still awaited may have been executed.
    pub(crate) fn may_have_charged(&self) -> bool {
        self.may_have_run || self.attempt.is_some()
    }

    /// Clears the frame's sequence number if it belongs to `lost_session` and the frame was certainly not executed, so
    /// that a new session can send it.
    pub(crate) fn renumber(&mut self, lost_session: SessionId) {
        if self.attempt.is_none()
            && !self.may_have_run
            && self.number.is_some_and(|(session, _)| session == lost_session)
        {
            self.number = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use quorate_core::Receipt;

    use super::*;
    use crate::queue::frame::{FrameBuilder, KeyCommand};
    use crate::queue::reply::ReplySlot;
    use crate::types::charge::ShardCharge;
    use crate::types::policies::ClusterTag;

    #[tokio::test(start_paused = true)]
    async fn frame_is_renumbered_only_after_every_command_is_rejected() {
        let now = Instant::now();
        let part = ShardCharge { cluster: ClusterTag::default(), receipt: Receipt::default(), items: Vec::new() };
        let mut builder = FrameBuilder::default();
        for _ in 0..caps::COMMANDS_PER_FRAME {
            let (slot, _) = ReplySlot::single(now + Duration::from_secs(1));
            builder.operation(&KeyCommand::Refund(&part), 1, slot);
        }
        let (mut frame, session) = (InFlightFrame::new(builder.seal()), SessionId(7));
        frame.number = Some((session, Sequence(1)));
        frame.start_attempt(Attempt::new(NodeId(1), Generation::default(), 1, now, caps::STALL_TIMEOUT));

        let (first, second): (Vec<u32>, Vec<u32>) =
            frame.sealed.awaited_positions().partition(|position| position % 2 == 0);
        frame.reject_for_session(first);
        frame.renumber(session);
        assert!(frame.awaits(1) && frame.number.is_some(), "the remaining commands may still be executed");
        frame.reject_for_session(second);
        frame.renumber(session);
        assert!(!frame.awaits(1) && frame.number.is_none() && !frame.may_have_charged());
    }
}
