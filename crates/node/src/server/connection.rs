//! The byte stream of an accepted connection, plaintext or TLS. It closes a connection that stays silent, or that holds
//! a reserved slot without using it.

use std::io;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};

use futures::FutureExt as _;
use quorate_http::server::ResetBudget;
use quorate_proto::framing;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};
use tokio::sync::oneshot;
use tokio::time::{Instant, Sleep, sleep_until};
use tonic::transport::server::Connected;

use super::connections::{Accepted, Caller};
use super::per_address::Allotment;
use crate::caps;

/// The length in bytes of HTTP/2's client connection preface (RFC 9113, section 3.4).
pub(super) const PREFACE_BYTES: usize = 24;
const _: () = assert!(framing::PREFACE.len() == PREFACE_BYTES);

/// A TCP or TLS stream.
pub(super) trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for T {}

/// An accepted connection, which holds its slot until it is dropped.
pub(super) struct Connection {
    stream: Box<dyn ByteStream>,
    /// The number of bytes received, and the timer that closes the connection. `None` once the connection has sent the
    /// preface (common slot) or made a node or operator call (reserved slot).
    handshake: Option<(usize, Pin<Box<Sleep>>)>,
    /// The byte that [`Connection::is_framed`] has read, until it is read again.
    first_byte: Option<u8>,
    /// The other end of [`Connection::handle`].
    handle: Option<oneshot::Receiver<()>>,
    resets: ResetBudget,
    caller: Caller,
    _slot: Allotment,
}

impl From<Accepted> for Connection {
    fn from(Accepted { stream, caller, slot, deadline }: Accepted) -> Connection {
        Connection::new(Box::new(stream), caller, slot, deadline)
    }
}

impl Connection {
    pub(super) fn new(stream: Box<dyn ByteStream>, caller: Caller, slot: Allotment, deadline: Instant) -> Connection {
        let handshake = Some((0, Box::pin(sleep_until(deadline))));
        Connection {
            stream,
            handshake,
            first_byte: None,
            handle: None,
            resets: ResetBudget::default(),
            caller,
            _slot: slot,
        }
    }

    /// Returns a handle for a connection that another task will own. Dropping the handle breaks the connection, and
    /// dropping the connection closes the handle.
    pub(super) fn handle(&mut self) -> oneshot::Sender<()> {
        let (handle, receiver) = oneshot::channel();
        self.handle = Some(receiver);
        handle
    }

    /// Fails if the handle has been dropped, and otherwise wakes the task when it is.
    fn poll_handle(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        match &mut self.handle {
            Some(handle) if handle.is_terminated() => Err(io::ErrorKind::ConnectionAborted.into()),
            Some(handle) => match handle.poll_unpin(cx) {
                Poll::Ready(_) => Err(io::ErrorKind::ConnectionAborted.into()),
                Poll::Pending => Ok(()),
            },
            None => Ok(()),
        }
    }

    /// Waits for the first byte, and returns whether it is that of the framing's preface. The byte is not consumed.
    pub(super) async fn is_framed(&mut self) -> io::Result<bool> {
        self.first_byte = Some(self.read_u8().await?);
        Ok(self.first_byte == Some(framing::PREFACE[0]))
    }
}

impl Connected for Connection {
    type ConnectInfo = Caller;

    fn connect_info(&self) -> Caller {
        self.caller.clone()
    }
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.poll_handle(cx)?;
        // The budget has seen this byte already.
        if let Some(byte) = self.first_byte.take_if(|_| buffer.remaining() > 0) {
            buffer.put_slice(&[byte]);
            return Poll::Ready(Ok(()));
        }
        let before = buffer.filled().len();
        ready!(self.poll_stream(cx, buffer))?;
        Poll::Ready(self.resets.record(&buffer.filled()[before..]))
    }
}

impl Connection {
    /// Reads from the stream, unless the handshake has timed out.
    fn poll_stream(&mut self, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Some((received, timeout)) = &mut self.handshake else {
            return Pin::new(&mut self.stream).poll_read(cx, buffer);
        };
        let reserved = self.caller.reserved.as_ref();
        if reserved.map_or(*received >= PREFACE_BYTES, |slot| slot.is_used.load(Ordering::Relaxed)) {
            self.handshake = None;
            return Pin::new(&mut self.stream).poll_read(cx, buffer);
        }
        if timeout.poll_unpin(cx).is_ready() {
            let problem = "timed out waiting for the preface or, on a reserved slot, for a node or operator call";
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, problem)));
        }
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
        *received += buffer.filled().len() - before;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_handle(cx)?;
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        this.poll_handle(cx)?;
        ready!(Pin::new(&mut this.stream).poll_flush(cx))?;
        if let (Some(reserved), Some((_, timeout))) = (&this.caller.reserved, &mut this.handshake)
            && reserved.is_refused.load(Ordering::Relaxed)
        {
            // Many clients keep the connection open after a rejection, and a node may need the slot, so shorten the
            // timer.
            let soon = timeout.deadline().min(Instant::now() + caps::RESERVED_REJECTION_GRACE);
            timeout.as_mut().reset(soon);
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_handle(cx)?;
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_handle(cx)?;
        Pin::new(&mut self.stream).poll_write_vectored(cx, bytes)
    }
}
