//! The state of one frame in flight: its sequence number, its attempts, and whether it may have been executed.

use std::collections::BTreeSet;

use quorate_core::{NodeId, Sequence, SessionId};
use smallvec::SmallVec;
use tokio::time::Instant;

use super::links::Generation;
use crate::caps;
use crate::observe;
use crate::pack::Sealed;

#[derive(Debug)]
pub(crate) struct Flight {
    pub(crate) sealed: Sealed,
    /// The frame's session and sequence number, once assigned. They never change after the frame may have been
    /// executed.
    pub(crate) number: Option<(SessionId, Sequence)>,
    /// The attempt that is awaiting a response, or `None` if the frame needs to be sent.
    pub(crate) sent: Option<Sent>,
    /// The tags of all attempts, because any of them may still get a response.
    tags: SmallVec<[u64; 2]>,
    /// Whether an earlier attempt may have been executed without being answered in full.
    pub(crate) may_have_run: bool,
    /// The positions of the commands that the current attempt had rejected because the session is unknown.
    turned_down: BTreeSet<u32>,
    /// A lower bound on the time at which the first command in the frame times out.
    pub(crate) earliest: Option<Instant>,
}

/// One transmission of a frame.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sent {
    pub(crate) node: NodeId,
    pub(crate) generation: Generation,
    pub(crate) tag: u64,
    pub(crate) at: Instant,
    /// The next time at which, still without a response, the client should ask another node for the topology.
    pub(crate) nudge: Instant,
}

impl Sent {
    pub(crate) fn new(node: NodeId, generation: Generation, tag: u64, now: Instant) -> Sent {
        Sent { node, generation, tag, at: now, nudge: now + caps::PATIENCE }
    }

    pub(crate) fn is_on(&self, node: NodeId, generation: Generation) -> bool {
        (self.node, self.generation) == (node, generation)
    }

    /// Returns whether the attempt has stalled. Returns true at most once per [`caps::STALL_TIMEOUT`].
    pub(crate) fn is_due(&mut self, now: Instant) -> bool {
        let due = self.nudge <= now;
        if due {
            self.nudge = now + caps::PATIENCE;
        }
        due
    }
}

impl Flight {
    /// Returns whether the frame has never been sent.
    pub(crate) fn is_unsent(&self) -> bool {
        self.tags.is_empty()
    }

    pub(crate) fn new(sealed: Sealed) -> Flight {
        let earliest = sealed.earliest();
        Flight {
            sealed,
            number: None,
            sent: None,
            tags: SmallVec::new(),
            may_have_run: false,
            turned_down: BTreeSet::new(),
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
        self.sent.is_some_and(|sent| sent.tag == tag)
    }

    pub(crate) fn sent(&mut self, sent: Sent) {
        if !self.tags.is_empty() {
            observe::sent_again();
        }
        self.tags.push(sent.tag);
        self.turned_down.clear();
        self.sent = Some(sent);
    }

    /// Records that the node rejected the whole current attempt without executing any of it.
    pub(crate) fn refused(&mut self) {
        self.sent = None;
    }

    /// Records that the commands at `positions` were rejected because the session is unknown. If that now covers every
    /// awaited command, the whole attempt counts as rejected. Call this once per response, not per command: it scans
    /// the whole frame.
    pub(crate) fn turned_down(&mut self, places: Vec<u32>) {
        self.turned_down.extend(places);
        if self.sealed.awaited_places().all(|awaited| self.turned_down.contains(&awaited)) {
            self.refused();
        }
    }

    /// Records that the outcome of the current attempt will never be known, so the frame may have been executed.
    pub(crate) fn lost(&mut self) {
        self.may_have_run |= self.sent.take().is_some();
    }

    /// Returns whether any command that is still awaited may have been executed.
    pub(crate) fn may_have_charged(&self) -> bool {
        self.may_have_run || self.sent.is_some()
    }

    /// Clears the frame's sequence number if it belongs to `lost_session` and the frame was certainly not executed, so
    /// that a new session can send it.
    pub(crate) fn renumber(&mut self, gone: SessionId) {
        if self.sent.is_none() && !self.may_have_run && self.number.is_some_and(|(session, _)| session == gone) {
            self.number = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use quorate_core::Receipt;

    use super::*;
    use crate::charge::Part;
    use crate::pack::{Operation, Pack};
    use crate::queue::Slot;
    use crate::routes::ClusterMark;

    #[tokio::test(start_paused = true)]
    async fn frame_is_renumbered_only_after_every_command_is_rejected() {
        let now = Instant::now();
        let part = Part { cluster: ClusterMark::default(), receipt: Receipt::default(), items: Vec::new() };
        let mut pack = Pack::default();
        for _ in 0..caps::COMMANDS_PER_FRAME {
            let (slot, _) = Slot::one(now + Duration::from_secs(1));
            pack.operation(&Operation::Refund(&part), 1, slot);
        }
        let (mut flight, session) = (Flight::new(pack.seal()), SessionId(7));
        flight.number = Some((session, Sequence(1)));
        flight.sent(Sent::new(NodeId(1), Generation::default(), 1, now));

        let (first, second): (Vec<u32>, Vec<u32>) = flight.sealed.awaited_places().partition(|place| place % 2 == 0);
        flight.turned_down(first);
        flight.renumber(session);
        assert!(flight.awaits(1) && flight.number.is_some(), "the remaining commands may still be executed");
        flight.turned_down(second);
        flight.renumber(session);
        assert!(!flight.awaits(1) && flight.number.is_none() && !flight.may_have_charged());
    }
}
