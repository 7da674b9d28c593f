//! Tests one budget for many callers: floors, fixed parts, blocks on request, and the order of waiters.

use std::future::IntoFuture as _;
use std::time::Duration;

use futures::future::join_all;
use quorate_client::testing::FakeCluster;
use quorate_client::{Amounts, Client, DecidedBy, ErrorKind, Floor, Limit, limit};
use tokio::time::{Instant, sleep, timeout};

const POLICIES: &str = r#"policy = [
    { name = "requests", algorithm = "token_bucket", capacity = 5, refill = "5/s" },
    { name = "tokens", algorithm = "token_bucket", capacity = 1000, refill = "100/s" },
    { name = "daily", algorithm = "sliding_log", limit = 1000, window = "1d", block_for = "1h" },
    { name = "leased", algorithm = "fixed_window", limit = 1000, window = "1d", lease = "10%" },
    { name = "shared", algorithm = "fixed_window", limit = 1000, window = "1d", on_unavailable = "local", share = 0.1 },
    { name = "paced", algorithm = "leaky_bucket", queue = 4, rate = "1/s" },
]"#;
const MINUTE: Duration = Duration::from_secs(60);

async fn start() -> (FakeCluster, Client) {
    let cluster = FakeCluster::builder().toml(POLICIES).follow_tokio_time().build().unwrap();
    let client = cluster.connect_with(Client::builder().deadline(Duration::from_secs(1))).await.unwrap();
    (cluster, client)
}

fn call(policy: &str, tokens: u64) -> [Limit<'_>; 2] {
    [limit("requests", "calls").fixed(), limit(policy, "tokens").cost(tokens)]
}

#[tokio::test(start_paused = true)]
async fn denial_by_a_floor_neither_blocks_nor_is_repeated_to_a_lower_floor() {
    let (_cluster, client) = start().await;
    assert!(client.check("daily", "k").cost(700).leave(Floor::percent(30)).await.unwrap().allowed);
    let denied = client.check("daily", "k").leave(Floor::percent(30)).await.unwrap();
    assert_eq!((denied.allowed, denied.remaining), (false, 300));
    assert!(client.check("daily", "k").leave(299).await.unwrap().allowed);
    assert!(client.check("daily", "k").cost(299).await.unwrap().allowed);
    assert_eq!(client.check("paced", "k").leave(1).await.unwrap_err().kind(), ErrorKind::Invalid);
}

#[tokio::test(start_paused = true)]
async fn floor_spends_no_lease_and_a_block_ends_the_clients_own() {
    let (_cluster, client) = start().await;
    let check = || client.check("leased", "k");
    while check().await.unwrap().decided_by != DecidedBy::Lease {
        sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(check().leave(1).await.unwrap().decided_by, DecidedBy::Cluster);
    assert_eq!(client.block("leased", "k", MINUTE).await.unwrap(), MINUTE);
    assert!(!check().await.unwrap().allowed);
}

#[tokio::test(start_paused = true)]
async fn local_fallback_scales_the_floor_with_its_share() {
    let (cluster, client) = start().await;
    cluster.set_unavailable(true);
    for (key, floor) in [("units", Floor::from(300)), ("percent", Floor::percent(30))] {
        let check = |cost| client.check("shared", key).cost(cost);
        assert!(check(70).leave(floor).await.unwrap().allowed, "{key}");
        assert!(!check(1).leave(floor).await.unwrap().allowed, "{key}");
        assert!(check(30).await.unwrap().allowed, "{key}");
    }
}

#[tokio::test(start_paused = true)]
async fn fixed_part_refills_while_its_reservation_is_open() {
    let (cluster, client) = start().await;
    let mut open = Vec::new();
    for _ in 0..20 {
        open.push(client.reserve_all(call("daily", 50)).await.unwrap());
        sleep(Duration::from_millis(200)).await;
    }
    assert!(open.iter().all(|reservation| reservation.decision().allowed));
    let settled = open.remove(0).settle(10).outcome().await.unwrap();
    assert_eq!((settled.changed, settled.used, settled.remaining), (1, Some(960), Some(40)));
    assert_eq!(open.remove(0).settle_with(Amounts::list(&[10])).await.unwrap(), 1);
    assert_eq!(open.remove(0).settle_with(Amounts::list(&[7, 10])).await.unwrap(), 1);
    assert_eq!(
        (cluster.corrected("requests", "calls"), client.peek("daily", "tokens").await.unwrap().remaining),
        (0, 120)
    );

    let last = client.reserve_all(call("daily", 50)).await.unwrap();
    assert_eq!(last.refund().await.unwrap(), 2);
    assert_eq!(client.peek("requests", "calls").await.unwrap().remaining, 5);
}

#[tokio::test(start_paused = true)]
async fn waiter_notices_the_settlement_of_another_client_within_a_second() {
    let (cluster, client) = start().await;
    let other = cluster.connect().await.unwrap();
    for policy in ["daily", "tokens"] {
        let held = other.reserve_all(call(policy, 900)).ttl(10 * MINUTE).await.unwrap();
        let settle = async {
            sleep(Duration::from_millis(5_100)).await;
            held.settle(100).await.unwrap();
            Instant::now()
        };
        let (granted, settled_at) = tokio::join!(client.reserve_all(call(policy, 800)).wait(MINUTE), settle);
        assert!(granted.unwrap().decision().allowed && settled_at.elapsed() < Duration::from_secs(1), "{policy}");
    }
}

#[tokio::test(start_paused = true)]
async fn reservations_wait_for_their_turns_under_a_fixed_leaky_bucket() {
    let (_cluster, client) = start().await;
    let started = Instant::now();
    let reserve = |wait| client.reserve_all([limit("paced", "k").fixed(), limit("daily", "k").cost(90)]).wait(wait);
    for turn in 0..3 {
        assert_eq!(reserve(MINUTE).await.unwrap().settle(5).await.unwrap(), 1);
        assert_eq!(started.elapsed().as_secs(), turn);
    }
    assert!(!reserve(Duration::from_millis(500)).await.unwrap().allowed());
    assert_eq!(client.peek("daily", "k").await.unwrap().remaining, 985);
}

#[tokio::test(start_paused = true)]
async fn small_costs_do_not_starve_a_large_one() {
    let (_cluster, client) = start().await;
    assert!(client.check("tokens", "k").cost(1_000).await.unwrap().allowed);
    let end = Instant::now() + MINUTE;
    let grants = async |cost| {
        let mut grants = 0;
        while Instant::now() < end {
            grants += u64::from(client.acquire("tokens", "k").cost(cost).deadline(MINUTE).await.unwrap().allowed);
        }
        grants
    };
    assert_eq!(tokio::join!(grants(20), grants(500)), (13, 12));
}

#[tokio::test(start_paused = true)]
async fn waiters_are_served_in_order_and_a_canceled_one_makes_way() {
    let (_cluster, client) = start().await;
    assert!(client.check("tokens", "k").cost(1_000).await.unwrap().allowed);
    let started = Instant::now();
    let acquire = |cost| client.acquire_all([limit("tokens", "k").cost(cost), limit("requests", "k")]).deadline(MINUTE);
    let served_at = async |cost| acquire(cost).await.unwrap().allowed.then(|| started.elapsed().as_secs());
    let canceled = timeout(Duration::from_secs(2), acquire(900).into_future());
    let (canceled, served) = tokio::join!(canceled, join_all([400, 100, 300, 100].map(served_at)));
    assert!(canceled.is_err());
    assert_eq!(served, [4, 5, 8, 9].map(Some));
}

#[tokio::test(start_paused = true)]
async fn short_wait_gives_a_slow_cluster_the_clients_deadline() {
    let (cluster, client) = start().await;
    cluster.set_slow(Duration::from_millis(300));
    for (wait_ms, is_allowed) in [(0, true), (0, false), (700, false)] {
        let reserved = client.reserve("tokens", "k").cost(900).wait(Duration::from_millis(wait_ms)).await.unwrap();
        assert_eq!((reserved.allowed(), reserved.decision().decided_by), (is_allowed, DecidedBy::Cluster));
    }
}

#[tokio::test(start_paused = true)]
async fn waiter_whose_turn_comes_too_late_is_denied_by_its_limits() {
    let (_cluster, client) = start().await;
    assert!(client.check("tokens", "k").cost(900).await.unwrap().allowed);
    let late = async {
        sleep(Duration::from_millis(10)).await;
        client.acquire("tokens", "k").deadline(Duration::from_secs(1)).await.unwrap()
    };
    let (first, late) = tokio::join!(client.acquire("tokens", "k").cost(500), late);
    assert_eq!((first.unwrap().allowed, late.allowed, late.limits[0].allowed), (true, false, false));
}

#[tokio::test(start_paused = true)]
async fn block_pauses_the_waiters_of_every_client() {
    let (cluster, client) = start().await;
    let other = cluster.connect().await.unwrap();
    let (started, pause) = (Instant::now(), Duration::from_secs(20));
    assert_eq!(other.block("requests", "calls", pause).await.unwrap(), pause);
    assert!(client.reserve_all(call("tokens", 10)).wait(MINUTE).await.unwrap().decision().allowed);
    assert_eq!(started.elapsed().as_secs(), 20);
}
