//! Frames that the client sends for itself, outside any session: to open a session, close one, or probe a shard.
//!
//! They carry no caller's command, so one that gets no response can safely be sent again; a surplus session just
//! expires. A probe closes a nonexistent session: it changes nothing, but goes through the shard's log like a check.

use quorate_core::{NodeId, SessionId};
use quorate_proto::convert::{FrameHead, FramePacker};
use tokio::time::Instant;

use super::flight::Sent;
use super::lane::{Lane, Turn};
use super::links::{Generation, Reach};
use crate::caps;

/// An internal frame that is awaiting its response.
pub(crate) struct Errand {
    pub(super) sent: Sent,
    pub(super) kind: Kind,
    /// The time at which the frame is abandoned, so that a new one can be sent.
    pub(super) until: Instant,
}

/// The purpose of an internal frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Open,
    Close,
    Probe,
}

/// A session ID that no shard ever assigns.
const NO_SESSION: SessionId = SessionId(0);

impl Lane {
    /// Sends a request to open a session. Returns false if the stream does not accept the frame.
    pub(super) fn open_session(&mut self, node: NodeId, generation: Generation, turn: &mut Turn<'_>) -> bool {
        self.run_errand(node, generation, Kind::Open, turn, |packer| packer.open_session(0))
    }

    /// Sends a circuit-breaker probe. Returns false if the stream does not accept the frame.
    pub(super) fn probe(&mut self, node: NodeId, generation: Generation, turn: &mut Turn<'_>) -> bool {
        self.run_errand(node, generation, Kind::Probe, turn, |packer| packer.close_session(0, NO_SESSION))
    }

    /// Advances the shutdown: closes the session once no frames are in flight. Returns true when there is nothing left
    /// to wait for.
    pub(crate) fn leave(&mut self, turn: &mut Turn<'_>) -> bool {
        let Some(session) = self.session.filter(|_| self.flights.is_empty()) else { return self.flights.is_empty() };
        if self.errand.take_if(|errand| errand.kind == Kind::Probe).is_none() && self.errand.is_some() {
            return false;
        }
        let reached = self.target().map(|node| (node, turn.links.reach(node, turn.now)));
        let sent = match reached {
            Some((node, Reach::Up(generation))) => {
                self.run_errand(node, generation, Kind::Close, turn, |packer| packer.close_session(0, session))
            }
            _ => false,
        };
        // If the session cannot be closed now, it expires on its own.
        !sent
    }

    fn run_errand(
        &mut self,
        node: NodeId,
        generation: Generation,
        kind: Kind,
        turn: &mut Turn<'_>,
        fill: impl FnOnce(&mut FramePacker),
    ) -> bool {
        let mut packer = FramePacker::default();
        fill(&mut packer);
        let budget = Some(crate::pack::span(caps::ERRAND));
        let head =
            FrameHead { tag: turn.next_tag(), shard: self.shard, epoch: turn.epoch, budget, ..FrameHead::default() };
        let sent = Sent::new(node, generation, head.tag, turn.now);
        let handed = turn.links.send(node, generation, packer.pack(&head), turn.now);
        if handed {
            self.errand = Some(Errand { sent, kind, until: turn.now + caps::ERRAND });
        }
        handed
    }
}
