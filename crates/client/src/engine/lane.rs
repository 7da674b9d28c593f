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
//! - At most [`caps::FRAMES_IN_FLIGHT`] frames are in flight, with sequence numbers within [`caps::SESSION_SPAN`] of
//!   each other.
//! - A command that no caller waits for is not sent or resent.
//!
//! The sender does no I/O and reads no clock. The engine drives it, and passes everything it needs in a
//! [`SendContext`].

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use quorate_core::{Epoch, NodeId, Sequence, SessionId, ShardId, Term};
use tokio::time::Instant;

use super::errand::Errand;
use super::flight::{Flight, Sent};
use super::gone::Gone;
use super::links::{Generation, Links, Reach};
use super::trouble::{Trouble, late, tripped, unknown};
use crate::backoff::Chance;
use crate::breaker::Breaker;
use crate::caps;
use crate::error::{Error, ErrorKind};
use crate::pack::Late;
use crate::queue::{Closed, Failure, Queue};
use crate::time::ClusterTime;
use crate::topology::ShardInfo;

/// The engine's state that a sender can use during one pass of the event loop.
pub(crate) struct Turn<'a> {
    pub(crate) now: Instant,
    pub(crate) epoch: Epoch,
    /// The circuit breaker counts a slower response than this as late.
    pub(crate) patience: Duration,
    pub(crate) links: &'a mut Links,
    pub(crate) chance: &'a mut Chance,
    pub(crate) time: &'a ClusterTime,
    /// The last tag assigned to an attempt. Tags are unique within this client.
    pub(crate) tag: &'a mut u64,
}

impl Turn<'_> {
    pub(super) fn next_tag(&mut self) -> u64 {
        *self.tag += 1;
        *self.tag
    }
}

pub(crate) struct Lane {
    pub(super) shard: ShardId,
    pub(super) queue: Arc<Queue>,
    replicas: Vec<NodeId>,
    /// The leader according to the topology.
    leader: Option<NodeId>,
    term: Term,
    /// The node to send to next.
    pub(super) target: Option<NodeId>,
    pub(super) session: Option<SessionId>,
    /// The outstanding session open, session close or probe, if any.
    pub(super) errand: Option<Errand>,
    next_sequence: u64,
    pub(super) flights: Vec<Flight>,
    pub(super) gone: Gone,
    /// The number of awaited commands in `frames`, as last reported to the queue.
    under_way: usize,
    /// The end of the current backoff. Nothing is sent before then.
    pub(super) pause: Option<Instant>,
    /// The time at which the sender stops waiting for the connection to `target` and tries another replica.
    dialled: Option<Instant>,
    /// The number of consecutive failures, which determines the backoff.
    pub(super) failures: u32,
    /// Whether the sender has followed a leader redirect since the last backoff.
    pub(super) redirected: bool,
    pub(super) trouble: Option<Trouble>,
    breaker: Breaker,
    /// Whether the queue may be non-empty, and a lower bound on the first timeout in it.
    queued: bool,
    queue_deadline: Option<Instant>,
}

impl Lane {
    pub(crate) fn new(queue: Arc<Queue>) -> Lane {
        Lane {
            shard: queue.shard,
            queue,
            replicas: Vec::new(),
            leader: None,
            term: Term(0),
            target: None,
            session: None,
            errand: None,
            next_sequence: 1,
            flights: Vec::new(),
            gone: Gone::default(),
            under_way: 0,
            pause: None,
            dialled: None,
            failures: 0,
            redirected: false,
            trouble: None,
            breaker: Breaker::default(),
            queued: false,
            queue_deadline: None,
        }
    }

    /// Handles the queue's notification that it has new commands.
    pub(crate) fn ring(&mut self) {
        self.queued = true;
        self.queue_deadline = self.queue.heard();
    }

    /// Applies the shard's entry in a new topology. Frames sent to a former leader are resent to the new one.
    pub(crate) fn follow(&mut self, info: &ShardInfo) {
        self.replicas.clone_from(&info.replicas);
        if (info.term, info.leader) == (self.term, self.leader) {
            return;
        }
        (self.term, self.leader) = (info.term, info.leader);
        let Some(leader) = info.leader else { return };
        self.target = Some(leader);
        self.pause = None;
        self.failures = 0;
        for flight in &mut self.flights {
            if flight.sent.is_some_and(|sent| sent.node != leader) {
                flight.lost();
            }
        }
        if self.errand.as_ref().is_some_and(|errand| errand.sent.node != leader) {
            self.errand = None;
        }
    }

    /// Handles a broken stream. The frames sent on it will get no response and may have been executed.
    pub(crate) fn broken(&mut self, node: NodeId, generation: Generation, why: &str, turn: &mut Turn<'_>) {
        self.gone.broken(node, generation);
        for flight in &mut self.flights {
            if flight.sent.is_some_and(|sent| sent.is_on(node, generation)) {
                flight.lost();
            }
        }
        if self.errand.as_ref().is_some_and(|errand| errand.sent.is_on(node, generation)) {
            self.errand = None;
        }
        if self.target() == Some(node) && self.has_work() {
            self.unreachable(node, why, turn);
        }
    }

    pub(super) fn unreachable(&mut self, node: NodeId, why: &str, turn: &mut Turn<'_>) {
        let text = format!("node {node} at {} is unreachable: {why}", turn.links.address(node));
        self.trouble = Some(Trouble::new(ErrorKind::Unavailable, text));
        self.turn_away(node, turn.links);
        self.back_off(turn);
    }

    /// Expires overdue commands, sends as many frames as possible, and reports the number of commands in flight to the
    /// queue.
    pub(crate) fn pump(&mut self, turn: &mut Turn<'_>) {
        self.send_what_can_be_sent(turn);
        let under_way = self.flights.iter().map(|flight| flight.sealed.awaited()).sum();
        if std::mem::replace(&mut self.under_way, under_way) != under_way {
            self.queue.set_under_way(under_way);
        }
    }

    fn send_what_can_be_sent(&mut self, turn: &mut Turn<'_>) {
        self.expire(turn);
        if !self.has_to_send() || self.pause.is_some() {
            return;
        }
        let Some(mut node) = self.target() else {
            let text = format!("shard {} has no replica in the topology", self.shard);
            self.trouble = Some(Trouble::new(ErrorKind::Unavailable, text));
            return self.back_off(turn);
        };
        let mut reach = turn.links.reach(node, turn.now);
        if matches!(reach, Reach::Connecting) && self.dialled.take_if(|until| *until <= turn.now).is_some() {
            let text = format!("node {node} at {} has not accepted the connection yet", turn.links.address(node));
            self.trouble = Some(Trouble::new(ErrorKind::Unavailable, text));
            self.turn_away(node, turn.links);
            node = self.target().unwrap_or(node);
            reach = turn.links.reach(node, turn.now);
        }
        match reach {
            Reach::Connecting => drop(self.dialled.get_or_insert(turn.now + caps::DIAL_PATIENCE)),
            Reach::Down(why) => self.unreachable(node, &why.0, turn),
            Reach::Up(generation) => {
                self.dialled = None;
                self.send(node, generation, turn);
            }
        }
    }

    fn send(&mut self, node: NodeId, generation: Generation, turn: &mut Turn<'_>) {
        if self.session.is_none() && self.errand.is_none() && !self.open_session(node, generation, turn) {
            return self.congested(node, turn);
        }
        // An outstanding request to open a session doubles as the probe.
        if self.breaker.is_open() && self.errand.is_none() && !self.probe(node, generation, turn) {
            return self.congested(node, turn);
        }
        let mut at = 0;
        while at < self.flights.len() || self.take_next() {
            match self.send_flight(at, node, generation, turn) {
                Handed::Over => at += 1,
                Handed::Dropped => drop(self.flights.remove(at)),
                Handed::Congested => return self.congested(node, turn),
            }
        }
    }

    /// Moves the oldest queued frame to `frames`. Returns false if there is none, there is no session, or a limit on
    /// frames in flight is reached.
    fn take_next(&mut self) -> bool {
        let Some(session) = self.session.filter(|_| self.queued && self.flights.len() < caps::FRAMES_IN_FLIGHT) else {
            return false;
        };
        let next = Sequence(self.next_sequence);
        if next.0 - self.lowest_unanswered(session, next).0 >= caps::SESSION_SPAN {
            return false;
        }
        match self.queue.take() {
            Some(pack) => {
                self.flights.push(Flight::new(pack.seal()));
                true
            }
            None => {
                self.queued = false;
                self.queue_deadline = None;
                false
            }
        }
    }

    fn send_flight(&mut self, at: usize, node: NodeId, generation: Generation, turn: &mut Turn<'_>) -> Handed {
        let Some(flight) = self.flights.get_mut(at).filter(|flight| flight.sent.is_none()) else { return Handed::Over };
        let Some((session, sequence)) = flight.number.or_else(|| {
            let number = (self.session?, Sequence(self.next_sequence));
            self.next_sequence += 1;
            Some(number)
        }) else {
            return Handed::Over;
        };
        flight.number = Some((session, sequence));
        let is_first = flight.is_unsent();
        let Some(mut frame) = flight.sealed.frame(flight.may_have_run) else { return Handed::Dropped };
        frame.tag = turn.next_tag();
        frame.shard = self.shard.0;
        frame.epoch = turn.epoch.0;
        frame.session = session.0;
        frame.sequence = sequence.0;
        frame.budget_us = flight.sealed.latest().map_or(1, |latest| budget(latest, turn.now));
        frame.lowest_unanswered = self.lowest_unanswered(session, sequence).0;
        frame.first = is_first;
        let sent = Sent::new(node, generation, frame.tag, turn.now);
        if !turn.links.send(node, generation, frame, turn.now) {
            return Handed::Congested;
        }
        if let Some(flight) = self.flights.get_mut(at) {
            flight.sent(sent);
        }
        Handed::Over
    }

    fn lowest_unanswered(&self, session: SessionId, own: Sequence) -> Sequence {
        let of_session = self.flights.iter().filter_map(|flight| flight.number).filter(|(one, _)| *one == session);
        of_session.map(|(_, sequence)| sequence).min().unwrap_or(own)
    }

    pub(super) fn restart_numbers(&mut self) {
        self.next_sequence = 1;
    }

    /// Fails commands whose deadline has passed, drops those that no caller waits for, and reports timeouts to the
    /// circuit breaker.
    fn expire(&mut self, turn: &mut Turn<'_>) {
        let (now, patience, missed) = (turn.now, turn.patience, Cell::new(0));
        let miss = || missed.set(missed.get() + 1);
        // A command that times out in the queue counts against the shard only if the shard is what blocks the queue.
        let is_held_up =
            self.trouble.is_some() || self.errand.is_some() || self.flights.len() >= caps::FRAMES_IN_FLIGHT;
        let miss_in_line = || missed.set(missed.get() + u32::from(is_held_up));
        let late = |charged| late(self.shard, self.trouble.as_ref(), charged);
        // Also sweep the queue after a backoff, to free the space of callers that gave up meanwhile.
        let paused = self.pause.take_if(|until| *until <= now).is_some();
        if paused || self.queue_deadline.is_some_and(|deadline| deadline <= now) {
            self.queue_deadline = self.queue.expire(now, Late { missed: &miss_in_line, error: &|| late(false) });
        }
        if self.flights.iter().any(|flight| flight.earliest.is_some_and(|earliest| earliest <= now)) {
            for flight in &mut self.flights {
                let charged = flight.may_have_charged();
                flight.earliest = flight.sealed.expire(charged, now, Late { missed: &miss, error: &|| late(charged) });
            }
            let gone = &mut self.gone;
            self.flights.retain(|flight| {
                let is_awaited = flight.sealed.is_awaited();
                if let Some(sent) = flight.sent.filter(|_| !is_awaited) {
                    gone.add(sent, patience, now);
                }
                is_awaited
            });
        }
        if missed.get() > 0 && self.breaker.missed(missed.get(), patience, now) {
            self.queue.gate.shut(tripped(self.shard, self.trouble.as_ref()));
        }
        if self.errand.take_if(|errand| errand.until <= now).is_some() && self.breaker.is_open() {
            self.back_off(turn);
        }
    }

    /// Reports the response to `attempt` to the circuit breaker. Only a timely response counts toward closing it.
    pub(super) fn proved(&mut self, attempt: Sent, turn: &mut Turn<'_>) {
        let took = turn.now.saturating_duration_since(attempt.at);
        if self.breaker.answered(took, turn.patience, turn.now) {
            if !quorate_core::planted!(GateStaysShut) {
                self.queue.gate.open();
            }
            self.worked();
        } else if self.breaker.is_on_trial() {
            self.pause.get_or_insert(turn.now + caps::BREAKER_PROBE);
        } else if self.breaker.is_open() && self.pause.is_none() {
            self.back_off(turn);
        }
    }

    /// Returns whether any attempt has stalled. It does not short-circuit, because each stalled attempt must restart
    /// its timer.
    pub(crate) fn is_overdue(&mut self, now: Instant) -> bool {
        let flights = self.flights.iter_mut().filter_map(|flight| flight.sent.as_mut());
        let sent = flights.chain(self.errand.as_mut().map(|errand| &mut errand.sent));
        sent.filter_map(|sent| sent.is_due(now).then_some(())).count() > 0
    }

    /// Returns the next time at which the sender has work to do even if no event arrives.
    pub(crate) fn next_turn(&self) -> Option<Instant> {
        let flights = self.flights.iter().flat_map(|f| [f.earliest, f.sent.map(|sent| sent.nudge)]);
        let errand = self.errand.iter().flat_map(|errand| [Some(errand.until), Some(errand.sent.nudge)]);
        let again = self.pause.or(self.dialled).filter(|_| self.has_to_send());
        let rest = [self.queue_deadline, again];
        flights.chain(errand).chain(rest).flatten().min()
    }

    fn has_work(&self) -> bool {
        self.queued || self.errand.is_some() || !self.flights.is_empty() || self.breaker.is_open()
    }

    fn has_to_send(&self) -> bool {
        let room = self.flights.len() < caps::FRAMES_IN_FLIGHT;
        (self.breaker.is_open() && self.errand.is_none())
            || (self.queued && room && (self.session.is_some() || self.errand.is_none()))
            || self.flights.iter().any(|flight| {
                flight.sent.is_none() && (flight.number.is_some() || self.session.is_some() || self.errand.is_none())
            })
    }

    /// Returns the node to send to: the current target, else the known leader, else the first replica.
    pub(super) fn target(&self) -> Option<NodeId> {
        self.target.or(self.leader).or_else(|| self.replicas.first().copied())
    }

    /// Moves the target to the next replica after `from`, preferring one that is already connected.
    pub(super) fn turn_away(&mut self, from: NodeId, links: &Links) {
        let at = self.replicas.iter().position(|node| *node == from).map_or(0, |at| at + 1);
        let (before, after) = self.replicas.split_at(at);
        let mut others = after.iter().chain(before).copied().filter(|node| *node != from);
        let next = others.clone().next();
        self.target = others.find(|node| links.is_up(*node)).or(next).or_else(|| self.replicas.first().copied());
        self.dialled = None;
    }

    pub(super) fn back_off(&mut self, turn: &mut Turn<'_>) {
        self.breaker.failed();
        self.failures = self.failures.saturating_add(1);
        self.redirected = false;
        self.pause = Some(turn.now + turn.chance.wait(self.failures));
    }

    fn congested(&mut self, node: NodeId, turn: &mut Turn<'_>) {
        let text = format!("the send buffer of the connection to node {node} at {} is full", turn.links.address(node));
        self.trouble = Some(Trouble::new(ErrorKind::Overloaded, text));
        self.back_off(turn);
    }

    /// Closes the queue and fails the commands in it, which were never sent. Frames in flight keep waiting for their
    /// responses.
    pub(crate) fn close(&mut self, why: Closed) {
        for pack in self.queue.close(why) {
            pack.seal().fail(|| why.failure());
        }
        // Reset the breaker so that no more probes are sent.
        self.breaker = Breaker::default();
        self.queue.gate.open();
        self.queued = false;
        self.queue_deadline = None;
    }

    /// Fails all commands that are still in flight.
    pub(crate) fn abandon(&mut self, why: Closed) {
        for flight in &mut self.flights {
            let charged = flight.may_have_charged();
            flight.sealed.fail(|| match why {
                Closed::Client if charged => Failure::Final(Error::abandoned()),
                Closed::Shard if charged => {
                    Failure::Final(unknown(self.shard, "the shard was removed from the topology"))
                }
                _ => why.failure(),
            });
        }
        self.flights.clear();
    }
}

/// The result of trying to send one frame.
enum Handed {
    /// The frame stays in flight: it was sent, had already been sent, or is waiting for a session.
    Over,
    /// No caller waits for the frame any more, so it can be removed.
    Dropped,
    Congested,
}

/// Returns the time left in microseconds. The minimum is 1, because 0 means "no deadline" on the wire.
fn budget(until: Instant, now: Instant) -> u64 {
    u64::try_from(until.saturating_duration_since(now).as_micros()).unwrap_or(u64::MAX).max(1)
}
