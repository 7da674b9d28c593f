//! All nodes restarted one after another while checks come in: none fails, and nobody has to know.

use std::time::Duration;

use quorate_client::Client;
use quorate_tests::Cluster;
use quorate_tests::chaos::load::{LIMIT, Load, POLICY, Said, exact};
use quorate_tests::health::healthy;
use quorate_tests::operator::{FEW_SHARDS, apply, found, yearly};

/// Five times the defaults, so that the time of an election stands out from that of a busy machine.
const TIMINGS: [&str; 3] = ["--raft-heartbeat-ms=500", "--raft-election-min-ms=1500", "--raft-election-max-ms=3500"];
/// As long as a lost leader takes to be missed, at the least: with the defaults, a second.
const DEADLINE: Duration = Duration::from_secs(5);
const CALLERS: usize = 16;
/// Checks that are answered while a node is away, and once it is back: some for each shard.
const CHECKS: usize = 200;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_check_fails_while_every_node_is_restarted() {
    let mut cluster = Cluster::start_with(3, &TIMINGS);
    let admin = found(cluster.endpoints(), Some(FEW_SHARDS)).await;
    apply(&admin, &yearly(POLICY, LIMIT)).await;
    healthy(&admin).await;
    let client = Client::builder().endpoints(cluster.endpoints()).deadline(DEADLINE).connect().await;
    let client = client.expect("the cluster is reached");

    let load = Load::of_callers(&client, CALLERS);
    for node in 0..3 {
        load.answers(CHECKS).await;
        assert!(cluster.stopped(node).await, "a node that is asked to stops well: {}", cluster.log(node));
        load.answers(CHECKS).await;
        cluster.restart(node);
        healthy(&admin).await;
    }
    let checks = load.end().await;
    let failed: Vec<_> = checks.iter().filter(|check| matches!(check.said, Said::Failed(..))).collect();
    assert!(failed.is_empty(), "{} of {} checks failed: {:?}", failed.len(), checks.len(), failed.first());
    exact(&client, &checks).await.unwrap_or_else(|problem| panic!("{problem}"));
}
