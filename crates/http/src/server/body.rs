//! A request body that fails if it does not arrive in time, or if unfinished bodies take too much memory.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::BoxError;
use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, Sleep, sleep_until};

use crate::caps;

pub(super) struct TimedBody {
    inner: Incoming,
    deadline: Instant,
    /// Most bodies arrive with their headers, so the timer is created only for a wait.
    timer: Option<Pin<Box<Sleep>>>,
    /// The listener's budget for unfinished bodies, with one permit per byte.
    budget: Arc<Semaphore>,
    received_bytes: usize,
    /// The part of the budget that this body holds until it is dropped.
    held: Option<OwnedSemaphorePermit>,
}

impl TimedBody {
    /// Wraps the body of a request whose headers arrived at `start`.
    pub(super) fn new(inner: Incoming, start: Instant, budget: Arc<Semaphore>) -> TimedBody {
        TimedBody { inner, deadline: start + caps::BODY_TIMEOUT, timer: None, budget, received_bytes: 0, held: None }
    }

    /// Takes the bytes received so far from the budget. Small bodies are exempt, so that others cannot crowd them out.
    fn reserve(&mut self) -> Result<(), BoxError> {
        let held = self.held.as_ref().map_or(0, OwnedSemaphorePermit::num_permits);
        let missing = self.received_bytes.saturating_sub(caps::SMALL_BODY_BYTES + held);
        if missing > 0 {
            let more = Arc::clone(&self.budget).try_acquire_many_owned(missing.try_into()?);
            let more = more.map_err(|_| "too many large bodies are unfinished; retry shortly")?;
            match &mut self.held {
                Some(held) => held.merge(more),
                None => self.held = Some(more),
            }
        }
        Ok(())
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
