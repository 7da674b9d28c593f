//! The request extension that carries the decision to the handler.

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::Instant;

use crate::types::charge::Charge;
use crate::types::decision::Decision;

/// The rate limit decision for a request. The layer inserts it into the request's extensions, or into the response's
/// extensions if the request is denied. It dereferences to [`Decision`], and clones share one decision.
///
/// With the `axum` feature it is also an extractor. With nested layers, it holds the innermost layer's decision. If a
/// layer in shadow mode gets no decision, it inserts a grant marked [`FailOpen`](crate::DecidedBy::FailOpen).
///
/// ```
/// use quorate_client::layer::Decided;
///
/// async fn handle(request: http::Request<String>) -> String {
///     match request.extensions().get::<Decided>() {
///         Some(decided) => format!("{} of {} left", decided.remaining, decided.limit),
///         None => "no limit was checked".to_owned(),
///     }
/// }
/// ```
#[derive(Clone)]
pub struct Decided(Arc<Inner>);

struct Inner {
    decision: Decision,
    decided_at: Instant,
    taken: AtomicBool,
    is_kept: AtomicBool,
    is_skipped: bool,
    is_billed: bool,
    request_id: Option<Arc<str>>,
}

impl Inner {
    fn of(decision: Decision) -> Inner {
        let (taken, is_kept) = Default::default();
        Inner {
            decision,
            decided_at: Instant::now(),
            taken,
            is_kept,
            is_skipped: false,
            is_billed: false,
            request_id: None,
        }
    }
}

impl Decided {
    pub(super) fn new(decision: Decision, is_billed: bool, request_id: Option<Arc<str>>) -> Self {
        Decided(Arc::new(Inner { is_billed, request_id, ..Inner::of(decision) }))
    }

    pub(super) fn skipped() -> Self {
        Decided(Arc::new(Inner { is_skipped: true, ..Inner::of(Decision::unlimited()) }))
    }

    /// Returns the request's [ID](super::RateLimitLayer::request_id), bound to its method, target and body. Store the result of an
    /// order under this and its customer.
    pub fn request_id(&self) -> Option<&str> {
        self.0.request_id.as_deref()
    }

    /// Keeps the request billed however it ends, as for work that has been done before a failure.
    pub fn keep_charge(&self) {
        self.0.is_kept.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_kept(&self) -> bool {
        self.0.is_kept.load(Ordering::Relaxed)
    }

    /// Returns whether the charge is that of limits which record usage.
    pub(super) fn is_billed(&self) -> bool {
        self.0.is_billed
    }

    /// Returns whether the request passed without a check, because of [`skip`](super::RateLimitLayer::skip). The decision
    /// then reads like that of a disabled policy: it is allowed, lists no limits, and has [`u64::MAX`] remaining.
    pub fn is_skipped(&self) -> bool {
        self.0.is_skipped
    }

    /// Takes the charge, so that a request that turned out to cost nothing can be refunded with
    /// [`Client::refund`](crate::Client::refund). Only the first call across all clones returns it. Returns `None` if
    /// the decision charged nothing. If some limits are billed, it is the charge of those alone.
    ///
    /// With a request ID, the refund speaks only for this request. The order stays billed if a repeat of it, or the request
    /// that this one repeats, has been served. If such a refund fails in an outage, the client keeps trying for 30 s.
    ///
    /// ```
    /// # async fn f(client: quorate_client::Client, decided: quorate_client::layer::Decided) {
    /// if let Some(charge) = decided.take_charge() {
    ///     // The response came from a cache.
    ///     client.refund(charge).await.ok();
    /// }
    /// # }
    /// ```
    pub fn take_charge(&self) -> Option<Charge> {
        if self.0.taken.swap(true, Ordering::Relaxed) { None } else { self.charge() }
    }

    /// Returns the time since the decision. The reset times in the response headers are reduced by it, since the
    /// handler may be slow.
    pub(super) fn age(&self) -> Duration {
        self.0.decided_at.elapsed()
    }

    /// Returns the charge without marking it as taken. The handler may have it too.
    pub(super) fn charge(&self) -> Option<Charge> {
        Charge::from_decision(&self.0.decision)
    }
}

impl Deref for Decided {
    type Target = Decision;

    fn deref(&self) -> &Decision {
        &self.0.decision
    }
}

impl fmt::Debug for Decided {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.decision.fmt(f)
    }
}

#[cfg(feature = "axum")]
mod extract {
    use std::convert::Infallible;

    use axum::extract::{FromRequestParts, OptionalFromRequestParts};
    use http::StatusCode;
    use http::request::Parts;

    use super::Decided;

    /// Rejects with 500 if the route has no layer, or `MissingKey::Skip` skipped all its limits. Extract
    /// `Option<Decided>` if that can happen.
    impl<S: Send + Sync> FromRequestParts<S> for Decided {
        type Rejection = (StatusCode, &'static str);

        async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Self::Rejection> {
            let missing = "no rate limit was checked: the route has no RateLimitLayer, or it skipped this request";
            parts.extensions.get().cloned().ok_or((StatusCode::INTERNAL_SERVER_ERROR, missing))
        }
    }

    impl<S: Send + Sync> OptionalFromRequestParts<S> for Decided {
        type Rejection = Infallible;

        async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Option<Self>, Infallible> {
            Ok(parts.extensions.get().cloned())
        }
    }
}
