//! Fuzzes `POST /v1/batch`. The input is the body.
//!
//! A batch is refused as a whole, or has one result per call, in order. Each result equals the response of the call's
//! own route, whatever the other calls are, and both formats have the same results.
//!
//! Every request has a token, which the API refuses to send without TLS. So a call that decodes gets a 401, any other
//! gets a 400, and none is executed.

use std::net::TcpListener;
use std::sync::LazyLock;

use axum::Router;
use axum::body::{Body, to_bytes};
use bytes::Bytes;
use http::{Request, Response, StatusCode};
use quorate_http::api::{Api, Options};
use serde_json::{Value, json};
use tower::ServiceExt as _;

use super::{MAX_DIAGNOSTIC_BYTES, Target, block_on};

pub(super) const TARGET: Target = Target { name: "batch", run, seeds, load: None };

const DOCUMENT: &str = "application/json";
const LINES: &str = "application/x-ndjson";
const MAX_CALLS: usize = 64;
const BATCHED_ROUTES: &[&str] = &[
    "check",
    "peek",
    "refund",
    "reserve",
    "settle",
    "adjust",
    "block",
    "reset",
    "permits/take",
    "permits/renew",
    "permits/release",
];

/// The API needs an endpoint, although it never connects. Holding the port ensures that it is no other program's.
static ENDPOINT: LazyLock<TcpListener> = LazyLock::new(|| TcpListener::bind("127.0.0.1:0").expect("a port is free"));

fn run(bytes: &[u8]) {
    block_on(async {
        let router = router();
        let Some(results) = send_batch(&router, bytes).await else { return };
        assert_eq!(send_for_lines(&router, bytes).await, results);

        let body = parse(bytes.strip_prefix(b"\xef\xbb\xbf").unwrap_or(bytes));
        let calls = body["calls"].as_array().expect("an accepted batch has calls");
        assert_eq!(results.len(), calls.len());
        // Parsing has dropped repeated members, which may change a call's result.
        let results = send_batch(&router, body.to_string().as_bytes()).await.expect("the batch is still valid");
        for (call, result) in calls.iter().zip(&results) {
            assert_same_alone(&router, call, result).await;
        }
    });
}

fn router() -> Router {
    let address = ENDPOINT.local_addr().expect("the listener has an address");
    let mut options = Options::new(vec![address.to_string()]);
    options.allow_plaintext_token = false;
    Api::new(options).expect("the options are valid").router()
}

async fn post(router: &Router, route: &str, accept: &str, body: &[u8]) -> Response<Bytes> {
    let request = Request::post(format!("/v1/{route}")).header("authorization", "Bearer fuzz").header("accept", accept);
    let request = request.body(Body::from(body.to_vec())).expect("the request is valid");
    let (parts, body) = router.clone().oneshot(request).await.expect("a router cannot fail").into_parts();
    Response::from_parts(parts, to_bytes(body, usize::MAX).await.expect("the body is complete"))
}

fn parse(bytes: &[u8]) -> Value {
    serde_json::from_slice(bytes).expect("the text is JSON")
}

/// Returns the results of a batch, or `None` if it is refused as a whole.
async fn send_batch(router: &Router, body: &[u8]) -> Option<Vec<Value>> {
    let response = post(router, "batch", DOCUMENT, body).await;
    let document = parse(response.body());
    if response.status() != StatusCode::OK {
        assert!(matches!(response.status().as_u16(), 400 | 413), "{document}");
        assert_eq!(document["may_have_charged"].as_bool(), Some(false));
        assert_bounded(&document);
        return None;
    }
    let results = document["results"].as_array().expect("the document has results");
    assert!((1..=MAX_CALLS).contains(&results.len()));
    for (index, result) in (0_u64..).zip(results) {
        assert_eq!(result["index"].as_u64(), Some(index));
        assert!(matches!(result["status"].as_u64(), Some(400 | 401)), "{result}");
        assert_bounded(&result["body"]);
    }
    Some(results.clone())
}

/// Requests the results as lines, and returns them in the order of their calls.
async fn send_for_lines(router: &Router, body: &[u8]) -> Vec<Value> {
    let lines = post(router, "batch", LINES, body).await.into_body();
    let mut results: Vec<Value> = lines.split_inclusive(|byte| *byte == b'\n').map(parse).collect();
    results.sort_by_key(|result| result["index"].as_u64());
    results
}

fn assert_bounded(problem: &Value) {
    let detail = problem["detail"].as_str().expect("a problem has a detail");
    assert!((1..MAX_DIAGNOSTIC_BYTES).contains(&detail.len()), "{detail}");
}

/// Returns the route and the body of `call`, if a batch may have it.
fn route_of(call: &Value) -> Option<(&str, &Value)> {
    let members = call.as_object()?;
    let (route, body) = members.iter().next()?;
    (members.len() == 1 && BATCHED_ROUTES.contains(&route.as_str())).then_some((route.as_str(), body))
}

async fn assert_same_alone(router: &Router, call: &Value, result: &Value) {
    let Some((route, body)) = route_of(call) else {
        assert_eq!(result["status"].as_u64(), Some(400), "{call}");
        return;
    };
    let alone = post(router, route, DOCUMENT, body.to_string().as_bytes()).await;
    assert_eq!(result["status"].as_u64(), Some(u64::from(alone.status().as_u16())), "{call}");
    assert_eq!(result["body"], parse(alone.body()), "{call}");
    for (name, value) in result["headers"].as_object().expect("a result has headers") {
        assert_eq!(value.as_str(), alone.headers()[name.as_str()].to_str().ok(), "{call}");
    }
}

fn seeds() -> Vec<(&'static str, Vec<u8>)> {
    let checks = r#"{"check":{"policy":"api","key":"a","cost":2,"refundable":true,"max_delay_ms":5}},
        {"check":{"policy":"api","key":"a","request_id":"r","request_ttl_ms":60000,"retry":true}},
        {"peek":{"limits":[{"policy":"api","key":"\u00e9","limit":1e3,"window_ms":1000,"leave":"30%"}]}}"#;
    let reservations = r#"{"reserve":{"limits":[{"policy":"api","key":"a","fixed":true,"leave":2}],"ttl_ms":1000}},
        {"settle":{"handle":"h","actual":1}},{"settle":{"handle":"h","actual":[1,2]}},
        {"settle":{"handle":"h","actual":{"api":1}}}"#;
    let corrections = r#"{"refund":{"handle":"h"}},{"refund":{"check":{"policy":"api","key":"a","request_id":"r"}}},
        {"adjust":{"policy":"api","key":"a","units":-3}},{"reset":{"policy":"api","key":"a"}},
        {"block":{"policy":"api","key":"a","duration_ms":1000}}"#;
    let permits = r#"{"permits/take":{"policy":"jobs","key":"a"}},{"permits/renew":{"handle":"h"}},
        {"permits/release":{"handle":"h"}}"#;
    let mixed = r#"{"erase":{"key":"a"}},{"check":{},"peek":{}},null,{"check":{"key":"a","key":"b"}},
        {"check":{"policy":"api","key":"a"}}"#;
    let seed = |(name, calls, valid): (&'static str, &str, usize)| {
        let body = format!("{{\"calls\":[{calls}]}}").into_bytes();
        let results = block_on(async { send_batch(&router(), &body).await }).expect("a seed is a batch");
        let decoded = results.iter().filter(|result| result["status"].as_u64() == Some(401));
        assert_eq!(decoded.count(), valid, "{name}: {results:?}");
        (name, body)
    };
    let seeds = [
        ("checks", checks, 3),
        ("reservations", reservations, 4),
        ("corrections", corrections, 5),
        ("permits", permits, 3),
        ("mixed", mixed, 1),
    ];
    let full = json!({ "calls": vec![0; MAX_CALLS] }).to_string().into_bytes();
    seeds.into_iter().map(seed).chain([("full", full)]).collect()
}
