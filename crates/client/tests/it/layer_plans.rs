//! Tests the layer's choice of policy and limit per request, its permits, and its headers for keys with other windows.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body::Frame;
use http_body_util::{BodyExt as _, Full, StreamBody};
use quorate_client::admin::NewOverride;
use quorate_client::identity::{Header, Parts};
use quorate_client::layer::{Decided, Dialect, RateLimitLayer};
use quorate_client::testing::FakeCluster;
use quorate_client::{Fallback, Rate};
use quorate_proto::v1::ErrorCode;
use tokio::time::sleep;
use tower::{Layer as _, ServiceExt as _, service_fn};

use crate::fake::{Fake, FrameOutcome};

const POLICIES: &str = r#"
[[policy]]
name = "free"
algorithm = "fixed_window"
limit = 1
window = "1h"
caller_limit = true
[[policy]]
name = "pro"
algorithm = "fixed_window"
limit = 100
calendar = "month"
[[policy]]
name = "bucket"
algorithm = "token_bucket"
capacity = 10
refill = "1/s"
[[policy]]
name = "streams"
algorithm = "concurrency"
limit = 1
ttl = "30s"
"#;

const MOMENT: Duration = Duration::from_millis(10);

async fn by_user(policy: &str) -> (Fake, RateLimitLayer) {
    let fake = Fake::with_toml(3, POLICIES);
    let layer = RateLimitLayer::new(fake.connect().await, policy).key(user()).headers([Dialect::Draft8]);
    (fake, layer)
}

fn user() -> Header {
    Header::new("x-user").unwrap()
}

fn from(user: &str) -> Request<()> {
    Request::get("/").header("x-user", user).body(()).unwrap()
}

/// Returns the status and the `RateLimit-Policy` of the response to `user`.
async fn ask(layer: &RateLimitLayer, user: &str) -> (u16, String) {
    let service = layer.layer(service_fn(|_| async { Ok::<_, Infallible>(Response::new(Full::<Bytes>::default())) }));
    let response = service.oneshot(from(user)).await.unwrap();
    let policy = response.headers().get("ratelimit-policy").map_or("", |value| value.to_str().unwrap());
    (response.status().as_u16(), policy.to_owned())
}

#[tokio::test(start_paused = true)]
async fn policy_is_chosen_per_request_and_a_calendar_reports_its_current_window() {
    let (_fake, layer) = by_user("free").await;
    let layer = layer.choose_policy(|request: &Parts| {
        request.headers["x-user"].to_str().ok()?.strip_prefix("on-").map(String::from)
    });
    assert_eq!(ask(&layer, "kim").await, (200, r#""free";q=1;w=3600"#.into()));
    assert_eq!(ask(&layer, "kim").await.0, 429);
    assert_eq!(ask(&layer, "on-pro").await, (200, format!(r#""pro";q=100;w={}"#, 31 * 86_400)));
    assert_eq!(ask(&layer, "on-gold").await.0, 500);
    sleep(Duration::from_secs(20 * 86_400)).await;
    assert_eq!(ask(&layer, "on-pro").await.1, format!(r#""pro";q=100;w={}"#, 28 * 86_400));
}

#[tokio::test(start_paused = true)]
async fn limit_is_supplied_per_request() {
    let seats = |request: &Parts| request.headers["x-user"].to_str().ok()?.parse().ok();
    let (_fake, layer) = by_user("free").await;
    let layer = layer.limit(seats);
    assert_eq!(ask(&layer, "25").await.1, r#""free";q=25;w=3600"#);
    assert_eq!(ask(&layer, "kim").await.1, r#""free";q=1;w=3600"#);
    let (_fake, layer) = by_user("bucket").await;
    assert_eq!(
        ask(&layer.also_limited("free", user(), seats), "7").await.1,
        r#""bucket";q=10;w=10, "free";q=7;w=3600"#
    );
}

#[tokio::test(start_paused = true)]
async fn overridden_key_gets_its_own_quota_and_no_window_if_that_may_differ() {
    let (fake, layer) = by_user("free").await;
    fake.direct(async |admin| admin.override_set(NewOverride::new("free", "more").limit(2)).await).unwrap();
    fake.direct(async |admin| {
        admin.override_set(NewOverride::new("free", "faster").window(Duration::from_secs(60))).await
    })
    .unwrap();
    fake.direct(async |admin| admin.override_set(NewOverride::new("free", "vip").unlimited()).await).unwrap();
    for status in [200, 200, 429, 429] {
        assert_eq!(ask(&layer, "more").await, (status, r#""free";q=2;w=3600"#.into()));
        sleep(MOMENT).await;
    }
    assert_eq!(ask(&layer, "faster").await.1, r#""free";q=1"#);
    assert_eq!(ask(&layer, "vip").await, (200, String::new()));

    let (fake, layer) = by_user("bucket").await;
    fake.direct(async |admin| admin.override_set(NewOverride::new("bucket", "larger").capacity(100)).await).unwrap();
    fake.direct(async |admin| {
        admin.override_set(NewOverride::new("bucket", "faster").refill(Rate::parse("10/s").unwrap())).await
    })
    .unwrap();
    assert_eq!(ask(&layer, "larger").await.1, r#""bucket";q=100"#);
    assert_eq!(ask(&layer.cost(3), "faster").await.1, r#""bucket";q=10"#);
}

#[tokio::test(start_paused = true)]
async fn permit_is_held_until_the_body_ends_or_is_dropped() {
    let (fake, layer) = by_user("streams").await;
    let stream = layer.layer(service_fn(|_| async move {
        let chunks = ["a", "b"].map(|chunk| Ok::<_, Infallible>(Frame::data(Bytes::from(chunk))));
        Ok::<_, Infallible>(Response::new(StreamBody::new(futures::stream::iter(chunks))))
    }));
    let mut body = stream.clone().oneshot(from("kim")).await.unwrap().into_body();
    body.frame().await.unwrap().unwrap();
    sleep(Duration::from_secs(100)).await;
    assert_eq!(ask(&layer, "kim").await, (429, r#""streams";q=1;qu="concurrent-requests""#.into()));
    while body.frame().await.is_some() {}
    sleep(MOMENT).await;
    assert_eq!(fake.used("streams", "kim"), 0, "the body has ended, although it is not dropped");

    let unread = stream.oneshot(from("kim")).await.unwrap();
    assert_eq!((unread.status(), fake.used("streams", "kim")), (StatusCode::OK, 1));
    drop(unread);
    sleep(MOMENT).await;
    assert_eq!(fake.used("streams", "kim"), 0);
}

#[tokio::test(start_paused = true)]
async fn handler_refunds_only_the_rate_limit_and_its_failure_releases_the_permit() {
    let (fake, layer) = by_user("streams").await;
    let client = fake.connect().await;
    let inner = (fake.clone(), client);
    let service = layer.also("pro", user()).layer(service_fn(move |request: Request<()>| {
        let (fake, client) = inner.clone();
        async move {
            let charge = request.extensions().get::<Decided>().unwrap().take_charge().unwrap();
            assert_eq!(client.refund(charge).await.unwrap(), 1);
            assert_eq!([fake.used("streams", "kim"), fake.used("pro", "kim")], [1, 0]);
            Err::<Response<()>, _>("failed")
        }
    }));
    assert_eq!(service.oneshot(from("kim")).await.unwrap_err(), "failed");
    sleep(MOMENT).await;
    assert_eq!(fake.used("streams", "kim"), 0);
}

#[tokio::test(start_paused = true)]
async fn refusal_is_a_server_error_even_if_the_layer_fails_open() {
    let (fake, layer) = by_user("free").await;
    fake.script([FrameOutcome::Refused(ErrorCode::Forbidden)]);
    assert_eq!(ask(&layer.on_unavailable(Fallback::FailOpen), "kim").await, (500, String::new()));
}

#[tokio::test(start_paused = true)]
async fn denial_that_only_credits_lift_promises_no_time() {
    let wallet = |name: &str, limit: u64| {
        format!("[[policy]]\nname = '{name}'\nalgorithm = 'fixed_window'\nlimit = {limit}\nwindow = '1h'\n")
            + "record_usage = true\ncredits = true\nkeep_usage = '9d'\n"
    };
    let cluster = FakeCluster::from_toml(&(wallet("prepaid", 0) + &wallet("topped-up", 1))).unwrap();
    let client = cluster.connect().await.unwrap();
    for (policy, has_time) in [("prepaid", false), ("topped-up", true)] {
        assert_eq!(client.check(policy, "kim").await.unwrap().allowed, has_time);
        let layer = RateLimitLayer::new(client.clone(), policy).key(user()).headers([Dialect::Draft8]);
        let served = service_fn(|_| async { Ok::<_, Infallible>(Response::new(Full::<Bytes>::default())) });
        let response = layer.layer(served).oneshot(from("kim")).await.unwrap();
        let header = response.headers()["ratelimit"].to_str().unwrap();
        let rest = header.strip_prefix(&format!("\"{policy}\";r=0")).expect(header);
        assert_eq!((response.status().as_u16(), rest.starts_with(";t=")), (429, has_time), "{header}");
    }
}
