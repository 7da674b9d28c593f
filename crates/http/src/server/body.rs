//! A request body that fails if it does not arrive in time, or if unfinished bodies take too much memory.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::BoxError;
use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::time::{Instant, Sleep, sleep_until};

use crate::caps;
use crate::per_address::Allotment;

pub(super) struct TimedBody {
    inner: Incoming,
    deadline: Instant,
    /// Most bodies arrive with their headers, so the timer is created only for a wait.
    timer: Option<Pin<Box<Sleep>>>,
    received_bytes: usize,
    /// The part of the listener's budget for unfinished bodies that this body holds until it is dropped.
    held: Allotment,
}

impl TimedBody {
    /// Wraps the body of a request whose headers arrived at `start`.
    pub(super) fn new(inner: Incoming, start: Instant, held: Allotment) -> TimedBody {
        TimedBody { inner, deadline: start + caps::BODY_TIMEOUT, timer: None, received_bytes: 0, held }
    }

    /// Takes the bytes received so far from the budget. Small bodies are exempt, so that others cannot crowd them out.
    fn reserve(&mut self) -> Result<(), BoxError> {
        let is_held = self.held.resize(self.received_bytes.saturating_sub(caps::SMALL_BODY_BYTES));
        if is_held { Ok(()) } else { Err("too many large bodies are unfinished; retry shortly".into()) }
    }
}

impl Body for TimedBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if let Poll::Ready(frame) = Pin::new(&mut self.inner).poll_frame(cx) {
            if let Some(Ok(frame)) = &frame {
                self.received_bytes += frame.data_ref().map_or(0, Bytes::len);
            }
            return Poll::Ready(frame.map(|frame| frame.map_err(Into::into)));
        }
        self.reserve()?;
        let deadline = self.deadline;
        ready!(self.timer.get_or_insert_with(|| Box::pin(sleep_until(deadline))).as_mut().poll(cx));
        let text = format!("the request's body did not arrive within {:?}", caps::BODY_TIMEOUT);
        Poll::Ready(Some(Err(io::Error::new(io::ErrorKind::TimedOut, text).into())))
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}
