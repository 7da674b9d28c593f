//! Tests the public `FakeCluster`: its clock, its counters, and each fault that it can inject.

use std::time::Duration;

use quorate_client::testing::FakeCluster;
use quorate_client::{Client, ErrorKind, limit};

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
    assert_eq!((granted.settle_each(&[25, 65, 15]).await.unwrap(), remaining()), (3, [75, 35, 85]));
}
