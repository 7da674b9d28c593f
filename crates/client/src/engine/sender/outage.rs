//! Opens a shard's [circuit breaker](crate::queue::breaker) after timeouts, or for an outage that another shard has found.

use std::time::Duration;

use quorate_core::NodeId;
use tokio::time::Instant;

use super::last_failure::{LastFailure, breaker_open};
use super::{SendContext, ShardSender};
use crate::caps;
use crate::queue::breaker::Breaker;

/// The outage of one shard, which may be that of its nodes.
#[derive(Debug)]
pub(crate) struct Outage {
    replicas: Vec<NodeId>,
    cause: Option<LastFailure>,
    since: Instant,
}

impl ShardSender {
    /// Reports that `count` commands have timed out.
    pub(super) fn record_timeouts(&mut self, count: u32, ctx: &SendContext<'_>) {
        let (now, threshold) = (ctx.now, ctx.slow_call_threshold);
        let is_outage = self.has_outage(ctx);
        if self.breaker.record_timeouts(count, threshold, now) || (is_outage && self.breaker.open(now)) {
            let since = self.waiting_since.unwrap_or(now);
            self.fail_fast(self.last_failure.as_ref(), since);
            self.new_outage =
                is_outage.then(|| Outage { replicas: self.replicas.clone(), cause: self.last_failure.clone(), since });
        }
    }

    /// Opens the breaker if a command is about to time out in an outage. Its caller may call again from another thread
    /// as soon as it is woken, and must not wait a second time.
    pub(crate) fn open_before_timeout(&mut self, ctx: &SendContext<'_>) {
        if !self.has_outage(ctx) || ctx.connections.revocation(ctx.now).is_some() {
            return;
        }
        let is_due = |deadline: Option<Instant>| deadline.is_some_and(|deadline| deadline <= ctx.now);
        if self.frames.iter().any(|frame| is_due(frame.earliest)) || (self.is_blocked() && is_due(self.queue_deadline))
        {
            self.record_timeouts(0, ctx);
        }
    }

    /// Tells callers that the breaker has opened, why, and since when the shard has been silent.
    fn fail_fast(&self, cause: Option<&LastFailure>, since: Instant) {
        self.queue.gate.start_silence(since);
        self.queue.gate.set_open(breaker_open(self.shard, cause));
    }

    fn has_outage(&self, ctx: &SendContext<'_>) -> bool {
        self.waiting_since.is_some_and(|since| Breaker::is_outage(ctx.now - since, ctx.slow_call_threshold))
    }

    /// Starts or ends the time for which commands have waited without any response.
    pub(super) fn track_waiting(&mut self, now: Instant) {
        if self.queued || !self.frames.is_empty() {
            self.waiting_since.get_or_insert(now);
        } else {
            self.waiting_since = None;
        }
    }

    /// Ends the shard's silence after a response, unless that has taken too long. A shard that stays so slow has an outage.
    pub(super) fn track_latency(&mut self, latency: Duration, ctx: &SendContext<'_>) {
        if latency <= caps::OUTAGE_LATENCY.max(ctx.slow_call_threshold) {
            self.slow_since = None;
            if self.breaker.is_open() {
                self.queue.gate.start_silence(ctx.now);
            }
            return;
        }
        let since = *self.slow_since.get_or_insert(ctx.now);
        if ctx.now - since >= caps::FAIL_CLOSED_DEADLINE && self.breaker.open(ctx.now) {
            self.fail_fast(self.last_failure.as_ref(), since);
        }
    }

    /// Keeps a `pause` of this process from counting as the shard's silence.
    pub(crate) fn discount_pause(&mut self, pause: Duration, now: Instant) {
        self.waiting_since = self.waiting_since.map(|since| now.min(since + pause));
    }

    /// Returns the outage that has opened the breaker since the last call, if one has.
    pub(crate) fn take_outage(&mut self) -> Option<Outage> {
        self.new_outage.take()
    }

    /// Opens the breaker if the shard has only nodes that `outage` has shown to be silent.
    pub(crate) fn share_outage(&mut self, outage: &Outage, ctx: &SendContext<'_>) {
        if self.replicas.iter().all(|node| outage.replicas.contains(node)) && self.breaker.open(ctx.now) {
            self.fail_fast(outage.cause.as_ref(), outage.since);
        }
    }
}
