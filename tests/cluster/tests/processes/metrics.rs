//! The `/metrics` endpoint of a real node, from startup on.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use quorate_client::{Client, limit};
use quorate_tests::faults::faulty_node::Fault;
use quorate_tests::harness::Cluster;
use quorate_tests::harness::operator::{apply, init_cluster, yearly};
use quorate_tests::harness::ports::three_ports;
use quorate_tests::harness::tool::run;
use quorate_tests::wait::until;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// Returns a one-node cluster that has not been started, and the address of its metrics endpoint.
pub(crate) fn planned() -> (Cluster, SocketAddr) {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, three_ports()));
    (Cluster::planned(1).with_flags(&["--metrics-listen", &address.to_string()]), address)
}

/// Scrapes the metrics. Returns `None` if the endpoint gives no complete response.
pub(crate) async fn scrape(address: SocketAddr) -> Option<String> {
    let mut stream = TcpStream::connect(address).await.ok()?;
    stream
        .write_all(b"GET /metrics HTTP/1.1\r\nhost: node\r\naccept: application/openmetrics-text\r\n\r\n")
        .await
        .ok()?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.ok()?;
    answer.ends_with("\n# EOF\n").then_some(answer)
}

async fn wait_for_metric(address: SocketAddr, line: &str) {
    until(line, || async { scrape(address).await?.lines().any(|said| said == line).then_some(()) }).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_reports_the_memory_of_idempotency_keys() {
    let (mut cluster, address) = planned();
    cluster.restart_with_flags(0, &["--memory-state-bytes=1MiB".to_owned()]);
    apply(&init_cluster(cluster.endpoints(), Some(1)).await, &yearly("api", 1_000)).await;
    wait_for_metric(address, "quorate_shard_idempotency_ratio{shard=\"1\"} 0.0").await;
    let limits = Client::builder().endpoints(cluster.endpoints()).limits().expect("the endpoint is valid");
    // Keys get about 1 MiB, and each of these takes about 90 bytes.
    for number in 0..280 {
        let keyed = limits.clone().deadline(Duration::from_secs(60)).idempotency_key(format!("call-{number}"));
        assert!(keyed.check(limit("api", "alice")).await.expect("a decision").decision.allowed);
    }
    wait_for_metric(address, "quorate_shard_idempotency_ratio{shard=\"1\"} 0.02").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_reports_decisions_per_policy() {
    let (cluster, address) = planned();
    let cluster = cluster.started();
    wait_for_metric(address, "quorate_member 0").await;
    let admin = init_cluster(cluster.endpoints(), Some(2)).await;
    apply(&admin, &["yearly", "short-lived"].map(|name| yearly(name, 1)).concat()).await;
    let builder = Client::builder().endpoints(cluster.endpoints()).deadline(Duration::from_secs(60));
    let client = builder.remember_denials(Duration::ZERO).connect().await.expect("the cluster can be reached");

    for (policy, allowed) in [("yearly", true), ("yearly", false), ("yearly", false), ("short-lived", true)] {
        assert_eq!(client.check(policy, "alice").await.expect("the node answers").allowed, allowed);
    }
    for line in [
        "quorate_member 1",
        "quorate_decisions_total{policy=\"yearly\",outcome=\"allowed\"} 1",
        "quorate_decisions_total{policy=\"yearly\",outcome=\"denied\"} 2",
        "quorate_decisions_total{policy=\"short-lived\",outcome=\"allowed\"} 1",
        "quorate_cluster_version 9",
        "quorate_control_is_leader 1",
        "quorate_shard_is_leader{shard=\"1\"} 1",
        "quorate_shard_is_leader{shard=\"2\"} 1",
    ] {
        wait_for_metric(address, line).await;
    }

    admin.policies().remove(["short-lived"]).await.expect("the policy is removed");
    let gone = || async { (!scrape(address).await?.contains("short-lived")).then_some(()) };
    until("the removed policy has no time series", gone).await;

    let directory = tempfile::tempdir().expect("a temporary directory can be made");
    let directory = directory.path().to_str().expect("the path is UTF-8");
    let own = ["--data-dir", directory, "--listen", "127.0.0.1:0", "--advertise", "127.0.0.1:1"];
    let ended = run("quorated", own.into_iter().chain(["--metrics-listen", &address.to_string()]));
    assert!(ended.code == 1 && ended.stderr.contains("change `metrics.listen`"), "{ended:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_blocked_on_its_disk_serves_metrics_and_handles_sigterm() {
    let (cluster, address) = planned();
    let mut cluster = cluster.faulty();
    cluster.restart_with(0, Fault::SlowSync(Duration::from_secs(3_600)));
    wait_for_metric(address, "quorate_member 0").await;
    assert!(cluster.stopped(0).await, "the node did not shut down cleanly: {}", cluster.log(0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_node_serves_its_customers_and_reports_the_totals_that_it_dropped() {
    let (mut cluster, address) = planned();
    cluster.restart_with_flags(0, &["--memory-state-bytes=1MiB".to_owned()]);
    let admin = init_cluster(cluster.endpoints(), Some(1)).await;
    let policy = "[[policy]]\nname = 'p'\nalgorithm = 'fixed_window'\nlimit = 1000\nwindow = '100ms'\n";
    apply(&admin, &format!("{policy}record_usage = true\nfinal_after = '0s'\nkeep_usage = '40d'")).await;
    let none = "quorate_shard_dropped_totals_total{shard=\"1\"} 0";
    wait_for_metric(address, none).await;
    let client = Client::builder().endpoints(cluster.endpoints()).deadline(Duration::from_secs(60));
    let client = client.connect().await.expect("the cluster can be reached");
    let keys = Vec::from_iter((0..500).map(|number| format!("customer-{number}")));
    until("a total is dropped", || async {
        for decision in futures::future::join_all(keys.iter().map(|key| client.check("p", key).into_future())).await {
            let decision = decision.expect("a known customer is never refused");
            assert!(decision.allowed && !decision.degraded, "{decision:?}");
        }
        (!scrape(address).await?.lines().any(|line| line == none)).then_some(())
    })
    .await;
    let health = run("quorate", ["--endpoints", &cluster.endpoints()[0], "cluster", "health"]);
    assert!(health.stdout.contains("old totals of usage before their `keep_usage` had passed"), "{health:?}");
}
