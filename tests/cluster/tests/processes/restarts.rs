//! Planned restarts: they fail no check and log no error, and builds can be told apart.

use std::time::Duration;

use quorate_client::Client;
use quorate_tests::harness::Cluster;
use quorate_tests::harness::health::healthy;
use quorate_tests::harness::operator::{FEW_SHARDS, MANY_SHARDS, apply, init_cluster, yearly};
use quorate_tests::harness::tool::run;
use quorate_tests::load::background::{CheckResult, LIMIT, Load, POLICY, verify_limits};
use quorate_tests::wait::until;
use rustix::process::Signal;

/// Five times the default Raft timings, so that an election stands out from the delays of a busy machine.
pub(crate) const TIMINGS: [&str; 3] =
    ["--raft-heartbeat-ms=500", "--raft-election-min-ms=1500", "--raft-election-max-ms=3500"];
/// Client deadline: the minimum time to detect a lost leader with `TIMINGS` (one second with the defaults).
const DEADLINE: Duration = Duration::from_secs(5);
const CALLERS: usize = 16;
/// Number of checks to complete while each node is down and after it is back, enough to reach every shard.
const CHECKS: usize = 200;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rolling_restart_fails_no_check() {
    let mut cluster = Cluster::start_with(3, &TIMINGS);
    let admin = init_cluster(cluster.endpoints(), Some(FEW_SHARDS)).await;
    apply(&admin, &yearly(POLICY, LIMIT)).await;
    healthy(&admin).await;
    let client = Client::builder().endpoints(cluster.endpoints()).deadline(DEADLINE).connect().await;
    let client = client.expect("the cluster is reached");

    let load = Load::closed_loop(&client, CALLERS);
    for node in 0..3 {
        load.answers(CHECKS).await;
        assert!(cluster.stopped(node).await, "the node did not shut down cleanly: {}", cluster.log(node));
        load.answers(CHECKS).await;
        cluster.restart(node);
        healthy(&admin).await;
    }
    let checks = load.end().await;
    let failed: Vec<_> = checks.iter().filter(|check| matches!(check.said, CheckResult::Failed(..))).collect();
    assert!(failed.is_empty(), "{} of {} checks failed: {:?}", failed.len(), checks.len(), failed.first());
    verify_limits(&client, &checks).await.unwrap_or_else(|problem| panic!("{problem}"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopping_all_nodes_at_once_logs_no_error() {
    let mut cluster = Cluster::start(3);
    healthy(&init_cluster(cluster.endpoints(), Some(MANY_SHARDS)).await).await;
    (0..3).for_each(|node| cluster.signal(node, Signal::TERM));
    for node in 0..3 {
        let (code, log) = (cluster.ended(node).await, cluster.log(node));
        assert_eq!(code, Some(0), "{log}");
        assert!(log.contains("stopping") && !log.contains("ERROR"), "{log}");
    }
}

#[tokio::test]
async fn version_flag_and_log_show_the_supported_cluster_version() {
    let shown = run("quorated", ["--version"]).stdout;
    assert_eq!(shown, concat!("quorated ", env!("CARGO_PKG_VERSION"), "\nsupports cluster versions up to 9\n"));
    let cluster = Cluster::start(1);
    let starting =
        || async { cluster.log(0).lines().find(|line| line.contains("starting listen=")).map(str::to_owned) };
    let line = until("the node logs its start", starting).await;
    assert!(line.ends_with(" supported_cluster_version=9"), "{line}");
}
