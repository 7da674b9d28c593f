//! The sender for one shard: it owns the session and the frames in flight, and resends frames that get no response.
//!
//! ```text
//!  queue ──take──► frame: no number ───session──► numbered ──send──► sent ──responses──► done
//!                     ▲                              ▲                │
//!                     │ session unknown,             └── rejected, or the stream broke
//!                     └ certainly not executed           (then it may have run)
//! ```
//!
//! Invariants:
//! - A frame keeps its sequence number once it may have been executed, so a resend gets the original responses. It is
//!   renumbered only if every attempt was rejected. Therefore nothing is charged twice.
//! - A command whose outcome cannot be determined fails as "may have been charged". It is never submitted as a new
//!   command.
//! - `lowest_unanswered` never exceeds the number of a frame of the session that is still awaiting responses.
//! - At most [`caps::FRAMES_IN_FLIGHT`] frames per lane are in flight, with sequence numbers within [`caps::SESSION_SPAN`] of
//!   each other.
//! - A command that no caller waits for is not sent or resent.
//!
//! The sender does no I/O and reads no clock. The engine drives it, and passes everything it needs in a
//! [`SendContext`].

mod abandoned;
mod backoff;
mod in_flight_frame;
mod internal_frame;
mod last_failure;
mod outage;
mod progress;
mod refusal;
mod responses;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_core::{Epoch, NodeId, Sequence, SessionId, ShardId, Term};
use tokio::time::Instant;

use self::abandoned::AbandonedAttempts;
use self::in_flight_frame::{Attempt, InFlightFrame};
use self::internal_frame::InternalFrame;
use self::last_failure::{LastFailure, deadline_exceeded, outcome_unknown};
use self::progress::Progress;
use super::connections::{Connections, Generation, Reachability};
use crate::backoff::Jitter;
use crate::caps;
use crate::error::{Error, ErrorKind};
use crate::queue::breaker::Breaker;
use crate::queue::frame::ExpiryHooks;
use crate::queue::lane::Lane;
use crate::queue::outcome::Failure;
use crate::queue::{CloseReason, Queue};
use crate::time::ClusterTime;
use crate::types::topology::ShardInfo;

/// The engine's state that a sender can use during one pass of the event loop.
pub(crate) struct SendContext<'a> {
    pub(crate) now: Instant,
    pub(crate) epoch: Epoch,
    pub(crate) escrow_policies: &'a BTreeSet<u32>,
    /// The circuit breaker counts a slower response than this as late.
    pub(crate) slow_call_threshold: Duration,
    /// This client's time within [`caps::SWITCH_TIMEOUT`].
    pub(crate) switch_timeout: Duration,
    /// The node that has sent the latest topology, if its address is known.
    pub(crate) watched: Option<NodeId>,
    pub(crate) connections: &'a mut Connections,
    pub(crate) jitter: &'a mut Jitter,
    pub(crate) time: &'a ClusterTime,
    /// The last tag assigned to an attempt. Tags are unique within this client.
    pub(crate) tag: &'a mut u64,
}

impl SendContext<'_> {
    fn next_tag(&mut self) -> u64 {
        *self.tag += 1;
        *self.tag
    }
}

pub(crate) struct ShardSender {
    shard: ShardId,
    queue: Arc<Queue>,
    replicas: Vec<NodeId>,
    /// The leader according to the topology.
    leader: Option<NodeId>,
    /// The leader that the topology or a redirect has named last.
    named_leader: Option<NodeId>,
    term: Term,
    /// The node to send to next.
    target: Option<NodeId>,
    session: Option<SessionId>,
    /// The outstanding session open, session close or probe, if any.
    internal_frame: Option<InternalFrame>,
    /// Whether an internal frame has timed out since a session was last opened.
    is_slow: bool,
    next_sequence: u64,
    frames: Vec<InFlightFrame>,
    abandoned: AbandonedAttempts,
    /// The number of awaited commands in `frames`, as last reported to the queue.
    in_flight: usize,
    /// The end of the current backoff. Nothing is sent before then.
    backoff_until: Option<Instant>,
    /// The time at which the sender stops waiting for the connection to `target` and tries another replica.
    dial_deadline: Option<Instant>,
    /// The number of consecutive failures, which determines the backoff.
    failures: u32,
    /// Whether the sender has followed a leader redirect since the last backoff.
    redirected: bool,
    last_failure: Option<LastFailure>,
    progress: Progress,
    breaker: Breaker,
    /// The time since which commands have waited, and the shard has answered none.
    waiting_since: Option<Instant>,
    /// The time since which every response has been too slow.
    slow_since: Option<Instant>,
    /// The outage that has opened the breaker, until the other shards are told of it.
    new_outage: Option<outage::Outage>,
    /// Whether the queue may be non-empty, and a lower bound on the first timeout in it.
    queued: bool,
    queue_deadline: Option<Instant>,
}

impl ShardSender {
    pub(crate) fn new(queue: Arc<Queue>) -> ShardSender {
        ShardSender {
            shard: queue.shard,
            queue,
            replicas: Vec::new(),
            leader: None,
            named_leader: None,
            term: Term(0),
            target: None,
            session: None,
            internal_frame: None,
            is_slow: false,
            next_sequence: 1,
            frames: Vec::new(),
            abandoned: AbandonedAttempts::default(),
            in_flight: 0,
            backoff_until: None,
            dial_deadline: None,
            failures: 0,
            redirected: false,
            last_failure: None,
            progress: Progress::default(),
            breaker: Breaker::default(),
            waiting_since: None,
            slow_since: None,
            new_outage: None,
            queued: false,
            queue_deadline: None,
        }
    }

    /// Handles the queue's notification that it has new commands.
    pub(crate) fn on_queued(&mut self) {
        self.queued = true;
        self.queue_deadline = self.queue.acknowledge_wakeup();
    }

    /// Applies the shard's entry in a new topology. Frames sent to a former leader are resent to the new one.
    pub(crate) fn apply_topology(&mut self, info: &ShardInfo) {
        self.replicas.clone_from(&info.replicas);
        if (info.term, info.leader) == (self.term, self.leader) {
            return;
        }
        (self.term, self.leader) = (info.term, info.leader);
        let Some(leader) = info.leader else { return };
        self.named_leader = Some(leader);
        self.progress = Progress::default();
        self.switch_to(leader);
    }

    /// Makes `node` the target, and gives up the attempts on other nodes.
    fn switch_to(&mut self, node: NodeId) {
        self.target = Some(node);
        // Failures and redirects concerned the former target, and must not delay the new one.
        (self.backoff_until, self.dial_deadline) = (None, None);
        (self.failures, self.redirected) = (0, false);
        for frame in &mut self.frames {
            if frame.attempt.is_some_and(|attempt| attempt.node != node) {
                frame.mark_lost();
            }
        }
        if self.internal_frame.as_ref().is_some_and(|frame| frame.attempt.node != node) {
            self.internal_frame = None;
        }
    }

    /// Handles a broken stream. The frames sent on it will get no response and may have been executed.
    pub(crate) fn on_broken(&mut self, node: NodeId, generation: Generation, why: &str, ctx: &mut SendContext<'_>) {
        self.abandoned.on_broken(node, generation);
        self.progress.forget(node);
        for frame in &mut self.frames {
            if frame.attempt.is_some_and(|attempt| attempt.is_on(node, generation)) {
                frame.mark_lost();
            }
        }
        if self.internal_frame.as_ref().is_some_and(|frame| frame.attempt.is_on(node, generation)) {
            self.internal_frame = None;
        }
        if self.target() == Some(node) && self.has_work() {
            self.on_unreachable(node, why, ctx);
        }
    }

    fn on_unreachable(&mut self, node: NodeId, why: &str, ctx: &mut SendContext<'_>) {
        let text = format!("node {node} at {} is unreachable: {why}", ctx.connections.address(node));
        self.last_failure = Some(LastFailure::new(ErrorKind::Unavailable, text));
        self.try_next_replica(node, ctx.connections);
        self.back_off_for_election(ctx);
    }

    /// Expires overdue commands, sends as many frames as possible, and reports the number of commands in flight to the
    /// queue.
    pub(crate) fn flush(&mut self, ctx: &mut SendContext<'_>) {
        self.send_pending(ctx);
        self.track_waiting(ctx.now);
        let in_flight = self.frames.iter().map(|frame| frame.sealed.awaited()).sum();
        if std::mem::replace(&mut self.in_flight, in_flight) != in_flight {
            self.queue.set_in_flight(in_flight);
        }
    }

    fn send_pending(&mut self, ctx: &mut SendContext<'_>) {
        if self.fail_if_refused(ctx) {
            self.progress = Progress::default();
            return;
        }
        self.expire(ctx);
        self.leave_stuck_node(ctx);
        if !self.has_to_send() || self.backoff_until.is_some() {
            return;
        }
        let Some(mut node) = self.target() else {
            let text = format!("shard {} has no replica in the topology", self.shard);
            self.last_failure = Some(LastFailure::new(ErrorKind::Unavailable, text));
            return self.back_off(ctx);
        };
        let mut reach = ctx.connections.reach(node, ctx.now);
        if matches!(reach, Reachability::Connecting) && self.dial_deadline.take_if(|until| *until <= ctx.now).is_some()
        {
            let text = format!("node {node} at {} has not accepted the connection yet", ctx.connections.address(node));
            self.last_failure = Some(LastFailure::new(ErrorKind::Unavailable, text));
            self.try_next_replica(node, ctx.connections);
            node = self.target().unwrap_or(node);
            reach = ctx.connections.reach(node, ctx.now);
        }
        match reach {
            Reachability::Connecting => drop(self.dial_deadline.get_or_insert(ctx.now + caps::DIAL_FAILOVER_TIMEOUT)),
            Reachability::Down(why) => self.on_unreachable(node, &why.0, ctx),
            Reachability::Up(generation) => {
                self.dial_deadline = None;
                self.send(node, generation, ctx);
            }
        }
    }

    fn send(&mut self, node: NodeId, generation: Generation, ctx: &mut SendContext<'_>) {
        if self.session.is_none() && self.internal_frame.is_none() && !self.open_session(node, generation, ctx) {
            return self.on_congested(node, ctx);
        }
        // An outstanding request to open a session doubles as the probe.
        if self.breaker.is_open() && self.internal_frame.is_none() && !self.probe(node, generation, ctx) {
            return self.on_congested(node, ctx);
        }
        let mut at = 0;
        while at < self.frames.len() || self.take_next() {
            match self.send_frame(at, node, generation, ctx) {
                SendResult::Kept => at += 1,
                SendResult::Dropped => drop(self.frames.remove(at)),
                SendResult::Congested => return self.on_congested(node, ctx),
            }
        }
    }

    /// Moves the oldest queued frame to `frames`. Returns false if there is none, there is no session, or a limit on
    /// frames in flight is reached.
    fn take_next(&mut self) -> bool {
        let Some(session) = self.session.filter(|_| self.queued && self.has_space()) else {
            return false;
        };
        let next = Sequence(self.next_sequence);
        if next.0 - self.lowest_unanswered(session, next).0 >= caps::SESSION_SPAN {
            return false;
        }
        match self.queue.take_in(|lane| self.is_open(lane)) {
            Some(builder) => {
                self.frames.push(InFlightFrame::new(builder.seal()));
                true
            }
            // A full lane may be all that holds a frame back.
            None if self.frames.len() >= caps::FRAMES_IN_FLIGHT => false,
            None => {
                self.queued = false;
                self.queue_deadline = None;
                false
            }
        }
    }

    fn send_frame(&mut self, at: usize, node: NodeId, generation: Generation, ctx: &mut SendContext<'_>) -> SendResult {
        let Some(frame) = self.frames.get_mut(at).filter(|frame| frame.attempt.is_none()) else {
            return SendResult::Kept;
        };
        let Some((session, sequence)) = frame.number.or_else(|| {
            let number = (self.session?, Sequence(self.next_sequence));
            self.next_sequence += 1;
            Some(number)
        }) else {
            return SendResult::Kept;
        };
        frame.number = Some((session, sequence));
        if !frame.sealed.prepare(frame.may_have_run) {
            return SendResult::Dropped;
        }
        let lowest_unanswered = self.lowest_unanswered(session, sequence);
        let (relay, timeout) = (self.needs_relay(node, ctx), self.switch_timeout(node, ctx));
        let Some(frame) = self.frames.get_mut(at) else { return SendResult::Kept };
        let (is_first, budget_us) =
            (frame.is_unsent(), frame.sealed.latest().map_or(1, |latest| budget(latest, ctx.now)));
        let attempt = Attempt::new(node, generation, ctx.next_tag(), ctx.now, timeout);
        let message = frame.sealed.message(|message| {
            message.tag = attempt.tag;
            message.shard = self.shard.0;
            message.epoch = ctx.epoch.0;
            message.session = session.0;
            message.sequence = sequence.0;
            message.budget_us = budget_us;
            message.lowest_unanswered = lowest_unanswered.0;
            message.first = is_first;
            message.relay = relay;
        });
        if !self.breaker.expects_early_grants && !ctx.escrow_policies.is_empty() {
            self.breaker.expects_early_grants = message.policies.iter().any(|id| ctx.escrow_policies.contains(id));
        }
        if !ctx.connections.send(node, generation, &message, ctx.now) {
            return SendResult::Congested;
        }
        frame.start_attempt(attempt);
        self.progress.record_attempt(node, ctx.now);
        SendResult::Kept
    }

    /// Returns whether `node` should pass frames on, because this client cannot reach the leader. Once it can again,
    /// `node` redirects the next frame as usual.
    fn needs_relay(&self, node: NodeId, ctx: &mut SendContext<'_>) -> bool {
        self.named_leader.is_some_and(|leader| leader != node && ctx.connections.is_cut_off(leader, ctx.now))
    }

    /// Returns the time without a response from `node` after which the client asks another node for the topology.
    fn switch_timeout(&self, node: NodeId, ctx: &SendContext<'_>) -> Duration {
        let is_announced = ctx.watched.is_some_and(|watched| watched != node && self.replicas.contains(&watched));
        ctx.switch_timeout + if is_announced { caps::SWITCH_GRACE } else { Duration::ZERO }
    }

    /// Returns the nodes that may come to lead the shard, if this client uses it.
    pub(crate) fn replicas_in_use(&self) -> &[NodeId] {
        if self.session.is_some() || self.has_work() { &self.replicas } else { &[] }
    }

    fn lowest_unanswered(&self, session: SessionId, own: Sequence) -> Sequence {
        let of_session = self.frames.iter().filter_map(|frame| frame.number).filter(|(one, _)| *one == session);
        of_session.map(|(_, sequence)| sequence).min().unwrap_or(own)
    }

    fn reset_sequence(&mut self) {
        self.next_sequence = 1;
    }

    /// Fails commands whose deadline has passed, drops those that no caller waits for, and reports timeouts to the
    /// circuit breaker.
    fn expire(&mut self, ctx: &mut SendContext<'_>) {
        let (now, slow_call_threshold, timeouts) = (ctx.now, ctx.slow_call_threshold, Cell::new(0));
        let count = || timeouts.set(timeouts.get() + 1);
        let is_blocked = self.is_blocked();
        let count_if_blocked = || timeouts.set(timeouts.get() + u32::from(is_blocked));
        let revocation = ctx.connections.revocation(now);
        let is_revoked = revocation.is_some();
        let timeout_error = |charged| match revocation {
            Some(why) => Error::refused(why, charged),
            None => deadline_exceeded(self.shard, self.last_failure.as_ref(), charged),
        };
        // Also sweep the queue after a backoff, to free the space of callers that gave up meanwhile.
        let backoff_ended = self.backoff_until.take_if(|until| *until <= now).is_some();
        if backoff_ended || self.queue_deadline.is_some_and(|deadline| deadline <= now) {
            self.queue_deadline =
                self.queue.expire(now, ExpiryHooks { on_overdue: &count_if_blocked, error: &|| timeout_error(false) });
        }
        if self.frames.iter().any(|frame| frame.earliest.is_some_and(|earliest| earliest <= now)) {
            for frame in &mut self.frames {
                let charged = frame.may_have_charged();
                frame.earliest = frame.sealed.expire(
                    charged,
                    now,
                    ExpiryHooks { on_overdue: &count, error: &|| timeout_error(charged) },
                );
            }
            let abandoned = &mut self.abandoned;
            self.frames.retain(|frame| {
                let is_awaited = frame.sealed.is_awaited();
                if let Some(attempt) = frame.attempt.filter(|_| !is_awaited) {
                    abandoned.add(attempt, slow_call_threshold, now);
                }
                is_awaited
            });
        }
        if timeouts.get() > 0 && !is_revoked {
            self.record_timeouts(timeouts.get(), ctx);
        }
        if self.internal_frame.take_if(|frame| frame.until <= now).is_some() {
            self.is_slow = true;
            if self.breaker.is_open() {
                self.back_off(ctx);
            }
        }
    }

    /// Reports the response to `attempt` to the circuit breaker. Only a timely response counts toward closing it.
    fn record_response(&mut self, attempt: Attempt, ctx: &mut SendContext<'_>) {
        self.waiting_since = None;
        let latency = ctx.now.saturating_duration_since(attempt.at);
        self.track_latency(latency, ctx);
        if self.breaker.record_response(latency, ctx.slow_call_threshold, ctx.now) {
            if quorate_core::planted!(BreakerStaysOpen) {
                return self.record_success();
            }
            self.queue.gate.set_closed();
            self.record_success();
        } else if self.breaker.is_on_trial() {
            self.backoff_until.get_or_insert(ctx.now + caps::BREAKER_PROBE_INTERVAL);
        } else if self.breaker.is_open() && self.backoff_until.is_none() {
            self.back_off(ctx);
        }
    }

    /// Returns whether any attempt has stalled. It does not short-circuit, because each stalled attempt must restart
    /// its timer.
    pub(crate) fn is_stalled(&mut self, now: Instant) -> bool {
        let frames = self.frames.iter_mut().filter_map(|frame| frame.attempt.as_mut());
        let attempts = frames.chain(self.internal_frame.as_mut().map(|frame| &mut frame.attempt));
        attempts.filter_map(|attempt| attempt.is_stalled(now).then_some(())).count() > 0
    }

    /// Returns the next time at which the sender has work to do even if no event arrives.
    pub(crate) fn next_wakeup(&self) -> Option<Instant> {
        let frames = self.frames.iter().flat_map(|f| [f.earliest, f.attempt.map(|attempt| attempt.stalled_at)]);
        let internal_frame =
            self.internal_frame.iter().flat_map(|frame| [Some(frame.until), Some(frame.attempt.stalled_at)]);
        let next_send = self.backoff_until.or(self.dial_deadline).filter(|_| self.has_to_send());
        let rest = [self.queue_deadline, next_send, self.progress.deadline().filter(|_| self.has_work())];
        frames.chain(internal_frame).chain(rest).flatten().min()
    }

    /// Returns whether the shard is what blocks the queue. Only then does a timeout in the queue count against it.
    fn is_blocked(&self) -> bool {
        self.last_failure.is_some() || self.internal_frame.is_some() || self.frames.len() >= caps::FRAMES_IN_FLIGHT
    }

    fn has_work(&self) -> bool {
        self.queued || self.internal_frame.is_some() || !self.frames.is_empty() || self.breaker.is_open()
    }

    fn is_open(&self, lane: Lane) -> bool {
        self.frames.iter().filter(|frame| frame.sealed.lane == lane).count() < caps::FRAMES_IN_FLIGHT
    }

    /// Returns whether the limits on frames in flight allow another.
    fn has_space(&self) -> bool {
        self.frames.len() < caps::FRAMES_IN_FLIGHT || self.queue.has_frame_in(|lane| self.is_open(lane))
    }

    fn has_to_send(&self) -> bool {
        (self.breaker.is_open() && self.internal_frame.is_none())
            || (self.queued && self.has_space() && (self.session.is_some() || self.internal_frame.is_none()))
            || self.frames.iter().any(|frame| {
                frame.attempt.is_none()
                    && (frame.number.is_some() || self.session.is_some() || self.internal_frame.is_none())
            })
    }

    /// Returns the node to send to: the current target, else the known leader, else the first replica.
    fn target(&self) -> Option<NodeId> {
        self.target.or(self.leader).or_else(|| self.replicas.first().copied())
    }

    /// Moves the target to the next replica after `from`, preferring one that is already connected.
    fn try_next_replica(&mut self, from: NodeId, connections: &Connections) {
        let at = self.replicas.iter().position(|node| *node == from).map_or(0, |at| at + 1);
        let (before, after) = self.replicas.split_at(at);
        let mut others = after.iter().chain(before).copied().filter(|node| *node != from);
        let next = others.clone().next();
        self.target = others.find(|node| connections.is_up(*node)).or(next).or_else(|| self.replicas.first().copied());
        self.dial_deadline = None;
    }

    fn on_congested(&mut self, node: NodeId, ctx: &mut SendContext<'_>) {
        let text =
            format!("the send buffer of the connection to node {node} at {} is full", ctx.connections.address(node));
        self.last_failure = Some(LastFailure::new(ErrorKind::Overloaded, text));
        self.back_off(ctx);
    }

    /// Closes the queue and fails the commands in it, which were never sent. Frames in flight keep waiting for their
    /// responses.
    pub(crate) fn close(&mut self, why: CloseReason) {
        for builder in self.queue.close(why) {
            builder.seal().fail(|| why.failure());
        }
        // Reset the breaker so that no more probes are sent.
        self.breaker = Breaker::default();
        self.queue.gate.set_closed();
        self.queued = false;
        self.queue_deadline = None;
    }

    /// Fails all commands that are still in flight.
    pub(crate) fn abandon(&mut self, why: CloseReason) {
        for frame in &mut self.frames {
            let charged = frame.may_have_charged();
            frame.sealed.fail(|| match why {
                CloseReason::Client if charged => Failure::Final(Error::abandoned()),
                CloseReason::Shard if charged => {
                    Failure::Final(outcome_unknown(self.shard, "the shard was removed from the topology"))
                }
                _ => why.failure(),
            });
        }
        self.frames.clear();
    }
}

/// The result of trying to send one frame.
enum SendResult {
    /// The frame stays in flight: it was sent, had already been sent, or is waiting for a session.
    Kept,
    /// No caller waits for the frame any more, so it can be removed.
    Dropped,
    Congested,
}

/// Returns the time left in microseconds. The minimum is 1, because 0 means "no deadline" on the wire.
fn budget(until: Instant, now: Instant) -> u64 {
    u64::try_from(until.saturating_duration_since(now).as_micros()).unwrap_or(u64::MAX).max(1)
}
