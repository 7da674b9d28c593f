//! Tests `RateLimitLayer` against an in-memory cluster, as seen by callers and by the inner service.

use std::convert::Infallible;
use std::future::{Ready, ready};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full};
use quorate_client::ErrorKind;
use quorate_client::identity::{ApiKey, ClientIp, Everyone, Header, Identify as _, Parts, Peer};
use quorate_client::layer::{Decided, Dialect, MissingKey, RateLimitLayer, ResponseBody, too_many_requests};
use quorate_core::{AlgorithmDef, Cost, Floor, Micros, Mode, OnUnavailable, PolicyDef, Rate};
use tokio::time::Instant;
use tower::limit::ConcurrencyLimit;
use tower::{Layer as _, Service, ServiceExt as _};

use crate::fake::Fake;

/// The inner service. It responds with the decision's remaining units, or `-` if the request has no decision.
async fn handle(request: Request<Full<Bytes>>) -> Result<Response<Full<Bytes>>, Infallible> {
    let left = request.extensions().get::<Decided>().map_or("-".into(), |decided| decided.remaining.to_string());
    Ok(Response::new(left.into()))
}

/// The response body of `handle` for a placeholder decision.
fn placeholder_body() -> String {
    u64::MAX.to_string()
}

fn policies() -> Vec<PolicyDef> {
    let minute = Micros(60_000_000);
    let mut all = vec![
        PolicyDef::new("per-user", AlgorithmDef::FixedWindow { limit: 3, window: minute }),
        PolicyDef::new("per-tenant", AlgorithmDef::FixedWindow { limit: 100, window: minute }),
        PolicyDef::new(
            "bucket",
            AlgorithmDef::TokenBucket { capacity: 200, refill: Rate { units: 100, period: minute } },
        ),
        PolicyDef::new("paced", AlgorithmDef::LeakyBucket { queue: 2, rate: Rate { units: 1, period: minute } }),
        PolicyDef::new("shadowed", AlgorithmDef::FixedWindow { limit: 1, window: minute }),
        PolicyDef::new("off", AlgorithmDef::FixedWindow { limit: 1, window: minute }),
    ];
    all[4].mode = Mode::Shadow;
    all[5].mode = Mode::Disabled;
    all
}

/// Returns a cluster with `policies()`, 20 s into a minute, and a layer that checks `policy` keyed by the `x-user`
/// header.
async fn by_user(policy: &str) -> (Fake, RateLimitLayer) {
    let fake = Fake::new(3);
    fake.apply_defs(policies());
    let layer = RateLimitLayer::new(fake.connect().await, policy).key(Header::new("x-user").unwrap());
    tokio::time::advance(Duration::from_secs(20)).await;
    (fake, layer)
}

fn from(user: &str) -> Request<Full<Bytes>> {
    Request::get("/").header("x-user", user).body(Full::default()).unwrap()
}

/// Like `from`, but with the given method and a gRPC content type.
fn grpc_from(user: &str, method: Method) -> Request<Full<Bytes>> {
    let mut request = from(user);
    *request.method_mut() = method;
    request.headers_mut().insert("content-type", "application/grpc".parse().unwrap());
    request
}

struct Answer {
    status: StatusCode,
    headers: HeaderMap,
    body: String,
    decided: Option<Decided>,
}

impl Answer {
    fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(|value| value.to_str().unwrap())
    }

    fn headers(&self, names: [&str; 3]) -> [Option<&str>; 3] {
        names.map(|name| self.header(name))
    }

    fn json(&self) -> serde_json::Value {
        assert_eq!(self.header("content-type"), Some("application/problem+json"));
        serde_json::from_str(&self.body).unwrap()
    }
}

const X_RATELIMIT: [&str; 3] = ["x-ratelimit-limit", "x-ratelimit-remaining", "x-ratelimit-reset"];

async fn ask(layer: &RateLimitLayer, request: Request<Full<Bytes>>) -> Answer {
    answer(layer.layer(tower::service_fn(handle)).oneshot(request).await.unwrap()).await
}

async fn answer(response: Response<ResponseBody<Full<Bytes>>>) -> Answer {
    let (parts, body) = response.into_parts();
    let body = body.collect().await.unwrap().to_bytes();
    Answer {
        status: parts.status,
        headers: parts.headers,
        body: String::from_utf8(body.to_vec()).unwrap(),
        decided: parts.extensions.get().cloned(),
    }
}

#[tokio::test(start_paused = true)]
async fn granted_request_reaches_the_service_with_its_decision() {
    let (fake, layer) = by_user("per-user").await;
    for left in ["2", "1", "0"] {
        let granted = ask(&layer, from("alice")).await;
        assert_eq!((granted.status, granted.body.as_str()), (StatusCode::OK, left));
        assert_eq!(granted.headers(X_RATELIMIT), [Some("3"), Some(left), Some("40")]);
        assert_eq!(granted.header("retry-after"), None);
    }
    assert_eq!(fake.used("per-user", "alice"), 3);
}

#[tokio::test(start_paused = true)]
async fn denied_request_gets_429_with_retry_after() {
    let (_fake, layer) = by_user("per-user").await;
    for _ in 0..3 {
        ask(&layer, from("alice")).await;
    }
    let denied = ask(&layer, from("alice")).await;
    assert_eq!(denied.status, StatusCode::TOO_MANY_REQUESTS);
    assert_eq!(denied.headers(X_RATELIMIT), [Some("3"), Some("0"), Some("40")]);
    assert_eq!(denied.header("retry-after"), Some("40"), "39.99… rounded up");
    assert_eq!(denied.header("cache-control"), Some("no-store"));
    let expected = serde_json::json!({
        "type": "about:blank",
        "title": "Too Many Requests",
        "status": 429,
        "detail": "the limit per-user is used up; try again in 40 s",
        "policies": ["per-user"],
        "retry_after_seconds": 40,
    });
    let mut json = denied.json();
    json.as_object_mut().unwrap().entry("type").or_insert("about:blank".into());
    assert_eq!(json, expected);
    assert!(!denied.decided.unwrap().allowed);
    assert_eq!(ask(&layer, from("bob")).await.status, StatusCode::OK);
}

#[tokio::test(start_paused = true)]
async fn retry_after_is_at_least_one_second_or_absent_if_waiting_cannot_help() {
    let (_fake, layer) = by_user("per-user").await;
    let never = ask(&layer.clone().cost(4), from("alice")).await;
    assert_eq!((never.status, never.header("retry-after")), (StatusCode::TOO_MANY_REQUESTS, None));
    assert!(never.json().get("retry_after_seconds").is_none() && never.body.contains("waiting does not help"));

    ask(&layer.clone().cost(3), from("alice")).await;
    let waits = |answer: &Answer| answer.header("retry-after").unwrap().parse::<u64>().unwrap();
    let first = waits(&ask(&layer, from("alice")).await);
    tokio::time::advance(Duration::from_secs(first - 1)).await;
    tokio::time::advance(Duration::from_millis(900)).await;
    let last = ask(&layer, from("alice")).await;
    assert_eq!((last.status, waits(&last)), (StatusCode::TOO_MANY_REQUESTS, 1), "Retry-After is never 0");
    tokio::time::advance(Duration::from_secs(1)).await;
    assert_eq!(ask(&layer, from("alice")).await.status, StatusCode::OK);
}

#[tokio::test(start_paused = true)]
async fn all_dialects_report_the_same_limit() {
    let (_fake, layer) = by_user("bucket").await;
    let layer = layer.headers([Dialect::Draft8, Dialect::Draft6, Dialect::XRateLimitEpoch]).cost(7);
    let seen = ask(&layer, from("alice")).await;
    assert_eq!(seen.header("ratelimit"), Some("\"bucket\";r=193;t=5"));
    let policies = |seen: &Answer| {
        let all = seen.headers.get_all("ratelimit-policy").iter();
        all.map(|value| value.to_str().unwrap().to_owned()).collect::<Vec<_>>()
    };
    assert_eq!(policies(&seen), ["\"bucket\";q=200;w=120"], "only draft 8 writes ratelimit-policy");
    assert_eq!(policies(&ask(&layer.clone().headers([Dialect::Draft6]), from("carol")).await), ["200;w=120"]);
    assert_eq!(
        seen.headers(["ratelimit-limit", "ratelimit-remaining", "ratelimit-reset"]),
        [Some("200"), Some("193"), Some("5")]
    );
    let reset: u64 = seen.header("x-ratelimit-reset").unwrap().parse().unwrap();
    assert!(reset > 1_700_000_000, "expected a Unix time: {reset}");
    let none = ask(&layer.headers([]), from("bob")).await;
    assert!(none.headers.is_empty(), "{:?}", none.headers);
}

#[tokio::test(start_paused = true)]
async fn draft_6_lists_each_quota_once() {
    let fake = Fake::new(1);
    let window = |name, limit, seconds: i64| {
        PolicyDef::new(name, AlgorithmDef::FixedWindow { limit, window: Micros(seconds * 1_000_000) })
    };
    fake.apply_defs(vec![window("minute", 10, 60), window("hour", 10, 3_600), window("day", 99, 86_400)]);
    let client = fake.connect().await;
    let user = || Header::new("x-user").unwrap();
    let layer = |policy| RateLimitLayer::new(client.clone(), policy).key(user()).headers([Dialect::Draft6]);
    let listed = |headers: &HeaderMap| {
        let lines = headers.get_all("ratelimit-policy").iter().map(|line| line.to_str().unwrap());
        lines.collect::<Vec<_>>().join(", ")
    };
    // The higher cost makes the hourly limit the one that `RateLimit-Limit` describes.
    let all = layer("minute").also_costing("hour", user(), 2).also("day", user());
    assert_eq!(listed(&ask(&all, from("alice")).await.headers), "10;w=3600, 99;w=86400");
    let (minute, hour) = (layer("minute").also("day", user()), layer("hour").cost(2));
    for (outer, inner, caller, expected) in
        [(&minute, &hour, "bob", "10;w=3600, 99;w=86400"), (&hour, &minute, "carol", "99;w=86400, 10;w=3600")]
    {
        let response = outer.layer(inner.layer(tower::service_fn(handle))).oneshot(from(caller)).await.unwrap();
        assert_eq!(listed(response.headers()), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn drafts_9_and_10_type_the_problem_document_of_a_denial() {
    let (fake, layer) = by_user("per-user").await;
    let layer = layer.cost(2);
    ask(&layer, from("alice")).await;
    let with = |dialects: &[Dialect]| layer.clone().headers(dialects.to_vec());
    for dialects in [&[Dialect::Draft9][..], &[Dialect::Draft10], &[Dialect::Draft6, Dialect::Draft8, Dialect::Draft10]]
    {
        let denied = ask(&with(dialects), from("alice")).await;
        let expected = serde_json::json!({
            "type": "https://iana.org/assignments/http-problem-types#quota-exceeded",
            "title": "Quota Exceeded",
            "status": 429,
            "detail": "the limit per-user has too little left for this request; try again in 40 s",
            "policies": ["per-user"],
            "violated-policies": ["per-user"],
            "retry_after_seconds": 40,
        });
        assert_eq!((denied.json(), denied.body.matches("\"type\"").count()), (expected, 1));
        let lines = |name| denied.headers.get_all(name).iter().collect::<Vec<_>>();
        assert_eq!(lines("ratelimit-policy"), ["\"per-user\";q=3;w=60"]);
        assert_eq!(lines("ratelimit"), ["\"per-user\";r=1;t=40"]);
    }
    assert_eq!(ask(&with(&[Dialect::Draft8]), from("alice")).await.json().get("violated-policies"), None);
    fake.set_all_down(true);
    let outage = ask(&with(&[Dialect::Draft10]), from("bob")).await;
    assert_eq!((outage.status, outage.json().get("violated-policies")), (StatusCode::SERVICE_UNAVAILABLE, None));
}

#[tokio::test(start_paused = true)]
async fn window_header_follows_policy_changes() {
    let (fake, layer) = by_user("per-user").await;
    let layer = layer.headers([Dialect::Draft8]);
    assert_eq!(ask(&layer, from("alice")).await.header("ratelimit-policy"), Some("\"per-user\";q=3;w=60"));
    let mut changed = policies();
    changed[0].algorithm = AlgorithmDef::FixedWindow { limit: 9, window: Micros(3_600_000_000) };
    fake.apply_defs(changed);
    let client = fake.connect().await;
    let layer = RateLimitLayer::new(client, "per-user").key(Everyone).headers([Dialect::Draft8]);
    assert_eq!(ask(&layer, from("alice")).await.header("ratelimit-policy"), Some("\"per-user\";q=9;w=3600"));
}

#[tokio::test(start_paused = true)]
async fn several_limits_are_charged_atomically_and_all_reported() {
    let (fake, layer) = by_user("per-user").await;
    let tenant = Header::new("x-tenant").unwrap().tagged();
    let user = (tenant.clone(), Header::new("x-user").unwrap());
    let layer = layer.key(user).also_costing("per-tenant", tenant, 10).headers([Dialect::XRateLimit, Dialect::Draft8]);
    let request = || {
        let mut request = from("alice");
        request.headers_mut().insert("x-tenant", "acme".parse().unwrap());
        request
    };
    let granted = ask(&layer, request()).await;
    assert_eq!(
        granted.headers(X_RATELIMIT),
        [Some("3"), Some("2"), Some("40")],
        "the headers describe the tightest limit"
    );
    assert_eq!(granted.header("ratelimit"), Some("\"per-user\";r=2;t=40, \"per-tenant\";r=90;t=40"));
    assert_eq!((fake.used("per-tenant", "{acme}"), fake.used("per-user", "{acme}|alice")), (10, 1));
    let denied = ask(&layer.clone().cost(3), request()).await;
    assert_eq!(denied.status, StatusCode::TOO_MANY_REQUESTS);
    assert_eq!(denied.json()["policies"], serde_json::json!(["per-user"]));
    assert_eq!((fake.used("per-tenant", "{acme}"), fake.used("per-user", "{acme}|alice")), (10, 1));
}

#[tokio::test(start_paused = true)]
async fn request_without_a_key_follows_the_missing_key_setting() {
    let (fake, layer) = by_user("per-user").await;
    let no_key = || Request::get("/").body(Full::default()).unwrap();
    for request in [no_key(), from(""), from("  ")] {
        let refused = ask(&layer, request).await;
        assert_eq!((refused.status, refused.header("retry-after")), (StatusCode::BAD_REQUEST, None));
        assert_eq!(refused.json()["policies"], serde_json::json!(["per-user"]));
    }
    let skipped = ask(&layer.clone().missing_key(MissingKey::Skip), no_key()).await;
    assert_eq!((skipped.status, skipped.body.as_str(), skipped.headers.len()), (StatusCode::OK, "-", 0));
    let anonymous = layer.clone().missing_key(MissingKey::Anonymous);
    for _ in 0..3 {
        assert_eq!(ask(&anonymous, no_key()).await.status, StatusCode::OK);
    }
    assert_eq!(ask(&anonymous, no_key()).await.status, StatusCode::TOO_MANY_REQUESTS);
    assert_eq!(fake.used("per-user", "%anonymous"), 3);
    assert_eq!(ask(&anonymous, from("alice")).await.body, "2", "a request with a key has its own limit");

    // Only the limit without a key is skipped. The other is still checked.
    let both = layer.also("per-tenant", Everyone).missing_key(MissingKey::Skip);
    assert_eq!(ask(&both, no_key()).await.body, "99");
}

#[tokio::test(start_paused = true)]
async fn ambiguous_key_is_rejected_under_every_missing_key_setting() {
    let (fake, layer) = by_user("per-user").await;
    let by_key = || ApiKey::header("x-api-key").unwrap().raw();
    let sends = |keys: &[&str]| {
        let mut request = from("alice");
        request.extensions_mut().insert(Peer("203.0.113.7:4711".parse().unwrap()));
        for key in keys {
            request.headers_mut().append("x-api-key", key.parse().unwrap());
        }
        request
    };
    let or_by_address = layer.clone().key(by_key().or_else(ClientIp::peer()));
    for missing in [MissingKey::Reject, MissingKey::Skip, MissingKey::Anonymous] {
        for layer in [layer.clone().key(by_key()), or_by_address.clone()] {
            let refused = ask(&layer.missing_key(missing), sends(&["valid", "other"])).await;
            assert_eq!(refused.status, StatusCode::BAD_REQUEST, "{missing:?}");
        }
    }
    assert_eq!((fake.used("per-user", "%or:203.0.113.7"), fake.used("per-user", "%anonymous")), (0, 0));
    assert_eq!(ask(&or_by_address, sends(&[])).await.status, StatusCode::OK);
    assert_eq!(fake.used("per-user", "%or:203.0.113.7"), 1, "a missing key uses the fallback");
}

#[tokio::test(start_paused = true)]
async fn unenforced_policy_needs_no_key() {
    for policy in ["shadowed", "off"] {
        let (fake, layer) = by_user(policy).await;
        let no_key = || Request::get("/").body(Full::default()).unwrap();
        let passed = ask(&layer, no_key()).await;
        assert_eq!((passed.status, passed.body), (StatusCode::OK, placeholder_body()), "{policy}");
        assert!(passed.headers.is_empty(), "{policy}: {:?}", passed.headers);
        assert_eq!(
            ask(&layer.also("per-user", Everyone), no_key()).await.body,
            "2",
            "the enforced limit is still checked"
        );
        assert_eq!(fake.used("per-user", "everyone"), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn keys_of_any_size_are_limited() {
    let (_fake, layer) = by_user("per-user").await;
    let long = "x".repeat(50_000);
    for status in [200, 200, 200, 429] {
        assert_eq!(ask(&layer, from(&long)).await.status, status);
    }
    assert_eq!(ask(&layer, from(&long[1..])).await.status, StatusCode::OK, "a different long key has its own limit");
}

#[tokio::test(start_paused = true)]
async fn costs_are_taken_from_the_request() {
    let (fake, layer) = by_user("per-user").await;
    let layer = layer.cost(|request: &Parts| if request.method == "POST" { 2 } else { 0 });
    ask(&layer, from("alice")).await;
    let mut post = from("alice");
    *post.method_mut() = Method::POST;
    assert_eq!(ask(&layer, post).await.body, "1");
    assert_eq!(fake.used("per-user", "alice"), 2);
}

#[tokio::test(start_paused = true)]
async fn shadow_layer_charges_but_never_rejects() {
    let (fake, layer) = by_user("per-user").await;
    let layer = layer.shadow(true);
    for left in ["2", "1", "0", "0", "0"] {
        let seen = ask(&layer, from("alice")).await;
        assert_eq!((seen.status, seen.body.as_str(), seen.headers.len()), (StatusCode::OK, left, 0));
    }
    assert_eq!(fake.used("per-user", "alice"), 3);
}

#[tokio::test(start_paused = true)]
async fn shadow_layer_passes_requests_without_a_decision() {
    let (fake, layer) = by_user("per-user").await;
    let mut bounded = policies();
    bounded[1].max_cost = Cost::new(2);
    fake.apply_defs(bounded);
    let client = fake.connect().await;
    let by_all = |policy: &str| RateLimitLayer::new(client.clone(), policy).key(Everyone).shadow(true);
    let without_key = by_all("per-tenant").key(Header::new("x-tenant").unwrap());
    for trial in [by_all("no-such"), by_all("per-tenant").cost(3), without_key] {
        // The service must see the shadow layer's placeholder, not the outer layer's decision.
        let both = layer.layer(trial.layer(tower::service_fn(handle)));
        let response = both.oneshot(from("alice")).await.unwrap();
        assert_eq!(response.status(), StatusCode::OK);
        assert_eq!(response.into_body().collect().await.unwrap().to_bytes(), placeholder_body());
    }
    fake.set_all_down(true);
    let away = ask(&by_all("per-tenant"), from("alice")).await;
    assert_eq!((away.status, away.body, away.headers.len()), (StatusCode::OK, placeholder_body(), 0));
}

#[tokio::test(start_paused = true)]
async fn unenforced_limits_add_no_headers() {
    for policy in ["shadowed", "off"] {
        let (_fake, layer) = by_user(policy).await;
        let layer = layer.headers([Dialect::XRateLimit, Dialect::Draft6, Dialect::Draft8]);
        for _ in 0..3 {
            let seen = ask(&layer, from("alice")).await;
            assert_eq!((seen.status, seen.headers.len()), (StatusCode::OK, 0), "{policy}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn layer_waits_for_the_leaky_bucket_delay() {
    let (_fake, layer) = by_user("paced").await;
    let took = |started: Instant| started.elapsed().as_millis() / 1000;
    let started = Instant::now();
    ask(&layer, from("alice")).await;
    assert_eq!(took(started), 0);
    let short_max_delay = layer.clone().max_delay(Duration::from_secs(30));
    let denied = ask(&short_max_delay, from("alice")).await;
    assert_eq!((denied.status, denied.header("retry-after")), (StatusCode::TOO_MANY_REQUESTS, Some("30")));
    let waits = |request: Request<Full<Bytes>>| {
        let decided = request.extensions().get::<Decided>().unwrap();
        std::future::ready(Ok::<_, Infallible>(Response::new(Full::from(format!("{:?}", decided.delay)))))
    };
    let held = answer(layer.layer(tower::service_fn(waits)).oneshot(from("alice")).await.unwrap()).await;
    assert_eq!(
        (held.status, took(started), held.body.as_str()),
        (StatusCode::OK, 60, "None"),
        "the layer consumed the delay"
    );
    let reported = ask(&layer.clone().wait_turn(false), from("alice")).await;
    assert_eq!((reported.status, took(started)), (StatusCode::OK, 60), "the layer leaves the wait to the service");
}

#[tokio::test(start_paused = true)]
async fn request_canceled_during_its_delay_is_refunded() {
    let (fake, layer) = by_user("paced").await;
    ask(&layer, from("alice")).await;
    let service = layer.layer(tower::service_fn(handle));
    // This request's queue slot is at 60 s, and it is canceled at 5 s.
    let gone = tokio::time::timeout(Duration::from_secs(5), service.oneshot(from("alice"))).await;
    assert!(gone.is_err());
    let client = fake.connect().await;
    let started = Instant::now();
    while client.peek("paced", "alice").await.unwrap().delay > Some(Duration::from_secs(60)) {
        assert!(started.elapsed() < Duration::from_secs(20), "the queue slot was not refunded");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let next = ask(&layer, from("alice")).await;
    assert_eq!(next.status, StatusCode::OK);
    assert!(started.elapsed() < Duration::from_secs(61), "the next request gets the refunded slot");
}

#[tokio::test(start_paused = true)]
async fn delayed_request_does_not_hold_a_concurrency_permit() {
    let (_fake, layer) = by_user("paced").await;
    let service = layer.layer(ConcurrencyLimit::new(tower::service_fn(handle), 1));
    let started = Instant::now();
    let ask = |user| service.clone().oneshot(from(user));
    ask("alice").await.unwrap();
    let (waited, passed) = tokio::join!(async { (ask("alice").await.unwrap(), started.elapsed()) }, async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        (ask("bob").await.unwrap(), started.elapsed())
    });
    assert_eq!((waited.0.status(), passed.0.status()), (StatusCode::OK, StatusCode::OK));
    assert_eq!((waited.1.as_secs(), passed.1.as_secs()), (60, 1));
}

/// A service that enforces tower's readiness contract: one call per successful `poll_ready`, and clones start out not
/// ready.
struct StrictService {
    ready: bool,
    turns: u64,
    calls: Arc<AtomicU64>,
}

impl Clone for StrictService {
    fn clone(&self) -> Self {
        StrictService { ready: false, turns: 2, calls: self.calls.clone() }
    }
}

/// An error that is neither `Send` nor a standard error.
#[derive(Debug)]
struct Odd(std::rc::Rc<str>);

impl Service<Request<Full<Bytes>>> for StrictService {
    type Response = Response<Full<Bytes>>;
    type Error = &'static str;
    type Future = Ready<Result<Response<Full<Bytes>>, &'static str>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), &'static str>> {
        self.turns = self.turns.saturating_sub(1);
        if self.turns > 0 {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        self.ready = true;
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Request<Full<Bytes>>) -> Self::Future {
        assert!(std::mem::take(&mut self.ready), "called without being ready");
        self.calls.fetch_add(1, Ordering::Relaxed);
        self.turns = 2;
        ready(Err("its own error"))
    }
}

#[tokio::test(start_paused = true)]
async fn readiness_and_errors_come_from_the_inner_service() {
    let (_fake, layer) = by_user("per-user").await;
    let calls = Arc::new(AtomicU64::new(0));
    let mut service = layer.layer(StrictService { ready: false, turns: 2, calls: calls.clone() });
    for _ in 0..3 {
        let error: &'static str = service.ready().await.unwrap().call(from("alice")).await.unwrap_err();
        assert_eq!(error, "its own error");
    }
    let denied = service.ready().await.unwrap().call(from("alice")).await.unwrap();
    assert_eq!(denied.status(), StatusCode::TOO_MANY_REQUESTS);
    assert_eq!(calls.load(Ordering::Relaxed), 3, "a denied request does not reach the service");

    // The layer keeps any error type.
    fn is_kept<S: Service<Request<()>, Error = Odd>>(_: &S) {}
    let odd = tower::service_fn(|_: Request<()>| Box::pin(async { Err::<Response<()>, _>("odd") }));
    let odd = layer.layer(odd.map_err(|text: &str| Odd(text.into())));
    is_kept(&odd);
    assert_eq!(&*Odd("odd".into()).0, "odd");
}

#[tokio::test(start_paused = true)]
async fn clones_share_one_limit() {
    let (fake, layer) = by_user("per-user").await;
    let layers: Vec<_> = (0..4).map(|_| layer.clone()).collect();
    let mut granted = 0;
    for layer in layers.iter().cycle().take(12) {
        granted += u64::from(ask(layer, from("alice")).await.status == StatusCode::OK);
    }
    assert_eq!((granted, fake.used("per-user", "alice")), (3, 3));
}

#[tokio::test(start_paused = true)]
async fn outage_gives_503_instead_of_a_service_error() {
    let (fake, layer) = by_user("per-user").await;
    let layer = layer.deadline(Duration::from_millis(50));
    ask(&layer, from("alice")).await;
    fake.set_all_down(true);
    let away = ask(&layer, from("alice")).await;
    assert_eq!((away.status, away.header("retry-after")), (StatusCode::SERVICE_UNAVAILABLE, Some("1")));
    assert_eq!(away.json()["policies"], serde_json::json!(["per-user"]));
    assert!(away.decided.is_none() && away.header("x-ratelimit-limit").is_none());
    let ours = layer.on_no_decision(|none, mut response| {
        *response.body_mut() = none.error.kind().to_string().into();
        response
    });
    let away = ask(&ours, from("alice")).await;
    assert!(["unavailable", "deadline", "no_leader", "unknown"].contains(&away.body.as_str()), "{}", away.body);
}

#[tokio::test(start_paused = true)]
async fn misconfigured_layer_gives_500() {
    let (fake, layer) = by_user("no-such-policy").await;
    for layer in [layer, by_user("per-user").await.1.cost(1_000_000_000_001)] {
        let refused = ask(&layer, from("alice")).await;
        assert_eq!((refused.status, refused.header("retry-after")), (StatusCode::INTERNAL_SERVER_ERROR, None));
        assert!(refused.json().get("policies").is_none(), "the body does not name the policy: {}", refused.body);
    }
    drop(fake);
}

#[tokio::test(start_paused = true)]
async fn on_denied_customizes_the_response() {
    let (_fake, layer) = by_user("per-user").await;
    let layer = layer.cost(2).on_denied(|denied, mut response| {
        assert_eq!(response.headers()["retry-after"], "40");
        *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
        *response.body_mut() = format!("{} {}", denied.request.uri.path(), denied.decision.remaining).into();
        response
    });
    ask(&layer, from("alice")).await;
    let denied = ask(&layer, from("alice")).await;
    assert_eq!((denied.status, denied.body.as_str()), (StatusCode::SERVICE_UNAVAILABLE, "/ 1"));
    assert_eq!(denied.header("x-ratelimit-remaining"), Some("1"));
}

#[tokio::test(start_paused = true)]
async fn on_missing_key_customizes_the_response() {
    let (_fake, layer) = by_user("ten").await;
    let layer = layer.on_missing_key(|_, mut response| {
        *response.status_mut() = StatusCode::UNAUTHORIZED;
        response
    });
    let answer = ask(&layer, Request::new(Full::default())).await;
    assert_eq!(answer.status, StatusCode::UNAUTHORIZED);
}

#[tokio::test(start_paused = true)]
async fn nested_layers_report_the_tighter_limit() {
    let (fake, narrow) = by_user("per-user").await;
    let wide = RateLimitLayer::new(fake.connect().await, "per-tenant").key(Everyone);
    for (outer, inner) in [(&wide, &narrow), (&narrow, &wide)] {
        let both = (*outer).clone().headers([Dialect::XRateLimit, Dialect::Draft8]);
        let inner = inner.clone().headers([Dialect::XRateLimit, Dialect::Draft8]);
        let service = both.layer(tower::ServiceExt::<Request<Full<Bytes>>>::map_response(
            inner.layer(tower::service_fn(handle)),
            |response| response.map(|_| Full::default()),
        ));
        let seen = answer(service.oneshot(from("alice")).await.unwrap()).await;
        assert_eq!(seen.header("x-ratelimit-limit"), Some("3"));
        assert_eq!(seen.headers.get_all("ratelimit").iter().count(), 2, "draft 8 lists both limits");
    }
}

#[tokio::test(start_paused = true)]
async fn nested_layers_report_the_limit_that_denied() {
    let (fake, outer) = by_user("per-user").await;
    let inner = RateLimitLayer::new(fake.connect().await, "per-tenant").key(Everyone);
    let ask = async |inner: RateLimitLayer, request: Request<Full<Bytes>>| {
        let service = outer.layer(tower::ServiceExt::<Request<Full<Bytes>>>::map_response(
            inner.layer(tower::service_fn(handle)),
            |response| response.map(|_| Full::default()),
        ));
        answer(service.oneshot(request).await.unwrap()).await
    };
    assert_eq!(ask(inner.clone().cost(60), from("alice")).await.header("x-ratelimit-remaining"), Some("2"));
    let denials = [
        (60, from("alice"), StatusCode::TOO_MANY_REQUESTS, Some("40")),
        (101, from("bob"), StatusCode::TOO_MANY_REQUESTS, None),
        (60, grpc_from("carol", Method::POST), StatusCode::OK, None),
    ];
    for (cost, request, status, retry_after) in denials {
        let denied = ask(inner.clone().cost(cost), request).await;
        assert_eq!((denied.status, denied.header("retry-after")), (status, retry_after));
        let reported = (denied.header("x-ratelimit-limit"), denied.header("x-ratelimit-remaining"));
        assert_eq!(
            reported,
            (Some("100"), Some("40")),
            "the denying limit is reported, though the outer one is tighter"
        );
    }

    let mut bounded = policies();
    bounded[1].max_cost = Cost::new(2);
    fake.apply_defs(bounded);
    let inner = RateLimitLayer::new(fake.connect().await, "per-tenant").key(Everyone).cost(3);
    let too_costly = [(from("dave"), StatusCode::TOO_MANY_REQUESTS), (grpc_from("dave", Method::POST), StatusCode::OK)];
    for (request, status) in too_costly {
        let refused = ask(inner.clone(), request).await;
        assert_eq!(
            (refused.status, refused.headers(X_RATELIMIT)),
            (status, [None; 3]),
            "a max_cost rejection has no limit headers"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn layer_keeps_the_headers_of_a_denial_by_the_service() {
    let (fake, layer) = by_user("per-user").await;
    let client = fake.connect().await;
    let service = layer.layer(tower::service_fn(move |_: Request<Full<Bytes>>| {
        let client = client.clone();
        async move {
            let denied = client.check("per-tenant", "acme").cost(101).await.unwrap();
            Ok::<_, Infallible>(too_many_requests(&denied).map(Full::new))
        }
    }));
    let denied = answer(service.oneshot(from("alice")).await.unwrap()).await;
    assert_eq!((denied.status, denied.header("retry-after")), (StatusCode::TOO_MANY_REQUESTS, None));
    assert_eq!(denied.headers(X_RATELIMIT), [Some("100"), Some("100"), Some("0")]);

    let service = layer.layer(tower::service_fn(|_: Request<Full<Bytes>>| async move {
        let denied = Response::builder().status(StatusCode::TOO_MANY_REQUESTS).body(Full::<Bytes>::default());
        Ok::<_, Infallible>(denied.unwrap())
    }));
    let denied = answer(service.oneshot(from("alice")).await.unwrap()).await;
    assert_eq!(denied.headers(X_RATELIMIT), [None; 3], "a limit that granted adds no headers to the service's 429");
}

#[tokio::test(start_paused = true)]
async fn draft_reset_of_a_denial_equals_retry_after() {
    let (_fake, layer) = by_user("bucket").await;
    let layer = layer.headers([Dialect::Draft6, Dialect::Draft8]);
    ask(&layer.clone().cost(200), from("alice")).await;
    let denied = ask(&layer.cost(7), from("alice")).await;
    assert_eq!((denied.header("retry-after"), denied.header("ratelimit-reset")), (Some("5"), Some("5")));
    assert_eq!(denied.header("ratelimit"), Some("\"bucket\";r=0;t=5"), "t is the wait, not the two minutes to refill");
}

#[tokio::test(start_paused = true)]
async fn equally_exhausted_limits_report_the_longest_reset() {
    let (fake, _) = by_user("per-user").await;
    let hour = AlgorithmDef::FixedWindow { limit: 3, window: Micros(3_600_000_000) };
    fake.apply_defs(policies().into_iter().chain([PolicyDef::new("per-hour", hour)]).collect());
    let layer = RateLimitLayer::new(fake.connect().await, "per-user").key(Everyone).also("per-hour", Everyone).cost(3);
    let layer = layer.headers([Dialect::XRateLimit, Dialect::Draft6]);
    for status in [StatusCode::OK, StatusCode::TOO_MANY_REQUESTS] {
        let seen = ask(&layer, from("alice")).await;
        let reset: u64 = seen.header("x-ratelimit-reset").unwrap().parse().unwrap();
        assert!(seen.status == status && seen.header("x-ratelimit-remaining") == Some("0") && reset > 60, "{reset}");
        if status != StatusCode::OK {
            assert_eq!(seen.header("retry-after"), seen.header("ratelimit-reset"), "both headers name the same time");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn cost_above_max_names_the_policy() {
    let (fake, layer) = by_user("per-user").await;
    let mut bounded = policies();
    bounded[1].max_cost = Cost::new(2);
    // A policy in shadow mode does not enforce its `max_cost`.
    bounded[4].max_cost = Cost::new(1);
    fake.apply_defs(bounded);
    let user = || Header::new("x-user").unwrap();
    let layer = layer.cost(3).also("shadowed", user());
    assert_eq!(ask(&layer, from("alice")).await.status, StatusCode::OK);
    let layer = layer.also("per-tenant", user());
    let too_costly = ask(&layer, from("bob")).await;
    assert_eq!((too_costly.status, too_costly.header("retry-after")), (StatusCode::TOO_MANY_REQUESTS, None));
    assert_eq!(too_costly.json()["policies"], serde_json::json!(["per-tenant"]));
    assert_eq!(fake.used("per-user", "bob"), 0);
    // The callback can distinguish this case from an outage.
    let reported = layer.on_no_decision(|none, mut response| {
        assert_eq!((none.error.kind(), response.status()), (ErrorKind::CostAboveMax, StatusCode::TOO_MANY_REQUESTS));
        *response.status_mut() = StatusCode::PAYLOAD_TOO_LARGE;
        response
    });
    assert_eq!(ask(&reported, from("bob")).await.status, StatusCode::PAYLOAD_TOO_LARGE);
}

#[tokio::test(start_paused = true)]
async fn charge_can_be_taken_and_refunded_once() {
    let (fake, layer) = by_user("per-user").await;
    let client = fake.connect().await;
    let kept = Arc::new(std::sync::Mutex::new(None));
    let keep = kept.clone();
    let service = layer.layer(tower::service_fn(move |request: Request<Full<Bytes>>| {
        *keep.lock().unwrap() = request.extensions().get::<Decided>().cloned();
        handle(request)
    }));
    service.oneshot(from("alice")).await.unwrap();
    let decided = kept.lock().unwrap().take().unwrap();
    assert_eq!(fake.used("per-user", "alice"), 1);
    let charge = decided.clone().take_charge().unwrap();
    assert!(decided.take_charge().is_none());
    assert_eq!(client.refund(charge).await.unwrap(), 1);
    assert_eq!(fake.used("per-user", "alice"), 0);
}

#[tokio::test(start_paused = true)]
async fn reset_header_accounts_for_the_time_in_the_service() {
    let (_fake, layer) = by_user("per-user").await;
    let slow = tower::service_fn(|request| async move {
        tokio::time::sleep(Duration::from_secs(15)).await;
        handle(request).await
    });
    let layer = layer.headers([Dialect::XRateLimit, Dialect::Draft8]);
    let reported = answer(layer.layer(slow).oneshot(from("alice")).await.unwrap()).await;
    assert_eq!(reported.header("x-ratelimit-reset"), Some("25"), "forty seconds were left, and fifteen have passed");
    assert_eq!(reported.header("ratelimit"), Some("\"per-user\";r=2;t=25"));
}

#[tokio::test(start_paused = true)]
async fn local_denial_always_has_retry_after() {
    let (fake, layer) = by_user("per-user").await;
    let mut policies = policies();
    policies[0].on_unavailable = OnUnavailable::Local { share_ppm: Some(1_000) };
    fake.apply_defs(policies);
    let layer = layer.headers([Dialect::Draft6, Dialect::Draft8]);
    ask(&layer, from("alice")).await;
    fake.set_all_down(true);
    let denied = ask(&layer, from("bob")).await;
    assert_eq!((denied.status, denied.header("retry-after")), (StatusCode::TOO_MANY_REQUESTS, Some("1")));
    assert_eq!(denied.header("ratelimit-reset"), Some("1"));
    assert_eq!(denied.header("ratelimit"), Some("\"per-user\";r=0;t=1"));
    assert!(denied.decided.as_ref().unwrap().degraded);
}

#[tokio::test(start_paused = true)]
async fn max_cost_is_enforced_during_an_outage() {
    let fake = Fake::new(3);
    let mut policies = policies();
    policies[0].max_cost = Cost::new(2);
    policies[0].on_unavailable = OnUnavailable::Local { share_ppm: Some(1_000_000) };
    fake.apply_defs(policies);
    let layer = RateLimitLayer::new(fake.connect().await, "per-user").key(Everyone).cost(3);
    fake.set_all_down(true);
    let too_costly = ask(&layer, from("alice")).await;
    assert_eq!((too_costly.status, too_costly.header("retry-after")), (StatusCode::TOO_MANY_REQUESTS, None));
    assert_eq!(too_costly.json()["policies"], serde_json::json!(["per-user"]));
}

#[tokio::test(start_paused = true)]
async fn only_a_grpc_post_is_rejected_with_status_200() {
    let (_fake, layer) = by_user("per-user").await;
    let layer = layer.cost(4);
    let page = ask(&layer, grpc_from("alice", Method::GET)).await;
    assert_eq!(page.status, StatusCode::TOO_MANY_REQUESTS, "a 200 to a GET could be cached");
    assert_eq!(page.header("cache-control"), Some("no-store"));
    let call = ask(&layer, grpc_from("alice", Method::POST)).await;
    assert_eq!((call.status, call.header("grpc-status")), (StatusCode::OK, Some("8")));
}

#[tokio::test(start_paused = true)]
async fn panic_in_the_service_does_not_affect_other_requests() {
    let (fake, layer) = by_user("per-user").await;
    let service = layer.layer(tower::service_fn(|request: Request<Full<Bytes>>| async move {
        assert!(request.headers()["x-user"] != "mallory", "a panic on purpose");
        handle(request).await
    }));
    for _ in 0..3 {
        let panicked = tokio::spawn(service.clone().oneshot(from("mallory"))).await;
        assert!(panicked.unwrap_err().is_panic());
    }
    assert_eq!(fake.used("per-user", "mallory"), 3, "requests that panic stay charged");
    let denied = answer(service.clone().oneshot(from("mallory")).await.unwrap()).await;
    assert_eq!(denied.status, StatusCode::TOO_MANY_REQUESTS);
    assert_eq!(answer(service.oneshot(from("alice")).await.unwrap()).await.body, "2");
}

#[tokio::test(start_paused = true)]
async fn floor_sheds_the_requests_of_low_priority_first() {
    let (_fake, layer) = by_user("per-user").await;
    let floor = |request: &Parts| Floor::from(if request.method == Method::PUT { 2 } else { 0 });
    let service = layer.leave(floor).layer(tower::service_fn(handle));
    for (method, status) in [("PUT", 200), ("PUT", 429), ("GET", 200), ("GET", 200), ("GET", 429)] {
        let mut request = from("ann");
        *request.method_mut() = method.parse().unwrap();
        assert_eq!(service.clone().oneshot(request).await.unwrap().status(), status, "{method}");
    }
}

#[tokio::test(start_paused = true)]
async fn skipped_request_runs_no_extractor_and_passes_in_an_outage() {
    let (fake, layer) = by_user("per-user").await;
    let layer = layer
        .choose_policy(|_| -> Option<&'static str> { panic!("chose a policy") })
        .key(|_: &Parts| -> Option<String> { panic!("looked for a key") })
        .skip(|_| true);
    fake.set_all_down(true);
    let skipped = ask(&layer, from("alice")).await;
    assert_eq!((skipped.status, skipped.headers.len(), skipped.body), (StatusCode::OK, 0, placeholder_body()));
}

#[tokio::test(start_paused = true)]
async fn skipped_request_keeps_the_decision_of_the_layer_that_checks_it() {
    let (_fake, checks) = by_user("per-user").await;
    let skips = checks.clone().skip(|_| true);
    for (outer, inner, left) in [(&checks, &skips, "2"), (&skips, &checks, "1")] {
        let service = outer.layer(inner.layer(tower::service_fn(handle)));
        let response = service.oneshot(from("alice")).await.unwrap();
        assert_eq!(response.headers()["x-ratelimit-remaining"], left);
        assert_eq!(response.into_body().collect().await.unwrap().to_bytes(), left);
    }
}
