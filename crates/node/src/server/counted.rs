//! Counts the gRPC calls of callers that a node serves, and those that it does not. Frames and the calls of a batch are
//! counted where they are answered.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use futures::{FutureExt as _, TryFutureExt as _};
use http::{Request, Response};
use quorate_http::unserved::{NotServed, Reason, Unserved};
use quorate_proto::{timeout, trailers};
use tonic::Status;
use tonic::body::Body;
use tower::Service;

use crate::caps;
use crate::metrics::reason_of_status;

/// What the answer to a call says about the service that callers get.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// A call on limits, in which only a policy can be missing.
    Limits,
    /// A call on keys or plans, which may ask for what does not exist.
    Keys,
    /// Opening a stream decides nothing, but a refusal affects all its calls.
    Stream,
    /// A call of an operator, a peer or a probe. Only a refusal of the connection or the credentials counts.
    Other,
}

impl Kind {
    fn of(path: &str) -> Kind {
        match path.strip_prefix("/quorate.v1.").and_then(|method| method.split_once('/')) {
            Some(("Checks", "Frames") | ("Topology" | "LimitsBatches", _) | ("Limits", "Authenticate")) => Kind::Stream,
            Some(("Keys", "Top" | "Explain") | ("Checks", "ReportFalsePositive")) => Kind::Other,
            Some(("Checks" | "Limits" | "Requests", _)) => Kind::Limits,
            Some(("Keys" | "Plans", _)) => Kind::Keys,
            _ => Kind::Other,
        }
    }

    /// `is_hopeless` says whether the call's deadline was too short for any cluster.
    fn count(self, response: &Response<Body>, is_hopeless: bool, unserved: &Unserved) {
        if let Some(NotServed { reason, error, .. }) = response.extensions().get() {
            return unserved.add(*reason, 1, error);
        }
        // A failed call has its status in the headers.
        let Some(status) = Status::from_header_map(response.headers()) else {
            return unserved.add_served(matches!(self, Kind::Limits | Kind::Keys).into());
        };
        let trailer = status.metadata().get(trailers::REASON).and_then(|reason| reason.to_str().ok());
        let reason = match (self, reason_of_status(status.code(), trailer.unwrap_or_default(), status.message())) {
            (Kind::Keys, Some(Reason::UnknownPolicy)) => Reason::Conflict,
            (Kind::Other, _) | (_, None) => return,
            (_, Some(Reason::Deadline | Reason::Uncommitted | Reason::Unavailable)) if is_hopeless => Reason::Invalid,
            (_, Some(reason)) => reason,
        };
        unserved.add(reason, 1, status.message());
    }
}

/// Returns the response that refuses a call for `reason`.
pub(crate) fn refuse(reason: Reason, refusal: Status) -> Response<Body> {
    let error = refusal.message().to_owned();
    let mut response = refusal.into_http();
    NotServed::mark(&mut response, reason, error);
    response
}

/// A tower service that counts the responses of `services`.
#[derive(Clone)]
pub(super) struct Counted<S> {
    pub(super) services: S,
    pub(super) unserved: Arc<Unserved>,
}

impl<S> Service<Request<Body>> for Counted<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.services.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let (kind, unserved) = (Kind::of(request.uri().path()), Arc::clone(&self.unserved));
        let timeout = request.headers().get(timeout::HEADER).and_then(|text| timeout::parse(text.to_str().ok()?));
        let is_hopeless = timeout.is_some_and(|timeout| timeout < caps::HOPELESS_DEADLINE);
        self.services.call(request).inspect_ok(move |response| kind.count(response, is_hopeless, &unserved)).boxed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_count_only_if_a_caller_goes_without_its_decision() {
        let counted = |method: &str, response: Response<Body>| {
            let unserved = Unserved::default();
            Kind::of(&format!("/quorate.v1.{method}")).count(&response, false, &unserved);
            Reason::ALL.iter().copied().find(|reason| unserved.total(*reason) > 0)
        };
        let missing = || Status::not_found("missing").into_http();
        assert_eq!(counted("Requests/Check", missing()), Some(Reason::UnknownPolicy));
        assert_eq!(counted("Plans/UsageGet", missing()), Some(Reason::Conflict));
        assert_eq!(counted("Admin/PolicyGet", missing()), None);
        assert_eq!(counted("Limits/Check", Response::default()), None);
        let expired = refuse(Reason::CredentialsEnded, Status::unauthenticated("expired"));
        assert_eq!(counted("Admin/PolicyGet", expired), Some(Reason::CredentialsEnded));
    }

    #[test]
    fn deadline_that_no_cluster_could_meet_is_the_callers_mistake() {
        let unserved = Unserved::default();
        for is_hopeless in [true, true, false] {
            Kind::Limits.count(&Status::unavailable("the deadline has passed").into_http(), is_hopeless, &unserved);
        }
        assert_eq!([Reason::Invalid, Reason::Unavailable].map(|reason| unserved.total(reason)), [2, 1]);
    }
}
