//! Tests `FakeCluster::admin`. The Python package's `test_refusals.py` compares its refusals with those of real nodes.

use std::time::Duration;

use quorate_client::admin::{Admin, CreditChange, NewOverride, UsageQuery};
use quorate_client::testing::FakeCluster;
use quorate_client::{Assignment, ErrorKind, PlanChange, PlanSync};
use quorate_core::{ChangeTime, PolicyDef, caps};

const POLICY: &str = r#"
    [[policy]]
    name = "monthly"
    algorithm = "fixed_window"
    limit = 10
    calendar = "month"
    record_usage = true
    final_after = "1h"
    credits = true
"#;
const PLAN: &str = "[[plan]]\nname = \"pro\"\nlimits.monthly = { limit = 100 }\n";
const HOUR: Duration = Duration::from_secs(3600);

fn start() -> (FakeCluster, Admin) {
    let cluster = FakeCluster::from_toml(&format!("{POLICY}{PLAN}")).unwrap();
    (cluster.clone(), cluster.admin())
}

fn raise(key: &str) -> NewOverride {
    NewOverride::new("monthly", key).limit(50)
}

#[tokio::test(start_paused = true)]
async fn calls_follow_the_manual_clock() {
    let (cluster, admin) = start();
    cluster.connect().await.unwrap().adjust("monthly", "acme", 7).await.unwrap();
    admin.override_set(raise("bolt").lasting(HOUR)).await.unwrap();
    admin.plan_change(PlanChange::assign(Assignment::new("acme", "pro")).with_at(ChangeTime::PeriodEnd)).await.unwrap();
    let mut query = UsageQuery::new("monthly");
    query.ended = true;
    let counts = async || {
        let totals = admin.usage_list(&query, None).await.unwrap();
        let overrides = admin.override_list(None).await.unwrap().len();
        let listed = admin.plan_subscriptions(Some("pro"), None).await.unwrap().items;
        let members = listed.iter().filter(|key| key.assignment.is_some()).count();
        (overrides, members, admin.plan_list().await.unwrap()[0].keys, totals.closing, totals.items.len())
    };
    assert_eq!(counts().await, (1, 0, 0, 0, 0));
    // January ends 400 hours after the clock's start.
    cluster.advance(400 * HOUR);
    assert_eq!(counts().await, (0, 1, 1, 1, 0));
    cluster.advance(2 * HOUR);
    assert_eq!(counts().await, (0, 1, 1, 0, 1));
}

#[tokio::test(start_paused = true)]
async fn faults_apply_to_admin() {
    for (inject, kind, may_have_charged, limit) in [
        ((|it| it.set_unavailable(true)) as fn(&FakeCluster), ErrorKind::Unavailable, false, 10),
        (|it| it.set_leaderless(true), ErrorKind::NoLeader, false, 10),
        (FakeCluster::hang, ErrorKind::Deadline, true, 50),
        (FakeCluster::lose_next_answer, ErrorKind::Deadline, true, 50),
        (|it| it.set_slow(HOUR), ErrorKind::Deadline, true, 50),
    ] {
        let (cluster, admin) = start();
        inject(&cluster);
        let error = admin.override_set(raise("acme")).await.unwrap_err();
        assert_eq!((error.kind(), error.may_have_charged()), (kind, may_have_charged), "{error}");
        cluster.release();
        assert_eq!(cluster.remaining("monthly", "acme"), Some(limit));
    }
}

#[tokio::test(start_paused = true)]
async fn resent_change_is_made_once() {
    let (cluster, admin) = start();
    cluster.break_next_connection();
    let credited = admin.credits_change("monthly", CreditChange::add("acme", "lot", 5)).await.unwrap();
    assert_eq!((credited.changed, credited.balance), (true, 5));

    let sync = PlanSync::new(Some("pro")).with_revision(admin.plan_revision("acme").await.unwrap());
    cluster.break_next_connection();
    assert!(admin.plan_sync("acme", sync.clone()).await.unwrap().current.assignment.is_some());
    assert_eq!(admin.plan_sync("acme", sync).await.unwrap_err().kind(), ErrorKind::StaleRevision);

    let resending = admin.clone().change_id("first");
    resending.override_set(raise("bolt")).await.unwrap();
    assert!(admin.override_remove("monthly", "bolt").await.unwrap());
    resending.override_set(raise("bolt")).await.unwrap();
    assert_eq!(cluster.remaining("monthly", "bolt"), Some(10));
}

#[tokio::test(start_paused = true)]
async fn pages_name_each_key_once_while_keys_are_removed() {
    let (_, admin) = start();
    let all = Vec::from_iter((0..1001).map(|number| Assignment::new(format!("{number:04}"), "pro")));
    admin.plan_change_all(&Vec::from_iter(all.iter().cloned().map(PlanChange::assign))).await.unwrap();
    let first = admin.plan_subscriptions(None, None).await.unwrap();
    admin.plan_change(PlanChange::unassign("0000")).await.unwrap().previous.assignment.unwrap();
    let second = admin.plan_subscriptions(None, first.next.as_deref()).await.unwrap();
    let [first_keys, second_keys] =
        [first.items, second.items].map(|page| Vec::from_iter(page.into_iter().flat_map(|key| key.assignment)));
    assert_eq!((&first_keys[..], &second_keys[..], second.next), (&all[..1000], &all[1000..], None));
    assert_eq!(admin.plan_subscriptions(None, Some("00")).await.unwrap_err().kind(), ErrorKind::Invalid);
}

#[tokio::test(start_paused = true)]
async fn previews_and_invalid_batches_change_nothing() {
    let (cluster, admin) = start();
    admin.override_plan(&[raise("acme")]).await.unwrap();
    admin.plan_preview(&[PlanChange::assign(Assignment::new("acme", "pro"))]).await.unwrap();
    admin.plan_sync_preview("acme", PlanSync::new(Some("pro"))).await.unwrap();
    for bad in [raise("acme"), raise("bolt").capacity(1)] {
        assert_eq!(admin.override_set_all(&[raise("acme"), bad]).await.unwrap_err().kind(), ErrorKind::Invalid);
    }
    assert_eq!(cluster.remaining("monthly", "acme"), Some(10));
}

#[tokio::test(start_paused = true)]
async fn policies_keep_their_plans_and_stay_within_the_caps() {
    let (cluster, admin) = start();
    admin.plan_assign(Assignment::new("acme", "pro")).await.unwrap();
    cluster.apply_toml(POLICY).unwrap();
    assert_eq!(cluster.remaining("monthly", "acme"), Some(100));

    let (mut policy, version) = admin.policies().get("monthly").await.unwrap();
    let many = (0..caps::POLICIES).map(|number| PolicyDef::new(format!("p{number}"), policy.algorithm.clone()));
    assert!(cluster.apply_defs(many).unwrap_err().to_string().contains("4097 policies"));
    policy.plans.clear();
    assert!(cluster.apply_defs([policy]).unwrap_err().to_string().contains("still has keys (1)"));
    assert_eq!(admin.policies().list().await.unwrap().version(), version);
}

#[tokio::test(start_paused = true)]
async fn other_calls_fail_at_once_and_are_named() {
    let (cluster, admin) = start();
    cluster.hang();
    let removal = admin.policies().remove(["monthly"]).await.unwrap_err();
    for (error, name) in [(admin.status().await.unwrap_err(), "Status"), (removal, "PolicyRemove")] {
        assert_eq!((error.kind(), error.may_have_charged()), (ErrorKind::Unsupported, false));
        assert!(error.to_string().contains(name), "{error}");
    }
}
