//! Tests a layer with billed limits beside rate limits, and the binding of request IDs, in axum.

use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::DefaultBodyLimit;
use axum::routing::post;
use http::{Request, Response, StatusCode};
use http_body_util::BodyExt as _;
use quorate_client::Client;
use quorate_client::identity::{Everyone, Parts};
use quorate_client::layer::{BodyDigest, Decided, RateLimitLayer};
use quorate_client::testing::FakeCluster;
use tokio::time::sleep;
use tower::{Layer as _, ServiceExt as _, service_fn};

const POLICIES: &str = "policy = [
    { name = 'monthly', algorithm = 'fixed_window', limit = 5, window = '30d', record_usage = true },
    { name = 'burst', algorithm = 'token_bucket', capacity = 10, refill = '1/h' },
    { name = 'slots', algorithm = 'concurrency', limit = 1, ttl = '30s' },
    { name = 'spent', algorithm = 'fixed_window', limit = 0, window = '1d' },
]";

struct Shop {
    cluster: FakeCluster,
    client: Client,
    bill: RateLimitLayer,
}

/// Takes the steps that the body names, and returns the body.
async fn handle(decided: Decided, body: String) -> (StatusCode, String) {
    if body.contains("keep") {
        decided.keep_charge();
    }
    if body.contains("hang") {
        std::future::pending::<()>().await;
    }
    (if body.contains("fail") { StatusCode::BAD_GATEWAY } else { StatusCode::OK }, body)
}

fn order(target: &str, id: &str, body: &'static str) -> Request<Body> {
    Request::post(target).header("idempotency-key", id).body(body.into()).unwrap()
}

impl Shop {
    /// The client has no policies yet when the first request arrives.
    fn open() -> Shop {
        let cluster = FakeCluster::builder().toml(POLICIES).shards(3).follow_tokio_time().build().unwrap();
        let client = cluster.connect_lazily_with(Client::builder()).unwrap();
        let bill = RateLimitLayer::new(client.clone(), "monthly")
            .key(|_: &Parts| Some("acme".into()))
            .also("burst", Everyone)
            .also("slots", Everyone)
            .request_id(|request| Some(request.headers.get("idempotency-key")?.to_str().ok()?.to_owned()));
        Shop { cluster, client, bill }
    }

    fn app(&self) -> Router {
        let spent = RateLimitLayer::new(self.client.clone(), "spent").key(Everyone);
        let routes = Router::new().route("/", post(handle)).route("/spent", post(handle).layer(spent));
        let routes = routes.route_layer(self.bill.clone());
        routes.clone().nest("/v2", routes).layer(DefaultBodyLimit::max(20))
    }

    async fn send(&self, request: Request<Body>) -> u16 {
        let status = self.app().oneshot(request).await.unwrap().status();
        sleep(Duration::from_millis(100)).await;
        status.as_u16()
    }

    /// Returns the units that are billed, and those that count against the rate.
    fn used(&self) -> (u64, u64) {
        let left = |policy, key| self.cluster.remaining(policy, key).unwrap();
        (5 - left("monthly", "acme"), 10 - left("burst", "everyone"))
    }
}

#[tokio::test(start_paused = true)]
async fn failure_is_not_billed_and_counts_against_the_rate() {
    for id in ["", "a"] {
        let shop = Shop::open();
        for nth in 0..15 {
            assert_eq!(shop.send(order("/", id, "fail")).await, if nth < 10 { 502 } else { 429 });
        }
        assert_eq!(shop.used(), (0, 10), "{id:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn handler_keeps_the_charge_of_a_failure() {
    let shop = Shop::open();
    assert_eq!(shop.send(order("/", "a", "keep and fail")).await, 502);
    assert_eq!(shop.used(), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn request_that_reaches_no_handler_is_not_billed() {
    let shop = Shop::open();
    assert_eq!(shop.send(order("/spent", "a", "")).await, 429);
    assert_eq!(shop.send(Request::options("/").body(Body::empty()).unwrap()).await, 405);
    assert_eq!(shop.used(), (0, 2));
}

#[tokio::test(start_paused = true)]
async fn one_key_buys_one_order_and_a_denied_order_costs_no_rate() {
    let shop = Shop::open();
    let orders = [("/", "1"), ("/", "2"), ("/?de", "1"), ("/v2", "1"), ("/", "1"), ("/", "3")];
    for (target, body) in orders {
        assert_eq!(shop.send(order(target, "a", body)).await, 200);
    }
    assert_eq!(shop.used(), (5, 6), "the replay counts only against the rate");
    assert_eq!(shop.send(order("/", "a", "4")).await, 429);
    assert_eq!(shop.used(), (5, 6));
}

#[tokio::test(start_paused = true)]
async fn handler_gets_the_body_and_one_that_is_too_large_is_refused_uncharged() {
    let shop = Shop::open();
    assert_eq!(shop.send(order("/", "a", "more than twenty bytes")).await, 413);
    let response = shop.app().oneshot(order("/", "a", "report")).await.unwrap();
    assert_eq!(response.into_body().collect().await.unwrap().to_bytes(), "report");
    assert_eq!(shop.used(), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn body_of_another_type_needs_a_digest() {
    let shop = Shop::open();
    for (digest, status, billed) in [(None, 500, 0), (Some("x"), 200, 1), (Some("x"), 200, 1), (Some("y"), 200, 2)] {
        let request = Request::post("/").header("idempotency-key", "a").header("content-length", 1);
        let request = digest.iter().fold(request, |request, digest| request.extension(BodyDigest((*digest).into())));
        let service = shop.bill.layer(service_fn(async |_| Ok::<_, ()>(Response::new(()))));
        assert_eq!(service.oneshot(request.body(vec![0_u8]).unwrap()).await.unwrap().status(), status);
        sleep(Duration::from_millis(100)).await;
        assert_eq!(shop.used().0, billed, "{digest:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn closing_the_client_refunds_an_unfinished_request() {
    for id in ["", "a"] {
        let shop = Shop::open();
        assert_eq!(shop.send(order("/", id, "done")).await, 200);
        tokio::spawn(shop.app().oneshot(order("/", id, "hang")));
        sleep(Duration::from_secs(1)).await;
        assert_eq!(shop.used(), (2, 2));
        shop.client.clone().close().await;
        assert_eq!(shop.used(), (1, 2), "{id:?}");
    }
}
