//! The tower service that `RateLimitLayer` wraps around an inner service.

use std::fmt;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use http::{Request, Response, StatusCode};
use tower_service::Service;

use super::bill::Bill;
use super::body::ResponseBody;
use super::rules::{Rules, Verdict};
use super::status;

/// A service that checks a rate limit before it calls the inner service. Created by
/// [`RateLimitLayer`](super::RateLimitLayer).
///
/// It is ready when the inner service is ready, and has the same error type. A rejected request releases the inner
/// service's readiness without using it. A request that a leaky bucket delays releases it too, and waits for readiness
/// again after the delay.
///
/// ```
/// use quorate_client::layer::{RateLimit, RateLimitLayer};
/// use tower_layer::Layer;
///
/// fn protect<S>(service: S, layer: &RateLimitLayer) -> RateLimit<S> {
///     layer.layer(service)
/// }
/// ```
#[derive(Clone)]
pub struct RateLimit<S> {
    inner: S,
    rules: Arc<Rules>,
}

impl<S> RateLimit<S> {
    pub(super) fn new(inner: S, rules: Arc<Rules>) -> Self {
        RateLimit { inner, rules }
    }
}

impl<S: fmt::Debug> fmt::Debug for RateLimit<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RateLimit").field("inner", &self.inner).finish_non_exhaustive()
    }
}

impl<S, Q, R> Service<Request<Q>> for RateLimit<S>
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
        let rules = self.rules.clone();
        ResponseFuture(Box::pin(async move {
            let (mut parts, mut body) = request.into_parts();
            let (passed, permits) = match rules.check_request(&parts, &mut body).await {
                Verdict::Pass(passed, permits) => (passed, permits),
                Verdict::Reject(response) => return Ok(response.map(ResponseBody::rejected)),
            };
            if let Some((decided, wait)) = &passed {
                parts.extensions.insert(decided.clone());
                if !wait.is_zero() {
                    // Drop the ready instance, so that other requests can use its capacity during the delay.
                    inner = inner.clone();
                    let guard = rules.refund_guard(decided.charge());
                    tokio::time::sleep(*wait).await;
                    poll_fn(|cx| inner.poll_ready(cx)).await?;
                    guard.keep();
                }
            }
            let mut bill = passed.as_ref().and_then(|(decided, _)| Bill::open(&rules, decided));
            let is_preflight = bill.is_some() && status::is_preflight(&parts);
            let result = inner.call(Request::from_parts(parts, body)).await;
            match (&mut bill, &result) {
                (Some(bill), Ok(response)) => bill.respond(response, is_preflight),
                (Some(bill), Err(_)) => bill.end_with(StatusCode::INTERNAL_SERVER_ERROR),
                (None, _) => {}
            }
            let mut response = result?;
            if let Some((decided, _)) = &passed {
                rules.add_headers(decided, &mut response);
            }
            Ok(response.map(|body| ResponseBody::passed(body, permits, bill)))
        }))
    }
}

/// The response future of [`RateLimit`].
///
/// ```
/// use quorate_client::layer::ResponseFuture;
/// /// The response future of an infallible rate-limited service.
/// type Answer<B> = ResponseFuture<B, std::convert::Infallible>;
/// # fn is_future<B>() where Answer<B>: Future {}
/// ```
#[must_use = "futures do nothing unless they are awaited"]
pub struct ResponseFuture<R, E>(pub(super) BoxFuture<'static, Result<Response<ResponseBody<R>>, E>>);

impl<R, E> Future for ResponseFuture<R, E> {
    type Output = Result<Response<ResponseBody<R>>, E>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.0.as_mut().poll(cx)
    }
}

impl<R, E> fmt::Debug for ResponseFuture<R, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ResponseFuture").finish_non_exhaustive()
    }
}
