//! [`RateLimitLayer`]: rate limiting middleware for any tower HTTP service, including axum and tonic.
//!
//! ```no_run
//! use quorate_client::Client;
//! use quorate_client::identity::{ClientIp, FromExtension, Identify};
//! use quorate_client::layer::{Dialect, RateLimitLayer};
//!
//! # #[derive(Clone)] struct User { id: u64 }
//! # async fn f() -> Result<(), Box<dyn std::error::Error>> {
//! let client = Client::builder().endpoints(["127.0.0.1:7600"]).connect().await?;
//! let by_user = FromExtension::new(|user: &User| Some(user.id.to_string()));
//! let layer = RateLimitLayer::new(client, "per-user")
//!     .key(by_user.or_else(ClientIp::trusted(["10.0.0.0/8"])?))
//!     .skip(|request| request.uri.path() == "/health")
//!     .headers([Dialect::XRateLimit]);
//! # let _ = layer; Ok(()) }
//! ```
//!
//! # Responses to rejected requests
//!
//! | case | HTTP | gRPC (with the feature `tonic`) |
//! |---|---|---|
//! | denied | 429 with `Retry-After` and `application/problem+json`; no `Retry-After` if waiting cannot help | `RESOURCE_EXHAUSTED` with `RetryInfo` and `QuotaFailure` |
//! | no decision, and the policy fails closed | 503 with `Retry-After` | `UNAVAILABLE` with `RetryInfo` |
//! | no key under [`MissingKey::Reject`], or an [ambiguous](Identify::is_ambiguous) key | 400 | `INVALID_ARGUMENT` |
//! | the layer is misconfigured: an unknown policy, a cost out of range | 500 | `INTERNAL` |
//! | the cluster refuses the service's credentials, whatever `on_unavailable` says | 500 | `INTERNAL` |
//!
//! Each layer logs failed checks, and a server that provides no peer address, at most once per second.
//!
//! The layer keeps the inner service's error type, and all clones of a layer share one [`Client`].
//!
//! # Billed limits
//!
//! A limit is billed if its policy records usage or spends credits. The layer checks the other limits first, and the billed ones
//! second. It refunds those if the request fails with a status from 500 up, an error, a panic, or a body that breaks before its
//! first chunk, unless the handler [keeps the charge](Decided::keep_charge). The same holds for an inner layer's refusal, a 405, a
//! CORS preflight, and a request that has no response when the client closes. The other limits still count such a request.
//!
//! # Concurrency limits
//!
//! Under a concurrency policy, the layer holds the request's [permit](crate::Permit) until the response body has ended
//! or is dropped, or the service has failed. A connection that is upgraded, such as a WebSocket, outlives its response:
//! take a permit for it in the handler.
//!
//! # Several layers
//!
//! Use one layer per route or group of routes, each with its own policy. Nested layers make independent checks: if an
//! inner layer denies, an outer layer refunds only its billed limits. To charge several limits together or not at all, add
//! them to one layer with [`also`](RateLimitLayer::also). Put that layer behind your authentication, and an
//! [`if_unchecked`](RateLimitLayer::if_unchecked) layer before it.
//!
//! On a tonic server, `named_layer` applies a layer to a single service:
//!
//! ```
//! # fn f(limit: quorate_client::layer::RateLimitLayer) {
//! use tonic::service::LayerExt as _;
//! # let (_, orders) = tonic_health::server::health_reporter();
//! let server = tonic::transport::Server::builder().add_service(limit.named_layer(orders));
//! # drop(server) }
//! ```

#[doc(hidden)]
pub mod admission;
mod bill;
mod body;
mod cost;
mod decided;
mod dialect;
#[cfg(feature = "tonic")]
mod grpc;
mod if_unchecked;
mod late_key;
mod missing_key;
mod rejection;
mod request_body;
mod responder;
mod responses;
mod rules;
mod service;
mod status;
mod windows;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Response, StatusCode};
use quorate_core::Floor;
use tower_layer::Layer;

pub use body::ResponseBody;
pub use cost::RequestCost;
pub use decided::Decided;
pub use dialect::Dialect;
pub use if_unchecked::{IfUnchecked, IfUncheckedLayer};
pub use missing_key::MissingKey;
pub use request_body::BodyDigest;
pub use responder::Responder;
pub use responses::{Denied, NoDecision, service_unavailable, too_many_requests};
use rules::{Rule, Rules};
pub use service::{RateLimit, ResponseFuture};

use crate::client::Client;
use crate::identity::{ClientIp, Identify, Parts};
use crate::local::fallback::Fallback;
use crate::types::request::RequestId;

/// A tower `Layer` that checks a rate limit before each request reaches the service.
///
/// It needs a [`key`](Self::key), and panics when it wraps a service without one. To limit by address, name your proxies with
/// [`ClientIp::trusted`], or say that there are none with [`ClientIp::peer`]. Cloning is cheap, and all clones share the client.
///
/// ```
/// use http::{Request, Response, StatusCode};
/// use quorate_client::identity::Header;
/// use quorate_client::layer::RateLimitLayer;
/// use quorate_client::testing::FakeCluster;
/// use tower::{Layer, ServiceExt};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let policies = "[[policy]]\nname = \"per-user\"\nalgorithm = \"token_bucket\"\ncapacity = 2\nrefill = \"1/m\"";
/// let client = FakeCluster::from_toml(policies)?.connect().await?;
/// let layer = RateLimitLayer::new(client, "per-user").key(Header::new("x-user")?).cost(2);
/// let service = layer.layer(tower::service_fn(async |_: Request<()>| Ok::<_, std::io::Error>(Response::new(()))));
///
/// let request = || Request::get("/").header("x-user", "alice").body(());
/// assert_eq!(service.clone().oneshot(request()?).await?.status(), StatusCode::OK);
/// let denied = service.oneshot(request()?).await?;
/// assert_eq!(denied.status(), StatusCode::TOO_MANY_REQUESTS);
/// assert_eq!(denied.headers()["retry-after"], "120");
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct RateLimitLayer {
    rules: Arc<Rules>,
}

impl RateLimitLayer {
    /// Creates a layer that checks `policy` for each request. The policy may be applied to the cluster after the
    /// service starts. Until it exists, the layer rejects requests, and logs the reason.
    pub fn new(client: Client, policy: impl Into<Arc<str>>) -> Self {
        let rule = Rule::new(policy, ClientIp::peer());
        RateLimitLayer { rules: Arc::new(Rules::new(client, rule)) }
    }

    /// Sets the key that requests are charged to: an extractor from [`identity`](crate::identity), a combination of
    /// them, or a closure.
    ///
    /// ```
    /// # fn f(layer: quorate_client::layer::RateLimitLayer) {
    /// use quorate_client::identity::Parts;
    /// let layer = layer.key(|request: &Parts| Some(request.uri.path().to_owned()));
    /// # }
    /// ```
    #[must_use]
    pub fn key(self, key: impl Identify) -> Self {
        self.with(|rules| {
            (rules.first.key, rules.first.late_key, rules.has_key) = (Arc::new(key), Arc::default(), true)
        })
    }

    /// Chooses the policy for each request, for example by the customer's plan. If `choose` returns `None`, the policy
    /// given to [`new`](Self::new) applies. Each policy counts a key's usage separately.
    ///
    /// Never take the name from the request itself, or callers can pick their own limit.
    ///
    /// ```
    /// # fn f(layer: quorate_client::layer::RateLimitLayer) {
    /// # #[derive(Clone)] struct Account { is_paying: bool }
    /// use quorate_client::identity::Parts;
    /// let by_plan = |request: &Parts| request.extensions.get::<Account>()?.is_paying.then_some("pro");
    /// let layer = layer.choose_policy(by_plan);
    /// # }
    /// ```
    #[must_use]
    pub fn choose_policy<P: Into<Arc<str>>>(
        self,
        choose: impl Fn(&Parts) -> Option<P> + Send + Sync + 'static,
    ) -> Self {
        self.with(|rules| rules.choose_policy = Some(Arc::new(move |request: &Parts| choose(request).map(Into::into))))
    }

    /// Supplies the size of the layer's first limit for each request: see [`Limit::limit`](crate::Limit::limit). If
    /// `limit` returns `None`, the policy's own limit applies. The policy needs `caller_limit = true`.
    ///
    /// ```
    /// # fn f(layer: quorate_client::layer::RateLimitLayer) {
    /// # #[derive(Clone)] struct Account { seats: u64 }
    /// use quorate_client::identity::Parts;
    /// let layer = layer.limit(|request: &Parts| Some(request.extensions.get::<Account>()?.seats * 1_000));
    /// # }
    /// ```
    #[must_use]
    pub fn limit(self, limit: impl Fn(&Parts) -> Option<u64> + Send + Sync + 'static) -> Self {
        self.with(|rules| rules.first.limit = Some(Arc::new(limit)))
    }

    /// Sets the floor for each request under the limit that was added last: the layer's first, or that of the latest
    /// [`also`](Self::also). As the limit runs low, it sheds the requests with the highest floors first. See
    /// [`Limit::leave`](crate::Limit::leave).
    ///
    /// ```
    /// # fn f(layer: quorate_client::layer::RateLimitLayer) {
    /// use quorate_client::Floor;
    /// use quorate_client::identity::Parts;
    /// let is_batch = |request: &Parts| request.uri.path().starts_with("/batch/");
    /// let layer = layer.leave(move |request: &Parts| if is_batch(request) { Floor::percent(30) } else { Floor::NONE });
    /// # }
    /// ```
    #[must_use]
    pub fn leave(self, floor: impl Fn(&Parts) -> Floor + Send + Sync + 'static) -> Self {
        self.with(|rules| rules.last_mut().floor = Some(Arc::new(floor)))
    }

    /// Applies the limit that was added last only to the requests for which `applies` returns `true`. This makes a route's own
    /// limit part of the request's one check, so that a request that it denies costs the other limits nothing.
    ///
    /// ```
    /// # fn f(layer: quorate_client::layer::RateLimitLayer) {
    /// use quorate_client::identity::ClientIp;
    /// let layer = layer.also("search", ClientIp::peer()).only_if(|request| request.uri.path() == "/search");
    /// # }
    /// ```
    #[must_use]
    pub fn only_if(self, applies: impl Fn(&Parts) -> bool + Send + Sync + 'static) -> Self {
        self.with(|rules| rules.last_mut().only_if = Some(Arc::new(applies)))
    }

    /// Bills the requests that have the same [`RequestId`], method, target and body only once. A request for which `id` returns
    /// `None` is always charged, and so is one whose earlier charge was refunded. The ID covers the billed limits, or else those
    /// of a day or longer. The others count every repeat.
    ///
    /// The handler must return the result that it has stored under [`Decided::request_id`], if there is one, or a repeat gets its
    /// work for free. An ID that comes again with other costs gets status 422.
    ///
    /// The layer reads the body of a request with an ID before the check: axum's up to a `DefaultBodyLimit` outside this layer,
    /// and tonic's up to 4 MiB. A larger one gets 413. Any other body, or a stream in both directions, needs a [`BodyDigest`].
    ///
    /// ```
    /// # fn f(layer: quorate_client::layer::RateLimitLayer) {
    /// let layer = layer.request_id(|request| Some(request.headers.get("idempotency-key")?.to_str().ok()?.to_owned()));
    /// # }
    /// ```
    #[must_use]
    pub fn request_id<I: Into<RequestId>>(self, id: impl Fn(&Parts) -> Option<I> + Send + Sync + 'static) -> Self {
        self.with(|rules| {
            rules.request_id =
                Some(Arc::new(move |request| id(request).map(Into::into).filter(|id| !id.text.is_empty())))
        })
    }

    /// Also refunds the requests whose status `is_refunded` selects, in the background: their [billed limits](self#billed-limits),
    /// or all limits if none is billed. A [replay](Self::request_id) from 400 up is always free, but with this method its 404 and
    /// 410 follow `is_refunded`.
    ///
    /// An error or a panic of the service counts as 500, and so does a body that fails before its first chunk. A gRPC status
    /// counts as its HTTP equivalent. Put a timeout layer inside this one, so that its response counts too.
    ///
    /// ```
    /// # fn f(layer: quorate_client::layer::RateLimitLayer) {
    /// let layer = layer.refund_on(|status| status.is_client_error());
    /// # }
    /// ```
    #[must_use]
    pub fn refund_on(self, is_refunded: impl Fn(StatusCode) -> bool + Send + Sync + 'static) -> Self {
        self.with(|rules| rules.refund_on = Some(Arc::new(is_refunded)))
    }

    /// Refunds a request that is dropped before its first chunk, as by a timeout layer outside this one. A caller that hangs up
    /// looks the same, so it can then start work for free. By default, a request that has reached the service stays billed.
    #[must_use]
    pub fn refund_if_canceled(self) -> Self {
        self.with(|rules| rules.refunds_if_canceled = true)
    }

    /// Sets the cost of a request in units: a constant, or a closure that takes the request. The default is 1. It
    /// applies to every limit of this layer that has no cost of its own. A cost above 10^12 counts as a bug in the
    /// service, so bound any cost derived from caller input.
    ///
    /// ```
    /// # fn f(layer: quorate_client::layer::RateLimitLayer) {
    /// use quorate_client::identity::Parts;
    /// let layer = layer.cost(|request: &Parts| if request.method == "GET" { 1 } else { 5 });
    /// # }
    /// ```
    #[must_use]
    pub fn cost(self, cost: impl RequestCost) -> Self {
        self.with(|rules| rules.cost = Arc::new(cost))
    }

    /// Adds another limit to each request, up to 16 in total. Unless all limits grant the request, none is charged.
    ///
    /// Keys on the same shard are charged in one command. Use [`Identify::tagged`] to put them on the same shard.
    ///
    /// ```
    /// # fn f(layer: quorate_client::layer::RateLimitLayer) -> Result<(), quorate_client::identity::IdentityError> {
    /// use quorate_client::identity::{Header, Identify};
    /// let tenant = Header::new("x-tenant")?.tagged();
    /// let layer = layer.key((tenant.clone(), Header::new("x-user")?)).also("per-tenant", tenant);
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn also(self, policy: impl Into<Arc<str>>, key: impl Identify) -> Self {
        self.with(|rules| rules.others.push(Rule::new(policy, key)))
    }

    /// Like [`also`](Self::also), but the limit has its own cost.
    #[must_use]
    pub fn also_costing(self, policy: impl Into<Arc<str>>, key: impl Identify, cost: impl RequestCost) -> Self {
        let cost: Arc<dyn RequestCost> = Arc::new(cost);
        self.with(|rules| rules.others.push(Rule { cost: Some(cost), ..Rule::new(policy, key) }))
    }

    /// Like [`also`](Self::also), but with a caller-supplied limit for each request, as with [`limit`](Self::limit).
    #[must_use]
    pub fn also_limited(
        self,
        policy: impl Into<Arc<str>>,
        key: impl Identify,
        limit: impl Fn(&Parts) -> Option<u64> + Send + Sync + 'static,
    ) -> Self {
        self.with(|rules| rules.others.push(Rule { limit: Some(Arc::new(limit)), ..Rule::new(policy, key) }))
    }

    /// Passes the requests for which `skip` returns `true` without a check, such as health probes. They need no key, are
    /// not charged, get no rate limit headers, and pass during an outage. None of the layer's extractors or other
    /// closures runs for them. If you call this several times, a request is skipped if any of the closures says so.
    ///
    /// The handler still finds a [`Decided`]: that of an outer layer, or else one that [is skipped](Decided::is_skipped).
    ///
    /// Never skip by something that a caller can add to any request, such as a `User-Agent`.
    ///
    /// ```
    /// # fn f(layer: quorate_client::layer::RateLimitLayer) {
    /// let layer = layer
    ///     .skip(|request| request.uri.path() == "/health")
    ///     .skip(|request| request.uri.path().starts_with("/grpc.health.v1.Health/"));
    /// # }
    /// ```
    #[must_use]
    pub fn skip(self, skip: impl Fn(&Parts) -> bool + Send + Sync + 'static) -> Self {
        self.with(|rules| rules.skips.push(Arc::new(skip)))
    }

    /// Sets the handling of requests without a key. The default is [`MissingKey::Reject`].
    #[must_use]
    pub fn missing_key(self, missing: MissingKey) -> Self {
        self.with(|rules| rules.missing = missing)
    }

    /// Sets the rate limit headers for granted and denied requests. The default is [`Dialect::XRateLimit`], and `[]`
    /// disables them. Regardless of this setting, a denial has `Retry-After` if waiting can help.
    #[must_use]
    pub fn headers(self, dialects: impl IntoIterator<Item = Dialect>) -> Self {
        let dialects = dialects.into_iter().collect();
        self.with(|rules| rules.dialects = dialects)
    }

    /// Customizes the response to a denied request. The callback receives the default response and returns the one to
    /// send. A request that costs more than its policy's `max_cost` gets no decision, and goes to
    /// [`on_no_decision`](Self::on_no_decision) instead.
    ///
    /// ```
    /// # fn f(layer: quorate_client::layer::RateLimitLayer) {
    /// let layer = layer.on_denied(|denied, mut response| {
    ///     if denied.request.uri.path().starts_with("/pages/") {
    ///         *response.body_mut() = "<h1>Please slow down</h1>".into();
    ///         response.headers_mut().insert("content-type", "text/html".parse().unwrap());
    ///     }
    ///     response
    /// });
    /// # }
    /// ```
    #[must_use]
    pub fn on_denied(
        self,
        answer: impl Fn(&Denied<'_>, Response<Bytes>) -> Response<Bytes> + Send + Sync + 'static,
    ) -> Self {
        self.with(|rules| rules.on_denied = Some(Arc::new(answer)))
    }

    /// Like [`on_denied`](Self::on_denied), for a request that got no decision under a policy that fails closed. That
    /// happens if the cluster did not respond in time or had no capacity for the key, or this process reached its
    /// in-flight limit.
    ///
    /// The callback also runs if a request costs more than its policy's `max_cost`. The error kind is then
    /// [`CostAboveMax`](crate::ErrorKind::CostAboveMax), the response is a 429, and waiting does not help.
    #[must_use]
    pub fn on_no_decision(
        self,
        answer: impl Fn(&NoDecision<'_>, Response<Bytes>) -> Response<Bytes> + Send + Sync + 'static,
    ) -> Self {
        self.with(|rules| rules.on_no_decision = Some(Arc::new(answer)))
    }

    /// Customizes the response to a request without a key, for example to return 401 if a missing key means that the
    /// caller is not signed in.
    ///
    /// ```
    /// # fn f(layer: quorate_client::layer::RateLimitLayer) {
    /// let layer = layer.on_missing_key(|_request, mut response| {
    ///     *response.status_mut() = http::StatusCode::UNAUTHORIZED;
    ///     response
    /// });
    /// # }
    /// ```
    #[must_use]
    pub fn on_missing_key(
        self,
        answer: impl Fn(&Parts, Response<Bytes>) -> Response<Bytes> + Send + Sync + 'static,
    ) -> Self {
        self.with(|rules| rules.on_missing_key = Some(Arc::new(answer)))
    }

    /// Sets the fallback for when the cluster does not respond in time, overriding the policies. See
    /// [`Check::on_unavailable`](crate::Check::on_unavailable).
    #[must_use]
    pub fn on_unavailable(self, fallback: Fallback) -> Self {
        self.with(|rules| rules.terms.on_unavailable = Some(fallback))
    }

    /// Enables shadow mode, which shows what a limit would do: the layer checks and charges, but rejects nothing.
    /// Callers see no headers and no delays. The service finds the decision in the request extensions, and denials are
    /// logged at `debug`. If the check fails, the service finds a placeholder decision that has no limit data and holds
    /// the [cause](crate::Decision::cause).
    #[must_use]
    pub fn shadow(self, shadow: bool) -> Self {
        self.with(|rules| rules.terms.shadow = shadow)
    }

    /// Sets whether the layer waits for the `delay` of a leaky bucket's grant before it calls the service. The default
    /// is `true`. If `false`, the service must read the delay from the request extensions and wait itself.
    #[must_use]
    pub fn wait_turn(self, wait: bool) -> Self {
        self.with(|rules| rules.wait_turn = wait)
    }

    /// Denies requests that a leaky bucket would delay for longer than this. By default only the queue size bounds the
    /// delay. Choose a value that callers are willing to wait.
    #[must_use]
    pub fn max_delay(self, delay: Duration) -> Self {
        self.with(|rules| rules.terms.max_delay = Some(delay))
    }

    /// Sets how long to wait for a decision. The default is the client's deadline.
    ///
    /// During an outage, requests wait this long only until the circuit breakers open. This also holds for a deadline
    /// longer than the client's, because the client's breakers use the longest deadline of any of its layers.
    #[must_use]
    pub fn deadline(self, deadline: Duration) -> Self {
        self.with(|rules| rules.set_deadline(deadline))
    }

    /// Turns this layer into one that guards every route, and authentication itself. Put it outside your authentication, with a
    /// limit per address.
    ///
    /// Its limits join the check of the first inner layer, so a request that is denied there costs its address nothing. Any other
    /// request is charged in the background when its response starts, if necessary as a debt. Only a CORS preflight is free.
    ///
    /// A process passes at most 8 requests of one address that have neither reached an inner layer nor been charged, and no more than
    /// the units that it knows to be left. So an address exceeds its limit by at most 8 requests for each process. A further request
    /// waits briefly for its turn, and otherwise reserves its units first.
    ///
    /// ```
    /// # fn f(client: quorate_client::Client) {
    /// use quorate_client::identity::ClientIp;
    /// use quorate_client::layer::RateLimitLayer;
    /// let guard = RateLimitLayer::new(client, "per-address").key(ClientIp::peer()).if_unchecked();
    /// # }
    /// ```
    #[must_use]
    pub fn if_unchecked(self) -> IfUncheckedLayer {
        IfUncheckedLayer::new(self)
    }

    fn with(mut self, change: impl FnOnce(&mut Rules)) -> Self {
        change(Arc::make_mut(&mut self.rules));
        self
    }
}

impl<S> Layer<S> for RateLimitLayer {
    type Service = RateLimit<S>;

    fn layer(&self, inner: S) -> RateLimit<S> {
        self.rules.assert_has_key();
        RateLimit::new(inner, self.rules.clone())
    }
}

impl fmt::Debug for RateLimitLayer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let policies: Vec<_> = self.rules.all().map(|rule| &rule.policy).collect();
        f.debug_struct("RateLimitLayer").field("policies", &policies).finish_non_exhaustive()
    }
}
