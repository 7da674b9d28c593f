//! Tests the denial cache: an entry is served only while the denial still holds, and refunds invalidate it.

use std::time::Duration;

use quorate_client::testing::FakeCluster;
use quorate_client::{Client, limit};

use crate::fake::{Fake, assert_yields};

const POLICIES: &str = r#"
    [[policy]]
    name = "bucket"
    algorithm = "token_bucket"
    capacity = 10
    refill = "4/s"

    [[policy]]
    name = "hour"
    algorithm = "fixed_window"
    limit = 10
    window = "1h"

    [[policy]]
    name = "paced"
    algorithm = "leaky_bucket"
    queue = 5
    rate = "1/s"

    [[policy]]
    name = "watched"
    algorithm = "fixed_window"
    limit = 1
    window = "1h"
    mode = "shadow"
"#;

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

async fn start() -> (FakeCluster, Client) {
    start_with(Client::builder().deadline(ms(1_000))).await
}

async fn start_with(builder: quorate_client::ClientBuilder) -> (FakeCluster, Client) {
    let cluster = FakeCluster::from_toml(POLICIES).unwrap();
    let client = cluster.connect_with(builder.deadline(ms(1_000))).await.unwrap();
    (cluster, client)
}

/// Exhausts the key's limit and gets one denial from the cluster, which the client caches.
async fn exhaust(client: &Client, policy: &str, key: &str) {
    assert!(client.check(policy, key).cost(10).await.unwrap().allowed);
    let denied = client.check(policy, key).await.unwrap();
    assert!(!denied.allowed && !denied.remembered);
}

#[tokio::test(start_paused = true)]
async fn cached_denial_reports_the_remaining_wait() {
    let (cluster, client) = start().await;
    assert!(client.check("bucket", "alice").cost(10).await.unwrap().allowed);
    let first = client.check("bucket", "alice").await.unwrap();
    assert_eq!((first.allowed, first.remembered, first.retry_after), (false, false, Some(ms(250))));
    cluster.advance(ms(100));
    let again = client.check("bucket", "alice").await.unwrap();
    assert!(!again.allowed && again.remembered);
    assert_eq!((again.retry_after, again.reset_after), (Some(ms(150)), ms(2_400)));
    assert_eq!((again.limits[0].retry_after, again.limits[0].reset_after), (Some(ms(150)), ms(2_400)));
    assert_eq!((again.receipt, again.policy_version), (first.receipt, first.policy_version));
    assert_eq!((&*again.limits[0].policy, &*again.limits[0].key, again.limits[0].cost), ("bucket", "alice", 1));
    assert_eq!(client.refund(again).await.unwrap(), 0, "a cached denial has no charge to refund");
    assert_eq!(cluster.asked("bucket", "alice"), 2);

    cluster.advance(ms(149));
    assert!(client.check("bucket", "alice").await.unwrap().remembered);
    cluster.advance(ms(1));
    assert!(client.check("bucket", "alice").await.unwrap().allowed, "granted exactly when retry_after elapses");
    assert_eq!(cluster.asked("bucket", "alice"), 3);
}

#[tokio::test(start_paused = true)]
async fn denials_are_cached_for_one_second_by_default() {
    let (cluster, client) = start().await;
    exhaust(&client, "hour", "alice").await;
    let never = client.check("hour", "alice").cost(11).await.unwrap();
    assert_eq!((never.retry_after, never.remembered), (None, false));
    cluster.advance(ms(999));
    assert!(client.check("hour", "alice").await.unwrap().remembered);
    let never = client.check("hour", "alice").cost(11).await.unwrap();
    assert_eq!((never.retry_after, never.remembered), (None, true));
    cluster.advance(ms(1));
    assert!(!client.check("hour", "alice").await.unwrap().remembered);
    assert!(!client.check("hour", "alice").cost(11).await.unwrap().remembered);

    let (cluster, client) = start_with(Client::builder().remember_denials(ms(5_000))).await;
    exhaust(&client, "hour", "alice").await;
    cluster.advance(ms(4_999));
    assert!(client.check("hour", "alice").await.unwrap().remembered);
    cluster.advance(ms(1));
    assert!(!client.check("hour", "alice").await.unwrap().remembered);

    let (cluster, client) = start_with(Client::builder().remember_denials(Duration::ZERO)).await;
    exhaust(&client, "hour", "alice").await;
    assert!(!client.check("hour", "alice").await.unwrap().remembered);
    assert_eq!(cluster.asked("hour", "alice"), 3);
}

#[tokio::test(start_paused = true)]
async fn cached_denial_applies_only_to_an_identical_check() {
    let (_cluster, client) = start().await;
    exhaust(&client, "hour", "alice").await;
    assert!(client.check("hour", "alice").await.unwrap().remembered);
    assert!(client.check("hour", "alice").cost(0).await.unwrap().allowed);
    assert!(!client.check("hour", "alice").cost(2).await.unwrap().remembered);
    assert!(client.check("bucket", "alice").await.unwrap().allowed);
    assert!(client.check("hour", "bob").await.unwrap().allowed);
    let peeked = client.peek("hour", "alice").await.unwrap();
    assert!(!peeked.allowed && !peeked.remembered);

    let max_wait = |wait| client.check("paced", "a").max_delay(wait);
    assert!(client.check("paced", "a").cost(3).await.unwrap().allowed);
    assert!(!max_wait(ms(1_000)).await.unwrap().allowed);
    assert!(max_wait(ms(1_000)).await.unwrap().remembered);
    assert!(max_wait(ms(3_000)).await.unwrap().allowed, "a longer max_delay gets a queue slot");
}

#[tokio::test(start_paused = true)]
async fn policy_change_invalidates_cached_denials() {
    let (cluster, client) = start().await;
    exhaust(&client, "hour", "alice").await;
    let raised = POLICIES.replacen("limit = 10", "limit = 11", 1);
    cluster.apply_toml(&raised).unwrap();
    let version = client.policy_defs().version();
    while client.policy_defs().version() == version {
        tokio::task::yield_now().await;
    }
    assert!(client.check("hour", "alice").await.unwrap().allowed, "the higher limit applies immediately");
}

#[tokio::test(start_paused = true)]
async fn cluster_change_invalidates_cached_denials() {
    let fake = Fake::new(1);
    let remembering = fake.builder().remember_denials(Duration::from_secs(3_600));
    let client = remembering.connect_over(fake.wire(), 1).await.unwrap();
    exhaust(&client, "ten", "alice").await;
    assert!(client.check("ten", "alice").await.unwrap().remembered);
    let version = client.policy_defs().version();
    fake.set_cluster(7);
    while client.topology().cluster_id != [7; 16] {
        tokio::time::sleep(ms(10)).await;
    }
    assert_eq!(client.policy_defs().version(), version);
    assert!(!client.check("ten", "alice").await.unwrap().remembered);
}

#[tokio::test(start_paused = true)]
async fn refund_reset_and_settle_invalidate_cached_denials() {
    let (_cluster, client) = start().await;
    let ask = async |key: &'static str| client.check("hour", key).cost(5).await.unwrap();
    let full = async |key: &'static str| {
        let (taken, last) = (ask(key).await, ask(key).await);
        assert!(last.allowed && !ask(key).await.allowed && ask(key).await.remembered);
        taken
    };
    let taken = full("refunded").await;
    client.refund(taken).await.unwrap();
    assert!(ask("refunded").await.allowed);

    assert!(full("reset").await.allowed);
    client.reset("hour", "reset").await.unwrap();
    assert!(ask("reset").await.allowed);

    let reserved = client.reserve("hour", "settled").cost(10).await.unwrap();
    assert!(!ask("settled").await.allowed && ask("settled").await.remembered);
    reserved.settle(3).await.unwrap();
    assert!(ask("settled").await.allowed);
}

#[tokio::test(start_paused = true)]
async fn denial_decided_before_a_refund_is_not_cached_after_it() {
    let (cluster, client) = start().await;
    let taken = client.check("hour", "alice").cost(10).await.unwrap();
    cluster.set_slow(ms(50));
    let late = tokio::spawn({
        let client = client.clone();
        async move { client.check("hour", "alice").await.unwrap() }
    });
    tokio::time::sleep(ms(10)).await;
    cluster.set_slow(Duration::ZERO);
    client.refund(taken).await.unwrap();
    assert!(!late.await.unwrap().allowed, "the check was decided before the refund");
    assert!(client.check("hour", "alice").await.unwrap().allowed);
}

#[tokio::test(start_paused = true)]
async fn multi_limit_denials_are_cached_unless_a_limit_is_in_shadow_mode() {
    let (cluster, client) = start().await;
    exhaust(&client, "bucket", "{a}").await;
    exhaust(&client, "hour", "{a}").await;
    let both = || client.check_all([limit("bucket", "{a}"), limit("hour", "{a}")]);
    assert!(!both().await.unwrap().remembered);
    let again = both().await.unwrap();
    assert!(again.remembered && again.retry_after == Some(Duration::from_secs(3_600)));
    cluster.advance(ms(250));
    let changed = both().await.unwrap();
    assert!(!changed.remembered && changed.limits[0].allowed, "one limit's verdict has changed");

    for _ in 0..3 {
        let watched = client.check_all([limit("hour", "{a}"), limit("watched", "{a}")]).await.unwrap();
        assert!(!watched.allowed && !watched.remembered);
    }
    let many = client.check_many([limit("hour", "{a}"), limit("hour", "b"), limit("hour", "{a}")]).await;
    let many: Vec<_> =
        many.into_iter().map(|result| result.unwrap()).map(|one| (one.allowed, one.remembered)).collect();
    assert_eq!(many, [(false, true), (true, false), (false, true)]);
}

#[tokio::test(start_paused = true)]
async fn cached_denials_are_served_without_the_cluster() {
    let (cluster, client) = start().await;
    exhaust(&client, "hour", "alice").await;
    cluster.set_unavailable(true);
    for _ in 0..10_000 {
        assert!(client.check("hour", "alice").await.unwrap().remembered);
    }
    assert_eq!(cluster.asked("hour", "alice"), 2);
    let clone = client.clone();
    client.close().await;
    assert!(clone.check("hour", "alice").await.is_err(), "a closed client serves no cached denials");
}

/// Runs random checks, refunds and resets on a few keys. A cached denial must never contradict the cluster.
#[tokio::test(start_paused = true)]
async fn cached_denials_agree_with_the_cluster() {
    use rand::{RngExt as _, SeedableRng as _};
    let mut remembered = 0;
    for seed in 0..20 {
        let (cluster, client) = start().await;
        let mut rng = rand::rngs::SmallRng::seed_from_u64(seed);
        let mut charges = Vec::new();
        for step in 0..300 {
            cluster.advance(Duration::from_micros(rng.random_range(0..400_000)));
            let policy = ["bucket", "hour", "paced"][rng.random_range(0..3)];
            let (key, cost) = (["a", "b"][rng.random_range(0..2)], [1, 4, 7][rng.random_range(0..3)]);
            match rng.random_range(0..12) {
                0 if !charges.is_empty() => {
                    let charge = charges.swap_remove(rng.random_range(0..charges.len()));
                    client.refund(charge).await.unwrap();
                }
                1 => client.reset(policy, key).await.unwrap(),
                _ => {
                    // A peek bypasses the cache, so it gives the cluster's real decision.
                    let truth = client.peek(policy, key).cost(cost).await.unwrap();
                    let mut reported = client.check(policy, key).cost(cost).await.unwrap();
                    let what = format!(
                        "seed {seed}, step {step}: {policy} {key} {cost}: {reported:?}, but the cluster says {truth:?}"
                    );
                    assert_eq!(reported.allowed, truth.allowed, "{what}");
                    // Grants to cheaper checks may have lengthened the wait since the denial was cached, but never
                    // shortened it.
                    let forever = Duration::MAX;
                    let (said, is) = (reported.retry_after.unwrap_or(forever), truth.retry_after.unwrap_or(forever));
                    assert!(if reported.remembered { said <= is } else { said == is }, "{what}");
                    remembered += u32::from(reported.remembered);
                    charges.extend(reported.take_charge());
                }
            }
        }
    }
    assert!(remembered > 200, "{remembered}");
}

#[tokio::test]
async fn cache_hits_yield_to_other_tasks() {
    let (_cluster, client) = start().await;
    exhaust(&client, "hour", "a").await;
    assert_yields(async || assert!(client.check("hour", "a").await.unwrap().remembered)).await;
    assert_yields(async || {
        let many = client.check_many([limit("hour", "a"), limit("hour", "a")]).await;
        assert!(many.into_iter().all(|one| one.unwrap().remembered));
    })
    .await;
}
