//! Tests `Client::acquire`: it waits for a grant within the deadline, denies early if it cannot, and refunds when
//! canceled.

use std::future::IntoFuture as _;
use std::time::Duration;

use futures::future::join_all;
use quorate_client::layer::RateLimitLayer;
use quorate_client::testing::FakeCluster;
use quorate_client::{Client, DecidedBy, ErrorKind, Fallback};
use tokio::time::{Instant, sleep, timeout};

const POLICIES: &str = r#"
    [[policy]]
    name = "paced"
    algorithm = "leaky_bucket"
    queue = 4
    rate = "1/s"

    [[policy]]
    name = "bucket"
    algorithm = "token_bucket"
    capacity = 2
    refill = "1/s"

    [[policy]]
    name = "shared"
    algorithm = "fixed_window"
    limit = 5
    window = "1h"
    on_unavailable = "local"
    share = 0.1
"#;

fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

async fn start() -> (FakeCluster, Client) {
    start_with(secs(1)).await
}

async fn start_with(deadline: Duration) -> (FakeCluster, Client) {
    let cluster = FakeCluster::builder().toml(POLICIES).follow_tokio_time().build().unwrap();
    let client = cluster.connect_with(Client::builder().deadline(deadline)).await.unwrap();
    (cluster, client)
}

/// Returns the milliseconds since `then`, rounded to the nearest.
fn ms_since(then: Instant) -> u128 {
    (then.elapsed().as_micros() + 500) / 1_000
}

#[tokio::test(start_paused = true)]
async fn concurrent_acquires_are_paced_one_second_apart() {
    let (_cluster, client) = start().await;
    let started = Instant::now();
    let turns: Vec<_> = (0..5)
        .map(|_| {
            let client = client.clone();
            tokio::spawn(async move {
                assert!(client.acquire("paced", "a").await.unwrap().allowed);
                ms_since(started)
            })
        })
        .collect();
    let mut came = Vec::new();
    for turn in turns {
        came.push(turn.await.unwrap());
    }
    came.sort_unstable();
    for (nth, at) in came.iter().enumerate() {
        assert!((nth as u128 * 1_000..nth as u128 * 1_000 + 50).contains(at), "{came:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn acquire_is_denied_immediately_if_the_wait_exceeds_the_deadline() {
    let (cluster, client) = start().await;
    assert!(client.check("paced", "a").cost(3).await.unwrap().allowed);
    let started = Instant::now();
    let denied = client.acquire("paced", "a").deadline(secs(2)).await.unwrap();
    assert!(!denied.allowed && ms_since(started) < 50);
    let needed = denied.retry_after.unwrap();
    assert!(needed > secs(2) && needed <= secs(3), "{needed:?}");
    assert_eq!(cluster.granted("paced", "a"), 3, "the denied acquire took no queue slot");
    assert!(
        client.acquire("paced", "a").deadline(needed).await.unwrap().allowed,
        "retry_after is a sufficient deadline"
    );
    assert!((2_900..3_100).contains(&ms_since(started)), "{}", ms_since(started));

    let never = client.acquire("paced", "b").cost(6).await.unwrap();
    assert_eq!((never.allowed, never.retry_after), (false, None));
}

#[tokio::test(start_paused = true)]
async fn acquire_waits_for_space_in_a_full_queue() {
    let (_cluster, client) = start().await;
    assert!(client.check("paced", "a").cost(5).await.unwrap().allowed);
    let started = Instant::now();
    assert!(client.acquire("paced", "a").cost(2).await.unwrap().allowed);
    assert!((5_000..5_100).contains(&ms_since(started)), "{}", ms_since(started));
}

#[tokio::test(start_paused = true)]
async fn acquire_retries_a_token_bucket_after_retry_after() {
    let (cluster, client) = start().await;
    assert!(client.check("bucket", "a").cost(2).await.unwrap().allowed);
    let started = Instant::now();
    let denied = client.acquire("bucket", "a").cost(2).deadline(Duration::from_millis(1_500)).await.unwrap();
    assert!(!denied.allowed && ms_since(started) < 50);
    assert!(client.acquire("bucket", "a").cost(2).deadline(denied.retry_after.unwrap()).await.unwrap().allowed);
    assert!((2_000..2_100).contains(&ms_since(started)), "{}", ms_since(started));
    assert_eq!(cluster.asked("bucket", "a"), 2 + 5, "the wait of 2 s asks at its start, and then every 500 ms");
}

#[tokio::test(start_paused = true)]
async fn canceled_acquire_refunds_its_queue_slot() {
    let (cluster, client) = start().await;
    assert!(client.check("paced", "a").await.unwrap().allowed);
    assert!(timeout(Duration::from_millis(500), client.acquire("paced", "a").into_future()).await.is_err());
    tokio::time::sleep(Duration::from_millis(10)).await;
    assert_eq!((cluster.granted("paced", "a"), cluster.corrected("paced", "a")), (2, 1));
    let next = client.check("paced", "a").await.unwrap();
    assert!(
        next.delay.unwrap() < Duration::from_millis(500),
        "the canceled slot does not delay the next check: {next:?}"
    );

    // Cancel before the response arrives.
    assert!(client.check("paced", "b").await.unwrap().allowed);
    cluster.set_slow(secs(1) / 2);
    assert!(timeout(Duration::from_millis(100), client.acquire("paced", "b").into_future()).await.is_err());
    tokio::time::sleep(secs(2)).await;
    assert_eq!((cluster.granted("paced", "b"), cluster.corrected("paced", "b")), (2, 1));
}

#[tokio::test(start_paused = true)]
async fn canceled_reserve_is_refunded() {
    let (cluster, client) = start().await;
    assert!(client.check("bucket", "a").await.unwrap().allowed);
    cluster.set_slow(secs(1) / 2);
    let reserve = client.reserve("bucket", "a").into_future();
    assert!(timeout(Duration::from_millis(100), reserve).await.is_err());
    sleep(secs(2)).await;
    cluster.set_slow(Duration::ZERO);
    let left = client.peek("bucket", "a").await.unwrap();
    assert_eq!((left.remaining, cluster.corrected("bucket", "a")), (left.limit, 1));
}

#[tokio::test(start_paused = true)]
async fn acquires_canceled_together_are_all_refunded() {
    let (cluster, client) = start().await;
    for (key, slow, gone, rest) in [("a", 0, 500, 10), ("b", 500, 100, 1_000)] {
        assert!(client.check("paced", key).await.unwrap().allowed);
        // Key "a" cancels after the responses arrive, and key "b" before.
        cluster.set_slow(Duration::from_millis(slow));
        let turns = join_all((0..3).map(|_| client.acquire("paced", key).into_future()));
        assert!(timeout(Duration::from_millis(gone), turns).await.is_err());
        sleep(Duration::from_millis(rest)).await;
        assert_eq!((cluster.granted("paced", key), cluster.corrected("paced", key)), (4, 3));
        let next = client.check("paced", key).await.unwrap();
        assert!(next.delay.unwrap() < Duration::from_millis(500), "{next:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn close_flushes_refunds_of_canceled_acquires() {
    let (cluster, client) = start().await;
    assert!(client.check("paced", "a").await.unwrap().allowed);
    assert!(timeout(Duration::from_millis(500), client.acquire("paced", "a").into_future()).await.is_err());
    client.close().await;
    assert_eq!((cluster.granted("paced", "a"), cluster.corrected("paced", "a")), (2, 1));
}

#[tokio::test(start_paused = true)]
async fn acquire_returns_errors_and_applies_the_fallback() {
    let (cluster, client) = start().await;
    cluster.set_unavailable(true);
    let started = Instant::now();
    let error = client.acquire("paced", "a").await.unwrap_err();
    assert_eq!((error.kind(), error.may_have_charged()), (ErrorKind::Unavailable, false));
    assert!((10_000..10_100).contains(&ms_since(started)), "a fail-closed acquire waits for its whole deadline");
    let granted = client.acquire("paced", "a").on_unavailable(Fallback::FailOpen).await.unwrap();
    assert_eq!(granted.decided_by, DecidedBy::FailOpen);
    assert!(ms_since(started) < 12_000, "a fail-open acquire does not wait that long");
    assert_eq!(client.acquire("paced", "").await.unwrap_err().kind(), ErrorKind::Invalid);
}

#[tokio::test(start_paused = true)]
async fn acquire_succeeds_if_the_cluster_recovers_before_the_deadline() {
    let (cluster, client) = start().await;
    cluster.set_unavailable(true);
    let waits = tokio::spawn({
        let client = client.clone();
        async move { client.acquire("paced", "a").await }
    });
    sleep(Duration::from_secs(4)).await;
    cluster.set_unavailable(false);
    let turn = waits.await.unwrap().unwrap();
    assert_eq!((turn.allowed, turn.decided_by), (true, DecidedBy::Cluster));
}

#[tokio::test(start_paused = true)]
async fn acquire_waits_out_an_open_breaker_even_if_a_layer_has_a_longer_deadline() {
    let (cluster, client) = start().await;
    drop(RateLimitLayer::new(client.clone(), "paced").deadline(secs(3)));
    cluster.set_unavailable(true);
    for _ in 0..5 {
        client.check("paced", "a").await.unwrap_err();
    }
    let started = Instant::now();
    client.check("paced", "a").await.unwrap_err();
    assert_eq!(ms_since(started), 0, "the breaker is open");
    let back = async {
        sleep(secs(1) / 2).await;
        cluster.set_unavailable(false);
    };
    let (turn, ()) = tokio::join!(client.acquire("paced", "a").deadline(secs(2)).into_future(), back);
    assert!(turn.unwrap().allowed);
}

#[tokio::test(start_paused = true)]
async fn acquire_respects_its_deadline_if_retry_after_is_zero() {
    let (cluster, client) = start().await;
    cluster.deny("bucket", Some(Duration::ZERO)).unwrap();
    let turn = client.acquire("bucket", "a").deadline(Duration::from_millis(3)).into_future();
    assert!(!timeout(secs(60), turn).await.expect("the acquire stops at its deadline").unwrap().allowed);
}

#[tokio::test(start_paused = true)]
async fn acquire_canceled_while_leaderless_charges_nothing() {
    let (cluster, client) = start().await;
    // Open a session on one shard, so that its checks are actually sent and then rejected.
    assert!(client.peek("paced", "a").await.unwrap().allowed);
    cluster.set_leaderless(true);
    for key in ["a", "b"] {
        let turns = (0..5).map(|_| timeout(Duration::from_millis(100), client.acquire("paced", key).into_future()));
        assert!(join_all(turns).await.iter().all(Result::is_err));
    }
    cluster.set_leaderless(false);
    sleep(secs(5)).await;
    assert_eq!((cluster.granted("paced", "a"), cluster.granted("paced", "b")), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn acquire_charges_once_if_the_cluster_is_slower_than_the_client_deadline() {
    let (cluster, client) = start_with(Duration::from_millis(50)).await;
    cluster.set_slow(Duration::from_millis(60));
    for key in ["a", "b", "c"] {
        let turn = client.acquire("bucket", key).await.unwrap();
        assert_eq!((turn.allowed, turn.decided_by), (true, DecidedBy::Cluster));
        assert_eq!(cluster.granted("bucket", key), 1);
    }
    // If the fallback grants first, the cluster's late charge is refunded.
    let turn = client.acquire("bucket", "a").on_unavailable(Fallback::FailOpen).await.unwrap();
    assert_eq!((turn.allowed, turn.decided_by), (true, DecidedBy::FailOpen));
    sleep(secs(1)).await;
    assert_eq!((cluster.granted("bucket", "a"), cluster.corrected("bucket", "a")), (2, 1));
}

#[tokio::test(start_paused = true)]
async fn grant_that_arrives_after_the_acquire_deadline_is_refunded() {
    let (cluster, client) = start_with(Duration::from_millis(50)).await;
    // Open the session first, so that the acquire is sent immediately.
    assert!(client.peek("bucket", "a").await.unwrap().allowed);
    cluster.set_slow(Duration::from_millis(150));
    let turn = client.acquire("bucket", "a").deadline(Duration::from_millis(100)).on_unavailable(Fallback::FailOpen);
    assert_eq!(turn.await.unwrap().decided_by, DecidedBy::FailOpen);
    sleep(secs(1)).await;
    cluster.set_slow(Duration::ZERO);
    let left = client.peek("bucket", "a").await.unwrap();
    assert_eq!((left.remaining, cluster.corrected("bucket", "a")), (left.limit, 1));
}

#[tokio::test(start_paused = true)]
async fn acquire_waits_for_the_cluster_if_the_local_share_is_zero() {
    let (cluster, client) = start().await;
    cluster.set_unavailable(true);
    let back = async {
        sleep(secs(2)).await;
        cluster.set_unavailable(false);
    };
    let (turn, ()) = tokio::join!(client.acquire("shared", "a").into_future(), back);
    let turn = turn.unwrap();
    assert_eq!((turn.allowed, turn.decided_by), (true, DecidedBy::Cluster));

    cluster.set_unavailable(true);
    let started = Instant::now();
    let denied = client.acquire("shared", "a").deadline(secs(3)).await.unwrap();
    assert_eq!((denied.allowed, denied.decided_by), (false, DecidedBy::Local));
    assert!((3_000..3_100).contains(&ms_since(started)), "{}", ms_since(started));
    assert_eq!(denied.retry_after, Some(secs(5)), "the wait is finite, since the cluster may recover");
}

#[tokio::test(start_paused = true)]
async fn fail_open_acquire_is_immediate_if_the_breaker_is_open() {
    let (cluster, client) = start().await;
    cluster.set_unavailable(true);
    for _ in 0..5 {
        client.check("paced", "a").await.unwrap_err();
    }
    let started = Instant::now();
    let turn = client.acquire("paced", "a").on_unavailable(Fallback::FailOpen).await.unwrap();
    assert!(turn.decided_by == DecidedBy::FailOpen && ms_since(started) < 50, "{}", ms_since(started));
}
