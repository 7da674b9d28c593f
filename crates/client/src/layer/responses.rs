//! The responses that the layer sends instead of calling the service: problem details (RFC 9457) over HTTP, a status
//! over gRPC.
//!
//! No response contains a key, because callers need not learn how the service tells them apart.

use std::time::Duration;

use bytes::Bytes;
use http::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderValue, RETRY_AFTER};
use http::{Response, StatusCode};
use problem_details::ProblemDetails;
use quorate_core::DenialReason;
use serde::Serialize;

use super::dialect::{Dialect, add_headers, retry_seconds, wait};
use super::rejection::Rejection;
use super::request_body::Unread;
use super::windows::Window;
use crate::caps;
use crate::error::{Error, ErrorKind};
use crate::identity::Parts;
use crate::transport::wall;
use crate::types::decision::{DecidedBy, Decision};

/// A denied request, as passed to [`RateLimitLayer::on_denied`](super::RateLimitLayer::on_denied).
///
/// ```
/// use quorate_client::layer::Denied;
/// fn wait(denied: &Denied<'_>) -> Option<std::time::Duration> {
///     denied.decision.retry_after
/// }
/// ```
#[derive(Debug)]
#[non_exhaustive]
pub struct Denied<'a> {
    /// The request, without its body.
    pub request: &'a Parts,
    /// The decision that denied the request.
    pub decision: &'a Decision,
}

/// A request that got no decision, as passed to
/// [`RateLimitLayer::on_no_decision`](super::RateLimitLayer::on_no_decision). This includes a request that costs more
/// than its policy's `max_cost`.
///
/// ```
/// use quorate_client::layer::NoDecision;
/// fn why(none: &NoDecision<'_>) -> String {
///     none.error.to_string()
/// }
/// ```
#[derive(Debug)]
#[non_exhaustive]
pub struct NoDecision<'a> {
    /// The request, without its body.
    pub request: &'a Parts,
    /// The reason why there is no decision.
    pub error: &'a Error,
}

/// The extension members of the problem details object.
#[derive(Serialize)]
struct Members<'a> {
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    policies: &'a [&'a str],
    #[serde(skip_serializing_if = "Option::is_none")]
    retry_after_seconds: Option<u64>,
    /// The problem type. `ProblemDetails` would store it as an `http::Uri`, which drops the fragment.
    #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
    problem_type: Option<&'static str>,
    #[serde(rename = "violated-policies", skip_serializing_if = "Option::is_none")]
    violated_policies: Option<&'a [&'a str]>,
}

/// The problem type that header drafts 9 and 10 define for a denial, and its registered title.
const QUOTA_EXCEEDED: &str = "https://iana.org/assignments/http-problem-types#quota-exceeded";
const QUOTA_EXCEEDED_TITLE: &str = "Quota Exceeded";

/// Builds the layer's response to a denial, for services that call the client directly: a 429 with `Retry-After`, the
/// [`Dialect::XRateLimit`] headers, and a problem body that names the policy.
///
/// ```
/// # async fn f(client: quorate_client::Client) -> Result<http::Response<bytes::Bytes>, quorate_client::Error> {
/// use quorate_client::layer::too_many_requests;
/// let decision = client.check("per-user", "alice").await?;
/// if !decision.allowed {
///     return Ok(too_many_requests(&decision));
/// }
/// # Ok(http::Response::default()) }
/// ```
pub fn too_many_requests(decision: &Decision) -> Response<Bytes> {
    let mut response = problem(&denial(decision), &[]);
    add_headers(&[Dialect::XRateLimit], decision, Duration::ZERO, |_| Window::Unknown, wall::now, &mut response);
    response
}

/// Describes a gRPC quota violation that ends after a wait.
const USED_UP: &str = "this limit is used up";
/// Describes a gRPC quota violation that no wait can end.
const COST_TOO_HIGH: &str = "this limit never grants as much as the request costs";

/// Builds the layer's response to a request without a decision: a 503 with `Retry-After` and a problem body that names
/// the policy.
///
/// ```
/// let response = quorate_client::layer::service_unavailable("per-user");
/// assert_eq!((response.status().as_u16(), &response.headers()["retry-after"]), (503, &"1".parse().unwrap()));
/// ```
pub fn service_unavailable(policy: &str) -> Response<Bytes> {
    problem(&no_decision(vec![policy]), &[])
}

pub(super) fn denied(request: &Parts, decision: &Decision, dialects: &[Dialect]) -> Response<Bytes> {
    write(request, &denial(decision), dialects)
}

pub(super) fn unavailable(request: &Parts, policies: Vec<&str>) -> Response<Bytes> {
    write(request, &no_decision(policies), &[])
}

pub(super) fn denial(decision: &Decision) -> Rejection<'_> {
    let deniers = decision.limits.iter().filter(|one| !one.allowed && !one.shadow);
    // Only the replay of a permit that no longer counts is denied for good although its cost fits.
    let fits = deniers.clone().all(|one| one.cost <= one.limit) && decision.decided_by == DecidedBy::Cluster;
    let reason = decision.reason();
    let binding = deniers.clone().filter(|one| one.reason() == reason);
    let is_used_up = binding.clone().all(|one| one.remaining == 0);
    let named = binding.map(|one| &*one.policy).collect::<Vec<_>>().join(" and ");
    let retry_after = wait(decision, decision.retry_after);
    let mut advice = "waiting does not help";
    let (cause, violation) = match reason {
        Some(DenialReason::Credits) => {
            advice = "add credits";
            (format!("the limit {named} has too few credits for this request"), "this limit has too few credits")
        }
        Some(DenialReason::Block) => {
            (format!("the caller is blocked under the limit {named}"), "the caller is blocked")
        }
        Some(DenialReason::Floor) => (
            format!("this request would leave less than its floor under the limit {named}"),
            "the request would leave less than its floor",
        ),
        Some(DenialReason::Reserved) => {
            (format!("open reservations hold the units of the limit {named}"), "open reservations hold the units")
        }
        _ if retry_after.is_some() && is_used_up => (format!("the limit {named} is used up"), USED_UP),
        _ if retry_after.is_some() => {
            (format!("the limit {named} has too little left for this request"), "this limit has too little left")
        }
        _ if fits => {
            advice = "use a new idempotency key";
            (format!("the permit of {named} that this request got has expired or was released"), USED_UP)
        }
        _ => (format!("this request costs more than the limit {named} can ever grant"), COST_TOO_HIGH),
    };
    let detail = match retry_after {
        Some(wait) => format!("{cause}; try again in {} s", retry_seconds(wait)),
        None => format!("{cause}; {advice}"),
    };
    let policies = deniers.map(|one| &*one.policy).collect();
    Rejection { status: StatusCode::TOO_MANY_REQUESTS, detail, policies, denial: Some(violation), retry_after }
}

pub(super) fn no_decision(policies: Vec<&str>) -> Rejection<'_> {
    Rejection {
        status: StatusCode::SERVICE_UNAVAILABLE,
        detail: "the rate limit for this request could not be checked; try again a little later".to_owned(),
        policies,
        denial: None,
        retry_after: Some(caps::UNAVAILABLE_RETRY_AFTER),
    }
}

pub(super) fn cost_above_max(request: &Parts, policy: &str, dialects: &[Dialect]) -> Response<Bytes> {
    write(request, &above_max(vec![policy]), dialects)
}

/// Describes a request that costs more than the `max_cost` of one of `policies`, which no wait can fix.
pub(super) fn above_max(policies: Vec<&str>) -> Rejection<'_> {
    let named = policies.join(" or ");
    Rejection {
        status: StatusCode::TOO_MANY_REQUESTS,
        detail: format!("this request costs more than the limit {named} lets one request cost; waiting does not help"),
        policies,
        denial: Some(COST_TOO_HIGH),
        retry_after: None,
    }
}

pub(super) fn missing_key(request: &Parts, policy: &str) -> Response<Bytes> {
    write(request, &no_key(policy), &[])
}

/// Refuses a request with an ID whose body could not be read.
pub(super) fn unread_body(request: &Parts, why: Unread) -> Response<Bytes> {
    let (status, detail) = match why {
        Unread::UnknownType => return misconfigured(request),
        Unread::TooLarge => (StatusCode::PAYLOAD_TOO_LARGE, "the body is too large for a request with an ID"),
        Unread::Broken => (StatusCode::BAD_REQUEST, "the body of the request could not be read"),
    };
    let detail = detail.to_owned();
    write(request, &Rejection { status, detail, policies: Vec::new(), denial: None, retry_after: None }, &[])
}

pub(super) fn id_reused(request: &Parts) -> Response<Bytes> {
    write(request, &reused_id(), &[])
}

pub(super) fn reused_id() -> Rejection<'static> {
    Rejection {
        status: StatusCode::UNPROCESSABLE_ENTITY,
        detail: "the ID of this request was already used for a different request".to_owned(),
        policies: Vec::new(),
        denial: None,
        retry_after: None,
    }
}

pub(super) fn no_key(policy: &str) -> Rejection<'_> {
    Rejection {
        status: StatusCode::BAD_REQUEST,
        detail: "cannot check the rate limit: the request has no valid caller identity".to_owned(),
        policies: vec![policy],
        denial: None,
        retry_after: None,
    }
}

/// Returns whether a check that fails with `kind` keeps failing until an operator changes something.
pub(super) fn is_misconfiguration(kind: ErrorKind) -> bool {
    use ErrorKind::{Conflict, Forbidden, Invalid, NotFound, UnknownPolicy, Unsupported};
    matches!(kind, Invalid | UnknownPolicy | NotFound | Conflict | Forbidden | Unsupported)
}

pub(super) fn misconfigured(request: &Parts) -> Response<Bytes> {
    write(request, &misconfiguration(), &[])
}

/// Describes the 500 of a misconfigured service. The details go to the service's log, not to the caller.
pub(super) fn misconfiguration() -> Rejection<'static> {
    Rejection {
        status: StatusCode::INTERNAL_SERVER_ERROR,
        detail: "the rate limit of this service is not set up correctly".to_owned(),
        policies: Vec::new(),
        denial: None,
        retry_after: None,
    }
}

/// Encodes the rejection as a gRPC status if the request is a gRPC call, and as problem details otherwise.
fn write(request: &Parts, rejection: &Rejection<'_>, dialects: &[Dialect]) -> Response<Bytes> {
    #[cfg(feature = "tonic")]
    if super::grpc::is_grpc(request) {
        return super::grpc::write(rejection);
    }
    #[cfg(not(feature = "tonic"))]
    let _ = request;
    problem(rejection, dialects)
}

pub(super) fn problem(rejection: &Rejection<'_>, dialects: &[Dialect]) -> Response<Bytes> {
    let retry_after = rejection.retry_after.map(retry_seconds);
    let is_typed = rejection.denial.is_some() && dialects.iter().any(|dialect| dialect.has_problem_type());
    let members = Members {
        policies: &rejection.policies,
        retry_after_seconds: retry_after,
        problem_type: is_typed.then_some(QUOTA_EXCEEDED),
        violated_policies: is_typed.then_some(&rejection.policies),
    };
    let mut problem = ProblemDetails::from_status_code(rejection.status)
        .with_detail(rejection.detail.as_str())
        .with_extensions(members);
    if is_typed {
        problem = problem.with_title(QUOTA_EXCEEDED_TITLE);
    }
    // Serializing strings and numbers cannot fail.
    let body = serde_json::to_vec(&problem).unwrap_or_default();
    let mut response = Response::new(Bytes::from(body));
    *response.status_mut() = rejection.status;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    if let Some(seconds) = retry_after {
        headers.insert(RETRY_AFTER, seconds.into());
    }
    response
}
