//! A response body that lasts no longer than its caller's token, and that counts as an open call until it is dropped.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::HeaderMap;
use http_body::{Body as HttpBody, Frame, SizeHint};
use tokio::time::sleep;
use tonic::Status;
use tonic::body::Body;

use super::insecure::OpenCall;
use crate::caps;

struct GuardedBody {
    body: Body,
    ended: Option<BoxFuture<'static, Status>>,
    _open: Option<OpenCall>,
}

/// Wraps `body` so that it holds `open`, and fails shortly after `ended` resolves.
pub(super) fn guard(body: Body, ended: Option<BoxFuture<'static, Status>>, open: Option<OpenCall>) -> Body {
    if ended.is_none() && open.is_none() {
        return body;
    }
    let after_grace = |refusal| sleep(caps::TOKEN_END_GRACE).map(|()| refusal);
    Body::new(GuardedBody { body, ended: ended.map(|ended| ended.then(after_grace).boxed()), _open: open })
}

impl HttpBody for GuardedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if let Some(Poll::Ready(refusal)) = self.ended.as_mut().map(|ended| ended.poll_unpin(context)) {
            (self.body, self.ended) = (Body::empty(), None);
            let mut trailers = HeaderMap::new();
            refusal.add_header(&mut trailers)?;
            return Poll::Ready(Some(Ok(Frame::trailers(trailers))));
        }
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
