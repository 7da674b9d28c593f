//! Measures the overhead of `RateLimitLayer` over a bare check. Run `cargo bench -p quorate-client --bench layer` for
//! CPU time, or add `-- --instructions` for instruction counts.
//!
//! The overhead is the cost of a request through the layer, minus the cost of the bare service and of the check. It
//! covers key extraction, the decision in the request extensions, and the response headers. The three measurements
//! alternate in this process against an in-memory cluster, and the median of the rounds is printed. A separate case
//! measures a cached denial, including its 429 response and problem body, and the last a check with a request ID.

#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "benchmark code")]

mod cost;

use std::convert::Infallible;
use std::hint::black_box;
use std::time::Duration;

use cost::Meter;
use futures::FutureExt as _;
use http::{Request, Response};
use quorate_client::Client;
use quorate_client::identity::{Header, Peer};
use quorate_client::layer::{Dialect, RateLimitLayer};
use quorate_client::testing::FakeCluster;
use tower::{Layer as _, Service, ServiceExt as _};

const ITERATIONS: u32 = 4_000;
const KEY: &str = "customer-4711";

fn request() -> Request<()> {
    let request = Request::get("/orders/7").header("x-user", KEY).header("accept", "application/json");
    // Realistic messages: the request carries its peer address, and the response has a content type.
    request.extension(Peer("203.0.113.7:4711".parse().unwrap())).body(()).unwrap()
}

async fn handle(request: Request<()>) -> Result<Response<()>, Infallible> {
    black_box(request);
    Ok(Response::builder().header("content-type", "application/json").body(()).unwrap())
}

async fn through<S: Service<Request<()>, Error = Infallible> + Clone>(meter: &Meter, label: &str, service: &S) -> i64 {
    let once = || {
        let service = service.clone();
        async move { drop(black_box(service.oneshot(request()).await.unwrap())) }
    };
    meter.measure(label, ITERATIONS, once).await
}

async fn checked(meter: &Meter, client: &Client, policy: &str) -> i64 {
    let once = || async { drop(black_box(client.check(policy, KEY).await.unwrap())) };
    meter.measure(&format!("check {policy}"), ITERATIONS, once).await
}

fn median(mut all: Vec<i64>) -> i64 {
    all.sort_unstable();
    all[all.len() / 2]
}

fn main() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let meter = Meter::from_args();
    runtime.block_on(async {
        let cluster = FakeCluster::from_toml(
            "[[policy]]\nname = \"plenty\"\nalgorithm = \"token_bucket\"\ncapacity = 1000000000\nrefill = \"1000000/s\"\n\
             [[policy]]\nname = \"none\"\nalgorithm = \"fixed_window\"\nlimit = 0\nwindow = \"1h\"\n",
        )
        .unwrap();
        // Long timeouts, because callgrind and busy machines are slow.
        let remembering = Client::builder().remember_denials(Duration::from_secs(3_600)).deadline(Duration::from_secs(60));
        let client = cluster.connect_with(remembering).await.unwrap();
        let layer = |policy: &str, dialects: &[Dialect]| {
            let layer = RateLimitLayer::new(client.clone(), policy).key(Header::new("x-user").unwrap());
            layer.headers(dialects.iter().copied()).layer(tower::service_fn(handle))
        };
        let bare = tower::service_fn(handle);
        for (name, policy, dialects) in [
            ("granted, X-RateLimit", "plenty", &[Dialect::XRateLimit][..]),
            ("granted, X-RateLimit and draft 8", "plenty", &[Dialect::XRateLimit, Dialect::Draft8]),
            ("granted, no headers", "plenty", &[]),
            ("cached denial, with its response", "none", &[Dialect::XRateLimit]),
        ] {
            let layered = layer(policy, dialects);
            let (mut checks, mut layers) = (Vec::new(), Vec::new());
            for _ in 0..meter.rounds() {
                let service = through(&meter, "service", &bare).await;
                let check = checked(&meter, &client, policy).await;
                checks.push(check);
                layers.push(through(&meter, name, &layered).await - service - check);
            }
            let (layer, check, unit) = (median(layers), median(checks), meter.unit());
            println!("{name}: the layer adds {layer} {unit} to a check that takes {check}");
        }
        let mut orders = 0..;
        let mut once = || client.check("plenty", KEY).request_id(orders.next().unwrap_or(0_u64)).refund_if_late();
        let with_id = meter.measure("request ID", ITERATIONS, || once().map(|it| drop(black_box(it.unwrap())))).await;
        println!("a check with a request ID takes {with_id} {}", meter.unit());
    });
}
