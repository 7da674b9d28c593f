//! The layer that stands before authentication, and guards every route.
//!
//! ```text
//!  request ─► IfUnchecked ─► authentication ─► RateLimit ─► handler     one check, with the limits of both
//!                  ▲               │
//!                  └───── 401 ─────┘                                    one check, in the background
//! ```

use std::fmt;
use std::task::{Context, Poll};

use http::{Request, Response};
use tower_layer::Layer;
use tower_service::Service;

use super::body::ResponseBody;
use super::rules::{Tickets, Verdict};
use super::service::ResponseFuture;
use super::{RateLimitLayer, status};

/// A tower `Layer` that limits every request, and leaves the check to an inner layer if it can. Created by
/// [`RateLimitLayer::if_unchecked`].
#[derive(Clone, Debug)]
pub struct IfUncheckedLayer {
    limits: RateLimitLayer,
}

impl IfUncheckedLayer {
    pub(super) fn new(limits: RateLimitLayer) -> Self {
        IfUncheckedLayer { limits }
    }
}

impl<S> Layer<S> for IfUncheckedLayer {
    type Service = IfUnchecked<S>;

    fn layer(&self, inner: S) -> IfUnchecked<S> {
        self.limits.rules.assert_has_key();
        IfUnchecked { inner, layer: self.clone() }
    }
}

/// The service of an [`IfUncheckedLayer`].
#[derive(Clone)]
pub struct IfUnchecked<S> {
    inner: S,
    layer: IfUncheckedLayer,
}

impl<S: fmt::Debug> fmt::Debug for IfUnchecked<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("IfUnchecked").field("inner", &self.inner).finish_non_exhaustive()
    }
}

impl<S, Q, R> Service<Request<Q>> for IfUnchecked<S>
where
    S: Service<Request<Q>, Response = Response<R>> + Clone + Send + 'static,
    S::Future: Send + 'static,
    Q: Send + 'static,
{
    type Response = Response<ResponseBody<R>>;
    type Error = S::Error;
    type Future = ResponseFuture<R, S::Error>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Q>) -> Self::Future {
        // Take the instance that was polled ready; its clone may not be ready.
        let clone = self.inner.clone();
        let mut inner = std::mem::replace(&mut self.inner, clone);
        let rules = self.layer.limits.rules.clone();
        ResponseFuture(Box::pin(async move {
            let (mut parts, body) = request.into_parts();
            let (verdict, ticket) = rules.guard_request(&parts).await;
            let (prepaid, permits) = match verdict {
                Verdict::Pass(prepaid, permits) => (prepaid, permits),
                Verdict::Reject(response) => return Ok(response.map(ResponseBody::rejected)),
            };
            if let Some(ticket) = &ticket {
                parts.extensions.get_or_insert_default::<Tickets>().0.push(ticket.clone());
            }
            if let Some((_, wait)) = prepaid.as_ref().filter(|(_, wait)| !wait.is_zero()) {
                tokio::time::sleep(*wait).await;
            }
            let is_preflight = status::is_preflight(&parts);
            let result = inner.call(Request::from_parts(parts, body)).await;
            match ticket {
                Some(ticket) if is_preflight && result.as_ref().is_ok_and(status::allows_preflight) => ticket.waive(),
                Some(ticket) => ticket.charge(),
                None => {}
            }
            let mut response = result?;
            if let Some((decided, _)) = prepaid.as_ref().filter(|_| !status::is_refusal(&response)) {
                rules.add_headers(decided, &mut response);
            }
            Ok(response.map(|body| ResponseBody::passed(body, permits, None)))
        }))
    }
}
