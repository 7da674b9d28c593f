//! After a step of the cluster's clock, only the shards' time decides what has expired.

use std::time::Duration;

use quorate_client::admin::Admin;
use quorate_client::limits::Limits;
use quorate_client::{Amounts, CheckSpec, Client, ErrorKind, limit};
use quorate_proto::v1;
use quorate_tests::faults::faulty_node::Fault;
use quorate_tests::harness::Cluster;
use quorate_tests::harness::health::healthy;
use quorate_tests::harness::operator::apply;
use quorate_tests::harness::tool::run;
use quorate_tests::wait::until;

use crate::keys::{Nodes, limit_of, override_of};

const HOUR: i64 = 3_600;
const POLICIES: &str = r#"policy = [
    { name = "api", algorithm = "sliding_log", limit = 1000, window = "366d" },
    { name = "jobs", algorithm = "concurrency", limit = 1, ttl = "5m" },
]"#;

async fn start() -> (Cluster, Admin, Limits) {
    let cluster = Cluster::planned(1).faulty().started();
    let admin = cluster.init(Some(3)).await;
    apply(&admin, POLICIES).await;
    let limits = Client::builder().endpoints(cluster.endpoints()).limits().expect("the endpoint is valid");
    (cluster, admin, limits.deadline(Duration::from_secs(60)))
}

fn tool(cluster: &Cluster, arguments: &[&str]) -> String {
    let output = run("quorate", ["--endpoints", cluster.endpoints()[0].as_str(), "cluster"].iter().chain(arguments));
    output.stdout + &output.stderr
}

async fn wait_for_advice(cluster: &Cluster, code: &str) {
    until(code, || async { tool(cluster, &["health", "-o", "json"]).contains(code).then_some(()) }).await;
}

async fn used(limits: &Limits, key: &str) -> u64 {
    limits.check(CheckSpec::from(limit("api", key).cost(0)).peek()).await.expect("a decision").decision.used()
}

/// Uses each thing that has a lifetime of a few minutes.
async fn assert_lifetimes_start_now(cluster: &Cluster, limits: &Limits) {
    let reserved = limits.reserve(limit("api", "settled").cost(900), None).await.expect("a decision");
    limits.settle(&reserved.handle.expect("a grant").text, Amounts::list(&[40])).await.expect("the handle is new");
    assert_eq!(used(limits, "settled").await, 40);

    let nodes = Nodes::new(&cluster.endpoints());
    let ban = v1::KeyOverride { lifetime_us: Some(120_000_000), ..override_of("api", "banned", limit_of(0)) };
    let until = nodes.set(vec![ban]).await.expect("it is set").remove(0).current.expect("an override").until_us();
    let denied = limits.check(limit("api", "banned")).await.expect("a decision").decision;
    assert!(!denied.allowed && (60_000_000..=120_000_000).contains(&(until - denied.receipt.stamp.0)), "{denied:?}");
    let listed = nodes.keys().override_list(v1::OverrideListRequest::default()).await.expect("a listing");
    assert_eq!(listed.into_inner().overrides.len(), 1);

    let permit = limits.permit(limit("jobs", "a")).await.expect("a decision").permit.expect("a grant").text;
    for _ in 0..2 {
        assert!(limits.release(&permit).await.expect("a release"), "a repeat gets the first answer");
    }

    let spread: CheckSpec<'_> = (0..16).map(|key| limit("api", key.to_string())).collect();
    let decision = limits.clone().without_generated_keys().check(spread).await.expect("a decision").decision;
    assert!(decision.allowed && decision.receipts().count() > 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forward_step_expires_nothing_until_the_operator_advances_the_time() {
    let (mut cluster, admin, limits) = start().await;
    cluster.inject(0, Fault::Clock(HOUR));
    wait_for_advice(&cluster, "time_behind").await;
    assert_lifetimes_start_now(&cluster, &limits).await;

    let order = limits.clone().request_id("order-17");
    let handle = order.reserve(limit("api", "acme").cost(5), None).await.unwrap().handle.unwrap().text;
    cluster.kill(0);
    cluster.restart_with(0, Fault::Clock(HOUR));
    healthy(&admin).await;
    assert_eq!(order.reserve(limit("api", "acme").cost(5), None).await.unwrap().handle.unwrap().text, handle);
    assert_eq!(used(&limits, "acme").await, 5);

    assert!(tool(&cluster, &["advance-time"]).contains("--yes"));
    let advanced = tool(&cluster, &["advance-time", "--yes"]);
    assert!(advanced.starts_with("advanced the time of 3 shards by up to "), "{advanced}");
    assert_eq!(limits.settle(&handle, Amounts::list(&[1])).await.unwrap_err().kind(), ErrorKind::HandleExpired);
    assert!(!tool(&cluster, &["health", "-o", "json"]).contains("time_behind"));
    assert_eq!(tool(&cluster, &["advance-time"]), "no shard is behind the cluster clock\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backward_step_shortens_no_lifetime() {
    let (mut cluster, _, limits) = start().await;
    cluster.inject(0, Fault::Clock(-HOUR));
    wait_for_advice(&cluster, "time_ahead").await;
    assert_lifetimes_start_now(&cluster, &limits).await;
}
