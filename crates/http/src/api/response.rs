//! Writes results as JSON. Times are in milliseconds, rounded up, and a member without a value is left out.

use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use http::header::{CACHE_CONTROL, CONTENT_TYPE};
use http::{HeaderValue, StatusCode};
use quorate_client::{Decision, DenialReason, Handle, LimitDecision, Settled};
use serde::Serialize;
use serde_json::{Map, Value};

/// The response to one call. Its body is one line of JSON, which a batch copies into its own.
pub(super) type Response = http::Response<Vec<u8>>;

/// The size that the decision on one limit fits in.
const USUAL_BYTES: usize = 512;

/// Returns `body` as JSON, or as problem details if `status` is not a success.
pub(super) fn json(status: StatusCode, body: &impl Serialize) -> Response {
    let media_type = if status.is_success() { "application/json" } else { "application/problem+json" };
    let mut response = Response::new(encode(body));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(media_type));
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

/// Adds `members` to the problem details that the tower layer has written.
///
/// The layer's members come first, sorted by name. Callers that match the body as text depend on that order.
pub(super) fn extend(response: http::Response<Bytes>, members: &impl Serialize) -> Response {
    #[derive(Serialize)]
    struct Extended<'a, T> {
        #[serde(flatten)]
        problem: Map<String, Value>,
        #[serde(flatten)]
        members: &'a T,
    }
    response.map(|problem| encode(&Extended { problem: serde_json::from_slice(&problem).unwrap_or_default(), members }))
}

fn encode(body: &impl Serialize) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(USUAL_BYTES);
    // Serializing strings and numbers cannot fail.
    let _ = serde_json::to_writer(&mut bytes, body);
    bytes.push(b'\n');
    bytes
}

#[derive(Serialize)]
pub(super) struct DecisionView<'a> {
    allowed: bool,
    #[serde(flatten)]
    state: Option<StateView>,
    #[serde(skip_serializing_if = "Option::is_none")]
    retry_after_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    delay_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    credits: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<&'static str>,
    degraded: bool,
    decided_by: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    ended: Option<&'static str>,
    limits: Vec<LimitView<'a>>,
    #[serde(flatten)]
    handle: Option<HandleView<'a>>,
}

#[derive(Serialize)]
struct LimitView<'a> {
    policy: &'a str,
    key: &'a str,
    allowed: bool,
    charged: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    stays_charged: Option<u64>,
    shadow: bool,
    #[serde(flatten)]
    state: Option<StateView>,
    #[serde(skip_serializing_if = "Option::is_none")]
    retry_after_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    delay_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    credits: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<&'static str>,
}

/// The usage of a limit.
#[derive(Serialize)]
pub(super) struct StateView {
    #[serde(skip_serializing_if = "Option::is_none")]
    limit: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    remaining: Option<u64>,
    used: u64,
    reset_after_ms: u64,
}

#[derive(Serialize)]
pub(super) struct HandleView<'a> {
    handle: &'a str,
    handle_expires_at_ms: u64,
}

#[derive(Serialize)]
pub(super) struct AdjustedView {
    #[serde(flatten)]
    pub(super) state: Option<StateView>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) credits: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) given_back: Option<u64>,
}

#[derive(Serialize)]
pub(super) struct SettledView {
    changed: usize,
    #[serde(flatten)]
    state: Option<StateView>,
}

#[derive(Serialize)]
pub(super) struct ResetView {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) had_state: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) cleared: Option<u64>,
}

#[derive(Serialize)]
pub(super) struct RenewedView<'a> {
    pub(super) held: bool,
    #[serde(flatten)]
    pub(super) handle: Option<HandleView<'a>>,
}

impl<'a> DecisionView<'a> {
    pub(super) fn new(decision: &'a Decision, handle: Option<&'a Handle>) -> Self {
        let mut charged = decision.ended.iter().flat_map(|ended| &ended.charged).copied();
        DecisionView {
            allowed: decision.allowed,
            state: StateView::new(decision.limit, decision.remaining, decision.used(), decision.reset_after),
            retry_after_ms: decision.retry_after.filter(|_| !decision.allowed).map(millis),
            delay_ms: decision.delay.map(millis),
            credits: decision.credits(),
            reason: decision.reason().map(DenialReason::name),
            degraded: decision.degraded,
            decided_by: decision.decided_by.as_str(),
            ended: decision.ended.as_ref().map(|ended| ended.cause.as_str()),
            limits: decision.limits.iter().map(|one| LimitView::new(one, charged.next())).collect(),
            handle: handle.map(HandleView::new),
        }
    }
}

impl<'a> LimitView<'a> {
    fn new(one: &'a LimitDecision, stays_charged: Option<u64>) -> Self {
        LimitView {
            policy: &one.policy,
            key: &one.key,
            allowed: one.allowed,
            charged: one.charged,
            stays_charged,
            shadow: one.shadow,
            state: StateView::new(one.limit, one.remaining, one.used, one.reset_after),
            retry_after_ms: one.retry_after.filter(|_| !one.allowed).map(millis),
            delay_ms: one.delay.map(millis),
            credits: one.credits(),
            reason: one.reason().map(DenialReason::name),
        }
    }
}

impl StateView {
    /// Returns `None` if no limit applies and nothing is counted. The client marks a missing limit with a number that
    /// JavaScript cannot represent.
    pub(super) fn new(limit: u64, remaining: u64, used: u64, reset_after: Duration) -> Option<StateView> {
        let limit = Some(limit).filter(|limit| *limit != u64::MAX);
        let (remaining, reset_after_ms) = (limit.and(Some(remaining)), millis(reset_after));
        (limit.is_some() || used > 0).then_some(StateView { limit, remaining, used, reset_after_ms })
    }
}

impl SettledView {
    pub(super) fn new(Settled { changed, limit, remaining, used, reset_after, .. }: Settled) -> Self {
        let state = used.map(|used| StateView { limit, remaining, used, reset_after_ms: millis(reset_after) });
        SettledView { changed, state }
    }
}

impl<'a> HandleView<'a> {
    pub(super) fn new(handle: &'a Handle) -> Self {
        let since_epoch = handle.expires_at.duration_since(UNIX_EPOCH).unwrap_or_default();
        HandleView { handle: &handle.text, handle_expires_at_ms: since_epoch.as_millis() as u64 }
    }
}

/// Rounds up, so that a caller that waits this long does not retry too early.
pub(super) fn millis(span: Duration) -> u64 {
    u64::try_from(span.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}
