//! Tests the public `FakeCluster`: its clock, its counters, and each fault that it can inject.

use std::time::Duration;

use quorate_client::admin::UsageQuery;
use quorate_client::testing::FakeCluster;
use quorate_client::{Amounts, Charge, Client, EndCause, ErrorKind, RequestId, limit};
use quorate_core::Portion;

const POLICIES: &str = r#"
    [[policy]]
    name = "login"
    algorithm = "fixed_window"
    limit = 3
    window = "1m"

    [[policy]]
    name = "watched"
    algorithm = "fixed_window"
    limit = 3
    window = "1m"
    mode = "shadow"
"#;

const SHORT: Duration = Duration::from_millis(50);

async fn start() -> (FakeCluster, Client) {
    let cluster = FakeCluster::from_toml(POLICIES).unwrap();
    let client = cluster.connect_with(Client::builder().deadline(SHORT * 20)).await.unwrap();
    (cluster, client)
}

#[tokio::test]
async fn clock_moves_only_when_advanced() {
    let (cluster, client) = start().await;
    for left in [2, 1, 0] {
        assert_eq!(client.check("login", "alice").await.unwrap().remaining, left);
    }
    for _ in 0..3 {
        let denied = client.check("login", "alice").await.unwrap();
        assert_eq!((denied.allowed, denied.retry_after), (false, Some(Duration::from_secs(60))));
    }
    cluster.advance(Duration::from_micros(59_999_999));
    let denied = client.check("login", "alice").await.unwrap();
    assert_eq!((denied.allowed, denied.retry_after), (false, Some(Duration::from_micros(1))));
    cluster.advance(Duration::from_micros(1));
    assert!(client.check("login", "alice").await.unwrap().allowed);
    assert_eq!((cluster.granted("login", "alice"), cluster.remaining("login", "alice")), (4, Some(2)));
}

#[tokio::test(start_paused = true)]
async fn counters_report_checks_denials_and_refunds() {
    let (cluster, client) = start().await;
    let taken = client.check("login", "alice").cost(2).await.unwrap();
    assert!(client.peek("login", "alice").await.unwrap().allowed);
    assert!(!client.check("login", "alice").cost(2).await.unwrap().allowed);
    assert_eq!((cluster.asked("login", "alice"), cluster.denied("login", "alice")), (2, 1));
    assert_eq!(cluster.granted("login", "alice"), 2);
    client.refund(taken).await.unwrap();
    assert_eq!((cluster.corrected("login", "alice"), cluster.remaining("login", "alice")), (1, Some(3)));
    assert_eq!((cluster.asked("login", "bob"), cluster.asked("nonesuch", "bob")), (0, 0));
    assert_eq!(cluster.remaining("nonesuch", "bob"), None);
}

#[tokio::test(start_paused = true)]
async fn counters_include_a_leaky_bucket_that_denies_a_multi_shard_check() {
    let (cluster, client) = start().await;
    let queue = "[[policy]]\nname = \"calls\"\nalgorithm = \"leaky_bucket\"\nqueue = 1\nrate = \"1/m\"\n";
    cluster.apply_toml(queue).unwrap();
    let other = (0..).map(|nth| nth.to_string()).find(|key| !cluster.on_one_shard("alice", key)).unwrap();
    for allowed in [true, false] {
        let both = client.check_all([limit("calls", "alice").cost(2), limit("login", other.as_str())]).await.unwrap();
        assert_eq!(both.allowed, allowed);
    }
    assert_eq!((cluster.asked("calls", "alice"), cluster.denied("calls", "alice")), (2, 1));
}

#[tokio::test(start_paused = true)]
async fn faults_can_be_injected_and_cleared() {
    let (cluster, client) = start().await;
    let ask = async |key: &'static str| client.check("login", key).deadline(SHORT).await;
    assert!(ask("alice").await.unwrap().allowed);

    cluster.set_unavailable(true);
    let error = ask("alice").await.unwrap_err();
    assert_eq!((error.kind(), error.may_have_charged()), (ErrorKind::Unavailable, false));
    assert_eq!(cluster.connect().await.unwrap_err().kind(), ErrorKind::Unavailable);
    cluster.set_unavailable(false);
    assert!(client.check("login", "alice").await.unwrap().allowed);

    cluster.set_leaderless(true);
    let error = ask("alice").await.unwrap_err();
    assert!(!error.may_have_charged() && error.kind().is_transient(), "{error}");
    cluster.set_leaderless(false);
    assert!(client.check("login", "alice").await.unwrap().allowed);
    assert_eq!(cluster.granted("login", "alice"), 3);

    cluster.set_slow(SHORT * 2);
    let error = ask("{alice}/b").await.unwrap_err();
    assert_eq!((error.kind(), error.may_have_charged()), (ErrorKind::Deadline, true));
    cluster.set_slow(Duration::ZERO);
    assert_eq!(cluster.granted("login", "{alice}/b"), 1);
}

#[tokio::test(start_paused = true)]
async fn held_checks_are_decided_on_release() {
    let (cluster, client) = start().await;
    assert!(client.check("login", "warm").await.unwrap().allowed);
    cluster.hang();
    let asked = tokio::spawn({
        let client = client.clone();
        async move { client.check("login", "alice").await }
    });
    tokio::time::sleep(SHORT).await;
    assert!(!asked.is_finished() && cluster.asked("login", "alice") == 0);
    cluster.release();
    assert!(asked.await.unwrap().unwrap().allowed);
    assert!(client.check("login", "alice").await.unwrap().allowed);
}

#[tokio::test(start_paused = true)]
async fn a_lost_answer_is_charged_once() {
    let (cluster, client) = start().await;
    assert!(client.check("login", "alice").await.unwrap().allowed);
    cluster.break_next_connection();
    assert_eq!(client.check("login", "alice").await.unwrap().remaining, 1, "the retry got the original decision");
    cluster.lose_next_answer();
    let error = client.check("login", "alice").deadline(SHORT).await.unwrap_err();
    assert!(error.may_have_charged());
    assert_eq!(cluster.granted("login", "alice"), 3);
}

#[tokio::test(start_paused = true)]
async fn answers_can_be_forced() {
    let (cluster, client) = start().await;
    cluster.deny("login", None).unwrap();
    let both = [limit("login", "{a}"), limit("watched", "{a}")];
    let denied = client.check_all(both.clone()).await.unwrap();
    assert_eq!((denied.allowed, denied.retry_after), (false, None));
    assert!(denied.limits[1].allowed && !denied.limits[1].charged);
    cluster.decide("login").unwrap();
    cluster.deny("watched", Some(SHORT)).unwrap();
    let watched = client.check("watched", "b").await.unwrap();
    assert!(watched.allowed && watched.shadow_denied, "shadow mode denies nothing");
    cluster.fail("login").unwrap();
    assert_eq!(client.check("login", "c").await.unwrap_err().kind(), ErrorKind::TableFull);
    assert_eq!(cluster.deny("nonesuch", None).unwrap_err().kind(), ErrorKind::UnknownPolicy);
    assert_eq!(cluster.granted("login", "{a}"), 0);
}

#[tokio::test(start_paused = true)]
async fn policies_are_validated_and_applied_like_in_a_real_cluster() {
    let bad = FakeCluster::from_toml("[[policy]]\nname = \"p\"\n").unwrap_err();
    assert_eq!(bad.kind(), ErrorKind::Invalid);
    assert!(bad.to_string().contains("policies:1"), "{bad}");
    assert!(FakeCluster::builder().toml(POLICIES).toml(POLICIES).build().is_err(), "policy names must be unique");
    assert!(FakeCluster::builder().shards(0).build().is_err());

    let (cluster, client) = start().await;
    assert!(client.check("login", "alice").cost(3).await.unwrap().allowed);
    cluster
        .apply_toml("[[policy]]\nname = \"login\"\nalgorithm = \"fixed_window\"\nlimit = 5\nwindow = \"1m\"\n")
        .unwrap();
    assert_eq!(cluster.remaining("login", "alice"), Some(2), "what was charged stays charged");
    cluster
        .apply_toml("[[policy]]\nname = \"new\"\nalgorithm = \"fixed_window\"\nlimit = 1\nwindow = \"1m\"\n")
        .unwrap();
    assert!(client.check("new", "alice").await.unwrap().allowed, "the new policy is enforced");
    assert!(client.check("watched", "alice").await.unwrap().allowed);
}

#[tokio::test(start_paused = true)]
async fn reservation_on_two_shards_is_all_or_nothing_and_settles_each_part_once() {
    let (cluster, client) = start().await;
    let tokens = "[[policy]]\nname = \"tokens\"\nalgorithm = \"fixed_window\"\nlimit = 100\nwindow = \"1m\"\n";
    cluster.apply_toml(tokens).unwrap();
    let other = (0..).map(|nth| nth.to_string()).find(|key| !cluster.on_one_shard("alice", key)).unwrap();
    // The limits of the first shard are not adjacent, so each amount has to find its part.
    let costs = [("alice", 30), (other.as_str(), 60), ("{alice}/b", 20)];
    let reserve = || client.reserve_all(costs.map(|(key, cost)| limit("tokens", key).cost(cost)));
    let remaining = || costs.map(|(key, _)| cluster.remaining("tokens", key).unwrap());

    let granted = reserve().await.unwrap();
    assert_eq!((granted.allowed(), granted.decision().receipts().count(), remaining()), (true, 2, [70, 40, 80]));
    assert_eq!((reserve().await.unwrap().allowed(), remaining()), (false, [70, 40, 80]));

    cluster.break_next_connection();
    assert_eq!((granted.settle_with(Amounts::list(&[25, 65, 15])).await.unwrap(), remaining()), (3, [75, 35, 85]));
}

const BILLING: &str = r#"policy = [
    { name = "monthly", algorithm = "fixed_window", limit = 100, calendar = "month", record_usage = true },
    { name = "jobs", algorithm = "concurrency", limit = 1, ttl = "1m" },
]"#;

async fn start_billing() -> (FakeCluster, Client) {
    let cluster = FakeCluster::from_toml(POLICIES).unwrap();
    cluster.apply_toml(BILLING).unwrap();
    let client = cluster.connect().await.unwrap();
    (cluster, client)
}

#[tokio::test(start_paused = true)]
async fn request_id_is_charged_once_until_it_expires() {
    let (cluster, client) = start_billing().await;
    let check = || client.check("monthly", "acme").request_id("r").into_future();
    let (one, other) = tokio::try_join!(check(), check()).unwrap();
    assert_eq!((one.receipt, one.replayed != other.replayed), (other.receipt, true));
    let reused = client.check("monthly", "acme").cost(2).request_id("r").await.unwrap_err();
    assert_eq!((reused.kind(), cluster.granted("monthly", "acme")), (ErrorKind::KeyReused, 1));

    assert_eq!(client.refund(one).await.unwrap(), 1);
    cluster.advance(Duration::from_secs(599));
    let ended = check().await.unwrap().ended.unwrap();
    assert_eq!((ended.cause, &ended.charged[..]), (EndCause::Refunded, &[0][..]));
    cluster.advance(Duration::from_secs(1));
    assert!(!check().await.unwrap().replayed);
    assert_eq!(cluster.remaining("monthly", "acme"), Some(99));
}

#[tokio::test(start_paused = true)]
async fn denial_is_stored_for_a_retry_or_several_shards() {
    let (cluster, client) = start_billing().await;
    assert!(!cluster.on_one_shard("acme", "alice"));
    let first = || client.check("login", "alice").request_id("first");
    let resent = || client.check("login", "alice").request_id(RequestId::new("resent").retry(true));
    let both = || client.check_all([limit("monthly", "acme"), limit("login", "alice")]).request_id("both");
    cluster.deny("login", None).unwrap();
    for check in [first(), resent(), both()] {
        assert!(!check.await.unwrap().allowed);
    }
    cluster.decide("login").unwrap();
    for (check, allowed) in [(first(), true), (resent(), false), (both(), false)] {
        assert_eq!(check.await.unwrap().allowed, allowed);
    }
    assert_eq!(cluster.remaining("monthly", "acme"), Some(100));
}

#[tokio::test(start_paused = true)]
async fn handle_works_once_and_expires_by_the_clusters_clock() {
    let (cluster, client) = start_billing().await;
    let limits = [limit("login", "alice").fixed(), limit("monthly", "acme").cost(30)];
    let reserve = |id| client.reserve_all(limits.clone()).request_id(id);
    let handle = reserve("settled").await.unwrap().handle().unwrap().text.clone();
    for _ in 0..2 {
        let settled = client.settle(&handle, Amounts::named([("monthly", 7)])).outcome().await.unwrap();
        assert_eq!((settled.changed, settled.used, cluster.corrected("monthly", "acme")), (1, Some(7), 1));
    }
    for (text, kind) in [(&*handle, ErrorKind::HandleSpent), ("other", ErrorKind::InvalidHandle)] {
        assert_eq!(client.refund(Charge::from_handle(text)).await.unwrap_err().kind(), kind);
    }
    let late = reserve("expired").await.unwrap();
    cluster.advance(Duration::from_secs(60));
    assert_eq!(late.settle(1).await.unwrap_err().kind(), ErrorKind::HandleExpired);
    for (id, cause, charged) in [("settled", EndCause::Settled, [1, 7]), ("expired", EndCause::Expired, [1, 30])] {
        let ended = reserve(id).await.unwrap().decision().ended.clone().unwrap();
        assert_eq!((ended.cause, &ended.charged[..]), (cause, &charged[..]));
    }
}

#[tokio::test(start_paused = true)]
async fn permit_is_renewed_and_released_by_its_handle() {
    let (cluster, client) = start_billing().await;
    let limits = client.limits();
    let keyed = client.limits().idempotency_key("job");
    let handle = keyed.check(limit("jobs", "acme")).await.unwrap().permit.unwrap().text;
    for _ in 0..2 {
        cluster.advance(Duration::from_secs(40));
        assert!(limits.renew(&handle).await.unwrap().held);
        assert!(keyed.check(limit("jobs", "acme")).await.unwrap().decision.allowed);
    }
    assert!(limits.release(&handle).await.unwrap());
    assert!(!limits.renew(&handle).await.unwrap().held);
    assert!(!keyed.check(limit("jobs", "acme")).await.unwrap().decision.allowed);
    assert_eq!(limits.block("login", "alice", SHORT).await.unwrap(), SHORT);
}

#[tokio::test(start_paused = true)]
async fn faults_apply_to_calls_with_request_ids() {
    type Switch = fn(&FakeCluster, bool);
    let faults: [(Switch, bool); 5] = [
        (FakeCluster::set_unavailable, false),
        (FakeCluster::set_leaderless, false),
        (|cluster, on| if on { cluster.fail("monthly") } else { cluster.decide("monthly") }.unwrap(), false),
        (|cluster, on| cluster.set_slow(Duration::from_secs(on.into())), true),
        (|cluster, on| if on { cluster.hang() } else { cluster.release() }, true),
    ];
    for (set, is_executed) in faults {
        let (cluster, client) = start_billing().await;
        let reserve = || client.reserve("monthly", "acme").request_id("r");
        set(&cluster, true);
        assert_eq!(reserve().deadline(SHORT).await.unwrap_err().may_have_charged(), is_executed);
        set(&cluster, false);
        assert_eq!(reserve().await.unwrap().decision().replayed, is_executed);
        assert_eq!(cluster.granted("monthly", "acme"), 1);
    }
    for lose in [FakeCluster::lose_next_answer, FakeCluster::break_next_connection] {
        let (cluster, client) = start_billing().await;
        lose(&cluster);
        assert!(client.adjust("monthly", "acme", 7).request_id("adjusted").await.unwrap().replayed);
        lose(&cluster);
        assert_eq!(client.check("monthly", "acme").request_id("checked").await.unwrap().remaining, 92);
    }
}

#[tokio::test(start_paused = true)]
async fn usage_is_listed_by_share_and_by_end() {
    let (cluster, client) = start_billing().await;
    assert!(client.check("monthly", "bolt").cost(80).await.unwrap().allowed);
    assert!(client.reserve("monthly", "acme").cost(79).request_id("r").await.unwrap().allowed());
    let used = async |ended, over| {
        let mut query = UsageQuery::new("monthly");
        (query.ended, query.over) = (ended, over);
        cluster
            .admin()
            .usage_list(&query, None)
            .await
            .unwrap()
            .items
            .iter()
            .map(|window| window.used)
            .collect::<Vec<_>>()
    };
    assert_eq!((used(false, Some(Portion::Ppm(800_000))).await, used(true, None).await), (vec![80], vec![]));
    cluster.advance(Duration::from_secs(32 * 86_400));
    assert_eq!((used(false, None).await, used(true, None).await), (vec![], vec![79, 80]));
    assert_eq!(
        cluster.admin().usage_list(&UsageQuery::new("login"), None).await.unwrap_err().kind(),
        ErrorKind::Invalid
    );
}
