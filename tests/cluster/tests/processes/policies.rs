//! Policies as `Admin::policies` and the client see them.

use std::collections::BTreeSet;

use quorate_client::admin::Change;
use quorate_client::{Client, ErrorKind, Mode, PolicyDef};
use quorate_core::policy::file as policy_file;
use quorate_tests::harness::Cluster;
use quorate_tests::harness::operator::init_cluster;
use quorate_tests::wait::until;

/// Policies that use every algorithm, and give every field a value other than its default.
const EVERY_FIELD: &str = r#"policy = [
    { name = "bucket", algorithm = "token_bucket", capacity = 900, refill = "5/s", escrow = "2%", lease = 40 },
    { name = "counter", algorithm = "sliding_counter", limit = 9, window = "1m", caller_limit = true, block_for = "1h" },
    { name = "first", algorithm = "fixed_window", limit = 8, window = "1d", align = "first_use", caller_window = true },
    { name = "leaky", algorithm = "leaky_bucket", queue = 4, rate = "1/s", mode = "shadow", max_cost = 2 },
    { name = "log", algorithm = "sliding_log", limit = 3, window = "1s", on_unavailable = "local", share = 0.25 },
    { name = "month", algorithm = "fixed_window", limit = 7, calendar = "month", timezone = "Asia/Tokyo", starts_on = 15 },
    { name = "permits", algorithm = "concurrency", limit = 2, ttl = "30s", track_keys = false },
    { name = "quarter", algorithm = "fixed_window", limit = 6, calendar = "quarter", anchor = "2024-01-31T09:30:00", record_usage = true, final_after = "1h", credits = true, keep_usage = "400d" },
    { name = "window", algorithm = "fixed_window", limit = 5, window = "1h", on_full = "evict", description = "Hourly" },
]
plan = [{ name = "pro", limits.quarter = { limit = 60 } }]"#;

fn parse(text: &str) -> Vec<PolicyDef> {
    policy_file::parse_file(text, "policies.toml").expect("the file is valid").defs
}

/// Returns the policies as a file has them: without their IDs.
fn as_written<'a>(policies: impl IntoIterator<Item = &'a PolicyDef>) -> Vec<PolicyDef> {
    policies.into_iter().map(|policy| policy.clone().with_id(Default::default())).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_field_survives_the_cluster_and_a_file() {
    let policies = parse(EVERY_FIELD);
    let settings = || policies.iter().flat_map(PolicyDef::settings);
    for (field, _) in policies[0].settings() {
        let values: BTreeSet<_> = settings().filter(|(name, _)| *name == field).map(|set| format!("{set:?}")).collect();
        assert!(values.len() > 1, "give `{field}` a value in EVERY_FIELD");
    }

    let mut cluster = Cluster::start(1);
    let admin = init_cluster(cluster.endpoints(), Some(1)).await;
    let version = admin.policies().apply(&policies).await.expect("the policies are valid").version;
    cluster.kill(0);
    cluster.restart(0);
    let listed = until("the node restarts", || async { admin.policies().list().await.ok() }).await;
    assert_eq!((listed.version(), as_written(&listed)), (version, policies.clone()));
    assert_eq!(parse(&policy_file::write(listed.as_slice())), policies);

    let client = Client::builder().endpoints(cluster.endpoints()).connect().await.expect("the node is up");
    let seen =
        until("the client has them", || async { Some(client.policy_defs()).filter(|it| it.version() == version) });
    assert_eq!(as_written(&seen.await), policies);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn policy_with_options_is_edited_removed_and_rolled_back() {
    let cluster = Cluster::start(1);
    let admin = init_cluster(cluster.endpoints(), Some(1)).await;
    let policies = admin.policies();
    let first = policies.apply(parse(EVERY_FIELD)).await.expect("the policies are valid").version;

    let (old, version) = policies.get("bucket").await.expect("the policy exists");
    let mut new = old.clone();
    new.mode = Mode::Shadow;
    let edit = || policies.apply([&new]).expect_version(version);
    assert_eq!(edit().dry_run(true).await.expect("the edit is valid").changes, [("bucket".into(), Change::Changed)]);
    assert_eq!(
        edit().message("try it").await.expect("a dry run keeps the version").previous,
        std::slice::from_ref(&old)
    );
    assert_eq!(edit().await.expect_err("the version has changed").kind(), ErrorKind::Conflict);

    policies.remove(["month"]).message("unused").await.expect("the policy exists");
    assert_eq!(policies.get("month").await.expect_err("it was removed").kind(), ErrorKind::NotFound);
    let history = policies.history().await.expect("the node is up");
    let messages: Vec<_> = history.iter().map(|revision| revision.message.as_deref()).collect();
    assert_eq!(messages, [Some("unused"), Some("try it"), None]);
    let edits = history[1].edits.as_deref().expect("the revision is recent");
    assert_eq!((edits[0].old.as_ref(), edits[0].new.as_ref()), (Some(&old), Some(&new)));

    let earlier = policies.list().at_version(first).await.expect("the version is kept");
    policies.apply(&earlier).prune(true).await.expect("the old policies are valid");
    let mut restored = as_written(&policies.list().await.expect("the node is up"));
    restored.sort_by(|a, b| a.name.cmp(&b.name));
    assert_eq!(restored, parse(EVERY_FIELD));
}
