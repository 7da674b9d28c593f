//! Tests a client that starts while its cluster is unreachable.

use std::time::Duration;

use quorate_client::testing::FakeCluster;
use quorate_client::{Client, ClientBuilder, DecidedBy, ErrorKind, Fallback, OnUnavailable, limit};
use tokio::time::{Instant, advance};

use crate::fake::assert_yields;

const POLICIES: &str = "\
[[policy]]\nname = \"one\"\nalgorithm = \"fixed_window\"\nlimit = 1\nwindow = \"1h\"\n
[[policy]]\nname = \"two\"\nalgorithm = \"fixed_window\"\nlimit = 5\nwindow = \"1h\"\non_unavailable = \"fail_open\"\n";
const DEADLINE: Duration = Duration::from_millis(50);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

fn unavailable_cluster() -> FakeCluster {
    let cluster = FakeCluster::from_toml(POLICIES).unwrap();
    cluster.set_unavailable(true);
    cluster
}

fn builder() -> ClientBuilder {
    Client::builder().deadline(DEADLINE).connect_timeout(CONNECT_TIMEOUT)
}

#[tokio::test(start_paused = true)]
async fn calls_wait_until_their_deadline_then_fail_fast_after_the_connect_timeout() {
    let cluster = unavailable_cluster();
    let client = cluster.connect_lazily_with(builder()).unwrap();
    let started = Instant::now();
    let error = client.check("one", "alice").await.unwrap_err();
    assert_eq!((error.kind(), error.may_have_charged()), (ErrorKind::Unavailable, false));
    assert!(error.to_string().contains("connection refused"), "{error}");
    assert!(started.elapsed() > DEADLINE / 2 && started.elapsed() <= DEADLINE, "{:?}", started.elapsed());
    advance(CONNECT_TIMEOUT).await;
    let started = Instant::now();
    for _ in 0..100 {
        assert_eq!(client.check("one", "alice").await.unwrap_err().kind(), ErrorKind::Unavailable);
        assert_eq!(client.reset("one", "alice").await.unwrap_err().kind(), ErrorKind::Unavailable);
    }
    assert_eq!(started.elapsed(), Duration::ZERO);
    // Failing calls must yield, or they would starve the task that connects to the cluster.
    assert_yields(async || assert!(client.reset("one", "alice").await.is_err())).await;
    assert_yields(async || assert!(client.acquire("one", "alice").await.is_err())).await;
}

#[tokio::test(start_paused = true)]
async fn only_fail_open_overrides_apply_before_the_first_topology() {
    let cluster = unavailable_cluster();
    let open = builder().on_unavailable("one", OnUnavailable::FailOpen);
    let client =
        cluster.connect_lazily_with(open.on_unavailable("mine", OnUnavailable::Local { share_ppm: None })).unwrap();
    advance(CONNECT_TIMEOUT).await;
    let granted = client.check("one", "alice").await.unwrap();
    assert!(granted.allowed && granted.degraded);
    assert_eq!((granted.decided_by, granted.cause().unwrap().kind()), (DecidedBy::FailOpen, ErrorKind::Unavailable));
    // Without the policies, the client knows neither their fallbacks nor the limits to take a local share of.
    assert_eq!(client.check("two", "alice").await.unwrap_err().kind(), ErrorKind::Unavailable);
    assert_eq!(client.check("mine", "alice").await.unwrap_err().kind(), ErrorKind::Unavailable);
    let both = [limit("one", "alice"), limit("two", "alice")];
    assert_eq!(client.check_all(both).await.unwrap_err().kind(), ErrorKind::Unavailable);
    assert!(client.check("two", "alice").on_unavailable(Fallback::FailOpen).await.unwrap().allowed);
}

#[tokio::test(start_paused = true)]
async fn call_waits_for_the_first_topology() {
    let cluster = unavailable_cluster();
    let client = cluster.connect_lazily_with(builder()).unwrap();
    // Use keys on different shards, so that routing the check requires the topology.
    let key = (0..).map(|n| format!("bob{n}")).find(|key| !cluster.on_one_shard("alice", key)).unwrap();
    let both = client.check_all([limit("one", "alice"), limit("two", key.as_str())]).deadline(Duration::from_secs(60));
    let back = async {
        tokio::time::sleep(Duration::from_secs(2)).await;
        cluster.set_unavailable(false);
    };
    let (decided, ()) = tokio::join!(both, back);
    assert_eq!(decided.unwrap().decided_by, DecidedBy::Cluster);
    assert!(
        !client.check("one", "alice").deadline(CONNECT_TIMEOUT).await.unwrap().allowed,
        "the first one was charged"
    );
}

#[tokio::test(start_paused = true)]
async fn client_keeps_connecting_after_the_connect_timeout() {
    let cluster = unavailable_cluster();
    let client = cluster.connect_lazily_with(builder()).unwrap();
    advance(CONNECT_TIMEOUT * 10).await;
    assert!(client.check("one", "alice").await.is_err());
    cluster.set_unavailable(false);
    let started = Instant::now();
    while client.check("one", "alice").await.is_err() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert!(started.elapsed() <= Duration::from_secs(2), "{:?}", started.elapsed());
    assert_eq!(cluster.asked("one", "alice"), 1);
}

#[tokio::test]
async fn invalid_endpoint_is_rejected_immediately() {
    let error = Client::builder().endpoints(["no address"]).connect_lazily().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Invalid);
}

#[test]
fn calls_fail_as_closed_after_the_runtime_of_the_client_is_dropped() {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let (first, second) = (runtime(), runtime());
    let cluster = first.block_on(async { FakeCluster::from_toml(POLICIES).unwrap() });
    let client = first.block_on(cluster.connect_with(builder())).unwrap();
    let asked = first.block_on(client.check("two", "alice").into_future()).unwrap();
    assert!(asked.allowed);
    drop(first);
    let (check, refund) = second.block_on(async { (client.check("two", "alice").await, client.refund(asked).await) });
    assert_eq!(check.unwrap_err().kind(), ErrorKind::Closed);
    assert_eq!(refund.unwrap_err().kind(), ErrorKind::Closed);
}

#[tokio::test(start_paused = true)]
async fn policies_fail_open_only_until_the_client_has_read_them() {
    let cluster = unavailable_cluster();
    let client = cluster.connect_lazily_with(builder().fail_open_until_connected(["one"])).unwrap();
    assert_eq!(client.check("one", "alice").await.unwrap().decided_by, DecidedBy::FailOpen);
    assert_eq!(client.check("two", "alice").await.unwrap_err().kind(), ErrorKind::Unavailable);
    cluster.set_unavailable(false);
    assert!(!client.check("one", "bob").deadline(CONNECT_TIMEOUT).await.unwrap().degraded);
    cluster.set_unavailable(true);
    assert!(client.check("one", "alice").await.unwrap_err().kind().is_unavailable(), "the policy fails closed");
}
