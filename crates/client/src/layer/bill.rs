//! Refunds a request that has reached the service, if it ends in a way that is not billed.

use std::sync::Arc;
use std::task::Poll;

use bytes::Bytes;
use http::StatusCode;
use http_body::Frame;

use super::decided::Decided;
use super::rules::Rules;
use super::status;

type Polled<E> = Poll<Option<Result<Frame<Bytes>, E>>>;

/// The charge of a request whose ending is not known yet.
pub(super) struct Bill {
    rules: Arc<Rules>,
    decided: Decided,
    /// Whether the layer is waiting for the response or its first chunk. A body that nobody asks for, as after HEAD, is no
    /// cancellation.
    is_awaited: bool,
}

impl Bill {
    /// Returns `None` if every ending is billed.
    pub(super) fn open(rules: &Arc<Rules>, decided: &Decided) -> Option<Box<Bill>> {
        let may_refund = rules.refund_on.is_some() || rules.refunds_if_canceled || decided.replayed;
        may_refund.then(|| Box::new(Bill { rules: Arc::clone(rules), decided: decided.clone(), is_awaited: true }))
    }

    /// Refunds the request in the background if `status` is not billed. A replay that fails has served nothing, and its handler
    /// may leave the refund to the first request, so it gives up its own hold. "Not found" can be the answer to a lookup.
    pub(super) fn end_with(&mut self, status: StatusCode) {
        self.is_awaited = false;
        if quorate_core::planted!(FailedReplayKeepsHold) && self.decided.replayed {
            return;
        }
        let is_answer = matches!(status.as_u16(), 404 | 410) && self.rules.refund_on.is_some();
        let is_failed_replay = self.decided.replayed && status.as_u16() >= 400 && !is_answer;
        if is_failed_replay || self.rules.refund_on.as_ref().is_some_and(|is_refunded| is_refunded(status)) {
            self.refund();
        }
    }

    /// Polls the body, and empties `slot` once that has failed or yielded its first chunk.
    pub(super) fn watch<E>(slot: &mut Option<Box<Bill>>, poll: impl FnOnce() -> Polled<E>) -> Polled<E> {
        // A panic of the body drops the bill.
        let Some(mut bill) = slot.take() else { return poll() };
        bill.is_awaited = true;
        let polled = poll();
        bill.is_awaited = polled.is_pending();
        if quorate_core::planted!(PendingBodyDropsBill) && polled.is_pending() {
            bill.is_awaited = false;
            return polled;
        }
        match &polled {
            Poll::Ready(Some(Err(_))) => bill.end_with(StatusCode::INTERNAL_SERVER_ERROR),
            Poll::Ready(Some(Ok(frame))) if !frame.data_ref().is_some_and(Bytes::is_empty) => {
                if let Some(status) = frame.trailers_ref().and_then(status::of_grpc_error) {
                    bill.end_with(status);
                }
            }
            _ => *slot = Some(bill),
        }
        polled
    }

    fn refund(&self) {
        // The cluster refunds the charge of a request ID once, so it does not matter whether the handler has taken that.
        let charge = if self.decided.stored.is_some() { self.decided.charge() } else { self.decided.take_charge() };
        drop(self.rules.refund_guard(charge));
    }
}

impl std::fmt::Debug for Bill {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.decided.fmt(f)
    }
}

impl Drop for Bill {
    fn drop(&mut self) {
        if quorate_core::planted!(HangUpCountsAsFailure) && self.is_awaited && !self.rules.refunds_if_canceled {
            self.end_with(StatusCode::INTERNAL_SERVER_ERROR);
        }
        if self.is_awaited && std::thread::panicking() {
            self.end_with(StatusCode::INTERNAL_SERVER_ERROR);
        } else if self.is_awaited && self.rules.refunds_if_canceled {
            self.refund();
        }
    }
}
