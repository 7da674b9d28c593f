//! Syncing subscriptions and erasing keys on real processes.

use std::cell::Cell;
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use futures::TryFutureExt as _;
use futures::future::join_all;
use quorate_client::admin::{Admin, AuditQuery, CreditChange};
use quorate_client::{Client, Error, ErrorKind, PlanSync};
use quorate_core::{Anchor, ChangeTime, NextPlan, Subscription};
use quorate_tests::harness::Cluster;
use quorate_tests::harness::health::{agree, healthy};
use quorate_tests::harness::operator::apply;
use quorate_tests::wait::{until, until_ok};

use crate::backup::quorate;
use crate::credits::{audited, leader};
use crate::keys::Nodes;

const POLICIES: &str = r#"
policy = [{ name = "wallet", algorithm = "fixed_window", limit = 0, window = "366d", record_usage = true, credits = true }]
plan = [{ name = "basic", limits.wallet.limit = 10 }, { name = "pro", limits.wallet.limit = 20 }]
"#;
const KEY: &str = "ann@example.org";
const LOT: &str = "order of ann@example.org";

fn output(cluster: &Cluster, command: &str) -> String {
    let output = quorate(cluster, &Vec::from_iter(command.split(' ')));
    assert_eq!(output.code, 0, "{command}: {output:?}");
    output.stdout
}

/// Returns, for each listing and for a new backup, whether it has `text`.
fn traces(cluster: &Cluster, text: &str) -> Vec<bool> {
    let listings = ["usage ls wallet", "credits ls wallet", "override ls", "keys top --window 1h", "audit"];
    let mut traces = Vec::from(listings.map(|listing| output(cluster, &format!("{listing} -o json")).contains(text)));
    let directory = tempfile::tempdir().expect("a temporary directory");
    let backup = directory.path().join("backup");
    output(cluster, &format!("snapshot save {}", backup.display()));
    traces.push(String::from_utf8_lossy(&std::fs::read(backup).expect("the backup exists")).contains(text));
    traces
}

async fn create_customer(cluster: &Cluster, admin: &Admin) {
    admin.plan_sync(KEY, PlanSync::new(Some("basic"))).await.expect("the key is synced");
    admin.credits_change("wallet", CreditChange::add(KEY, LOT, 90)).await.expect("the lot is added");
    output(cluster, &format!("override set wallet {KEY} --limit 10 --reason for-{KEY}"));
    assert_eq!(Nodes::new(&cluster.endpoints()).check("wallet", KEY, 60).await.credits, Some(40));
    for action in ["plan.sync", "credits.add", "override.set"] {
        audited(admin, action, KEY).await;
    }
    assert!(output(cluster, "usage ls wallet --over 60%").contains(KEY));
    assert!(!output(cluster, "usage ls wallet --over 61%").contains(KEY));
    assert_eq!(admin.erase(KEY).await.expect_err("the key has a balance").kind(), ErrorKind::NeedsForce);
    assert_eq!(admin.erase_preview(KEY).await.expect("a dry run").audit_entries, 3);
    assert_eq!(traces(cluster, KEY), [true; 6]);
}

/// The subscription changes, and the leader dies, while the first handlers hold the old state.
async fn assert_handlers_converge(cluster: &mut Cluster, admin: &Admin) {
    let limits = Client::builder().endpoints(cluster.endpoints()).limits().expect("the endpoints are valid");
    let leader = Box::pin(leader(cluster, admin, &limits)).await;
    let revision = admin.plan_revision("acme").await.expect("a revision");
    let reads = Cell::new(0);
    let intact = Cell::new(Some(&mut *cluster));
    let read = || {
        reads.set(reads.get() + 1);
        if reads.get() == 3 {
            intact.take().expect("the leader is killed once").kill(leader);
        }
        std::future::ready(Ok::<_, Error>(PlanSync::new(Some(if reads.get() < 4 { "basic" } else { "pro" }))))
    };
    let handler = || Box::pin(admin.plan_sync_with("acme", read)).map_err(|it| it.to_string());
    join_all((0..4).map(|_| until_ok("the handler succeeds", handler))).await;
    cluster.restart(leader);
    healthy(admin).await;

    let late = admin.plan_sync("acme", PlanSync::new(None).with_revision(revision)).await;
    assert_eq!(late.expect_err("the revision is old").kind(), ErrorKind::StaleRevision);
    let members = admin.plan_subscriptions(Some("pro"), None).await.expect("the members are listed").items;
    assert_eq!(Vec::from_iter(members.iter().flat_map(|member| &member.assignment).map(|it| &*it.key)), ["acme"]);
}

async fn assert_erasure_leaves_no_text(cluster: &Cluster, admin: &Admin) {
    let status = admin.status().await.expect("the status");
    let (shard, child) = (status.shards[0].id, status.next_shard());
    until_ok("the shard is split", || admin.shard_split(shard, child).map_err(|it| it.to_string())).await;
    let erased = until_ok("the key is erased", || admin.erase_forced(KEY).map_err(|it| it.to_string())).await;
    assert_eq!((erased.plan.as_deref(), erased.audit_entries, erased.scoped), (Some("basic"), 3, false));
    assert_eq!(audited(admin, "key.erase", "").await, "plan basic, wallet (used 60, balance 40)");

    let repeat = admin.credits_change("wallet", CreditChange::add(KEY, LOT, 90)).await.expect("an answer");
    assert_eq!((repeat.changed, repeat.balance), (false, 0));
    assert_eq!(traces(cluster, KEY), [false; 6]);
    let entries = admin.audit(AuditQuery::default()).await.expect("the audit log is read");
    let adds = entries.iter().filter(|entry| entry.action == "credits.add").map(|entry| &*entry.detail);
    assert_eq!(Vec::from_iter(adds), ["units 90, balance 90; key erased"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn syncs_converge_across_a_failover_and_an_erasure_after_a_split_leaves_no_text() {
    let mut cluster = Cluster::start(3);
    let admin = cluster.init(Some(1)).await;
    apply(&admin, POLICIES).await;
    Box::pin(assert_handlers_converge(&mut cluster, &admin)).await;
    Box::pin(create_customer(&cluster, &admin)).await;
    Box::pin(assert_erasure_leaves_no_text(&cluster, &admin)).await;
    agree(&admin).await;
}

/// Returns the files under `path` that have the key's text.
fn files_with_key(path: &Path) -> Vec<PathBuf> {
    if let Ok(entries) = std::fs::read_dir(path) {
        return entries.flatten().flat_map(|entry| files_with_key(&entry.path())).collect();
    }
    // A running node may have deleted the file.
    let bytes = std::fs::read(path).unwrap_or_default();
    Vec::from_iter(String::from_utf8_lossy(&bytes).contains(KEY).then(|| path.to_owned()))
}

async fn assert_scrubbed(cluster: &Cluster, node: usize) {
    let is_done = || async { cluster.log(node).contains("removed the text of erased keys").then_some(()) };
    until("the node has scrubbed its data directory", is_done).await;
    assert_eq!(files_with_key(&cluster.data_directory(node)), [] as [PathBuf; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn erased_key_leaves_every_data_directory_and_is_in_no_audit_line() {
    let mut cluster = Cluster::start_with(3, &["--log-segment-bytes", "1048576"]);
    let admin = cluster.init(Some(1)).await;
    apply(&admin, POLICIES).await;
    Box::pin(create_customer(&cluster, &admin)).await;
    output(&cluster, &format!("false-positive wallet {KEY} --note case-4711"));
    admin.credits_change("wallet", CreditChange::add("bob", "order", 70)).await.expect("the lot is added");
    // Both halves of a split start with the key, so both have a snapshot with its text.
    let status = admin.status().await.expect("the status");
    let (shard, child) = (status.shards[0].id, status.next_shard());
    until_ok("the shard is split", || admin.shard_split(shard, child).map_err(|it| it.to_string())).await;
    agree(&admin).await;
    for node in 0..3 {
        let files = format!("{:?}", files_with_key(&cluster.data_directory(node)));
        assert!(["/log/", "/snapshots/", "/control/"].iter().all(|part| files.contains(part)), "{files}");
    }

    // One node misses the erasure, and must not hold up the others.
    cluster.kill(2);
    until_ok("the key is erased", || admin.erase_forced(KEY).map_err(|it| it.to_string())).await;
    for node in 0..2 {
        assert_scrubbed(&cluster, node).await;
    }
    cluster.restart(2);
    assert_scrubbed(&cluster, 2).await;

    (0..3).for_each(|node| cluster.kill(node));
    (0..3).for_each(|node| cluster.restart(node));
    agree(&admin).await;
    assert_eq!(Nodes::new(&cluster.endpoints()).check("wallet", "bob", 10).await.credits, Some(60));
    let logs = Vec::from_iter((0..3).map(|node| cluster.log(node))).concat();
    assert!(logs.contains("note=case-4711") && logs.contains(r#"audit action="override.set""#), "{logs}");
    // A recovery after a restore needs the key of each purchase.
    let mut named = logs.lines().filter(|line| line.contains(KEY) && !line.contains("credit_log"));
    assert_eq!(named.next(), None);
}

const DAILY: &str = r#"
policy = [{ name = "daily", algorithm = "fixed_window", limit = 5, calendar = "day" }]
plan = [{ name = "basic", limits.daily.limit = 10 }, { name = "pro", limits.daily.limit = 20 }]
"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sync_that_commits_after_its_period_has_ended_reports_the_next_end() {
    let cluster = Cluster::start(3);
    let admin = cluster.init(Some(1)).await;
    apply(&admin, DAILY).await;
    let now = || UNIX_EPOCH.elapsed().expect("the clock is set");
    let end = Duration::from_secs(now().as_secs() + 2);
    let downgrade = NextPlan::new(Some("basic"), ChangeTime::PeriodEnd);
    let sync = PlanSync::new(Some("pro")).with_anchor(Anchor::new(end.as_secs() as i64, true)).with_next(downgrade);
    tokio::time::sleep(end.saturating_sub(now() + Duration::from_millis(200))).await;

    let handler = async |number: u32| {
        let is_past_end = |it: &Subscription| it.scheduled.as_ref().is_some_and(|it| it.at.0 > end.as_micros() as i64);
        let mut answers = Vec::new();
        while !answers.last().is_some_and(is_past_end) {
            let key = format!("{number}-{}", answers.len());
            answers.push(admin.plan_sync(&key, sync.clone()).await.expect("the key is synced").current);
        }
        answers
    };
    let answers = join_all((0..8).map(handler)).await;
    let answers: HashMap<_, _> = answers.iter().flatten().map(|answer| (&*answer.key, answer)).collect();

    let (mut page, mut scheduled) = (None, 0);
    loop {
        let listed = admin.plan_subscriptions(Some("pro"), page.as_deref()).await.expect("the keys are listed");
        for stored in listed.items.iter().filter(|stored| stored.scheduled.is_some()) {
            assert_eq!(answers[&*stored.key], stored);
            scheduled += 1;
        }
        page = listed.next;
        if page.is_none() {
            break;
        }
    }
    assert!(scheduled >= 8, "{scheduled}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_anchor_needs_a_plan_with_a_calendar() {
    let cluster = Cluster::start(1);
    let admin = cluster.init(Some(1)).await;
    let policies = r#"
        policy = [
            { name = "daily", algorithm = "fixed_window", limit = 5, calendar = "day" },
            { name = "burst", algorithm = "fixed_window", limit = 5, window = "30d" },
        ]
        plan = [{ name = "free", limits.burst.limit = 10 }, { name = "pro", limits.daily.limit = 20 }]
    "#;
    apply(&admin, policies).await;
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(file.path(), "key,plan,anchor\nb,pro,2026-03-15\na,free,2026-03-15\n")
        .expect("a file can be written");
    for command in [
        "plan assign a free --anchor 2026-03-15",
        "plan assign a free --anchor 2026-03-15 --at 4000000000",
        &format!("plan import {}", file.path().display()),
    ] {
        let refused = quorate(&cluster, &Vec::from_iter(command.split(' ')));
        assert!(refused.code != 0 && refused.stderr.contains("no policy with a calendar"), "{command}: {refused:?}");
    }
    assert!(admin.plan_subscriptions(None, None).await.expect("the keys are listed").items.is_empty());

    // A webhook sends the anchor with every plan, also a new one with a downgrade.
    output(&cluster, "plan sync a free --anchor 2026-03-15 --next pro --at 4000000000");
    output(&cluster, "plan sync b pro --anchor 2026-03-15");
    assert!(output(&cluster, "plan sync b free --anchor 2026-04-01").starts_with("b: plan free"));
    assert!(output(&cluster, "plan sync b pro").starts_with("b: plan pro, anchor 2026-04-01"));
}
