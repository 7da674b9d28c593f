//! Fails a shard's commands at once while the cluster refuses this client.
//!
//! The error is final and is no outage: no fallback applies to it, and it does not count for the circuit breaker.

use super::{SendContext, ShardSender};
use crate::error::Error;
use crate::queue::breaker::Breaker;
use crate::queue::outcome::Failure;

impl ShardSender {
    /// Fails all commands if this client is refused. Returns whether it is.
    pub(super) fn fail_if_refused(&mut self, ctx: &SendContext<'_>) -> bool {
        let Some(why) = ctx.connections.refusal(self.leader, self.target()) else { return false };
        let failure = |may_have_charged| Failure::Final(Error::refused(&why, may_have_charged));
        for mut frame in self.frames.drain(..) {
            let may_have_charged = frame.may_have_charged();
            frame.sealed.fail(|| failure(may_have_charged));
        }
        while let Some(builder) = self.queue.take() {
            builder.seal().fail(|| failure(false));
        }
        if std::mem::take::<Breaker>(&mut self.breaker).is_open() {
            self.queue.gate.set_closed();
        }
        self.record_success();
        (self.queued, self.queue_deadline, self.dial_deadline) = (false, None, None);
        (self.target, self.internal_frame) = (self.leader, None);
        true
    }
}
