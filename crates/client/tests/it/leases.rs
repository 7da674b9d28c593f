//! The leases of one client: when they start, what they grant, and how they end.

use std::sync::Arc;
use std::time::Duration;

use quorate_client::testing::FakeCluster;
use quorate_client::testing::nodes::{Nodes, Setup};
use quorate_client::{Client, DecidedBy, Decision, ErrorKind, limit};
use quorate_core::policy::file::parse_file;
use tokio::time::{sleep, timeout};

use crate::wire::{Faults, FaultyWire};

const LIMIT: u64 = 100_000;
const LEASE: u64 = 100;
/// Long enough for an idle lease to be settled.
const IDLE: Duration = Duration::from_millis(500);
const POLICIES: &str = r#"
[[policy]]
name = "window"
algorithm = "fixed_window"
limit = 100000
window = "1h"
lease = 100
[[policy]]
name = "counter"
algorithm = "sliding_counter"
limit = 100000
window = "1h"
lease = 100
[[policy]]
name = "bucket"
algorithm = "token_bucket"
capacity = 100000
refill = "1/1h"
lease = 100
[[policy]]
name = "user"
algorithm = "fixed_window"
limit = 2
window = "1h"
"#;
const LEASED: [&str; 3] = ["window", "counter", "bucket"];

/// Returns a cluster whose clock is manual, so that leases end only if a test advances it.
async fn setup() -> (FakeCluster, Client) {
    let cluster = FakeCluster::from_toml(POLICIES).unwrap();
    let client = cluster.connect().await.unwrap();
    (cluster, client)
}

/// Returns the policy `window` with more settings.
fn window_with(settings: &str) -> String {
    format!("[[policy]]\nname = \"window\"\nalgorithm = \"fixed_window\"\nwindow = \"1h\"\nlease = 100\n{settings}\n")
}

/// Checks the key `all` once, after the background tasks have run.
async fn check(client: &Client, policy: &str) -> Decision {
    sleep(Duration::from_millis(1)).await;
    client.check(policy, "all").await.unwrap()
}

/// Checks until a lease decides. Returns the number of checks, and the last decision.
async fn heat(client: &Client, policy: &str) -> (u64, Decision) {
    for checks in 1..=20 {
        let decision = check(client, policy).await;
        if decision.decided_by == DecidedBy::Lease {
            return (checks, decision);
        }
    }
    panic!("no lease under {policy}");
}

fn used(cluster: &FakeCluster, policy: &str) -> u64 {
    LIMIT - cluster.remaining(policy, "all").unwrap()
}

#[tokio::test(start_paused = true)]
async fn hot_key_is_decided_locally_within_its_lease_and_settled_when_idle() {
    for policy in LEASED {
        let (cluster, client) = setup().await;
        let (before, _) = heat(&client, policy).await;
        for checks in before + 1..=1_000 {
            let decision = check(&client, policy).await;
            assert_eq!((decision.allowed, decision.decided_by, decision.degraded), (true, DecidedBy::Lease, false));
            assert_eq!((decision.limit, decision.remaining), (LIMIT, LIMIT - checks), "{policy}");
            assert!(decision.limits[0].leased && decision.limits[0].charged && decision.limits[0].key == "all");
            assert!((checks..=checks + LEASE).contains(&used(&cluster, policy)));
        }
        assert!(cluster.asked(policy, "all") < 40, "{}", cluster.asked(policy, "all"));
        sleep(IDLE).await;
        assert_eq!(used(&cluster, policy), 1_000, "{policy}");
        assert_eq!(check(&client, policy).await.decided_by, DecidedBy::Cluster);
    }
}

#[tokio::test(start_paused = true)]
async fn closing_or_dropping_the_client_returns_the_unused_units() {
    for policy in LEASED {
        let (cluster, client) = setup().await;
        let (first, _) = heat(&client, policy).await;
        assert!(used(&cluster, policy) > first);
        let clone = client.clone();
        client.close().await;
        assert_eq!(used(&cluster, policy), first);
        assert_eq!(clone.check(policy, "all").await.unwrap_err().kind(), ErrorKind::Closed);

        let (second, _) = heat(&cluster.connect().await.unwrap(), policy).await;
        sleep(IDLE).await;
        assert_eq!(used(&cluster, policy), first + second);
    }
}

#[tokio::test(start_paused = true)]
async fn cold_keys_take_no_lease() {
    let (cluster, client) = setup().await;
    for _ in 0..50 {
        sleep(Duration::from_millis(50)).await;
        assert_eq!(check(&client, "window").await.decided_by, DecidedBy::Cluster);
    }
    assert_eq!((cluster.asked("window", "all"), used(&cluster, "window")), (50, 50));
}

#[tokio::test(start_paused = true)]
async fn no_lease_is_taken_in_shadow_or_disabled_mode_or_by_a_client_that_opts_out() {
    let cases = [
        ("shadow", Client::builder()),
        ("disabled", Client::builder()),
        ("enforce", Client::builder().lease_lifetime(Duration::ZERO)),
    ];
    for (mode, builder) in cases {
        let cluster = FakeCluster::from_toml(&window_with(&format!("limit = 100000\nmode = \"{mode}\""))).unwrap();
        let client = cluster.connect_with(builder).await.unwrap();
        for _ in 0..50 {
            assert_eq!(check(&client, "window").await.decided_by, DecidedBy::Cluster, "{mode}");
        }
        assert_eq!(cluster.granted("window", "all"), if mode == "disabled" { 0 } else { 50 });
    }
}

#[tokio::test(start_paused = true)]
async fn max_cost_bounds_checks_and_slices() {
    let cluster = FakeCluster::from_toml(&window_with("limit = 100000\nmax_cost = 10")).unwrap();
    let client = cluster.connect().await.unwrap();
    let (checks, _) = heat(&client, "window").await;
    assert_eq!(used(&cluster, "window"), checks - 1 + 10);
    let error = client.check("window", "all").cost(11).await.unwrap_err();
    assert!(error.to_string().contains("max_cost"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn every_kind_of_check_uses_the_lease() {
    let (cluster, client) = setup().await;
    let (checks, _) = heat(&client, "window").await;
    let asked = cluster.asked("window", "all");
    let mut decisions = client.check_many([limit("window", "all"), limit("window", "all").cost(2)]).await;
    decisions.push(client.acquire("window", "all").await);
    decisions.push(client.peek("window", "all").await);
    decisions.push(client.check("window", "all").cost(0).await);
    let seen = decisions.into_iter().map(Result::unwrap).map(|decision| {
        assert_eq!(decision.decided_by, DecidedBy::Lease);
        (LIMIT - checks - decision.remaining, decision.limits[0].charged)
    });
    assert_eq!(seen.collect::<Vec<_>>(), [(1, true), (3, true), (4, true), (4, false), (4, false)]);
    assert_eq!(cluster.asked("window", "all"), asked);
    let large = client.check("window", "all").cost(LEASE + 1).await.unwrap();
    assert_eq!((large.allowed, large.decided_by), (true, DecidedBy::Cluster));
}

#[tokio::test(start_paused = true)]
async fn refund_goes_to_the_open_lease_and_never_to_the_cluster() {
    for policy in LEASED {
        let (cluster, client) = setup().await;
        let (checks, first) = heat(&client, policy).await;
        let (second, third) = (check(&client, policy).await, check(&client, policy).await);
        assert_eq!(client.refund(first).await.unwrap(), 1);
        assert_eq!(cluster.connect().await.unwrap().refund(second).await.unwrap(), 0, "another client has no lease");
        assert_eq!(cluster.corrected(policy, "all"), 0);
        sleep(IDLE).await;
        assert_eq!(client.refund(third).await.unwrap(), 0);
        assert_eq!((cluster.corrected(policy, "all"), used(&cluster, policy)), (1, checks + 1));
    }
}

#[tokio::test(start_paused = true)]
async fn refund_of_an_inflated_cost_returns_at_most_the_slice() {
    let (cluster, client) = setup().await;
    let (checks, mut decision) = heat(&client, "window").await;
    decision.limits[0].cost = 1_000_000;
    client.refund(decision).await.unwrap();
    sleep(IDLE).await;
    assert_eq!(used(&cluster, "window"), checks - 1, "only the checks that the cluster decided stay charged");
}

#[tokio::test(start_paused = true)]
async fn leased_limit_combines_with_a_limit_that_is_sent() {
    let (cluster, client) = setup().await;
    let (checks, _) = heat(&client, "window").await;
    let asked = cluster.asked("window", "all");
    let both = || [limit("window", "all"), limit("user", "alice")];
    for allowed in [true, true, false, false] {
        let decision = client.check_all(both()).await.unwrap();
        assert_eq!((decision.allowed, decision.decided_by), (allowed, DecidedBy::Cluster));
        let limits: Vec<_> = decision.limits.iter().map(|one| (&*one.policy, one.leased, one.charged)).collect();
        assert_eq!(limits, [("window", true, allowed), ("user", false, allowed)]);
        assert_eq!(decision.retry_after.is_some(), !allowed);
    }
    let of_bob = client.check_many([[limit("user", "bob"), limit("window", "all")]]).await.remove(0).unwrap();
    assert_eq!(client.refund(of_bob).await.unwrap(), 2);
    let too_large = client.check_all([limit("window", "all"), limit("user", "bob").cost(3)]).await.unwrap();
    assert_eq!((too_large.allowed, too_large.retry_after), (false, None));
    assert_eq!(cluster.asked("window", "all"), asked);
    client.close().await;
    assert_eq!((used(&cluster, "window"), cluster.remaining("user", "bob")), (checks + 2, Some(2)));
}

#[tokio::test(start_paused = true)]
async fn key_that_is_only_checked_with_others_becomes_hot() {
    let (cluster, client) = setup().await;
    let mut last = DecidedBy::Cluster;
    for _ in 0..20 {
        sleep(Duration::from_millis(1)).await;
        last = client.check_all([limit("window", "all"), limit("bucket", "all")]).await.unwrap().decided_by;
    }
    assert_eq!(last, DecidedBy::Lease);
    client.close().await;
    assert_eq!((used(&cluster, "window"), used(&cluster, "bucket")), (20, 20));
}

#[tokio::test(start_paused = true)]
async fn failed_or_canceled_check_returns_its_leased_part() {
    let (cluster, client) = setup().await;
    let (checks, _) = heat(&client, "window").await;
    let both = || client.check_all([limit("window", "all"), limit("user", "alice")]);
    cluster.hang();
    let wait = Duration::from_millis(10);
    assert_eq!(both().deadline(wait).await.unwrap_err().kind(), ErrorKind::Deadline);
    assert!(timeout(wait, both()).await.is_err());
    cluster.release();
    client.close().await;
    assert_eq!(used(&cluster, "window"), checks);
}

#[tokio::test(start_paused = true)]
async fn slice_is_not_settled_while_another_limit_may_still_deny() {
    let (cluster, client) = setup().await;
    let (checks, _) = heat(&client, "window").await;
    let rest = used(&cluster, "window") - checks;
    cluster.set_slow(Duration::from_millis(20));
    let denied = client.check_all([limit("window", "all").cost(rest), limit("user", "alice").cost(3)]).await.unwrap();
    assert!(!denied.allowed && denied.limits[0].leased);
    client.close().await;
    assert_eq!(used(&cluster, "window"), checks);
}

#[tokio::test(start_paused = true)]
async fn denial_after_the_settlement_reports_its_leased_limit_as_charged() {
    for policy in LEASED {
        let (cluster, client) = setup().await;
        let (checks, _) = heat(&client, policy).await;
        cluster.hang();
        let both = client.check_all([limit(policy, "all"), limit("user", "alice").cost(3)]);
        let outlast_the_slice = async {
            sleep(Duration::from_millis(10)).await;
            cluster.advance(Duration::from_millis(1_600));
            sleep(Duration::from_millis(100)).await;
            cluster.release();
        };
        let (denied, ()) = tokio::join!(async { both.deadline(Duration::from_secs(5)).await }, outlast_the_slice);
        let mut denied = denied.unwrap();
        assert!(!denied.allowed && denied.limits[0].leased && denied.limits[0].charged, "{denied:?}");
        assert!(denied.take_charge().is_none());
        client.close().await;
        assert_eq!(used(&cluster, policy), checks + 1, "{policy}");
    }
}

#[tokio::test(start_paused = true)]
async fn failure_after_the_settlement_says_that_it_may_have_charged() {
    for (suspended_for, stays_charged) in [(Duration::ZERO, false), (Duration::from_millis(1_600), true)] {
        let (cluster, client) = setup().await;
        let _ = heat(&client, "window").await;
        cluster.set_unavailable(true);
        sleep(Duration::from_millis(1)).await;
        let both = client.check_all([limit("window", "all"), limit("user", "alice")]);
        let suspend = async {
            sleep(Duration::from_millis(10)).await;
            cluster.advance(suspended_for);
        };
        let (failed, ()) = tokio::join!(async { both.deadline(Duration::from_secs(5)).await }, suspend);
        assert_eq!(failed.unwrap_err().may_have_charged(), stays_charged);
    }
}

#[tokio::test(start_paused = true)]
async fn lease_outlasts_an_outage_but_not_its_lifetime() {
    for policy in LEASED {
        let (cluster, client) = setup().await;
        let _ = heat(&client, policy).await;
        cluster.set_unavailable(true);
        cluster.advance(Duration::from_millis(950));
        assert_eq!(check(&client, policy).await.decided_by, DecidedBy::Lease);
        cluster.advance(Duration::from_millis(40));
        assert!(client.check(policy, "all").await.unwrap_err().kind().is_unavailable());
        cluster.set_unavailable(false);
        sleep(Duration::from_secs(10)).await;
        let _ = heat(&client, policy).await;
    }
}

#[tokio::test(start_paused = true)]
async fn lease_ends_with_its_window() {
    for policy in ["window", "counter"] {
        let (cluster, client) = setup().await;
        cluster.advance(Duration::from_secs(3_600) - Duration::from_millis(600));
        let (_, before) = heat(&client, policy).await;
        cluster.advance(Duration::from_millis(599));
        assert_eq!(client.check(policy, "all").await.unwrap().decided_by, DecidedBy::Cluster);
        cluster.advance(Duration::from_millis(1));
        sleep(Duration::from_millis(50)).await;
        let (_, after) = heat(&client, policy).await;
        assert_eq!(after.receipt.stamp.0 - before.receipt.stamp.0, 600_000);
    }
}

#[tokio::test(start_paused = true)]
async fn lifetime_counts_from_before_the_request() {
    let (cluster, client) = setup().await;
    let (checks, first) = heat(&client, "bucket").await;
    // Use more than half of the slice, so that the renewal is sent, and hold that up.
    cluster.hang();
    let rest = used(&cluster, "bucket") - checks;
    for _ in 1..rest {
        assert_eq!(check(&client, "bucket").await.receipt, first.receipt);
    }
    cluster.advance(Duration::from_millis(400));
    cluster.release();
    assert_eq!(check(&client, "bucket").await.receipt, first.receipt);
    let second = check(&client, "bucket").await;
    assert_eq!((second.decided_by, second.receipt.stamp.0 - first.receipt.stamp.0), (DecidedBy::Lease, 400_000));
    cluster.advance(Duration::from_millis(590));
    assert_eq!(client.check("bucket", "all").await.unwrap().decided_by, DecidedBy::Cluster);
}

#[tokio::test(start_paused = true)]
async fn no_slice_is_reserved_while_responses_take_longer_than_the_lifetime() {
    let cluster = FakeCluster::builder().toml(POLICIES).follow_tokio_time().build().unwrap();
    let builder = Client::builder().deadline(Duration::from_secs(1)).lease_lifetime(Duration::from_millis(100));
    let client = cluster.connect_with(builder).await.unwrap();
    cluster.set_slow(Duration::from_millis(99));
    let checks = (0..200).map(async |at| {
        sleep(Duration::from_millis(at * 5)).await;
        assert_eq!(client.check("window", "all").await.unwrap().decided_by, DecidedBy::Cluster);
    });
    futures::future::join_all(checks).await;
    assert_eq!(cluster.granted("window", "all"), 200);
}

#[tokio::test(start_paused = true)]
async fn reservation_with_an_unknown_outcome_expires_before_the_next_is_sent() {
    let cluster = FakeCluster::builder().toml(POLICIES).follow_tokio_time().build().unwrap();
    let client = cluster.connect().await.unwrap();
    let (checks, _) = heat(&client, "window").await;
    cluster.hang();
    let load = (0..600).map(async |at| {
        sleep(Duration::from_millis(at * 10)).await;
        let decision = client.check("window", "all").await;
        decision.is_ok_and(|decision| decision.decided_by == DecidedBy::Lease)
    });
    let outage = async {
        sleep(Duration::from_millis(2_500)).await;
        cluster.release();
    };
    let rest = (used(&cluster, "window") - checks) as usize;
    let (leased, ()) = tokio::join!(futures::future::join_all(load), outage);
    // The renewal fails after 2 s. The cluster may have held it until then, and keeps it for 2 s more.
    assert!(!leased[rest..400].contains(&true));
    assert!(leased[..rest].contains(&true) && leased[400..].contains(&true));
}

#[tokio::test(start_paused = true)]
async fn policy_change_and_reset_end_the_lease() {
    let (cluster, client) = setup().await;
    let _ = heat(&client, "bucket").await;
    client.reset("bucket", "all").await.unwrap();
    let after = check(&client, "bucket").await;
    assert_eq!((after.decided_by, after.remaining), (DecidedBy::Cluster, LIMIT - 1));

    let _ = heat(&client, "window").await;
    cluster.apply_toml(&window_with("limit = 5")).unwrap();
    assert!(!check(&client, "window").await.allowed);
    let _ = heat(&client, "bucket").await;
}

#[tokio::test(start_paused = true)]
async fn refused_lease_leaves_ordinary_checks_working() {
    let (cluster, client) = setup().await;
    let mut open = Vec::new();
    for _ in 0..quorate_core::caps::HOLDS_PER_KEY {
        open.push(client.reserve("bucket", "all").await.unwrap());
    }
    assert!(open.iter().all(quorate_client::Reservation::allowed));
    for _ in 0..300 {
        let decision = check(&client, "bucket").await;
        assert_eq!((decision.allowed, decision.decided_by), (true, DecidedBy::Cluster));
    }
    cluster.advance(Duration::from_secs(60));
    for _ in 0..300 {
        assert!(check(&client, "bucket").await.allowed);
    }
    assert_eq!(check(&client, "bucket").await.decided_by, DecidedBy::Lease);
}

async fn suspendable() -> (Arc<FaultyWire>, Client) {
    let nodes = Nodes::new(Setup { shards: 1, follows_tokio: false, audited: false });
    nodes.apply_defs(parse_file(POLICIES, "policies").unwrap().defs);
    let wire = FaultyWire::new(&nodes, Faults { boot_time: Some(Duration::ZERO), ..Faults::default() });
    let client = Client::builder().endpoints(Nodes::endpoints()).connect_over(wire.clone(), 1).await.unwrap();
    (wire, client)
}

#[tokio::test(start_paused = true)]
async fn suspension_ends_the_lease() {
    let (wire, client) = suspendable().await;
    let _ = heat(&client, "bucket").await;
    wire.faults().boot_time = Some(Duration::from_secs(1));
    assert_eq!(client.check("bucket", "all").await.unwrap().decided_by, DecidedBy::Cluster);
}

#[tokio::test(start_paused = true)]
async fn lease_of_a_replaced_cluster_is_neither_spent_nor_settled() {
    let (wire, client) = suspendable().await;
    let (_, old) = heat(&client, "window").await;
    let remaining = || wire.nodes.peek("window", "all").unwrap().limits[0].remaining;
    wire.nodes.set_cluster(10);
    (1..=3).for_each(|node| wire.nodes.cut(node));
    while client.topology().cluster_id[0] != 10 {
        // Keep the key hot without using up the slice.
        let decision = client.check("window", "all").await.unwrap();
        assert_eq!(client.refund(decision).await.unwrap(), 1);
        sleep(Duration::from_millis(10)).await;
    }
    let before = remaining();
    assert_eq!(check(&client, "window").await.decided_by, DecidedBy::Cluster);
    assert_eq!(client.refund(old).await.unwrap(), 0);
    sleep(IDLE).await;
    assert_eq!(remaining(), before - 1);
}
