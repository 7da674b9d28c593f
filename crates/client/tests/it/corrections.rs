//! Tests what stays charged if a call is dropped, or answered too late.

use std::convert::Infallible;
use std::future::IntoFuture as _;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::join_all;
use http::{Request, Response};
use quorate_client::identity::{Everyone, Parts};
use quorate_client::layer::{Decided, RateLimitLayer};
use quorate_client::testing::FakeCluster;
use quorate_client::{Amounts, Client, Fallback, limit};
use tokio::time::sleep;
use tower::{Layer as _, ServiceExt as _, service_fn};

const POLICIES: &str = r#"policy = [
    { name = "quota", algorithm = "sliding_log", limit = 5000, window = "1d" },
    { name = "tokens", algorithm = "token_bucket", capacity = 1000, refill = "100/s" },
    { name = "paced", algorithm = "leaky_bucket", queue = 20, rate = "1/s" },
    { name = "slots", algorithm = "concurrency", limit = 1, ttl = "30s" },
]"#;
pub(crate) const SECOND: Duration = Duration::from_secs(1);

/// Returns a cluster, and a client with the default settings that has a session on each shard.
pub(crate) async fn start() -> (FakeCluster, Client) {
    let cluster = FakeCluster::builder().toml(POLICIES).shards(2).follow_tokio_time().build().unwrap();
    let client = cluster.connect_with(Client::builder()).await.unwrap();
    for key in ["k", &apart(&cluster)] {
        assert!(client.check("quota", key).cost(0).await.unwrap().allowed);
    }
    (cluster, client)
}

/// Returns a key on another shard than `k`.
pub(crate) fn apart(cluster: &FakeCluster) -> String {
    (0..100).map(|number| format!("key-{number}")).find(|key| !cluster.on_one_shard("k", key)).unwrap()
}

pub(crate) fn used(cluster: &FakeCluster, key: &str) -> u64 {
    5_000 - cluster.remaining("quota", key).unwrap()
}

#[tokio::test(start_paused = true)]
async fn dropped_reservation_refills_unless_it_can_still_be_settled() {
    let (cluster, client) = start().await;
    let reserve = |key| client.reserve_all([limit("tokens", key), limit("quota", key)]).cost(900).ttl(600 * SECOND);
    drop(reserve("dropped").await.unwrap());
    reserve("invalid").await.unwrap().settle_with(Amounts::list(&[1, 2, 3])).await.unwrap_err();
    drop(reserve("handle").with_handle().await.unwrap());
    drop(reserve("id").request_id("job").await.unwrap());
    sleep(20 * SECOND).await;
    for (key, remaining) in [("dropped", 1_000), ("invalid", 1_000), ("handle", 100), ("id", 100)] {
        assert_eq!((cluster.remaining("tokens", key), used(&cluster, key)), (Some(remaining), 900), "{key}");
    }
}

#[tokio::test(start_paused = true)]
async fn started_corrections_complete_when_they_are_dropped() {
    let (cluster, client) = start().await;
    cluster.set_slow(Duration::from_millis(5));
    let reserve = |key| client.reserve("quota", key).cost(900);
    let check = |key| client.check("quota", key).cost(900);
    let (limits, handle) = (client.limits(), reserve("e").with_handle().await.unwrap().handle().unwrap().clone());
    for correction in [
        reserve("a").await.unwrap().settle(10).into_future(),
        reserve("b").with_handle().await.unwrap().settle(10).into_future(),
        client.refund(check("c").await.unwrap()).into_future(),
        client.refund(check("d").request_id("r").await.unwrap()).into_future(),
        async { Ok(limits.settle(&handle.text, Amounts::same(10)).await?.changed) }.boxed(),
    ] {
        assert!(correction.now_or_never().is_none());
    }
    client.clone().close().await;
    assert_eq!(["a", "b", "c", "d", "e"].map(|key| used(&cluster, key)), [10, 10, 0, 0, 10]);
}

#[tokio::test(start_paused = true)]
async fn late_grant_stays_charged_only_if_the_fallback_has_allowed_it() {
    for (fallback, charged) in [(Fallback::FailClosed, 0), (Fallback::FailOpen, 1)] {
        let (cluster, client) = start().await;
        let other = apart(&cluster);
        cluster.hang();
        let check = client.check_all([limit("quota", "k"), limit("quota", &other)]).on_unavailable(fallback);
        assert_eq!(check.refund_if_late().await.is_ok(), charged == 1);
        cluster.release();
        sleep(5 * SECOND).await;
        assert_eq!([cluster.granted("quota", "k"), used(&cluster, "k"), used(&cluster, &other)], [1, charged, charged]);
    }
}

#[tokio::test(start_paused = true)]
async fn reservation_that_nobody_received_is_refunded() {
    let (cluster, client) = start().await;
    cluster.hang();
    client.reserve("quota", "k").cost(7).await.unwrap_err();
    client.reserve("quota", "k").cost(7).with_handle().deadline(2 * SECOND).await.unwrap_err();
    cluster.release();
    sleep(5 * SECOND).await;
    assert_eq!((cluster.corrected("quota", "k"), used(&cluster, "k")), (2, 0));
}

/// Returns the status of a request, which is 208 if the handler has seen a replay.
async fn status(layer: &RateLimitLayer) -> u16 {
    let handler = service_fn(|request: Request<()>| async move {
        let is_replay = request.extensions().get::<Decided>().unwrap().replayed;
        Ok::<_, Infallible>(Response::builder().status(if is_replay { 208 } else { 200 }).body(()).unwrap())
    });
    layer.layer(handler).oneshot(Request::new(())).await.unwrap().status().as_u16()
}

#[tokio::test(start_paused = true)]
async fn layer_bills_none_of_2000_requests_that_it_refuses() {
    let (cluster, client) = start().await;
    let layer = RateLimitLayer::new(client, "quota").key(Everyone);
    cluster.hang();
    assert_eq!(join_all((0..2_000).map(|_| status(&layer))).await, [503; 2_000]);
    cluster.release();
    sleep(5 * SECOND).await;
    assert!(cluster.granted("quota", "everyone") > 0);
    assert_eq!(used(&cluster, "everyone"), 0);
}

#[tokio::test(start_paused = true)]
async fn layer_charges_a_refused_request_id_anew_and_never_refunds_a_served_one() {
    let (cluster, client) = start().await;
    let layer = RateLimitLayer::new(client.clone(), "quota")
        .key(Everyone)
        .request_id(|_: &Parts| Some("order".repeat(99)))
        .deadline(SECOND);
    for (pause, expected) in [(7 * SECOND, 200), (Duration::ZERO, 208)] {
        cluster.hang();
        assert_eq!(status(&layer).await, 503);
        sleep(pause).await;
        cluster.release();
        sleep(pause).await;
        assert_eq!(status(&layer).await, expected);
        sleep(20 * SECOND).await;
        assert_eq!(used(&cluster, "everyone"), 1);
    }
    assert_eq!(status(&layer.clone().cost(2)).await, 422);
    let with_permit = layer.also("slots", Everyone);
    assert_eq!(status(&with_permit).await, 208);
    sleep(SECOND).await;
    let _held = client.permit("slots", "everyone").await.unwrap();
    assert_eq!(status(&with_permit).await, 429, "each repeat needs a permit of its own");
}
