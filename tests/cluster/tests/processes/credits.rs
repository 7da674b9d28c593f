//! Credits and the lifting of blocks on real processes.

use std::cell::Cell;
use std::time::Duration;

use futures::TryFutureExt as _;
use futures::future::join_all;
use quorate_client::admin::{Admin, AuditQuery, CreditChange};
use quorate_client::limits::Limits;
use quorate_client::{Client, DenialReason, ErrorKind, PolicyDef, limit};
use quorate_proto::v1::plans_client::PlansClient;
use quorate_proto::{trailers, v1};
use quorate_tests::harness::Cluster;
use quorate_tests::harness::health::{agree, healthy};
use quorate_tests::harness::operator::{FEW_SHARDS, apply};
use quorate_tests::wait::{until, until_ok};

use crate::keys::{Nodes, override_of};

const POLICIES: &str = r#"policy = [
    { name = "wallet", algorithm = "fixed_window", limit = 0, window = "366d", record_usage = true, credits = true },
    { name = "login", algorithm = "sliding_log", limit = 3, window = "366d" },
]"#;
const COST: u64 = 25;

async fn change(admin: &Admin, change: CreditChange) -> (bool, u64, i64) {
    let credited = admin.credits_change("wallet", change).await.expect("the change is valid");
    (credited.changed, credited.units, credited.balance)
}

/// Waits until the audit log has `action` on `key`, and returns the entry's detail.
pub(crate) async fn audited(admin: &Admin, action: &str, key: &str) -> String {
    until("the change is audited", || async {
        let entries = admin.audit(AuditQuery::default()).await.ok()?;
        entries.into_iter().find(|entry| entry.action == action && entry.key == key).map(|entry| entry.detail)
    })
    .await
}

/// Returns the node that leads the wallet's shard.
pub(crate) async fn leader(cluster: &Cluster, admin: &Admin, limits: &Limits) -> usize {
    let shard = limits.check(limit("wallet", "acme").cost(0)).await.expect("a decision").decision.receipt.shard;
    until("the shard has a leader", || async {
        let status = admin.status().await.ok()?;
        let leader = status.shards.iter().find(|one| one.id == shard)?.leader?;
        let node = status.nodes.iter().find(|node| node.id == leader)?;
        cluster.endpoints().iter().position(|address| *address == node.address)
    })
    .await
}

/// Spends from the wallet until it is empty, and calls `on_grant` after each grant.
async fn spend(limits: &Limits, caller: u32, on_grant: &impl Fn()) {
    for round in 0..=10_000 / COST {
        let once = limits.clone().idempotency_key(format!("{caller}-{round}"));
        let check = || once.check(limit("wallet", "acme").cost(COST)).map_err(|it| it.to_string());
        let decision = until_ok("the check is answered", check).await.decision;
        if !decision.allowed {
            assert_eq!((decision.credits(), decision.reason()), (Some(0), Some(DenialReason::Credits)));
            return;
        }
        on_grant();
    }
}

async fn assert_lots_change_once(admin: &Admin, nodes: &Nodes) {
    assert_eq!(change(admin, CreditChange::add("acme", "order-1", 10_000)).await, (false, 0, 0));
    for (policy, cause) in [("wallet", "other units"), ("login", "has no credits")] {
        let error = admin.credits_change(policy, CreditChange::add("acme", "order-1", 5)).await.expect_err(cause);
        assert!(error.kind() == ErrorKind::Invalid && error.to_string().contains(cause), "{error}");
    }
    for _ in 0..3 {
        let add = v1::CreditsChangeRequest::new("wallet", CreditChange::add("globex", "order-2", 70));
        let mut resent = tonic::Request::new(add);
        resent.metadata_mut().insert(trailers::CHANGE_ID, "same".parse().expect("a header's value"));
        let answer = PlansClient::new(nodes.next_channel()).credits_change(resent).await.expect("an answer");
        assert_eq!(answer.into_inner(), v1::CreditsChangeResponse { changed: true, units: 70, balance: 70 });
    }
    assert_eq!(nodes.check("wallet", "globex", 20).await.credits, Some(50));
    assert_eq!(change(admin, CreditChange::add("globex", "order-3", 9)).await, (true, 9, 59));
    assert_eq!(change(admin, CreditChange::void("globex", "order-2")).await, (true, 50, 9));
    assert_eq!(audited(admin, "credits.void", "globex").await, r#"units 50, balance 9, lot "order-2""#);
}

async fn assert_balances_are_listed(admin: &Admin, nodes: &Nodes) {
    let lots = admin.credits_get("wallet", "globex").await.expect("the key is read").lots;
    let lots = Vec::from_iter(lots.iter().map(|lot| (lot.id.as_str(), lot.left, lot.lost)));
    assert_eq!(lots, [("order-2", 0, 50), ("order-3", 9, 0)]);
    for (below, expected) in [(None, "acme 0, globex 9"), (Some(9), "acme 0")] {
        let page = admin.credits_list("wallet", below, None).await.expect("the balances are listed");
        let mut rows = Vec::from_iter(page.items.iter().map(|it| format!("{} {}", it.key, it.balance)));
        rows.sort();
        assert_eq!(rows.join(", "), expected);
    }
    let usage = admin.usage_get("wallet", "acme").await.expect("the usage is read");
    assert_eq!(usage.iter().filter_map(|window| window.from_credits).sum::<u64>(), 10_000);

    change(admin, CreditChange::add("unused", "gift", 4)).await;
    let request = v1::ExplainRequest { key: "unused".into(), ..Default::default() };
    let explained = nodes.keys().explain(request).await.expect("the key is explained").into_inner();
    assert_eq!(Vec::from_iter(explained.policies.iter().map(|report| report.credits)), [Some(4)]);
}

async fn assert_balances_are_protected(admin: &Admin, nodes: &Nodes, defs: &[PolicyDef]) {
    let numbers = v1::OverrideNumbers { window_us: Some(3_600_000_000), ..Default::default() };
    let overrides = vec![override_of("wallet", "acme", numbers)];
    let request = v1::OverrideSetRequest::of(overrides, false, true);
    let status = nodes.keys().override_set(request).await.expect_err("the window must stay");
    assert!(status.message().contains("an override cannot set a window"), "{status}");

    let policies = admin.policies();
    let mut without_credits = defs[0].clone();
    without_credits.credits = false;
    for error in [
        policies.remove(["wallet"]).await.expect_err("a removal"),
        policies.apply([&defs[1]]).prune(true).await.expect_err("a prune"),
        policies.apply([&without_credits]).await.expect_err("an edit"),
    ] {
        assert!(error.to_string().contains(r#"keys still have balances under policy "wallet""#), "{error}");
    }
    policies.apply([&without_credits]).discard_credits(true).dry_run(true).await.expect("the flag allows it");
    policies.remove(["wallet"]).discard_credits(true).await.expect("the flag allows it");

    apply(admin, POLICIES).await;
    assert_eq!(change(admin, CreditChange::void("globex", "order-3")).await.2, 0);
    policies.remove(["wallet"]).await.expect("no key has a balance");
}

async fn assert_unblock_keeps_usage(admin: &Admin, nodes: &Nodes, limits: &Limits) {
    assert_eq!(nodes.check("login", "alice", 1).await.remaining, 2);
    limits.block("login", "alice", Duration::from_secs(3_600)).await.expect("the key is blocked");
    assert_eq!(nodes.check("login", "alice", 1).await.reason, "block");
    for was_blocked in [true, false] {
        assert_eq!(admin.unblock("login", "alice").await.expect("an answer").was_blocked, was_blocked);
    }
    assert_eq!(limits.check(limit("login", "alice")).await.expect("a decision").decision.remaining, 1);
    assert_eq!(audited(admin, "key.unblock", "alice").await, "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wallet_is_spent_exactly_across_a_failover_and_managed_afterward() {
    let mut cluster = Cluster::start(3);
    let admin = cluster.init(Some(FEW_SHARDS)).await;
    let defs = apply(&admin, POLICIES).await;
    let limits = Client::builder().endpoints(cluster.endpoints()).limits().expect("the endpoints are valid");
    let limits = limits.deadline(Duration::from_secs(60));
    assert_eq!(change(&admin, CreditChange::add("acme", "order-1", 10_000)).await, (true, 10_000, 10_000));
    assert_eq!(audited(&admin, "credits.add", "acme").await, r#"units 10000, balance 10000, lot "order-1""#);

    let leader = Box::pin(leader(&cluster, &admin, &limits)).await;
    let granted = Cell::new(0);
    let intact = Cell::new(Some(&mut cluster));
    let on_grant = || {
        granted.set(granted.get() + COST);
        if granted.get() == 3_000 {
            intact.take().expect("the leader is killed once").kill(leader);
        }
    };
    join_all((0..50).map(|caller| spend(&limits, caller, &on_grant))).await;
    assert_eq!(granted.get(), 10_000);
    cluster.restart(leader);
    healthy(&admin).await;
    agree(&admin).await;

    let nodes = Nodes::new(&cluster.endpoints());
    Box::pin(assert_lots_change_once(&admin, &nodes)).await;
    Box::pin(assert_balances_are_listed(&admin, &nodes)).await;
    Box::pin(assert_balances_are_protected(&admin, &nodes, &defs)).await;
    Box::pin(assert_unblock_keeps_usage(&admin, &nodes, &limits)).await;
}
