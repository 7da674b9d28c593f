//! The guarantees where features meet on real processes: restores, full memory, crash loops and replays.

use std::future::ready;
use std::time::Duration;

use futures::StreamExt as _;
use quorate_client::limits::Limits;
use quorate_client::{Amounts, CheckSpec, Client, ErrorKind, limit};
use quorate_tests::harness::Cluster;
use quorate_tests::harness::operator::{FEW_SHARDS, apply, yearly};
use quorate_tests::wait::until;
use tokio::time::Instant;

use crate::backup;

const TIMEOUT: Duration = Duration::from_secs(60);
const HOUR: Option<Duration> = Some(Duration::from_secs(3_600));

/// Returns a token bucket that gains no whole unit during a test.
fn bucket(name: &str, capacity: u64, more: &str) -> String {
    format!(
        "[[policy]]\nname = '{name}'\nalgorithm = 'token_bucket'\ncapacity = {capacity}\nrefill = '1/366d'\n{more}\n"
    )
}

fn limits(cluster: &Cluster) -> Limits {
    Client::builder().endpoints(cluster.endpoints()).limits().expect("the endpoints are valid").deadline(TIMEOUT)
}

async fn remaining(limits: &Limits, policy: &str, key: &str) -> u64 {
    let peek = async || limits.check(CheckSpec::from(limit(policy, key)).peek()).await.ok();
    until("the shard decides", peek).await.decision.remaining
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reservation_that_is_repeated_after_a_restore_does_not_settle_again() {
    let cluster = Cluster::start(1);
    apply(&cluster.init(Some(FEW_SHARDS)).await, &yearly("count", 100)).await;
    let reserve_and_settle = async |limits: &Limits| {
        let reserved = limits.clone().idempotency_key("job").reserve(limit("count", "acme").cost(100), HOUR).await;
        limits.settle(&reserved.unwrap().handle.unwrap().text, Amounts::list(&[1])).await.unwrap();
    };
    reserve_and_settle(&limits(&cluster)).await;
    assert!(limits(&cluster).check(limit("count", "acme").cost(99)).await.unwrap().decision.allowed);
    let directory = tempfile::tempdir().expect("a directory can be made");
    let file = directory.path().join("cluster.backup");
    let saved = backup::quorate(&cluster, &["snapshot", "save", file.to_str().expect("the path is UTF-8")]);
    assert_eq!(saved.code, 0, "{saved:?}");

    let restored = backup::restored(1, &file);
    let limits = limits(&restored);
    assert_eq!(remaining(&limits, "count", "acme").await, 0);
    reserve_and_settle(&limits).await;
    assert_eq!(remaining(&limits, "count", "acme").await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grants_are_corrected_although_handles_fill_the_memory() {
    let cluster = Cluster::start_with(1, &["--memory-state-bytes", "1MiB"]);
    apply(&cluster.init(Some(2)).await, &(bucket("quota", 1_000, "") + &bucket("filler", 1_000, ""))).await;
    let limits = limits(&cluster);
    let early = limits.reserve(limit("quota", "{full}early").cost(900), HOUR).await.unwrap().handle.unwrap();
    // Without a request ID, only the memory for handles fills: its floor of 1 MiB, and what it gets of the pool.
    let filler = limits.clone().without_generated_keys();
    let fill = async |number: u32| filler.check_refundable(limit("filler", format!("{{full}}{}", number % 64))).await;
    let filled =
        futures::stream::iter(0..30_000).map(fill).buffered(128).take_while(|done| ready(done.is_ok())).count().await;
    assert!((12_500..22_500).contains(&filled), "{filled} grants filled the shard");

    assert_eq!(limits.settle(&early.text, Amounts::list(&[1])).await.unwrap().changed, 1);
    assert_eq!(remaining(&limits, "quota", "{full}early").await, 999);
    // Some of these checks are on two shards, where the denial of one part must undo the other.
    for other in (0..8).map(|number| format!("other-{number}")) {
        match limits.check([limit("quota", "{full}late").cost(10), limit("quota", other.as_str()).cost(1_001)]).await {
            Ok(checked) => assert!(!checked.decision.allowed),
            Err(error) => assert_eq!((error.kind(), error.may_have_charged()), (ErrorKind::IdempotencyFull, false)),
        }
        assert_eq!(remaining(&limits, "quota", "{full}late").await, 1_000);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crash_loop_costs_an_unused_key_at_most_three_escrows_and_nothing_without_traffic() {
    let mut cluster = Cluster::start(1);
    let fast =
        "[[policy]]\nname = 'fast'\nalgorithm = 'token_bucket'\ncapacity = 1000\nrefill = '1000000/s'\nescrow = 9\n";
    let quotas = ["busy", "quiet"].map(|name| bucket(name, 10_000, "escrow = '5%'")).concat();
    apply(&cluster.init(Some(1)).await, &(quotas + fast)).await;
    let set = backup::quorate(&cluster, &["override", "set", "busy", "small", "--capacity", "100"]);
    assert_eq!(set.code, 0, "{set:?}");
    let builder = Client::builder().endpoints(cluster.endpoints()).connect_timeout(TIMEOUT).deadline(TIMEOUT);
    let client = builder.connect().await.expect("the cluster can be reached");

    for crash in 0..25 {
        let key = format!("user-{crash}");
        let is_early =
            async |policy| !client.check(policy, key.as_str()).await.expect("a decision").receipt.is_logged();
        // The busy policy's escrow opens until unused keys are short of three.
        let may_open = remaining(&limits(&cluster), "busy", "unused").await >= 9_000;
        let deadline = Instant::now() + TIMEOUT;
        while [is_early("busy").await, is_early("fast").await] != [may_open, true] {
            assert!(Instant::now() < deadline, "before crash {crash}, the wrong policies have early grants");
        }
        cluster.kill(0);
        cluster.restart(0);
    }
    let limits = limits(&cluster);
    let left = [("quiet", "unused"), ("busy", "unused"), ("busy", "small")]
        .map(|(policy, key)| remaining(&limits, policy, key));
    assert_eq!(futures::future::join_all(left).await, [10_000, 8_500, 85]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_permit_is_not_replayed_as_a_grant() {
    let cluster = Cluster::start(1);
    apply(
        &cluster.init(Some(1)).await,
        "[[policy]]\nname = 'jobs'\nalgorithm = 'concurrency'\nlimit = 1\nttl = '1s'\n",
    )
    .await;
    let (other, keyed) = (limits(&cluster), limits(&cluster).idempotency_key("job"));
    assert!(keyed.permit(limit("jobs", "acme")).await.unwrap().decision.allowed && !keyed.was_replayed());
    until("another caller gets the permit", async || other.permit(limit("jobs", "acme")).await.unwrap().permit).await;
    let again = keyed.permit(limit("jobs", "acme")).await.unwrap();
    assert_eq!((again.decision.allowed, again.decision.retry_after, again.permit), (false, None, None));
    assert!(keyed.was_replayed());
}
