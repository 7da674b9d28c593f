//! Tests credits, the lifting of blocks and the reasons of denials on the fake cluster.

use std::future::IntoFuture as _;
use std::time::Duration;

use quorate_client::admin::{CreditChange, UsageQuery};
use quorate_client::layer::too_many_requests;
use quorate_client::testing::FakeCluster;
use quorate_client::{Client, Decision, DenialReason, ErrorKind, Fallback, Floor, limit};
use quorate_core::Portion;
use tokio::time::sleep;

const POLICIES: &str = r#"
policy = [
    { name = "paid", algorithm = "fixed_window", limit = 10, window = "1h", record_usage = true, credits = true, keep_usage = "9d" },
    { name = "plain", algorithm = "fixed_window", limit = 10, window = "1h" },
]
"#;

/// Gives the key `acme` 100 credits.
async fn start() -> (FakeCluster, Client) {
    let cluster = FakeCluster::from_toml(POLICIES).unwrap();
    cluster.admin().credits_change("paid", CreditChange::add("acme", "first", 100)).await.unwrap();
    let client = cluster.connect().await.unwrap();
    (cluster, client)
}

fn detail(denial: &Decision) -> serde_json::Value {
    serde_json::from_slice::<serde_json::Value>(too_many_requests(denial).body()).unwrap()["detail"].take()
}

#[tokio::test(start_paused = true)]
async fn credits_cover_a_cost_above_the_limit_and_a_refund_returns_them() {
    let (cluster, client) = start().await;
    let granted = client.check("paid", "acme").cost(70).await.unwrap();
    assert_eq!((granted.credits(), granted.reason(), granted.used()), (Some(40), None, 70));
    assert_eq!(cluster.admin().usage_get("paid", "acme").await.unwrap()[0].from_credits, Some(60));
    client.refund(granted).await.unwrap();
    assert_eq!(cluster.admin().credits_get("paid", "acme").await.unwrap().balance, 100);
    assert_eq!(client.adjust("paid", "acme", 115).await.unwrap().credits, Some(-5));
    assert_eq!(client.adjust("paid", "acme", 1).request_id("r").await.unwrap().credits, Some(-6));
    let listed = async |below| cluster.admin().credits_list("paid", Some(below), None).await.unwrap().items.len();
    assert_eq!([listed(-6).await, listed(-5).await], [0, 1]);
}

#[tokio::test(start_paused = true)]
async fn share_of_the_limit_in_a_usage_listing_includes_credits() {
    let (cluster, client) = start().await;
    assert!(client.check("paid", "acme").cost(55).await.unwrap().allowed);
    let listed = async |over| {
        let mut query = UsageQuery::new("paid");
        query.over = Some(over);
        cluster.admin().usage_list(&query, None).await.unwrap().items.len()
    };
    // The key has used 55 of its limit of 10 and its 100 credits.
    assert_eq!([listed(Portion::Ppm(500_000)).await, listed(Portion::Ppm(500_001)).await], [1, 0]);
    assert_eq!([listed(Portion::Units(55)).await, listed(Portion::Units(56)).await], [1, 0]);
}

#[tokio::test(start_paused = true)]
async fn explanation_has_the_reason_that_a_check_would_get() {
    let policies = r#"policy = [{ name = "tokens", algorithm = "token_bucket", capacity = 10, refill = "10/s" }]"#;
    let cluster = FakeCluster::from_toml(policies).unwrap();
    let client = cluster.connect().await.unwrap();
    let reason = async |key| cluster.admin().explain(key, Some("tokens")).await.unwrap().policies[0].reason;
    let _open = client.reserve("tokens", "held").cost(10).await.unwrap();
    assert!(client.check("tokens", "spent").cost(10).await.unwrap().allowed);
    assert_eq!(
        [reason("new").await, reason("spent").await, reason("held").await],
        [None, Some(DenialReason::Limit), Some(DenialReason::Reserved)]
    );
}

#[tokio::test(start_paused = true)]
async fn cached_and_unary_denials_keep_their_reason_and_balance() {
    let (cluster, client) = start().await;
    let check = || client.check("paid", "acme").cost(111);
    let first = check().await.unwrap();
    let cached = check().await.unwrap();
    let unary = client.reserve("paid", "acme").cost(112).with_handle().await.unwrap();
    assert!(cached.remembered);
    for denial in [&first, &cached, unary.decision()] {
        assert_eq!((denial.reason(), denial.credits()), (Some(DenialReason::Credits), Some(100)));
        assert_eq!(detail(denial), "the limit paid has too few credits for this request; add credits");
    }
    cluster.admin().credits_change("paid", CreditChange::add("acme", "second", 1)).await.unwrap();
    client.forget_denials("paid", "acme");
    assert!(check().await.unwrap().allowed);
}

#[tokio::test(start_paused = true)]
async fn waiting_reservation_gets_the_credits_that_a_settlement_returns() {
    let (_cluster, client) = start().await;
    let first = client.reserve("paid", "acme").cost(100).await.unwrap();
    let denied = client.acquire("paid", "acme").cost(50).await.unwrap();
    assert_eq!((denied.reason(), denied.retry_after), (Some(DenialReason::Credits), None));
    let second = client.reserve("paid", "acme").cost(50).wait(Duration::from_secs(5)).into_future();
    let settle = async {
        sleep(Duration::from_secs(1)).await;
        first.settle(20).await.unwrap();
    };
    let (second, ()) = tokio::join!(second, settle);
    assert_eq!(second.unwrap().decision().credits(), Some(40));
}

#[tokio::test(start_paused = true)]
async fn local_fallback_grants_the_allowance_without_credits() {
    let (cluster, client) = start().await;
    cluster.set_unavailable(true);
    for (cost, reason) in [(11, Some(DenialReason::Limit)), (10, None)] {
        let local = client.check("paid", "acme").cost(cost).on_unavailable(Fallback::Local).await.unwrap();
        assert_eq!((local.reason(), local.credits()), (reason, None));
    }
}

#[tokio::test(start_paused = true)]
async fn denial_names_its_cause_and_unblock_keeps_the_usage() {
    let (cluster, client) = start().await;
    client.adjust("plain", "acme", 6).await.unwrap();
    let floor = client.check("plain", "acme").leave(Floor::percent(50)).await.unwrap();
    assert_eq!(floor.reason(), Some(DenialReason::Floor));
    let both = client.check_all([limit("paid", "acme").cost(111), limit("plain", "acme").cost(11)]).await.unwrap();
    assert_eq!(detail(&both), "this request costs more than the limit plain can ever grant; waiting does not help");

    client.block("plain", "acme", Duration::from_secs(30)).await.unwrap();
    let blocked = client.peek("plain", "acme").await.unwrap();
    assert_eq!(detail(&blocked), "the caller is blocked under the limit plain; try again in 30 s");
    assert!(cluster.admin().unblock("plain", "acme").await.unwrap().was_blocked);
    assert!(!cluster.admin().unblock("plain", "acme").await.unwrap().was_blocked);
    assert_eq!(client.check("plain", "acme").await.unwrap().remaining, 3);
}

#[tokio::test(start_paused = true)]
async fn balance_is_discarded_only_on_request() {
    let without_credits = POLICIES.replace("credits = true, ", "");
    let (cluster, _client) = start().await;
    assert_eq!(cluster.apply_toml(&without_credits).unwrap_err().kind(), ErrorKind::Invalid);
    assert_eq!(cluster.admin().erase("acme").await.unwrap_err().kind(), ErrorKind::NeedsForce);
    let preview = cluster.admin().erase_preview("acme").await.unwrap();
    assert_eq!((preview.needs_force(), preview.policies[0].balance), (true, 100));
    assert_eq!(cluster.admin().erase_forced("acme").await.unwrap(), preview);
    assert_eq!(cluster.admin().credits_get("paid", "acme").await.unwrap().balance, 0);

    cluster.admin().credits_change("paid", CreditChange::add("shop", "first", 5)).await.unwrap();
    cluster.discard_credits(true).apply_toml(&without_credits).unwrap();
    assert_eq!(cluster.remaining("paid", "shop"), Some(10));
}
