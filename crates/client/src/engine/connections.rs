//! The frame streams to the nodes: at most one per node, opened on demand or as a [standby](super::standby).
//!
//! Invariants:
//! - A frame is only passed to an open stream, so a frame that [`Connections::send`] did not accept was never seen by a
//!   node.
//! - Each stream's send buffer is bounded, and a full one accepts nothing.
//! - A stream with an outstanding frame is closed after [`caps::SILENT_STREAM_TIMEOUT`] without a response, so that a
//!   hung node cannot hold frames forever. The timeout grows for a node that keeps exceeding it.
//! - Only an attempt to open a stream counts as refused. If a node ends an open stream, the client may have newer
//!   credentials. A refusing node is dialed again in the background, so the client recovers without a caller's help.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use quorate_core::NodeId;
use quorate_proto::framing::WakeFlag;
use quorate_proto::v1;
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout};

use super::Event;
use crate::backoff::Jitter;
use crate::caps;
use crate::task;
use crate::transport::grpc::STILL_RESOLVING;
use crate::transport::wire::{FrameStream, Refusal, Wire, WireError};
use crate::types::topology::Topology;

/// Distinguishes successive streams to the same node, so that events from an old stream are ignored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Generation(u64);

pub(crate) struct Connections {
    wire: Arc<dyn Wire>,
    dial_timeout: Duration,
    events: mpsc::Sender<Event>,
    /// The ID of the cluster that the nodes belong to.
    cluster: Arc<[u8]>,
    connections: BTreeMap<NodeId, Connection>,
    /// The nodes that refused the latest attempt that has ended, and their reasons.
    refusals: BTreeMap<NodeId, WireError>,
    /// The time and the reason of the latest stream that a node ended with a denial, until another stream opens.
    revocation: Option<(Instant, String)>,
    next_generation: u64,
}

struct Connection {
    address: String,
    state: State,
    failures: u32,
    /// How long a stream may wait for a response.
    silence_timeout: Duration,
    /// The time at which a stream last fell silent, and how long its link is avoided from then on.
    hold_down: Option<(Instant, Duration)>,
    /// Whether it has been logged, since the last response, that frames go around this node's link.
    is_detour_logged: bool,
}

enum State {
    /// Not connected. Holds the earliest time to reconnect, and the last error.
    Idle(Instant, WireError),
    Connecting(Dial),
    Up(Stream, SilentSince),
}

/// An attempt to open a stream. Dropping it aborts its task.
struct Dial {
    generation: Generation,
    started: Instant,
    task: AbortHandle,
}

struct Stream {
    generation: Generation,
    frames: Box<dyn FrameStream>,
    woken: WakeFlag,
}

/// A node's response, or the reason why its stream broke.
pub(crate) type Received = (NodeId, Generation, Result<v1::FrameAnswer, WireError>);

/// The time since which a stream has been waiting for a response without receiving any.
type SilentSince = Option<Instant>;

/// The current state of the connection to a node.
pub(crate) enum Reachability {
    Up(Generation),
    /// A connection attempt is in progress. An [`Event`] will report its result.
    Connecting,
    /// The node is unreachable for now, because of this error.
    Down(WireError),
}

impl Drop for Dial {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Connection {
    /// Returns the generation of the stream that is open or being opened.
    fn generation(&self) -> Option<Generation> {
        match &self.state {
            State::Idle(..) => None,
            State::Connecting(dial) => Some(dial.generation),
            State::Up(stream, _) => Some(stream.generation),
        }
    }

    /// Returns the time at which the stream is closed unless a response arrives, if it is waiting for one.
    fn silence_deadline(&self) -> Option<Instant> {
        match &self.state {
            State::Up(_, Some(since)) => Some(*since + self.silence_timeout),
            _ => None,
        }
    }
}

impl Connections {
    pub(crate) fn new(wire: Arc<dyn Wire>, dial_timeout: Duration, events: mpsc::Sender<Event>) -> Self {
        Connections {
            wire,
            dial_timeout,
            events,
            cluster: Arc::default(),
            connections: BTreeMap::new(),
            refusals: BTreeMap::new(),
            revocation: None,
            next_generation: 1,
        }
    }

    /// Applies a new topology. Returns the streams that were closed because their node changed its address, was
    /// removed, or belongs to the previous cluster.
    pub(crate) fn apply_topology(&mut self, topology: &Topology, now: Instant) -> Vec<(NodeId, Generation)> {
        let mut ended = Vec::new();
        let is_known = *self.cluster == *topology.cluster_id;
        if !is_known {
            self.cluster = topology.cluster_id.as_slice().into();
        }
        self.connections.retain(|id, connection| {
            let stays = is_known && topology.node(*id).is_some_and(|node| node.address == connection.address);
            ended.extend(connection.generation().filter(|_| !stays).map(|generation| (*id, generation)));
            stays
        });
        self.refusals.retain(|node, _| self.connections.contains_key(node));
        for node in &topology.nodes {
            let idle = || State::Idle(now, WireError::new("not connected yet"));
            self.connections.entry(node.id).or_insert_with(|| Connection {
                address: node.address.clone(),
                state: idle(),
                failures: 0,
                silence_timeout: caps::SILENT_STREAM_TIMEOUT,
                hold_down: None,
                is_detour_logged: false,
            });
        }
        ended
    }

    pub(crate) fn address(&self, node: NodeId) -> &str {
        self.connections.get(&node).map_or("an unknown address", |connection| &connection.address)
    }

    /// Returns whether a stream to `node` is open.
    pub(crate) fn is_up(&self, node: NodeId) -> bool {
        self.connections.get(&node).is_some_and(|connection| matches!(connection.state, State::Up(..)))
    }

    /// Returns the state of the connection to `node`. Starts connecting if there is no stream and the backoff has
    /// passed.
    pub(crate) fn reach(&mut self, node: NodeId, now: Instant) -> Reachability {
        let Some(connection) = self.connections.get_mut(&node) else {
            return Reachability::Down(WireError::new("the node is not in the topology"));
        };
        match &connection.state {
            State::Up(stream, _) => return Reachability::Up(stream.generation),
            State::Connecting(_) => return Reachability::Connecting,
            State::Idle(until, why) if now < *until => return Reachability::Down(why.clone()),
            State::Idle(..) => {}
        }
        let generation = Generation(self.next_generation);
        self.next_generation += 1;
        let to = (node, connection.address.clone(), self.cluster.clone());
        let dial = dial(self.wire.clone(), self.dial_timeout, to, generation, self.events.clone());
        connection.state = State::Connecting(Dial { generation, started: now, task: task::spawn(dial).abort_handle() });
        Reachability::Connecting
    }

    /// Returns whether frames for `node` should go through another node. Keeps dialing, to notice when that ends.
    pub(crate) fn is_cut_off(&mut self, node: NodeId, now: Instant) -> bool {
        self.reach(node, now);
        // A client must not get around a node that refuses its credentials.
        if self.refusals.contains_key(&node) || self.revocation(now).is_some() {
            return false;
        }
        let Some(connection) = self.connections.get_mut(&node) else { return false };
        let is_cut_off = match &connection.state {
            State::Up(..) => connection.hold_down.is_some_and(|(since, length)| now < since + length),
            State::Connecting(dial) => connection.failures > 0 || now >= dial.started + caps::STALL_TIMEOUT,
            State::Idle(..) => true,
        };
        if is_cut_off && !std::mem::replace(&mut connection.is_detour_logged, true) {
            tracing::warn!(%node, address = connection.address, "cannot reach the leader; trying through other nodes");
        }
        is_cut_off
    }

    /// Returns the address of the node whose stream has awaited a response for the longest time, if it has stalled.
    pub(crate) fn longest_silent(&self, now: Instant) -> Option<String> {
        let waiting = self.connections.values().filter_map(|connection| match connection.state {
            State::Up(_, since) => Some((since?, &connection.address)),
            _ => None,
        });
        waiting.min().filter(|(since, _)| now >= *since + caps::STALL_TIMEOUT).map(|(_, address)| address.clone())
    }

    /// Starts using `frames`, unless the attempt that opened it has been given up.
    pub(crate) fn opened(&mut self, node: NodeId, generation: Generation, frames: Box<dyn FrameStream>) {
        if let Some(connection) = self.connections.get_mut(&node)
            && connection.generation() == Some(generation)
        {
            connection.state = State::Up(Stream { generation, frames, woken: WakeFlag::default() }, None);
            self.revocation = None;
            if self.refusals.remove(&node).is_some() {
                // The credentials have probably become valid for the other nodes too.
                self.dial_all(Instant::now(), true);
            }
        }
    }

    /// Returns why this client is refused by the shard that has `leader` and sends to `target`, if it is.
    ///
    /// The leader's denial is the cluster's verdict on the credentials. Any other refusal may be one node's fault, and
    /// is an outage unless most nodes agree.
    pub(crate) fn refusal(&self, leader: Option<NodeId>, target: Option<NodeId>) -> Option<String> {
        let first = self.refusals.first_key_value()?;
        let (node, why) = match leader.and_then(|leader| self.refusals.get_key_value(&leader)) {
            Some(denial) if denial.1.refusal() == Some(Refusal::Denied) => denial,
            _ if 2 * self.refusals.len() <= self.connections.len() => return None,
            Some(refusal) => refusal,
            None if leader.or(target).is_some_and(|node| self.is_up(node)) => return None,
            None => first,
        };
        Some(format!("node {node} at {}: {why}", self.address(*node)))
    }

    /// Returns why a node has just ended a stream with a denial. Until the next attempts show whether the client has
    /// valid credentials, a call that times out must not be taken for an outage.
    pub(crate) fn revocation(&self, now: Instant) -> Option<&str> {
        self.revocation.as_ref().filter(|(at, _)| now < *at + caps::DIAL_TIMEOUT).map(|(_, why)| why.as_str())
    }

    /// Starts connecting to every node that has no stream, once its backoff has passed or if it `skips_backoff`.
    fn dial_all(&mut self, now: Instant, skips_backoff: bool) {
        for node in self.connections.keys().copied().collect::<Vec<_>>() {
            if let Some(Connection { state: State::Idle(until, _), .. }) = self.connections.get_mut(&node)
                && skips_backoff
            {
                *until = now;
            }
            self.reach(node, now);
        }
    }

    /// Dials the refusing nodes whose backoff has passed.
    pub(crate) fn redial_refusing(&mut self, now: Instant) {
        for node in self.refusals.keys().copied().collect::<Vec<_>>() {
            self.reach(node, now);
        }
    }

    /// Returns the earliest time at which a refusing node is dialed again.
    pub(crate) fn next_redial(&self) -> Option<Instant> {
        let idle_until = |node| match self.connections.get(node)?.state {
            State::Idle(until, _) => Some(until),
            _ => None,
        };
        self.refusals.keys().filter_map(idle_until).min()
    }

    /// Drives the open streams: writes the frames that were passed to them, and appends their responses to `received`.
    pub(crate) fn poll_streams(&mut self, cx: &Context<'_>, received: &mut Vec<Received>) {
        for (node, connection) in &mut self.connections {
            let State::Up(Stream { generation, frames, woken }, _) = &mut connection.state else { continue };
            for _ in 0..caps::RESPONSES_PER_PASS {
                let Poll::Ready(response) = woken.poll(cx, |cx| frames.poll_answer(cx)) else { break };
                let is_broken = response.is_err();
                received.push((*node, *generation, response));
                if is_broken {
                    break;
                }
            }
        }
    }

    /// Records that a stream broke, and starts the backoff before reconnecting. Returns false if it was not the node's
    /// current stream.
    pub(crate) fn on_broken(
        &mut self,
        node: NodeId,
        generation: Generation,
        why: WireError,
        now: Instant,
        jitter: &mut Jitter,
    ) -> bool {
        let Some(connection) = self.connections.get_mut(&node) else { return false };
        if connection.generation() != Some(generation) {
            return false;
        }
        if connection.silence_deadline().is_some_and(|deadline| deadline <= now) {
            connection.silence_timeout = (2 * connection.silence_timeout).min(caps::SILENT_STREAM_TIMEOUT_MAX);
            let recent = connection.hold_down.filter(|(since, _)| now < *since + 2 * caps::LINK_HOLD_DOWN_MAX);
            let length = recent.map_or(caps::LINK_HOLD_DOWN, |(_, length)| (2 * length).min(caps::LINK_HOLD_DOWN_MAX));
            connection.hold_down = Some((now, length));
        }
        connection.failures = connection.failures.saturating_add(1);
        let until = now + jitter.backoff(connection.failures);
        if !why.is_refusal() || matches!(connection.state, State::Up(..)) {
            let revocation = why.is_refusal().then(|| (now, format!("node {node} at {}: {why}", connection.address)));
            let is_first_failure = connection.failures == 1;
            connection.state = State::Idle(until, why);
            self.refusals.remove(&node);
            if revocation.is_some() {
                // Find out at once, even if no call is waiting, whether the client's latest credentials are valid.
                self.revocation = revocation;
                self.dial_all(now, is_first_failure);
            }
            return true;
        }
        connection.state = State::Idle(until + caps::REFUSED_REDIAL_INTERVAL, why.clone());
        if self.refusals.insert(node, why.clone()).is_none() {
            tracing::warn!(%node, address = self.address(node), %why, "cannot open a connection to this node");
        }
        // Find out whether the other nodes refuse too.
        self.dial_all(now, false);
        true
    }

    /// Passes a frame to a stream. Returns false if the stream's buffer is full or `generation` is no longer the open
    /// stream.
    pub(crate) fn send(&mut self, node: NodeId, generation: Generation, frame: &v1::Frame, now: Instant) -> bool {
        let Some(Connection { state: State::Up(stream, silent_since), .. }) = self.connections.get_mut(&node) else {
            return false;
        };
        if stream.generation != generation || !stream.frames.send(frame) {
            return false;
        }
        stream.woken.set();
        silent_since.get_or_insert(now);
        true
    }

    /// Records a response on a stream, which resets its silence timer and its backoff.
    pub(crate) fn on_response(&mut self, node: NodeId, generation: Generation) {
        let Some(connection) = self.connections.get_mut(&node) else { return };
        if let State::Up(stream, silent_since) = &mut connection.state
            && stream.generation == generation
        {
            let is_extended = connection.silence_timeout > caps::SILENT_STREAM_TIMEOUT;
            if silent_since.take().is_some_and(|since| is_extended && since.elapsed() < caps::STALL_TIMEOUT) {
                connection.silence_timeout = caps::SILENT_STREAM_TIMEOUT;
            }
            connection.failures = 0;
            connection.is_detour_logged = false;
        }
    }

    /// Returns whether the stream to `node` has awaited a response since `time`, and received none.
    pub(crate) fn is_silent_since(&self, node: NodeId, time: Instant) -> bool {
        let state = self.connections.get(&node).map(|connection| &connection.state);
        matches!(state, Some(State::Up(_, Some(since))) if *since <= time)
    }

    /// Returns the streams that have waited too long for a response.
    pub(crate) fn silent(&self, now: Instant) -> Vec<(NodeId, Generation)> {
        let silent = |(id, connection): (&NodeId, &Connection)| match &connection.state {
            State::Up(stream, _) if connection.silence_deadline().is_some_and(|deadline| deadline <= now) => {
                Some((*id, stream.generation))
            }
            _ => None,
        };
        self.connections.iter().filter_map(silent).collect()
    }

    /// Returns the earliest time at which a stream's silence timer expires.
    pub(crate) fn next_silence(&self) -> Option<Instant> {
        self.connections.values().filter_map(Connection::silence_deadline).min()
    }
}

/// Opens a stream, and passes it or the error to the engine.
async fn dial(
    wire: Arc<dyn Wire>,
    dial_timeout: Duration,
    (node, address, cluster): (NodeId, String, Arc<[u8]>),
    generation: Generation,
    events: mpsc::Sender<Event>,
) {
    let opened = match timeout(dial_timeout, wire.open(&address, &cluster)).await {
        Ok(opened) => opened,
        Err(_) if wire.is_resolving(&address) => Err(WireError::new(STILL_RESOLVING)),
        Err(_) => Err(WireError::new(format!("no response within {dial_timeout:?}"))),
    };
    // Sending fails only if the engine has stopped.
    drop(events.send(Event::Dialed(node, generation, opened)).await);
}
