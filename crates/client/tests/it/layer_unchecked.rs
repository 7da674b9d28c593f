//! Tests the layer that limits the requests which no inner layer has checked.

use std::convert::Infallible;

use http::{Request, Response};
use quorate_client::Client;
use quorate_client::identity::Everyone;
use quorate_client::layer::RateLimitLayer;
use quorate_client::testing::FakeCluster;
use tower::{Layer as _, ServiceExt as _, service_fn};

const POLICIES: &str = "policy = [
    { name = 'address', algorithm = 'fixed_window', limit = 1, window = '1d' },
    { name = 'wide', algorithm = 'fixed_window', limit = 100, window = '1d' },
    { name = 'search', algorithm = 'fixed_window', limit = 0, window = '1d' },
]";

async fn connect() -> (FakeCluster, Client, RateLimitLayer) {
    let cluster = FakeCluster::from_toml(POLICIES).unwrap();
    let client = cluster.connect().await.unwrap();
    (cluster, client.clone(), RateLimitLayer::new(client, "address").key(Everyone))
}

fn request(method: &str, headers: &[&str]) -> Request<()> {
    let request = Request::builder().method(method).uri("/");
    headers.iter().fold(request, |request, name| request.header(*name, "x")).body(()).unwrap()
}

/// Returns the response to `request`, if the service behind `outer` answers with `status` and `headers`.
async fn respond(outer: &RateLimitLayer, request: Request<()>, status: u16, headers: &[(&str, &str)]) -> Response<()> {
    let mut response = Response::builder().status(status);
    for (name, value) in headers {
        response = response.header(*name, *value);
    }
    let mut response = Some(response.body(()).unwrap());
    let service = service_fn(move |_| std::future::ready(Ok::<_, Infallible>(response.take().unwrap())));
    outer.clone().if_unchecked().layer(service).oneshot(request).await.unwrap().map(drop)
}

#[tokio::test(start_paused = true)]
async fn denial_replaces_only_responses_without_work() {
    let cases = [("GET", 401, 429), ("POST", 404, 429), ("POST", 500, 429), ("GET", 200, 429), ("GET", 302, 429)];
    for (method, status, second) in cases.into_iter().chain([("POST", 201, 201), ("POST", 303, 303)]) {
        let (cluster, _, outer) = connect().await;
        assert_eq!(respond(&outer, request(method, &[]), status, &[]).await.status(), status);
        assert_eq!(cluster.granted("address", "everyone"), 1);
        assert_eq!(respond(&outer, request(method, &[]), status, &[]).await.status(), second, "{method} {status}");
    }
}

#[tokio::test(start_paused = true)]
async fn denial_hides_the_refusal_and_keeps_cors() {
    let (_, client, outer) = connect().await;
    assert!(client.check("address", "everyone").await.unwrap().allowed);
    let headers = [("www-authenticate", "Bearer"), ("access-control-allow-origin", "*")];
    let denied = respond(&outer, request("GET", &[]), 401, &headers).await;
    assert_eq!(denied.headers()["access-control-allow-origin"], "*");
    assert!(!denied.headers().contains_key("www-authenticate"));

    let mut call = request("POST", &[]);
    call.headers_mut().insert("content-type", "application/grpc".parse().unwrap());
    assert_eq!(respond(&outer, call, 200, &[("grpc-status", "16")]).await.headers()["grpc-status"], "8");
}

#[tokio::test(start_paused = true)]
async fn only_a_real_preflight_is_free() {
    let preflight = ["origin", "access-control-request-method"];
    let guess = ["origin", "access-control-request-method", "authorization"];
    for (headers, status, asked) in [(&preflight[..], 204, 0), (&preflight, 401, 1), (&guess, 204, 1), (&[], 204, 1)] {
        let (cluster, _, outer) = connect().await;
        respond(&outer, request("OPTIONS", headers), status, &[]).await;
        assert_eq!(cluster.asked("address", "everyone"), asked, "{headers:?} {status}");
    }
}

#[tokio::test(start_paused = true)]
async fn request_that_an_inner_layer_has_seen_makes_one_check() {
    let (cluster, _, outer) = connect().await;
    let inner = outer.clone().also("search", Everyone).only_if(|it| it.method == "POST").skip(|it| it.method == "HEAD");
    let handler = service_fn(async |_: Request<()>| Ok::<_, Infallible>(Response::new(())));
    let service = outer.if_unchecked().layer(inner.layer(handler));
    for (method, status, left) in [("POST", 429, 1), ("HEAD", 200, 1), ("GET", 200, 0)] {
        assert_eq!(service.clone().oneshot(request(method, &[])).await.unwrap().status(), status);
        assert_eq!(cluster.remaining("address", "everyone"), Some(left), "{method}");
    }
    assert_eq!(cluster.asked("address", "everyone"), 2);
}

#[tokio::test(start_paused = true)]
async fn error_of_the_service_is_charged() {
    let (cluster, _, outer) = connect().await;
    let service = outer.if_unchecked().layer(service_fn(async |_: Request<()>| Err::<Response<()>, _>("refused")));
    assert_eq!(service.oneshot(request("GET", &[])).await.unwrap_err(), "refused");
    assert_eq!(cluster.granted("address", "everyone"), 1);
}

#[tokio::test(start_paused = true)]
async fn other_layer_before_authentication_does_not_free_wrong_tokens() {
    for is_skipped in [false, true] {
        let (cluster, client, outer) = connect().await;
        let early = RateLimitLayer::new(client, "wide").key(Everyone).skip(move |_| is_skipped);
        for (status, seen_by_caller, asked) in [(200, 200, 0), (404, 404, 0), (401, 401, 1), (403, 429, 2)] {
            let handler = service_fn(move |_| std::future::ready(Response::builder().status(status).body(())));
            let service = outer.clone().if_unchecked().layer(early.layer(handler));
            assert_eq!(service.oneshot(request("GET", &[])).await.unwrap().status(), seen_by_caller);
            assert_eq!(cluster.asked("address", "everyone"), asked, "{status}");
        }
    }
}
