//! Tests callers' limits, overrides, blocks and calendars against what the client decides by itself: cached denials,
//! `acquire`, checks on several shards, leases and the local fallback.

use std::time::Duration;

use quorate_client::admin::NewOverride;
use quorate_client::testing::FakeCluster;
use quorate_client::{Client, DecidedBy, ErrorKind, limit};
use tokio::time::{Instant, advance, sleep};

use crate::fake::{Fake, FrameOutcome};

const POLICIES: &str = r#"
[[policy]]
name = "plan"
algorithm = "fixed_window"
limit = 4
calendar = "month"
timezone = "Europe/Berlin"
caller_limit = true
on_unavailable = "local"
share = 0.5
[[policy]]
name = "login"
algorithm = "sliding_log"
limit = 2
window = "10s"
block_for = "15m"
on_unavailable = "local"
share = 0.5
[[policy]]
name = "api"
algorithm = "token_bucket"
capacity = 10
refill = "1/h"
[[policy]]
name = "paced"
algorithm = "leaky_bucket"
queue = 5
rate = "1/s"
[[policy]]
name = "leased"
algorithm = "token_bucket"
capacity = 10000
refill = "1/h"
lease = 500
"#;

const SECOND: Duration = Duration::from_secs(1);
const BLOCK: Duration = Duration::from_secs(15 * 60);
/// The time from the start of the fake clock, 2027-01-15 08:00 UTC, to February in Berlin.
const REST_OF_JANUARY: Duration = Duration::from_secs((16 * 24 + 15) * 3_600);

async fn start() -> (Fake, Client) {
    let fake = Fake::with_toml(3, POLICIES);
    let client = fake.connect().await;
    (fake, client)
}

#[tokio::test(start_paused = true)]
async fn callers_limits_share_one_usage_and_no_cached_denial() {
    let (_fake, client) = start().await;
    let first = client.check("plan", "acme").limit(6).cost(6).await.unwrap();
    assert_eq!((first.allowed, first.limit, first.reset_after), (true, 6, REST_OF_JANUARY));
    assert!(!client.check("plan", "acme").limit(6).await.unwrap().allowed);
    assert!(client.check("plan", "acme").limit(6).await.unwrap().remembered);
    assert_eq!(client.check("plan", "acme").limit(9).await.unwrap().remaining, 2, "an upgrade helps at once");
    assert_eq!(client.reserve("plan", "acme").limit(9).await.unwrap().decision().remaining, 1);
    assert!(client.acquire("plan", "acme").limit(9).await.unwrap().allowed);
    assert_eq!(client.peek("plan", "acme").await.unwrap().limit, 4);
    assert_eq!(client.check("api", "acme").limit(99).await.unwrap_err().kind(), ErrorKind::Invalid);
}

#[tokio::test(start_paused = true)]
async fn callers_limits_survive_a_split_over_shards_and_a_partial_resend() {
    let (fake, client) = start().await;
    let (one, other) = fake.keys_on_different_shards();
    let both = client.check_all([limit("plan", &one).limit(50), limit("plan", &other)]).await.unwrap();
    assert_eq!(both.limits.iter().map(|limit| limit.limit).collect::<Vec<_>>(), [50, 4]);

    fake.script([FrameOutcome::HalfThenBroken]);
    let batch = client.check_many((10..14).map(|size| limit("plan", &one).limit(size))).await;
    assert_eq!(batch.into_iter().map(|result| result.unwrap().limit).collect::<Vec<_>>(), [10, 11, 12, 13]);
}

#[tokio::test(start_paused = true)]
async fn override_tops_up_a_bucket_reaches_a_cached_denial_within_a_second_and_ends() {
    let cluster = FakeCluster::from_toml(POLICIES).unwrap();
    let client = cluster.connect().await.unwrap();
    assert!(client.check("api", "acme").cost(10).await.unwrap().allowed);
    assert!(!client.check("api", "acme").await.unwrap().allowed);
    cluster.admin().override_set(NewOverride::new("api", "acme").capacity(100).lasting(SECOND * 60)).await.unwrap();
    cluster.advance(SECOND);
    let raised = client.check("api", "acme").await.unwrap();
    assert_eq!((raised.allowed, raised.limit, raised.remaining), (true, 100, 89));
    cluster.advance(SECOND * 59);
    assert_eq!(client.check("api", "acme").await.unwrap().limit, 10);

    cluster.admin().override_set(NewOverride::new("plan", "acme").limit(7)).await.unwrap();
    assert_eq!(client.check("plan", "acme").limit(99).await.unwrap().limit, 7, "an override wins");
    cluster.admin().override_set(NewOverride::new("plan", "acme").unlimited()).await.unwrap();
    assert_eq!(client.check("plan", "acme").cost(1_000).await.unwrap().remaining, u64::MAX);
    assert!(
        cluster.admin().override_remove("plan", "acme").await.unwrap()
            && !cluster.admin().override_remove("plan", "acme").await.unwrap()
    );

    let refused = async |new| cluster.admin().override_set(new).await.unwrap_err().kind();
    assert_eq!(refused(NewOverride::new("api", "acme").limit(5)).await, ErrorKind::Invalid);
    assert_eq!(refused(NewOverride::new("nope", "acme").limit(5)).await, ErrorKind::NotFound);
}

#[tokio::test(start_paused = true)]
async fn hot_key_with_an_override_gets_no_lease() {
    let (fake, client) = start().await;
    fake.direct(async |admin| admin.override_set(NewOverride::new("leased", "acme").capacity(5_000)).await).unwrap();
    let mut leased = [0, 0];
    for _ in 0..200 {
        for (key, leased) in ["acme", "other"].into_iter().zip(&mut leased) {
            *leased += u32::from(client.check("leased", key).await.unwrap().decided_by == DecidedBy::Lease);
        }
        sleep(Duration::from_millis(1)).await;
    }
    assert!(leased[0] == 0 && leased[1] > 100, "{leased:?}");
    assert_eq!(fake.used("leased", "acme"), 200);
}

#[tokio::test(start_paused = true)]
async fn denials_under_block_for_are_not_cached_so_another_clients_reset_helps_at_once() {
    let (fake, client) = start().await;
    assert!(client.check("login", "kim").cost(2).await.unwrap().allowed);
    for _ in 0..2 {
        let denied = client.check("login", "kim").await.unwrap();
        assert_eq!((denied.retry_after, denied.remembered), (Some(BLOCK), false));
    }
    fake.connect().await.reset("login", "kim").await.unwrap();
    assert!(client.check("login", "kim").await.unwrap().allowed);
}

#[tokio::test(start_paused = true)]
async fn acquire_waits_without_starting_a_block() {
    let (_fake, client) = start().await;
    let start = Instant::now();
    for _ in 0..3 {
        assert!(client.acquire("login", "kim").deadline(SECOND * 20).await.unwrap().allowed);
    }
    assert_eq!(start.elapsed().as_secs(), 10);
}

#[tokio::test(start_paused = true)]
async fn denial_starts_a_block_even_if_its_shard_is_peeked_at_first() {
    let (fake, client) = start().await;
    let (one, other) = fake.keys_on_different_shards();
    assert!(client.check("login", &one).cost(2).await.unwrap().allowed);
    let denied = client.check_all([limit("login", &one), limit("paced", &one), limit("api", &other)]).await.unwrap();
    assert_eq!(denied.retry_after, Some(BLOCK));
    assert_eq!([fake.used("paced", &one), fake.used("api", &other)], [0, 0]);
}

#[tokio::test(start_paused = true)]
async fn local_share_follows_the_calendar_and_scales_the_callers_limit() {
    let (fake, client) = start().await;
    let start = Instant::now();
    assert!(client.check("plan", "warm").await.unwrap().allowed);
    fake.set_all_down(true);
    let local = client.check("plan", "acme").limit(21).cost(10).await.unwrap();
    assert_eq!((local.decided_by, local.allowed, local.limit), (DecidedBy::Local, true, 10));
    assert_eq!(local.reset_after + start.elapsed(), REST_OF_JANUARY);
    assert!(!client.check("plan", "acme").limit(21).await.unwrap().allowed);
    assert!(!client.check("plan", "small").limit(1).await.unwrap().allowed, "half of 1 is nothing");
}

#[tokio::test(start_paused = true)]
async fn local_share_keeps_denying_keys_that_were_seen_blocked_or_banned() {
    let (fake, client) = start().await;
    fake.direct(async |admin| admin.override_set(NewOverride::new("plan", "banned").limit(0)).await).unwrap();
    assert!(!client.check("plan", "banned").await.unwrap().allowed);
    for key in ["kim", "forgiven"] {
        assert!(client.check("login", key).cost(2).await.unwrap().allowed);
        assert!(!client.check("login", key).await.unwrap().allowed);
    }
    client.reset("login", "forgiven").await.unwrap();
    fake.set_all_down(true);
    sleep(SECOND * 60).await;
    let allowed = async |policy, key| client.check(policy, key).await.unwrap().allowed;
    assert!(!allowed("plan", "banned").await && !allowed("login", "kim").await);
    assert!(allowed("plan", "other").await && allowed("login", "forgiven").await);
    advance(BLOCK).await;
    assert!(allowed("login", "kim").await);
}
