//! The layer that stands before authentication, and limits the requests that never reach the layer behind it.
//!
//! ```text
//!  request ─► IfUnchecked ─► authentication ─► RateLimit ─► handler     one check, with all limits
//!                  ▲               │
//!                  └───── 401 ─────┘                                    one check, of the address alone
//! ```

use std::fmt;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::header::{ACCESS_CONTROL_REQUEST_METHOD, AUTHORIZATION, COOKIE, ORIGIN, VARY};
use http::{Method, Request, Response};
use tower_layer::Layer;
use tower_service::Service;

use super::body::ResponseBody;
use super::rules::Verdict;
use super::seen::{Mark, Seen};
use super::service::ResponseFuture;
use super::{RateLimitLayer, status};
use crate::identity::Parts;
use crate::telemetry::setup::{self, SetupLog};

/// A tower `Layer` that limits only the requests that no inner layer has checked. Created by
/// [`RateLimitLayer::if_unchecked`].
#[derive(Clone, Debug)]
pub struct IfUncheckedLayer {
    limits: RateLimitLayer,
    unchecked_log: Arc<SetupLog>,
}

impl IfUncheckedLayer {
    pub(super) fn new(limits: RateLimitLayer) -> Self {
        IfUncheckedLayer { limits, unchecked_log: Arc::default() }
    }

    /// Checks a request that has been answered with `response`. Returns the rejection to send in its place, if any.
    async fn check<R>(&self, request: &Parts, seen: Seen, response: &mut Response<R>) -> Option<Response<Bytes>> {
        let (status, rules) = (status::of_response(response), &self.limits.rules);
        let (is_served, has_failed) = (status.is_success(), status.as_u16() >= 400);
        if is_served && is_preflight(request) {
            return None;
        }
        // An inner layer may stand before authentication too.
        let is_refused = matches!(status.as_u16(), 401 | 403);
        if seen != Seen::Never && !is_refused {
            if seen == Seen::WithoutPolicy && is_served {
                self.warn(request);
            }
            return None;
        }
        let is_read = matches!(request.method, Method::GET | Method::HEAD);
        // A public page is limited by its address, which is no mistake.
        if is_served && (!is_read || request.headers.contains_key(AUTHORIZATION)) {
            self.warn(request);
        }
        match rules.check_request(request).await {
            Verdict::Reject(mut rejection) if has_failed || is_read => {
                for (name, value) in response.headers() {
                    if name == VARY || name.as_str().starts_with("access-control-") {
                        rejection.headers_mut().append(name, value.clone());
                    }
                }
                return Some(rejection);
            }
            // The work may be done, and a 429 would make the caller repeat it.
            Verdict::Reject(_) => self.warn(request),
            Verdict::Pass(Some((decided, _)), _) => rules.add_headers(&decided, response),
            Verdict::Pass(None, _) => {}
        }
        None
    }

    fn warn(&self, request: &Parts) {
        if let Some(before) = self.unchecked_log.sample() {
            tracing::warn!(
                target: setup::TARGET,
                policy = &*self.limits.rules.first.policy,
                path = ?request.uri.path(),
                before,
                "a request was served without a check of this policy; put a RateLimitLayer that has it before the \
                 route, or skip the route"
            );
        }
    }
}

/// Returns whether `request` is a CORS preflight. A browser sends those without credentials.
fn is_preflight(request: &Parts) -> bool {
    let has = |name| request.headers.contains_key(name);
    request.method == Method::OPTIONS
        && has(ORIGIN)
        && has(ACCESS_CONTROL_REQUEST_METHOD)
        && !has(AUTHORIZATION)
        && !has(COOKIE)
}

impl<S> Layer<S> for IfUncheckedLayer {
    type Service = IfUnchecked<S>;

    fn layer(&self, inner: S) -> IfUnchecked<S> {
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
    S: Service<Request<Q>, Response = Response<R>>,
    S::Future: Send + 'static,
    S::Error: Send + 'static,
    R: Send + 'static,
{
    type Response = Response<ResponseBody<R>>;
    type Error = S::Error;
    type Future = ResponseFuture<R, S::Error>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Q>) -> Self::Future {
        let (mut parts, body) = request.into_parts();
        let rules = &self.layer.limits.rules;
        let request = (!rules.is_skipped(&parts)).then(|| parts.clone());
        let mark = Mark::insert(&mut parts, rules.choose_policy.is_none().then(|| Arc::clone(&rules.first.policy)));
        let (layer, response) = (self.layer.clone(), self.inner.call(Request::from_parts(parts, body)));
        ResponseFuture(Box::pin(async move {
            let mut result = response.await;
            let seen = mark.seen();
            if let Some(request) = request.filter(|_| seen != Seen::Covered) {
                match &mut result {
                    Ok(response) => {
                        if let Some(rejection) = Box::pin(layer.check(&request, seen, response)).await {
                            return Ok(rejection.map(ResponseBody::rejected));
                        }
                    }
                    Err(_) if seen == Seen::Never => drop(Box::pin(layer.limits.rules.check_request(&request)).await),
                    Err(_) => {}
                }
            }
            Ok(result?.map(|body| ResponseBody::passed(body, None, None)))
        }))
    }
}
