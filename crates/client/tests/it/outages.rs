//! Tests that calls with a default wait outlast an election, but do not pile up in a long outage.

use std::time::Duration;

use quorate_client::testing::FakeCluster;
use quorate_client::{Amounts, Client, Error, limit};
use tokio::time::{Instant, sleep};

const POLICIES: &str = "policy = [
    { name = 'quota', algorithm = 'fixed_window', limit = 100, window = '1d', on_unavailable = 'fail_open' },
    { name = 'jobs', algorithm = 'concurrency', limit = 1, ttl = '1h' },
]";

/// Starts or ends one kind of outage.
type Fault = fn(&FakeCluster, bool);

const FAULTS: [Fault; 3] =
    [
        FakeCluster::set_unavailable,
        FakeCluster::set_leaderless,
        |cluster, hangs| {
            if hangs { cluster.hang() } else { cluster.release() }
        },
    ];

async fn connect() -> (FakeCluster, Client) {
    let cluster = FakeCluster::from_toml(POLICIES).unwrap();
    let client = cluster.connect_with(Client::builder()).await.unwrap();
    (cluster, client)
}

/// Connects with a deadline that opens the circuit breaker long before an outage.
async fn connect_hastily() -> (FakeCluster, Client) {
    let cluster = FakeCluster::from_toml(POLICIES).unwrap();
    let client = cluster.connect_with(Client::builder().deadline(Duration::from_millis(50))).await.unwrap();
    (cluster, client)
}

/// Returns the time until `call` fails for an outage, and whether it may have changed anything.
async fn failure<T: std::fmt::Debug>(call: impl IntoFuture<Output = Result<T, Error>>) -> (Duration, bool) {
    let start = Instant::now();
    let error = call.await.unwrap_err();
    assert!(error.kind().is_unavailable(), "{error}");
    (start.elapsed(), error.may_have_charged())
}

const AT_ONCE: (Duration, bool) = (Duration::ZERO, false);

#[tokio::test(start_paused = true)]
async fn only_the_first_call_of_an_outage_waits() {
    for fault in FAULTS {
        for kind in 0..5 {
            let (cluster, client) = connect().await;
            let call = async |id: &str| match kind {
                0 => client.adjust("quota", "acme", 1).await.map(drop),
                1 => client.adjust("quota", "acme", 1).request_id(id.to_owned()).await.map(drop),
                2 => client.reserve("quota", "acme").request_id(id.to_owned()).await.map(drop),
                3 => client.block("quota", "other", Duration::from_secs(1)).await.map(drop),
                _ => client.limits().check_refundable(limit("quota", "acme")).await.map(drop),
            };
            call("before").await.unwrap();
            fault(&cluster, true);
            let (waited, _) = failure(call("first")).await;
            assert!(waited > Duration::from_millis(2_900), "call {kind} has waited {waited:?}");
            for _ in 0..20 {
                assert_eq!(failure(call("later")).await, AT_ONCE, "call {kind}");
                sleep(Duration::from_secs(1)).await;
            }
            fault(&cluster, false);
            sleep(Duration::from_secs(2)).await;
            call("after").await.unwrap();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn open_breaker_shortens_no_wait_for_an_election() {
    let (cluster, client) = connect_hastily().await;
    cluster.set_leaderless(true);
    for _ in 0..20 {
        assert!(client.check("quota", "acme").await.unwrap().degraded);
        sleep(Duration::from_millis(50)).await;
    }
    let elect = async {
        sleep(Duration::from_secs(1)).await;
        cluster.set_leaderless(false);
    };
    let adjust = client.adjust("quota", "acme", 1).into_future();
    let reserve = client.reserve("quota", "acme").with_handle().into_future();
    let ((), adjusted, reserved) = tokio::join!(elect, adjust, reserve);
    assert!(adjusted.is_ok() && reserved.unwrap().handle().is_some());
}

#[tokio::test(start_paused = true)]
async fn slow_cluster_is_no_outage() {
    for latency_ms in [400, 1_050] {
        let (cluster, client) = connect_hastily().await;
        assert!(!client.check("quota", "acme").await.unwrap().degraded);
        cluster.set_slow(Duration::from_millis(latency_ms));
        for _ in 0..3 {
            for _ in 0..100 {
                assert!(client.check("quota", "acme").await.unwrap().degraded);
                sleep(Duration::from_millis(70)).await;
            }
            client.adjust("quota", "acme", 0).await.unwrap();
        }
    }
}

/// Starts an outage that only checks notice, and lets it outlast every default wait.
async fn start_long_outage(cluster: &FakeCluster, client: &Client) {
    cluster.set_unavailable(true);
    for _ in 0..100 {
        assert!(client.check("quota", "acme").await.unwrap().degraded);
        sleep(Duration::from_millis(60)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn call_with_its_own_deadline_waits_out_a_long_outage() {
    let (cluster, client) = connect().await;
    start_long_outage(&cluster, &client).await;
    assert_eq!(failure(client.adjust("quota", "acme", 1)).await, AT_ONCE);
    let recover = async {
        sleep(Duration::from_secs(10)).await;
        cluster.set_unavailable(false);
    };
    let wait = Duration::from_secs(20);
    let plain = client.adjust("quota", "acme", 1).deadline(wait).into_future();
    let with_id = client.adjust("quota", "acme", 2).request_id("id").deadline(wait).into_future();
    let ((), plain, with_id) = tokio::join!(recover, plain, with_id);
    assert!(plain.is_ok() && with_id.is_ok());
    assert_eq!(cluster.remaining("quota", "acme"), Some(97));
}

#[tokio::test(start_paused = true)]
async fn corrections_go_on_in_the_background() {
    let (cluster, client) = connect().await;
    let reserve = || client.reserve("quota", "acme").cost(10);
    let checked = client.check("quota", "acme").cost(10).await.unwrap();
    let (plain, with_handle) = (reserve().await.unwrap(), reserve().with_handle().await.unwrap());
    let permit = client.limits().permit(limit("jobs", "acme")).await.unwrap().permit.unwrap();
    start_long_outage(&cluster, &client).await;

    let goes_on = (Duration::ZERO, true);
    assert_eq!(failure(client.refund(checked)).await, goes_on);
    assert_eq!(failure(plain.settle(1)).await, goes_on);
    assert_eq!(failure(client.settle(&with_handle.handle().unwrap().text, Amounts::same(2))).await, goes_on);
    assert_eq!(failure(client.limits().release(&permit.text)).await, goes_on);
    sleep(Duration::from_secs(6)).await;
    cluster.set_unavailable(false);
    sleep(Duration::from_secs(2)).await;
    assert_eq!((cluster.remaining("quota", "acme"), cluster.remaining("jobs", "acme")), (Some(97), Some(1)));
}

#[tokio::test(start_paused = true)]
async fn corrections_that_have_waited_in_vain_go_on_too() {
    let (cluster, client) = connect().await;
    let reserve = || client.reserve("quota", "acme").cost(10);
    let checked = client.check("quota", "acme").cost(10).await.unwrap();
    let (plain, with_handle) = (reserve().await.unwrap(), reserve().with_handle().await.unwrap());
    cluster.set_unavailable(true);
    sleep(Duration::from_millis(10)).await;
    let failures =
        tokio::join!(failure(client.refund(checked)), failure(plain.settle(1)), failure(with_handle.settle(2)));
    for (waited, goes_on) in <[_; 3]>::from(failures) {
        assert!(waited > Duration::from_millis(2_900) && goes_on);
    }
    sleep(Duration::from_secs(3)).await;
    cluster.set_unavailable(false);
    sleep(Duration::from_secs(2)).await;
    assert_eq!(cluster.remaining("quota", "acme"), Some(97));
}
