//! Frames that the client sends for itself, outside any session: to open a session, close one, or probe a shard.
//!
//! They carry no caller's command, so one that gets no response can safely be sent again; a surplus session just
//! expires. A probe closes a nonexistent session: it changes nothing, but goes through the shard's log like a check.

use quorate_core::{NodeId, SessionId};
use quorate_proto::convert::{FrameHead, FramePacker};
use tokio::time::Instant;

use super::in_flight_frame::Attempt;
use super::{SendContext, ShardSender};
use crate::caps;
use crate::engine::connections::{Generation, Reachability};
use crate::time::to_micros;

/// An internal frame that is awaiting its response.
pub(crate) struct InternalFrame {
    pub(super) attempt: Attempt,
    pub(super) kind: InternalKind,
    /// The time at which the frame is abandoned, so that a new one can be sent.
    pub(super) until: Instant,
}

/// The purpose of an internal frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum InternalKind {
    Open,
    Close,
    Probe,
}

/// A session ID that no shard ever assigns.
const NO_SESSION: SessionId = SessionId(0);

impl ShardSender {
    /// Sends a request to open a session. Returns false if the stream does not accept the frame.
    pub(super) fn open_session(&mut self, node: NodeId, generation: Generation, ctx: &mut SendContext<'_>) -> bool {
        self.send_internal(node, generation, InternalKind::Open, ctx, |packer| packer.open_session(0))
    }

    /// Sends a circuit-breaker probe. Returns false if the stream does not accept the frame.
    pub(super) fn probe(&mut self, node: NodeId, generation: Generation, ctx: &mut SendContext<'_>) -> bool {
        self.send_internal(node, generation, InternalKind::Probe, ctx, |packer| packer.close_session(0, NO_SESSION))
    }

    /// Advances the shutdown: closes the session once no frames are in flight. Returns true when there is nothing left
    /// to wait for.
    pub(crate) fn close_session(&mut self, ctx: &mut SendContext<'_>) -> bool {
        let Some(session) = self.session.filter(|_| self.frames.is_empty()) else { return self.frames.is_empty() };
        if self.internal_frame.take_if(|frame| frame.kind == InternalKind::Probe).is_none()
            && self.internal_frame.is_some()
        {
            return false;
        }
        let reached = self.target().map(|node| (node, ctx.connections.reach(node, ctx.now)));
        let is_sent = match reached {
            Some((node, Reachability::Up(generation))) => {
                self.send_internal(node, generation, InternalKind::Close, ctx, |packer| {
                    packer.close_session(0, session)
                })
            }
            _ => false,
        };
        // If the session cannot be closed now, it expires on its own.
        !is_sent
    }

    fn send_internal(
        &mut self,
        node: NodeId,
        generation: Generation,
        kind: InternalKind,
        ctx: &mut SendContext<'_>,
        fill: impl FnOnce(&mut FramePacker),
    ) -> bool {
        let mut packer = FramePacker::default();
        fill(&mut packer);
        let timeout = match kind {
            InternalKind::Open if self.is_slow => caps::SLOW_OPEN_TIMEOUT,
            // Any response that the breaker would count as timely must be able to arrive.
            InternalKind::Probe if self.is_slow => caps::INTERNAL_FRAME_TIMEOUT.max(ctx.slow_call_threshold),
            InternalKind::Open | InternalKind::Probe | InternalKind::Close => caps::INTERNAL_FRAME_TIMEOUT,
        };
        // A late response to a probe still shows that calls with a longer wait would succeed.
        let budget = if kind == InternalKind::Probe { timeout.max(caps::LIMITS_TIMEOUT) } else { timeout };
        let budget = Some(to_micros(budget));
        let head =
            FrameHead { tag: ctx.next_tag(), shard: self.shard, epoch: ctx.epoch, budget, ..FrameHead::default() };
        let attempt = Attempt::new(node, generation, head.tag, ctx.now, self.switch_timeout(node, ctx));
        let mut frame = packer.pack(&head);
        frame.relay = self.needs_relay(node, ctx);
        let accepted = ctx.connections.send(node, generation, &frame, ctx.now);
        if accepted {
            self.progress.record_attempt(node, ctx.now);
            self.internal_frame = Some(InternalFrame { attempt, kind, until: ctx.now + timeout });
        }
        accepted
    }
}
