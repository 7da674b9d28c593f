//! A record of the frames and calls that clients send, and the answers that nodes send back.
//!
//! Early grants and leases cannot be judged from the callers' history and the logs alone. A lost early grant is in no
//! log, and a client takes leases and refunds canceled calls without any caller seeing it. Nor does a caller see the peeks
//! that its client makes for a check on several shards.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use quorate_proto::v1;
use tokio::time::Instant;

use super::net::ChannelId;

/// A frame that a client sent.
pub struct SentFrame {
    /// The sending client. A client that replaces another one has a new number.
    pub client: u32,
    /// The response channel of the connection.
    pub channel: ChannelId,
    /// The simulated time at which the frame left the client.
    pub sent_at: i64,
    /// The frame.
    pub frame: v1::Frame,
}

/// The recorded messages, in the order in which they were sent.
#[derive(Default)]
pub struct Messages {
    /// Every frame, whether or not it arrived.
    pub frames: Vec<SentFrame>,
    /// Every answer with its channel, whether or not it arrived.
    pub answers: Vec<(ChannelId, v1::FrameAnswer)>,
    /// Every unary call that found a connection, with the simulated time at which it left the client.
    pub calls: Vec<(i64, v1::BatchedCall)>,
    /// The number of clients so far.
    clients: u32,
}

/// Records one client's messages. Clones share the same record. The default records nothing.
#[derive(Clone, Default)]
pub struct Tap {
    messages: Arc<Mutex<Messages>>,
    /// The time of the clients' runtime at simulated time 0, if the tap records.
    origin: Option<Instant>,
    client: u32,
}

impl Tap {
    /// Creates a tap that records. `origin` is the time of the clients' runtime at simulated time 0.
    pub fn recording(origin: Instant) -> Tap {
        Tap { origin: Some(origin), ..Tap::default() }
    }

    /// Returns a tap that adds to the same record under a new client number.
    pub fn for_new_client(&self) -> Tap {
        let mut messages = self.messages();
        messages.clients += 1;
        Tap { client: messages.clients, ..self.clone() }
    }

    /// Locks and returns the record.
    pub fn messages(&self) -> MutexGuard<'_, Messages> {
        self.messages.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a frame. Must be called on the clients' runtime.
    pub(super) fn record_frame(&self, channel: ChannelId, frame: &v1::Frame) {
        if let Some(origin) = self.origin {
            let sent_at = origin.elapsed().as_micros() as i64;
            self.messages().frames.push(SentFrame { client: self.client, channel, sent_at, frame: frame.clone() });
        }
    }

    /// Records a unary call, and returns the number of calls so far. Must be called on the clients' runtime.
    pub(super) fn record_call(&self, call: &v1::BatchedCall) -> usize {
        let mut messages = self.messages();
        if let Some(origin) = self.origin {
            messages.calls.push((origin.elapsed().as_micros() as i64, call.clone()));
        }
        messages.calls.len()
    }

    /// Records an answer.
    pub(super) fn record_answer(&self, channel: ChannelId, answer: &v1::FrameAnswer) {
        if self.origin.is_some() {
            self.messages().answers.push((channel, answer.clone()));
        }
    }
}
