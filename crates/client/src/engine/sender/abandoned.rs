//! Attempts whose callers all gave up before the response arrived, typically because they had short deadlines.
//!
//! The response is useless to those callers, but still shows that the shard is healthy. Ignoring it would let callers
//! with short deadlines open the circuit breaker for everyone.

use std::time::Duration;

use quorate_core::NodeId;
use tokio::time::Instant;

use super::in_flight_frame::Attempt;
use crate::caps;
use crate::engine::connections::Generation;

/// A bounded set of abandoned attempts that can still get a response within `threshold`, the breaker's slow-call
/// threshold.
#[derive(Debug, Default)]
pub(super) struct AbandonedAttempts {
    attempts: Vec<Attempt>,
}

impl AbandonedAttempts {
    /// Adds an attempt. If the set is full it is dropped, because the older attempts will be answered first.
    pub(super) fn add(&mut self, attempt: Attempt, threshold: Duration, now: Instant) {
        self.attempts.retain(|one| now <= one.at + threshold);
        if self.attempts.len() < caps::ABANDONED_ATTEMPTS {
            self.attempts.push(attempt);
        }
    }

    /// Removes and returns the attempt with `tag`. Returns `None` if it is not tracked or its response is late.
    pub(super) fn take_if_timely(&mut self, tag: u64, threshold: Duration, now: Instant) -> Option<Attempt> {
        let at = self.attempts.iter().position(|one| one.tag == tag)?;
        Some(self.attempts.swap_remove(at)).filter(|one| now <= one.at + threshold)
    }

    /// Removes the attempts on a broken stream, which will never get a response.
    pub(super) fn on_broken(&mut self, node: NodeId, generation: Generation) {
        self.attempts.retain(|one| !one.is_on(node, generation));
    }
}
