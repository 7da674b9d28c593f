//! Tests that a service with several instances bills each request ID once if it is served, and otherwise not at all.

use std::convert::Infallible;
use std::future::IntoFuture as _;

use futures::future::join_all;
use http::{Request, Response};
use quorate_client::identity::{Header, Parts};
use quorate_client::layer::{Decided, RateLimitLayer};
use quorate_client::{Client, Fallback, RequestId, limit};
use tokio::time::{Instant, sleep, timeout};
use tower::{Layer as _, ServiceExt as _, service_fn};

use crate::corrections::{SECOND, apart, start, used};

/// One instance of a service whose customer is `k`.
struct Instance {
    client: Client,
    layer: RateLimitLayer,
}

impl Instance {
    fn new(client: &Client) -> Instance {
        let id = |request: &Parts| Some(request.headers.get("order")?.to_str().ok()?.to_owned());
        let layer = RateLimitLayer::new(client.clone(), "quota").key(Header::new("customer").unwrap()).request_id(id);
        Instance { client: client.clone(), layer }
    }

    fn with(self, change: impl FnOnce(RateLimitLayer) -> RateLimitLayer) -> Instance {
        Instance { layer: change(self.layer), ..self }
    }

    /// Returns the status. An empty `order` is no ID. If `is_free`, the handler refunds the request.
    async fn send(&self, order: impl ToString, is_free: bool) -> u16 {
        let client = self.client.clone();
        let handler = service_fn(move |request: Request<()>| {
            let (client, charge) = (client.clone(), request.extensions().get::<Decided>().unwrap().take_charge());
            async move {
                if let Some(charge) = charge.filter(|_| is_free) {
                    client.refund(charge).await.unwrap();
                }
                Ok::<_, Infallible>(Response::new(String::new()))
            }
        });
        let request = Request::get("/").header("customer", "k").header("order", order.to_string()).body(()).unwrap();
        self.layer.layer(handler).oneshot(request).await.unwrap().status().as_u16()
    }
}

#[tokio::test(start_paused = true)]
async fn orders_that_another_instance_serves_after_a_stall_are_billed_once() {
    for shards in [1, 2] {
        let (cluster, client) = start().await;
        let (other, key) = (cluster.connect().await.unwrap(), apart(&cluster));
        let [first, second] = [&client, &other].map(|client| {
            let key = key.clone();
            Instance::new(client).with(|layer| match shards {
                1 => layer,
                _ => layer.also("quota", move |_: &Parts| Some(key.clone())),
            })
        });
        cluster.hang();
        let canceled = join_all((0..2_000).map(|order| timeout(SECOND / 2, first.send(order, false)))).await;
        assert!(canceled.iter().all(Result::is_err));
        let resume = async {
            sleep(SECOND / 2).await;
            cluster.release();
        };
        let (statuses, ()) = tokio::join!(join_all((0..1_500).map(|order| second.send(order, false))), resume);
        sleep(5 * SECOND).await;
        assert!(statuses.iter().all(|status| *status == 200));
        assert_eq!([used(&cluster, "k"), used(&cluster, &key)], [1_500, 1_500 * (shards - 1)]);
    }
}

#[tokio::test(start_paused = true)]
async fn handler_refunds_only_its_own_request() {
    let (cluster, client) = start().await;
    let service = Instance::new(&client);
    for (order, is_free, billed) in
        [("a", false, 1), ("a", true, 1), ("b", true, 1), ("b", true, 1), ("b", false, 2), ("b", false, 2)]
    {
        assert_eq!((service.send(order, is_free).await, used(&cluster, "k")), (200, billed), "{order}");
    }
}

#[tokio::test(start_paused = true)]
async fn handler_refund_outlasts_an_outage() {
    let (cluster, client) = start().await;
    let handler = service_fn(|request: Request<()>| {
        let mut response = Response::new(String::new());
        response.extensions_mut().insert(request.extensions().get::<Decided>().unwrap().clone());
        std::future::ready(Ok::<_, Infallible>(response))
    });
    let request = Request::get("/").header("customer", "k").header("order", "a").body(()).unwrap();
    let response = Instance::new(&client).layer.layer(handler).oneshot(request).await.unwrap();
    let charge = response.extensions().get::<Decided>().unwrap().take_charge().unwrap();
    cluster.set_unavailable(true);
    assert!(client.refund(charge).await.unwrap_err().kind().is_unavailable());
    sleep(20 * SECOND).await;
    assert_eq!(used(&cluster, "k"), 1);
    cluster.set_unavailable(false);
    sleep(10 * SECOND).await;
    assert_eq!(used(&cluster, "k"), 0);
}

#[tokio::test(start_paused = true)]
async fn customer_who_obeys_retry_after_is_served() {
    let (cluster, client) = start().await;
    let key = apart(&cluster);
    let service = Instance::new(&client).with(|layer| layer.also("tokens", move |_: &Parts| Some(key.clone())));
    assert!(client.check("tokens", apart(&cluster)).cost(1_000).await.unwrap().allowed);
    assert_eq!([service.send("a", false).await, service.send("a", false).await], [429, 429]);
    sleep(SECOND).await;
    assert_eq!([service.send("a", false).await, service.send("a", false).await], [200, 200]);
    assert_eq!(used(&cluster, "k"), 1);
}

#[tokio::test(start_paused = true)]
async fn request_that_is_refused_before_it_is_sent_is_never_sent() {
    let (cluster, client) = start().await;
    let (service, asked) = (Instance::new(&client).with(|layer| layer.deadline(SECOND)), cluster.asked("quota", "k"));
    cluster.set_unavailable(true);
    sleep(SECOND).await;
    assert_eq!(join_all((0..20).map(|order| service.send(order, false))).await, [503; 20]);
    cluster.set_unavailable(false);
    sleep(40 * SECOND).await;
    assert_eq!(cluster.asked("quota", "k"), asked);
}

#[tokio::test(start_paused = true)]
async fn explicit_deadline_obeys_the_breaker_and_the_default_outwaits_only_an_election() {
    let (cluster, client) = start().await;
    let (default, explicit) = (Instance::new(&client), Instance::new(&client).with(|layer| layer.deadline(SECOND)));
    cluster.hang();
    let mut waits = Vec::new();
    for order in 0..10 {
        let start = Instant::now();
        assert_eq!(explicit.send(order, false).await, 503);
        waits.push(start.elapsed().as_millis());
    }
    assert!(waits.iter().all(|wait| *wait <= 1_000) && waits[5..] == [0; 5], "{waits:?}");
    sleep(3 * SECOND).await;
    let start = Instant::now();
    assert_eq!((default.send("refused", false).await, start.elapsed().as_millis()), (503, 0));
    cluster.release();
    sleep(40 * SECOND).await;

    cluster.hang();
    let resume = async {
        sleep(2 * SECOND).await;
        cluster.release();
    };
    assert_eq!(tokio::join!(default.send("patient", false), resume).0, 200);
    sleep(5 * SECOND).await;
    assert_eq!(used(&cluster, "k"), 1);
}

#[tokio::test(start_paused = true)]
async fn request_that_fails_open_keeps_its_late_charge() {
    let (cluster, client) = start().await;
    let service = Instance::new(&client).with(|layer| layer.on_unavailable(Fallback::FailOpen));
    cluster.hang();
    assert_eq!(service.send("a", false).await, 200);
    cluster.release();
    sleep(5 * SECOND).await;
    assert_eq!(used(&cluster, "k"), 1);
}

#[tokio::test(start_paused = true)]
async fn canceled_reservation_with_a_handle_is_refunded() {
    let (cluster, client) = start().await;
    cluster.hang();
    timeout(SECOND, client.reserve("quota", "k").cost(40).with_handle().into_future()).await.unwrap_err();
    sleep(15 * SECOND).await;
    cluster.release();
    sleep(5 * SECOND).await;
    assert_eq!(used(&cluster, "k"), 0);
}

#[tokio::test(start_paused = true)]
async fn jobs_that_ask_again_keep_the_pace_and_are_each_billed() {
    for reserves in [false, true] {
        let (cluster, client) = start().await;
        let (start, wait) = (Instant::now(), SECOND * 3 / 2);
        let job = async |id: u64| {
            for attempt in 0..3 {
                let id = RequestId::from(id).retry(attempt > 0);
                let allowed = if reserves {
                    let limits = [limit("paced", "k").fixed(), limit("quota", "k")];
                    client.reserve_all(limits).wait(wait).request_id(id).await.unwrap().allowed()
                } else {
                    let limits = [limit("paced", "k"), limit("quota", "k")];
                    client.acquire_all(limits).deadline(wait).request_id(id).await.unwrap().allowed
                };
                if allowed {
                    return Some(start.elapsed().as_secs());
                }
                sleep(SECOND).await;
            }
            None
        };
        let mut turns = Vec::from_iter(join_all((0..20).map(job)).await.into_iter().flatten());
        turns.sort_unstable();
        assert_eq!((turns, used(&cluster, "k")), (vec![0, 1, 2, 3], 4), "reserves: {reserves}");
    }
}

#[tokio::test(start_paused = true)]
async fn job_that_misses_its_turn_is_refunded_and_decided_anew() {
    let (cluster, client) = start().await;
    let limits = |slots, tokens, billed| {
        [limit("paced", "k").cost(slots), limit("tokens", "k").cost(tokens), limit("quota", "k").cost(billed)]
    };
    let job = || client.acquire_all(limits(1, 0, 1)).deadline(3 * SECOND).request_id("job").into_future();
    // The call ahead waits a second for its tokens. The job then has two seconds left, and its slot is three seconds away.
    assert!(client.check("tokens", "k").cost(1_000).await.unwrap().allowed);
    let behind = async {
        sleep(SECOND / 10).await;
        job().await
    };
    let (ahead, missed) = tokio::join!(client.acquire_all(limits(3, 100, 0)).into_future(), behind);
    assert!(ahead.unwrap().allowed);
    assert_eq!((missed.unwrap().allowed, cluster.granted("quota", "k"), used(&cluster, "k")), (false, 1, 0));
    sleep(2 * SECOND).await;
    let repeat = job().await.unwrap();
    assert_eq!((repeat.allowed, repeat.replayed, repeat.ended, used(&cluster, "k")), (true, false, None, 1));
}
