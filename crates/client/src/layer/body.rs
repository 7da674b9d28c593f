//! The response body type, which holds either the inner service's body or the layer's rejection.

use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use pin_project_lite::pin_project;

use super::bill::Bill;
use crate::dispatch::permits::HeldPermits;

pin_project! {
    /// The body of a response from [`RateLimit`](super::RateLimit): the inner service's body, or the layer's short
    /// rejection text. It holds the request's concurrency permits until it ends, fails or is dropped.
    ///
    /// ```
    /// use http_body::Body;
    /// use quorate_client::layer::ResponseBody;
    /// # fn is_body<B: Body<Data = bytes::Bytes>>() where ResponseBody<B>: Body<Data = bytes::Bytes, Error = B::Error> {}
    /// ```
    #[derive(Debug)]
    pub struct ResponseBody<B> {
        #[pin]
        inner: Inner<B>,
        // These are only ever dropped, so a panic cannot leave them half changed. The bill goes with the first chunk.
        permits: AssertUnwindSafe<Option<Box<HeldPermits>>>,
        bill: AssertUnwindSafe<Option<Box<Bill>>>,
    }
}

pin_project! {
    #[project = Projected]
    #[derive(Debug)]
    enum Inner<B> {
        Passed { #[pin] body: B },
        Rejected { text: Bytes },
    }
}

impl<B> ResponseBody<B> {
    pub(super) fn passed(body: B, permits: Option<Box<HeldPermits>>, bill: Option<Box<Bill>>) -> Self {
        ResponseBody { inner: Inner::Passed { body }, permits: AssertUnwindSafe(permits), bill: AssertUnwindSafe(bill) }
    }

    pub(super) fn rejected(text: Bytes) -> Self {
        ResponseBody { inner: Inner::Rejected { text }, permits: AssertUnwindSafe(None), bill: AssertUnwindSafe(None) }
    }
}

/// Returns an empty body.
impl<B> Default for ResponseBody<B> {
    fn default() -> Self {
        ResponseBody::rejected(Bytes::new())
    }
}

impl<B: Body<Data = Bytes>> Body for ResponseBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Self::Data>, Self::Error>>> {
        let this = self.project();
        match this.inner.project() {
            Projected::Passed { mut body } => {
                let frame = std::task::ready!(Bill::watch(&mut this.bill.0, || body.as_mut().poll_frame(cx)));
                let has_more = || matches!(&frame, Some(Ok(frame)) if frame.is_data()) && !body.is_end_stream();
                if this.permits.is_some() && !has_more() {
                    this.permits.0 = None;
                }
                Poll::Ready(frame)
            }
            Projected::Rejected { text } if text.is_empty() => Poll::Ready(None),
            Projected::Rejected { text } => Poll::Ready(Some(Ok(Frame::data(std::mem::take(text))))),
        }
    }

    fn is_end_stream(&self) -> bool {
        match &self.inner {
            Inner::Passed { body } => body.is_end_stream(),
            Inner::Rejected { text } => text.is_empty(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.inner {
            Inner::Passed { body } => body.size_hint(),
            Inner::Rejected { text } => SizeHint::with_exact(text.len() as u64),
        }
    }
}
