//! Refunds a request that has reached the service, if it ends in a way that is not billed.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;

use bytes::Bytes;
use http::{Response, StatusCode};
use http_body::Frame;

use super::decided::Decided;
use super::rules::Rules;
use super::status;
use crate::dispatch::unfinished::Abandon;

type Polled<E> = Poll<Option<Result<Frame<Bytes>, E>>>;

/// The charge of a request whose ending is not known yet.
pub(super) struct Bill {
    request: Arc<Charged>,
    /// Whether the layer is waiting for the response or its first chunk. A body that nobody asks for, as after HEAD, is no
    /// cancellation.
    is_awaited: bool,
}

struct Charged {
    rules: Arc<Rules>,
    decided: Decided,
}

impl Abandon for Charged {
    fn abandon(&self) {
        if self.decided.is_kept() {
            return;
        }
        // The cluster refunds the charge of a request ID once, so it does not matter whether the handler has taken that.
        let charge = if self.decided.stored.is_some() { self.decided.charge() } else { self.decided.take_charge() };
        drop(self.rules.refund_guard(charge));
    }
}

impl Bill {
    /// Returns `None` if every ending is billed.
    pub(super) fn open(rules: &Arc<Rules>, decided: &Decided) -> Option<Box<Bill>> {
        if !(decided.is_billed() || rules.refund_on.is_some() || rules.refunds_if_canceled || decided.replayed) {
            return None;
        }
        // A caller that skips the billed limits, as on a free tier, must not escape the others by failing.
        if !(decided.is_billed() || decided.replayed) && rules.has_billed_limit() {
            return None;
        }
        let request = Arc::new(Charged { rules: Arc::clone(rules), decided: decided.clone() });
        if decided.is_billed() {
            rules.has_billed.store(true, Ordering::Relaxed);
            rules.client.dispatcher.unfinished.add(Arc::<Charged>::downgrade(&request));
        }
        Some(Box::new(Bill { request, is_awaited: true }))
    }

    /// Like [`end_with`](Self::end_with). A response that no handler has made is free of billed limits, whatever its status.
    pub(super) fn respond<B>(&mut self, response: &Response<B>, is_preflight: bool) {
        let is_unhandled = status::is_refusal(response)
            || response.status() == StatusCode::METHOD_NOT_ALLOWED
            || (is_preflight && status::allows_preflight(response));
        if is_unhandled && self.request.decided.is_billed() {
            self.is_awaited = false;
            self.request.abandon();
        } else {
            self.end_with(status::of_response(response));
        }
    }

    /// Refunds the request in the background if `status` is not billed. A replay that fails has served nothing, and its handler
    /// may leave the refund to the first request, so it gives up its own hold. "Not found" can be the answer to a lookup.
    pub(super) fn end_with(&mut self, status: StatusCode) {
        self.is_awaited = false;
        let Charged { rules, decided } = &*self.request;
        if quorate_core::planted!(FailedReplayKeepsHold) && decided.replayed {
            return;
        }
        let is_answer = matches!(status.as_u16(), 404 | 410) && rules.refund_on.is_some();
        let is_failed_replay = decided.replayed && status.as_u16() >= 400 && !is_answer;
        let is_failed_bill = decided.is_billed() && status.as_u16() >= 500;
        if is_failed_replay || is_failed_bill || rules.refund_on.as_ref().is_some_and(|is_refunded| is_refunded(status))
        {
            self.request.abandon();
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
}

impl std::fmt::Debug for Bill {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.request.decided.fmt(f)
    }
}

impl Drop for Bill {
    fn drop(&mut self) {
        if quorate_core::planted!(HangUpCountsAsFailure) && self.is_awaited && !self.request.rules.refunds_if_canceled {
            self.end_with(StatusCode::INTERNAL_SERVER_ERROR);
        }
        if self.is_awaited && std::thread::panicking() {
            self.end_with(StatusCode::INTERNAL_SERVER_ERROR);
        } else if self.is_awaited && self.request.rules.refunds_if_canceled {
            self.request.abandon();
        }
    }
}
