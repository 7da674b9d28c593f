//! Request and response bodies that last no longer than their caller's token.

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

/// Resolves with the refusal once a token has been revoked or has expired. `None` if the caller has no token.
type Ended = Option<BoxFuture<'static, Status>>;

struct GuardedBody {
    body: Body,
    ended: Ended,
    /// Returns the body's last item for a refusal.
    last: fn(Status) -> Result<Frame<Bytes>, Status>,
    _open: Option<OpenCall>,
}

/// Wraps `body` so that it fails when `ended` resolves. A call is admitted by its headers, and its caller could
/// otherwise withhold the message until after a revocation. A call whose request is complete is not affected.
pub(super) fn guard_request(body: Body, ended: Ended) -> Body {
    if ended.is_none() { body } else { Body::new(GuardedBody { body, ended, last: Err, _open: None }) }
}

/// Wraps `body` so that it holds `open`, and fails shortly after `ended` resolves.
pub(super) fn guard_response(body: Body, ended: Ended, open: Option<OpenCall>) -> Body {
    if ended.is_none() && open.is_none() {
        return body;
    }
    let after_grace = |refusal| sleep(caps::TOKEN_END_GRACE).map(|()| refusal);
    let ended = ended.map(|ended| ended.then(after_grace).boxed());
    Body::new(GuardedBody { body, ended, last: trailers, _open: open })
}

fn trailers(status: Status) -> Result<Frame<Bytes>, Status> {
    let mut trailers = HeaderMap::new();
    status.add_header(&mut trailers)?;
    Ok(Frame::trailers(trailers))
}

impl HttpBody for GuardedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if let Some(Poll::Ready(refusal)) = self.ended.as_mut().map(|ended| ended.poll_unpin(context)) {
            (self.body, self.ended) = (Body::empty(), None);
            return Poll::Ready(Some((self.last)(refusal)));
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
