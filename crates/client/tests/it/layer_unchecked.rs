//! Tests the layer that guards every route, and authentication itself.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::join_all;
use http::{Request, Response};
use quorate_client::Client;
use quorate_client::identity::{Everyone, Parts};
use quorate_client::layer::RateLimitLayer;
use quorate_client::testing::FakeCluster;
use tokio::time::{sleep, timeout};
use tower::{Layer as _, ServiceExt as _, service_fn};

const LIMIT: u64 = 20;
const MARGIN: u64 = 8;
const AUTHENTICATION: Duration = Duration::from_millis(5);
const SLOW_AUTHENTICATION: Duration = Duration::from_millis(400);
const POLICIES: &str = "policy = [
    { name = 'address', algorithm = 'token_bucket', capacity = 20, refill = '1/h' },
    { name = 'refilling', algorithm = 'token_bucket', capacity = 100, refill = '5/s' },
    { name = 'blocking', algorithm = 'token_bucket', capacity = 20, refill = '1/h', block_for = '1d' },
    { name = 'small', algorithm = 'sliding_log', limit = 5, window = '1m' },
    { name = 'user', algorithm = 'token_bucket', capacity = 1000, refill = '1/h' },
    { name = 'spent', algorithm = 'fixed_window', limit = 0, window = '1d' },
]";

fn start() -> FakeCluster {
    FakeCluster::builder().toml(POLICIES).shards(3).follow_tokio_time().build().unwrap()
}

/// One process of a service. A request reaches the inner layer if it has a header `user`, which names the policy.
struct Process {
    guard: RateLimitLayer,
    inner: RateLimitLayer,
    /// The number of requests that have passed the guard.
    passed: Arc<AtomicU64>,
    authentication: Duration,
}

impl Process {
    async fn new(cluster: &FakeCluster, policy: &str) -> Process {
        let client = cluster.connect_with(Client::builder().deadline(Duration::from_secs(1))).await.unwrap();
        let by_user = |request: &Parts| Some(request.headers["user"].to_str().unwrap().to_owned());
        let inner =
            RateLimitLayer::new(client.clone(), "user").key(|_: &Parts| Some("7".into())).choose_policy(by_user);
        Process {
            guard: RateLimitLayer::new(client, policy).key(Everyone),
            inner,
            passed: Arc::default(),
            authentication: AUTHENTICATION,
        }
    }

    async fn send(&self, user: Option<&str>) -> u16 {
        let (inner, passed, authentication) = (self.inner.clone(), Arc::clone(&self.passed), self.authentication);
        let authenticate = service_fn(move |request: Request<()>| {
            passed.fetch_add(1, Ordering::Relaxed);
            let handler = inner.layer(service_fn(async |_: Request<()>| Ok::<_, Infallible>(Response::new(()))));
            async move {
                sleep(authentication).await;
                match request.headers().contains_key("user") {
                    true => handler.oneshot(request).await.map(|response| response.map(drop)),
                    false => Ok(Response::builder().status(401).body(()).unwrap()),
                }
            }
        });
        let request = user.iter().fold(Request::post("/"), |request, user| request.header("user", *user));
        let service = self.guard.clone().if_unchecked().layer(authenticate);
        service.oneshot(request.body(()).unwrap()).await.unwrap().status().as_u16()
    }
}

async fn left(cluster: &FakeCluster, policy: &str) -> u64 {
    sleep(Duration::from_secs(2)).await;
    cluster.remaining(policy, "everyone").unwrap()
}

#[tokio::test(start_paused = true)]
async fn wrong_tokens_one_after_another_get_exactly_the_limit() {
    for policy in ["address", "blocking"] {
        let cluster = start();
        let process = Process::new(&cluster, policy).await;
        for nth in 0..2 * LIMIT {
            assert_eq!(process.send(None).await, if nth < LIMIT { 401 } else { 429 }, "{policy} {nth}");
        }
        assert_eq!(process.send(Some("user")).await, 429);
        assert_eq!(process.passed.load(Ordering::Relaxed), LIMIT, "{policy}");
    }
}

#[tokio::test(start_paused = true)]
async fn flood_of_four_processes_gets_the_margin_once_and_pays_it_back() {
    let cluster = start();
    let processes = join_all((0..4).map(|_| Process::new(&cluster, "address"))).await;
    let flood = async || {
        for _ in 0..3 {
            join_all((0..200).map(|nth| processes[nth % 4].send(None))).await;
        }
        processes.iter().map(|process| process.passed.load(Ordering::Relaxed)).sum::<u64>()
    };
    let first = flood().await;
    assert!((LIMIT + 1..=LIMIT + 4 * MARGIN).contains(&first), "{first}");
    for hour in 1..=100 {
        sleep(Duration::from_secs(3_600)).await;
        // Each process can see the same unit.
        let (passed, earned) = (flood().await, LIMIT + hour);
        assert!((earned..=first.max(earned + 3)).contains(&passed), "{passed} after {hour} h");
    }
}

#[tokio::test(start_paused = true)]
async fn signed_in_request_makes_one_check_whether_or_not_the_inner_layer_names_the_address() {
    for is_named in [false, true] {
        let cluster = start();
        let mut process = Process::new(&cluster, "address").await;
        if is_named {
            process.inner = process.inner.also("address", Everyone);
        }
        assert_eq!(process.send(Some("user")).await, 200);
        assert_eq!((left(&cluster, "address").await, cluster.asked("address", "everyone")), (LIMIT - 1, 1));
        // Most of these time out in the queue, and are checked first.
        process.authentication = SLOW_AUTHENTICATION;
        let statuses = join_all((1..LIMIT).map(|_| process.send(Some("user")))).await;
        assert_eq!(statuses, vec![200; LIMIT as usize - 1], "{is_named}");
        assert_eq!(cluster.granted("address", "everyone"), LIMIT);
        assert_eq!(process.send(Some("user")).await, 429);
    }
}

#[tokio::test(start_paused = true)]
async fn users_denied_burst_neither_costs_nor_refuses_nor_blocks_a_colleague() {
    for (policy, used) in [("address", 0), ("address", LIMIT - 2), ("blocking", 0), ("blocking", LIMIT - 2)] {
        let cluster = start();
        let process = Process::new(&cluster, policy).await;
        for _ in 0..used {
            assert_eq!(process.send(Some("user")).await, 200);
        }
        let statuses =
            join_all((0..=100).map(|nth| process.send(Some(if nth < 100 { "spent" } else { "user" })))).await;
        assert_eq!((&statuses[..100], statuses[100]), (&[429; 100][..], 200), "{policy} {used}");
        assert_eq!(left(&cluster, policy).await, LIMIT - used - 1, "{policy} {used}");
        assert_eq!(process.send(Some("user")).await, 200, "{policy} {used}");
    }
}

#[tokio::test(start_paused = true)]
async fn lasting_flood_of_denied_requests_takes_no_refill() {
    let cluster = start();
    let process = Process::new(&cluster, "refilling").await;
    for _ in 0..95 {
        assert_eq!(process.send(Some("user")).await, 200);
    }
    let began = tokio::time::Instant::now();
    while began.elapsed() < Duration::from_secs(10) {
        assert_eq!(join_all((0..100).map(|_| process.send(Some("spent")))).await, [429; 100]);
    }
    assert!(cluster.remaining("refilling", "everyone") >= Some(55));
}

#[tokio::test(start_paused = true)]
async fn denied_burst_behind_slow_authentication_costs_nothing_and_refuses_no_colleague() {
    for (policy, full) in [("address", LIMIT), ("blocking", LIMIT), ("refilling", 100)] {
        let cluster = start();
        let process = Process { authentication: SLOW_AUTHENTICATION / 4, ..Process::new(&cluster, policy).await };
        let statuses =
            join_all((0..=200).map(|nth| process.send(Some(if nth < 200 { "spent" } else { "user" })))).await;
        assert_eq!((&statuses[..200], statuses[200]), (&[429; 200][..], 200), "{policy}");
        assert!(cluster.remaining(policy, "everyone") >= Some(full - 1), "{policy}");
    }
}

#[tokio::test(start_paused = true)]
async fn small_window_gives_the_margin_once() {
    let cluster = start();
    let process = Process::new(&cluster, "small").await;
    for expected in [8, 13, 18, 23] {
        join_all((0..50).map(|_| process.send(None))).await;
        assert_eq!(process.passed.load(Ordering::Relaxed), expected);
        sleep(Duration::from_secs(70)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn request_that_an_inner_layer_skips_or_refunds_costs_its_address() {
    let cluster = start();
    let mut process = Process::new(&cluster, "address").await;
    process.inner = process.inner.refund_on(|_| true).skip(|request| request.headers["user"] == "staff");
    assert_eq!([process.send(Some("staff")).await, process.send(Some("user")).await], [200, 200]);
    assert_eq!((left(&cluster, "address").await, cluster.remaining("user", "7")), (LIMIT - 2, Some(1_000)));
}

#[tokio::test(start_paused = true)]
async fn error_and_hang_up_are_charged() {
    let cluster = start();
    let process = Process::new(&cluster, "address").await;
    assert!(timeout(AUTHENTICATION / 2, process.send(None)).await.is_err());
    let failing = process.guard.if_unchecked().layer(service_fn(async |_: Request<()>| Err::<Response<()>, _>("down")));
    assert_eq!(failing.oneshot(Request::new(())).await.unwrap_err(), "down");
    assert_eq!(left(&cluster, "address").await, LIMIT - 2);
}

#[tokio::test(start_paused = true)]
async fn route_without_a_limiter_fails_closed_in_an_outage() {
    let cluster = start();
    let process = Process::new(&cluster, "address").await;
    cluster.set_unavailable(true);
    assert_eq!(process.send(None).await, 401);
    sleep(Duration::from_secs(2)).await;
    assert_eq!(process.send(None).await, 503);
}

#[tokio::test(start_paused = true)]
async fn misspelled_policy_fails_the_first_request() {
    let cluster = start();
    assert_eq!(Process::new(&cluster, "adress").await.send(None).await, 500);
}

#[tokio::test(start_paused = true)]
async fn only_an_answered_preflight_is_free() {
    let preflight = ["origin", "access-control-request-method"];
    let guess = ["origin", "access-control-request-method", "authorization"];
    let allow = "access-control-allow-origin";
    for (headers, status, answer, cost) in [
        (&preflight[..], 204, allow, 0),
        (&preflight, 200, "content-type", 1),
        (&preflight, 401, allow, 1),
        (&guess, 204, allow, 1),
        (&[], 204, allow, 1),
    ] {
        let cluster = start();
        let guard = Process::new(&cluster, "address").await.guard.if_unchecked();
        let service =
            service_fn(move |_| std::future::ready(Response::builder().status(status).header(answer, "*").body(())));
        let request = headers.iter().fold(Request::options("/"), |request, name| request.header(*name, "x"));
        guard.layer(service).oneshot(request.body(()).unwrap()).await.unwrap();
        assert_eq!(left(&cluster, "address").await, LIMIT - cost, "{headers:?} {status} {answer}");
    }
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "with the networks of your proxies, or `.key(ClientIp::peer())` if there are none")]
async fn layer_that_is_not_told_its_proxies_does_not_start() {
    let guard = RateLimitLayer::new(start().connect().await.unwrap(), "address").if_unchecked();
    guard.layer(());
}

#[tokio::test(start_paused = true)]
async fn denial_by_a_second_later_limiter_costs_the_address_nothing() {
    for (policy, status, cost) in [("spent", 429, 0), ("user", 200, 1)] {
        let cluster = start();
        let client = cluster.connect().await.unwrap();
        let layer = |policy: &str| RateLimitLayer::new(client.clone(), policy).key(Everyone);
        let handler = service_fn(async |_: Request<()>| Ok::<_, Infallible>(Response::new(())));
        let service = layer("address").if_unchecked().layer(layer("refilling").layer(layer(policy).layer(handler)));
        let responses = join_all((0..LIMIT).map(|_| service.clone().oneshot(Request::new(())))).await;
        assert!(responses.iter().all(|response| response.as_ref().unwrap().status() == status), "{policy}");
        assert_eq!(left(&cluster, "address").await, LIMIT - cost * LIMIT, "{policy}");
    }
}

#[tokio::test(start_paused = true)]
async fn closing_the_client_finishes_a_background_charge() {
    let cluster = start();
    let client = cluster.connect().await.unwrap();
    let handler = service_fn(async |_: Request<()>| Ok::<_, Infallible>(Response::new(())));
    let service = RateLimitLayer::new(client.clone(), "address").key(Everyone).if_unchecked().layer(handler);
    service.oneshot(Request::new(())).await.unwrap();
    client.close().await;
    assert_eq!(cluster.granted("address", "everyone"), 1);
}

#[tokio::test(start_paused = true)]
async fn flood_that_a_second_later_limiter_denies_takes_no_refill() {
    let cluster = start();
    cluster.set_slow(AUTHENTICATION);
    let client = cluster.connect_with(Client::builder().deadline(Duration::from_secs(1))).await.unwrap();
    let layer = |policy: &str| RateLimitLayer::new(client.clone(), policy).key(Everyone);
    let handler = service_fn(async |_: Request<()>| Ok::<_, Infallible>(Response::new(())));
    let second = layer("spent").layer(handler);
    let slow = service_fn(move |request| {
        let response = second.clone().oneshot(request);
        async {
            sleep(SLOW_AUTHENTICATION).await;
            response.await
        }
    });
    let service = layer("refilling").if_unchecked().layer(layer("user").layer(slow));
    for _ in 0..20 {
        let responses = join_all((0..40).map(|_| service.clone().oneshot(Request::new(())))).await;
        assert!(responses.iter().all(|response| response.as_ref().unwrap().status() == 429));
    }
    assert!(cluster.remaining("refilling", "everyone") >= Some(90), "{:?}", cluster.remaining("refilling", "everyone"));
}

#[tokio::test(start_paused = true)]
async fn first_burst_that_a_second_later_limiter_denies_charges_its_address_for_one_request_at_most() {
    let cluster = start();
    cluster.set_slow(AUTHENTICATION);
    let client = cluster.connect().await.unwrap();
    let by_address = |request: &Parts| Some(request.headers["address"].to_str().unwrap().to_owned());
    let layer = |policy: &str| RateLimitLayer::new(client.clone(), policy).key(by_address);
    let handler = service_fn(async |_: Request<()>| Ok::<_, Infallible>(Response::new(())));
    let service = layer("refilling").if_unchecked().layer(layer("user").layer(layer("spent").layer(handler)));
    let send = |address| service.clone().oneshot(Request::get("/").header("address", address).body(()).unwrap());
    assert_eq!(send("elsewhere").await.unwrap().status(), 429);
    let responses = join_all((0..40).map(|_| send("office"))).await;
    assert!(responses.iter().all(|response| response.as_ref().unwrap().status() == 429));
    assert!(cluster.remaining("refilling", "office") >= Some(99), "{:?}", cluster.remaining("refilling", "office"));
}
