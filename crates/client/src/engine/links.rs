//! The frame streams to the nodes: at most one per node, opened on demand.
//!
//! Invariants:
//! - A frame is only passed to an open stream, so a frame that [`Connections::send`] did not accept was never seen by a
//!   node.
//! - Each stream's send buffer is bounded, and a full one accepts nothing.
//! - A stream with an outstanding frame is closed after [`caps::SILENT_STREAM_TIMEOUT`] without a response, so that a
//!   hung node cannot hold frames forever.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::StreamExt as _;
use quorate_core::NodeId;
use quorate_proto::v1;
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout};

use super::Event;
use crate::backoff::Chance;
use crate::caps;
use crate::topology::Topology;
use crate::wire::{Incoming, Wire, WireError};

/// Distinguishes successive streams to the same node, so that events from an old stream are ignored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Generation(u64);

pub(crate) struct Links {
    wire: Arc<dyn Wire>,
    events: mpsc::Sender<Event>,
    /// The ID of the cluster that the nodes belong to.
    cluster: Arc<[u8]>,
    links: BTreeMap<NodeId, Link>,
    next: u64,
}

struct Link {
    address: String,
    state: State,
    failures: u32,
}

enum State {
    /// Not connected. Holds the earliest time to reconnect, and the last error.
    Idle(Instant, WireError),
    Connecting(Stream),
    Up(Stream, Owing),
}

struct Stream {
    generation: Generation,
    frames: mpsc::Sender<v1::Frame>,
    task: AbortHandle,
}

/// The time since which a stream has been waiting for a response without receiving any.
type Owing = Option<Instant>;

/// The current state of the connection to a node.
pub(crate) enum Reach {
    Up(Generation),
    /// A connection attempt is in progress. An [`Event`] will report its result.
    Connecting,
    /// The node is unreachable for now, because of this error.
    Down(WireError),
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Links {
    pub(crate) fn new(wire: Arc<dyn Wire>, events: mpsc::Sender<Event>) -> Self {
        Links { wire, events, cluster: Arc::default(), links: BTreeMap::new(), next: 1 }
    }

    /// Applies a new topology. Returns the streams that were closed because their node changed its address, was
    /// removed, or belongs to the previous cluster.
    pub(crate) fn follow(&mut self, topology: &Topology, now: Instant) -> Vec<(NodeId, Generation)> {
        let mut ended = Vec::new();
        let is_known = *self.cluster == *topology.cluster_id;
        if !is_known {
            self.cluster = topology.cluster_id.as_slice().into();
        }
        self.links.retain(|id, link| {
            let stays = is_known && topology.node(*id).is_some_and(|node| node.address == link.address);
            if let (false, State::Up(stream, _) | State::Connecting(stream)) = (stays, &link.state) {
                ended.push((*id, stream.generation));
            }
            stays
        });
        for node in &topology.nodes {
            let idle = || State::Idle(now, WireError::new("not connected yet"));
            self.links.entry(node.id).or_insert_with(|| Link {
                address: node.address.clone(),
                state: idle(),
                failures: 0,
            });
        }
        ended
    }

    pub(crate) fn address(&self, node: NodeId) -> &str {
        self.links.get(&node).map_or("an unknown address", |link| &link.address)
    }

    /// Returns whether a stream to `node` is open.
    pub(crate) fn is_up(&self, node: NodeId) -> bool {
        self.links.get(&node).is_some_and(|link| matches!(link.state, State::Up(..)))
    }

    /// Returns the state of the connection to `node`. Starts connecting if there is no stream and the backoff has
    /// passed.
    pub(crate) fn reach(&mut self, node: NodeId, now: Instant) -> Reach {
        let Some(link) = self.links.get_mut(&node) else {
            return Reach::Down(WireError::new("the node is not in the topology"));
        };
        match &link.state {
            State::Up(stream, _) => return Reach::Up(stream.generation),
            State::Connecting(_) => return Reach::Connecting,
            State::Idle(until, why) if now < *until => return Reach::Down(why.clone()),
            State::Idle(..) => {}
        }
        let generation = Generation(self.next);
        self.next += 1;
        let (frames, taken) = mpsc::channel(caps::STREAM_FRAMES);
        let to = (node, link.address.clone(), self.cluster.clone());
        let run = run(self.wire.clone(), to, generation, taken, self.events.clone());
        let task = tokio::spawn(run).abort_handle();
        link.state = State::Connecting(Stream { generation, frames, task });
        Reach::Connecting
    }

    pub(crate) fn opened(&mut self, node: NodeId, generation: Generation) {
        let Some(link) = self.links.get_mut(&node) else { return };
        let idle = State::Idle(Instant::now(), WireError::new("closed"));
        link.state = match std::mem::replace(&mut link.state, idle) {
            State::Connecting(stream) if stream.generation == generation => State::Up(stream, None),
            other => other,
        };
    }

    /// Records that a stream broke, and starts the backoff before reconnecting. Returns false if it was not the node's
    /// current stream.
    pub(crate) fn broken(
        &mut self,
        node: NodeId,
        generation: Generation,
        why: WireError,
        now: Instant,
        chance: &mut Chance,
    ) -> bool {
        let Some(link) = self.links.get_mut(&node) else { return false };
        match &link.state {
            State::Connecting(stream) | State::Up(stream, _) if stream.generation == generation => {}
            _ => return false,
        }
        link.failures = link.failures.saturating_add(1);
        link.state = State::Idle(now + chance.wait(link.failures), why);
        true
    }

    /// Passes a frame to a stream. Returns false if the stream's buffer is full or `generation` is no longer the open
    /// stream.
    pub(crate) fn send(&mut self, node: NodeId, generation: Generation, frame: v1::Frame, now: Instant) -> bool {
        let Some(Link { state: State::Up(stream, owing), .. }) = self.links.get_mut(&node) else { return false };
        if stream.generation != generation || stream.frames.try_send(frame).is_err() {
            return false;
        }
        owing.get_or_insert(now);
        true
    }

    /// Records a response on a stream, which resets its silence timer and its backoff.
    pub(crate) fn heard(&mut self, node: NodeId, generation: Generation) {
        let Some(link) = self.links.get_mut(&node) else { return };
        if let State::Up(stream, owing) = &mut link.state
            && stream.generation == generation
        {
            *owing = None;
            link.failures = 0;
        }
    }

    /// Returns the streams that have waited too long for a response.
    pub(crate) fn silent(&self, now: Instant) -> Vec<(NodeId, Generation)> {
        let silent = |(id, link): (&NodeId, &Link)| match &link.state {
            State::Up(stream, Some(since)) if *since + caps::SILENCE <= now => Some((*id, stream.generation)),
            _ => None,
        };
        self.links.iter().filter_map(silent).collect()
    }

    /// Returns the earliest time at which a stream's silence timer expires.
    pub(crate) fn next_silence(&self) -> Option<Instant> {
        let until = |link: &Link| match &link.state {
            State::Up(_, Some(since)) => Some(*since + caps::SILENCE),
            _ => None,
        };
        self.links.values().filter_map(until).min()
    }
}

/// The task of one stream: connects, forwards every response to the engine, and reports when the stream breaks. It is
/// aborted when the engine drops the [`Stream`].
async fn run(
    wire: Arc<dyn Wire>,
    (node, address, cluster): (NodeId, String, Arc<[u8]>),
    generation: Generation,
    frames: mpsc::Receiver<v1::Frame>,
    events: mpsc::Sender<Event>,
) {
    let opened = match timeout(caps::DIAL, wire.frames(&address, &cluster, frames)).await {
        Ok(opened) => opened,
        Err(_) => Err(WireError::new(format!("no response within {:?}", caps::DIAL))),
    };
    let why = match opened {
        Ok(answers) => {
            if events.send(Event::Opened(node, generation)).await.is_err() {
                return;
            }
            pass_on(node, generation, answers, &events).await
        }
        Err(why) => why,
    };
    // Sending fails only if the engine has stopped.
    drop(events.send(Event::Broken(node, generation, why)).await);
}

async fn pass_on(
    node: NodeId,
    generation: Generation,
    mut answers: Incoming<v1::FrameAnswer>,
    events: &mpsc::Sender<Event>,
) -> WireError {
    loop {
        match answers.next().await {
            Some(Ok(answer)) => {
                if events.send(Event::Answer(node, generation, Box::new(answer))).await.is_err() {
                    return WireError::new("the client was closed");
                }
            }
            Some(Err(why)) => return why,
            None => return WireError::new("the node closed the stream"),
        }
    }
}
