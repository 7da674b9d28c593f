//! The framing: length-prefixed messages on a byte stream, which carry a streaming call more cheaply than gRPC does.
//! The call is a client's `Checks/Frames`, or a node's `Peer/Exchange`.
//!
//! ```text
//!  client ─► PREFACE, headers ─► data (Frame) …
//!  node   ─►          headers ─► data (FrameAnswer) … ─► close (on an error)
//!
//!  message = kind (1 byte), length (4 bytes, big-endian), payload
//! ```
//!
//! Invariants:
//! - Memory for a message is allocated as its bytes arrive, not from its length prefix.
//! - Only a complete message shows that the peer is alive, so the keepalive also ends a stalled partial message.

mod handshake;
#[cfg(test)]
mod tests;
mod wake_flag;

use std::io;
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use prost::Message;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::task::coop;
use tokio::time::{Instant, Sleep, sleep};

pub use self::wake_flag::WakeFlag;
use crate::codec::{self, Shaped};

/// Metadata key on the response to a call that can be framed. Its value lists the versions of the framing that the node
/// accepts on the same port, separated by commas.
pub const OFFER: &str = "quorate-framing";
/// The header of a handshake that has the path of its call. Without it, the call is `Checks/Frames`.
pub const CALL: &str = "quorate-call";
/// The version that this module implements.
pub const VERSION: &str = "1";
/// The first bytes that a client sends. They are as long as HTTP/2's preface and differ from it in the first byte, so
/// an HTTP server rejects them at once.
pub const PREFACE: &[u8; 24] = b"\0quorate.v1.Frames/1\r\n\r\n";

const PREFIX_BYTES: usize = 5;
/// Maximum payload of a message other than data.
const CONTROL_BYTES: usize = 16 << 10;
/// The size with which the read buffer starts, and to which both buffers shrink.
const BUFFER_BYTES: usize = 4 << 10;
/// The keepalive timer's ticks per interval. Counting ticks saves reading the clock for each message.
const TICKS_PER_INTERVAL: u32 = 2;

/// The kinds of message.
const HEADERS: u8 = 0;
const DATA: u8 = 1;
const PING: u8 = 2;
const PONG: u8 = 3;
const CLOSE: u8 = 4;

/// The kind and the payload of a message.
type RawMessage<'a> = (u8, &'a [u8]);

/// Returns whether the `metadata` of a response offers this version of the framing.
pub fn is_offered(metadata: &tonic::metadata::MetadataMap) -> bool {
    let offer = metadata.get(OFFER).and_then(|offer| offer.to_str().ok());
    offer.is_some_and(|offer| offer.split(',').any(|version| version.trim() == VERSION))
}

/// The reason why a framed connection cannot be used any more.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FramingError {
    /// Reading or writing failed.
    #[error("connection error: {0}")]
    Io(#[from] io::Error),
    /// The peer closed the connection for this reason.
    #[error("{0}")]
    Closed(String),
    /// The peer sent no complete message for this long, despite a ping.
    #[error("keepalive timed out: no complete message arrived for {0:?}")]
    Silent(Duration),
    /// A message is longer than allowed.
    #[error("the message of {length} bytes is too long: the limit is {limit} bytes")]
    TooLong {
        /// The length in the message's prefix.
        length: usize,
        /// The maximum length.
        limit: usize,
    },
    /// The peer violated the format.
    #[error("malformed message: {0}")]
    Malformed(String),
}

/// One end of a framed connection.
///
/// It has no task. Its owner calls [`poll_keepalive`](Self::poll_keepalive), [`poll_receive`](Self::poll_receive) and
/// [`poll_flush`](Self::poll_flush) whenever it is woken.
#[derive(Debug)]
pub struct Framed<T> {
    io: T,
    max_data_bytes: usize,
    input: Vec<u8>,
    /// The part of `input` that has been received and not consumed.
    unread: Range<usize>,
    output: Vec<u8>,
    /// The number of bytes at the start of `output` that have been written.
    written: usize,
    /// Whether the transport may hold bytes that it has not sent.
    needs_flush: bool,
    keepalive_interval: Duration,
    tick: Pin<Box<Sleep>>,
    /// The number of ticks since the last complete message.
    silent_ticks: u32,
}

impl<T: AsyncRead + AsyncWrite + Unpin> Framed<T> {
    /// Wraps `io`, which has not carried a handshake yet. Data messages of up to `max_data_bytes` are accepted. A peer
    /// that is silent for `keepalive_interval` is pinged, and has as long again to respond.
    pub fn new(io: T, max_data_bytes: usize, keepalive_interval: Duration) -> Framed<T> {
        Framed {
            io,
            max_data_bytes,
            input: vec![0; BUFFER_BYTES],
            unread: 0..0,
            output: Vec::new(),
            written: 0,
            needs_flush: false,
            keepalive_interval,
            tick: Box::pin(sleep(keepalive_interval / TICKS_PER_INTERVAL)),
            silent_ticks: 0,
        }
    }

    /// Changes the maximum size of the data messages that are accepted.
    pub fn set_max_data_bytes(&mut self, bytes: usize) {
        self.max_data_bytes = bytes;
    }

    /// Queues a data message. The caller bounds the queue by [`unsent_bytes`](Self::unsent_bytes).
    pub fn send(&mut self, message: &impl Message) {
        self.queue(DATA, |output| message.encode_raw(output));
    }

    /// Queues the last message, which tells the peer why the connection is being closed.
    pub fn send_close(&mut self, reason: &str) {
        let reason = &reason[..reason.floor_char_boundary(CONTROL_BYTES)];
        self.queue(CLOSE, |output| output.extend_from_slice(reason.as_bytes()));
    }

    /// Returns the number of queued bytes that have not been written.
    pub fn unsent_bytes(&self) -> usize {
        self.output.len() - self.written
    }

    /// Returns the memory that the buffers occupy.
    pub fn buffer_bytes(&self) -> usize {
        self.input.capacity() + self.output.capacity()
    }

    /// Writes all queued messages, in one call if the transport takes them.
    ///
    /// # Errors
    /// Fails if the connection is broken.
    pub fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), FramingError>> {
        while self.unsent_bytes() > 0 {
            self.needs_flush = true;
            match ready!(Pin::new(&mut self.io).poll_write(cx, &self.output[self.written..]))? {
                0 => return Poll::Ready(Err(io::Error::from(io::ErrorKind::WriteZero).into())),
                written => self.written += written,
            }
            // Waiting until half is written moves each byte at most once on average.
            if self.written >= self.unsent_bytes() {
                self.output.drain(..std::mem::take(&mut self.written));
            }
        }
        if self.needs_flush {
            ready!(Pin::new(&mut self.io).poll_flush(cx))?;
            self.needs_flush = false;
        }
        Poll::Ready(Ok(()))
    }

    /// Returns the next data message, or `None` if the peer has ended its side between two messages. It may queue a
    /// pong, so flush afterwards.
    ///
    /// # Errors
    /// Fails if the connection is broken, the peer closes it with a reason, or a message is malformed or too long.
    pub fn poll_receive<M>(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<M>, FramingError>>
    where
        M: Message + Default + Shaped,
    {
        loop {
            match ready!(self.poll_message(cx, self.max_data_bytes))? {
                None => return Poll::Ready(Ok(None)),
                Some((DATA, payload)) => {
                    let malformed = |status: tonic::Status| FramingError::Malformed(status.message().to_owned());
                    return Poll::Ready(codec::decode(payload).map(Some).map_err(malformed));
                }
                Some((PING, _)) => self.queue_if_idle(PONG),
                Some((PONG, _)) => {}
                Some((kind, payload)) => return Poll::Ready(Err(unexpected(kind, payload))),
            }
        }
    }

    /// Changes the keepalive's interval, from its next tick on.
    pub fn set_keepalive_interval(&mut self, interval: Duration) {
        if std::mem::replace(&mut self.keepalive_interval, interval) != interval {
            self.silent_ticks = 0;
        }
    }

    /// Runs the keepalive timer, which also shrinks the buffers. It may queue a ping, so flush afterwards.
    ///
    /// # Errors
    /// Fails if the peer has been silent for two intervals. That is noticed up to half an interval late.
    pub fn poll_keepalive(&mut self, cx: &mut Context<'_>) -> Result<(), FramingError> {
        while self.tick.as_mut().poll(cx).is_ready() {
            // Counting from now keeps a pause of this process from being taken for the peer's silence.
            self.tick.as_mut().reset(Instant::now() + self.keepalive_interval / TICKS_PER_INTERVAL);
            self.silent_ticks += 1;
            if self.silent_ticks > 2 * TICKS_PER_INTERVAL {
                return Err(FramingError::Silent(2 * self.keepalive_interval));
            }
            if self.silent_ticks == TICKS_PER_INTERVAL + 1 {
                self.queue_if_idle(PING);
            }
            self.shrink_buffers();
        }
        Ok(())
    }

    fn shrink_buffers(&mut self) {
        self.output.shrink_to(BUFFER_BYTES);
        if self.unread.len() < BUFFER_BYTES {
            self.move_unread_to_start();
            self.input.truncate(BUFFER_BYTES);
            self.input.shrink_to_fit();
        }
    }

    fn queue(&mut self, kind: u8, write_payload: impl FnOnce(&mut Vec<u8>)) {
        self.output.extend_from_slice(&[kind, 0, 0, 0, 0]);
        let start = self.output.len();
        write_payload(&mut self.output);
        let length = (self.output.len() - start) as u32;
        self.output[start - size_of::<u32>()..start].copy_from_slice(&length.to_be_bytes());
    }

    /// Queues a ping or pong, unless the peer has yet to receive something else. So a peer that pings without reading
    /// cannot grow the queue.
    fn queue_if_idle(&mut self, kind: u8) {
        if self.unsent_bytes() == 0 {
            self.queue(kind, |_| {});
        }
    }

    /// Returns the next message, or `None` at the end of the input.
    fn poll_message(
        &mut self,
        cx: &mut Context<'_>,
        max_data_bytes: usize,
    ) -> Poll<Result<Option<RawMessage<'_>>, FramingError>> {
        if !ready!(self.poll_fill(cx, PREFIX_BYTES))? {
            return Poll::Ready(Ok(None));
        }
        let prefix = &self.input[self.unread.clone()];
        let (kind, length) = (prefix[0], u32::from_be_bytes([prefix[1], prefix[2], prefix[3], prefix[4]]) as usize);
        let limit = if kind == DATA { max_data_bytes } else { CONTROL_BYTES };
        if length > limit {
            return Poll::Ready(Err(FramingError::TooLong { length, limit }));
        }
        ready!(self.poll_fill(cx, PREFIX_BYTES + length))?;
        // One read can bring thousands of messages, so each counts against the task's turn.
        ready!(coop::poll_proceed(cx)).made_progress();
        self.silent_ticks = 0;
        Poll::Ready(Ok(Some((kind, &self.consume(PREFIX_BYTES + length)[PREFIX_BYTES..]))))
    }

    fn consume(&mut self, bytes: usize) -> &[u8] {
        self.unread.start += bytes;
        &self.input[self.unread.start - bytes..self.unread.start]
    }

    /// Reads until `bytes` bytes are unread. Returns false if the input ends with none unread.
    ///
    /// Every read offers all free space. tokio takes a read that does not fill it as proof that the socket is drained,
    /// and waits without another system call.
    fn poll_fill(&mut self, cx: &mut Context<'_>, bytes: usize) -> Poll<io::Result<bool>> {
        while self.unread.len() < bytes {
            self.move_unread_to_start();
            if self.unread.end == self.input.len() {
                let size = (2 * self.input.len()).min(bytes + BUFFER_BYTES);
                self.input.reserve_exact(size - self.input.len());
                self.input.resize(size, 0);
            }
            let mut free = ReadBuf::new(&mut self.input[self.unread.end..]);
            ready!(Pin::new(&mut self.io).poll_read(cx, &mut free))?;
            match free.filled().len() {
                0 if self.unread.is_empty() => return Poll::Ready(Ok(false)),
                0 => return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into())),
                read => self.unread.end += read,
            }
        }
        Poll::Ready(Ok(true))
    }

    fn move_unread_to_start(&mut self) {
        if self.unread.start > 0 {
            self.input.copy_within(self.unread.clone(), 0);
            self.unread = 0..self.unread.len();
        }
    }
}

/// Returns the error for a message that ends the connection or is out of place.
fn unexpected(kind: u8, payload: &[u8]) -> FramingError {
    match kind {
        CLOSE => FramingError::Closed(String::from_utf8_lossy(payload).into_owned()),
        _ => FramingError::Malformed(format!("unexpected kind {kind}")),
    }
}
