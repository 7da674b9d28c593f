//! Runs the vectors in `tests/vectors`, which the Python and Node middlewares share.

use std::time::UNIX_EPOCH;

use axum::Router;
use axum::body::Body;
use axum::routing::get;
use http::{HeaderMap, Request};
use http_body_util::BodyExt as _;
use quorate_client::identity::{ClientIp, Everyone, Identify as _, Peer, is_private};
use quorate_client::layer::{Dialect, RateLimitLayer};
use quorate_client::testing::FakeCluster;
use serde_json::{Map, Value, json};
use tower::ServiceExt as _;

const ADDRESSES: &str = include_str!("../../../../tests/vectors/addresses.json");
const POLICIES: &str = include_str!("../../../../tests/vectors/policies.toml");
const PRIVATE: &str = include_str!("../../../../tests/vectors/private-addresses.json");
const STACKED: &str = include_str!("../../../../tests/vectors/stacked-limits.json");

fn strings(list: &Value) -> impl Iterator<Item = &str> {
    list.as_array().unwrap().iter().map(|one| one.as_str().unwrap())
}

fn dialect(name: &str) -> Dialect {
    match name {
        "x-ratelimit" => Dialect::XRateLimit,
        "x-ratelimit-epoch" => Dialect::XRateLimitEpoch,
        "draft6" => Dialect::Draft6,
        "draft8" => Dialect::Draft8,
        "draft9" => Dialect::Draft9,
        "draft10" => Dialect::Draft10,
        _ => panic!("unknown dialect {name}"),
    }
}

/// Returns `Retry-After` and the rate limit headers, in the form of the vectors.
fn limit_headers(headers: &HeaderMap) -> Map<String, Value> {
    let mut found = Map::new();
    for name in headers.keys().filter(|name| name.as_str().contains("ratelimit") || *name == "retry-after") {
        let mut items: Vec<_> =
            headers.get_all(name).iter().flat_map(|line| line.to_str().unwrap().split(", ")).collect();
        items.sort_unstable();
        found.insert(name.to_string(), items.join(",").parse::<u64>().map_or_else(|_| json!(items), Value::from));
    }
    found
}

#[test]
fn forwarded_address_counts_under_its_key() {
    let address = ClientIp::trusted(["10.0.0.1"]).unwrap();
    for vector in serde_json::from_str::<Vec<Value>>(ADDRESSES).unwrap() {
        let request = Request::get("/")
            .header("x-forwarded-for", vector["address"].as_str().unwrap())
            .extension(Peer("10.0.0.1:4711".parse().unwrap()));
        let key = address.identify(&request.body(()).unwrap().into_parts().0);
        assert_eq!(key.unwrap(), vector["key"].as_str().unwrap_or("10.0.0.1"), "{vector}");
    }
}

#[tokio::test(start_paused = true)]
async fn stacked_limits_have_the_shared_headers() {
    let vectors: Value = serde_json::from_str(STACKED).unwrap();
    for style in vectors["styles"].as_array().unwrap() {
        for case in vectors["cases"].as_array().unwrap() {
            run(case, style).await;
        }
    }
}

async fn run(case: &Value, style: &Value) {
    let cluster = FakeCluster::from_toml(POLICIES).unwrap();
    let client = cluster.connect().await.unwrap();
    let dialects: Vec<_> = strings(&style["dialects"]).map(dialect).collect();
    let mut app: Router = Router::new().route("/", get("{\"policies\": []}"));
    for policies in case["middlewares"].as_array().unwrap().iter().rev() {
        let mut policies = strings(policies);
        let mut layer = RateLimitLayer::new(client.clone(), policies.next().unwrap()).key(Everyone.tagged());
        for policy in policies {
            layer = layer.also(policy, Everyone.tagged());
        }
        app = app.layer(layer.headers(dialects.clone()));
    }
    let started = UNIX_EPOCH.elapsed().unwrap().as_secs();
    for _ in 1..case["requests"].as_u64().unwrap() {
        app.clone().oneshot(Request::new(Body::empty())).await.unwrap();
    }
    let (response, body) = app.oneshot(Request::new(Body::empty())).await.unwrap().into_parts();

    let name = format!("{} under {dialects:?}", case["name"]);
    let mut found = limit_headers(&response.headers);
    let mut expected: Map<_, _> =
        strings(&style["groups"]).flat_map(|group| case["headers"][group].as_object().unwrap().clone()).collect();
    if dialects.contains(&Dialect::XRateLimitEpoch) {
        let reset = |headers: &mut Map<String, Value>| headers.remove("x-ratelimit-reset").unwrap().as_u64().unwrap();
        let now = reset(&mut found) - reset(&mut expected);
        assert!((started..=UNIX_EPOCH.elapsed().unwrap().as_secs() + 1).contains(&now), "{name}");
    }
    assert_eq!(response.status.as_u16(), case["status"], "{name}");
    assert_eq!(found.remove("retry-after").unwrap_or_default(), case["retry_after"], "{name}");
    assert_eq!(found, expected, "{name}");
    let body: Value = serde_json::from_slice(&body.collect().await.unwrap().to_bytes()).unwrap();
    assert_eq!(body["policies"], case["denied_by"], "{name}");
}

#[test]
fn private_addresses_are_those_of_the_other_languages() {
    let vectors: Value = serde_json::from_str(PRIVATE).unwrap();
    for (kind, expected) in [("private", true), ("public", false)] {
        for address in strings(&vectors[kind]) {
            assert_eq!(is_private(address.parse().unwrap()), expected, "{address}");
        }
    }
}
