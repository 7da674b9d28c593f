//! Measures failed checks and latency during rolling restarts of three local nodes: `just bench-restart`.
//!
//! Each node is stopped as soon as the cluster is healthy again, and a round ends once the leaderships have moved back.
//! The nodes stay down longer in each round, because their peers retry less often the longer they are away.

#![allow(clippy::print_stdout, reason = "a benchmark prints its report")]

use std::path::PathBuf;
use std::time::Duration;

use clap::Parser;
use quorate_client::Client;
use quorate_tests::harness::Cluster;
use quorate_tests::harness::health::{healthy, spread};
use quorate_tests::harness::operator::{MANY_SHARDS, apply, init_cluster, yearly};
use quorate_tests::load::background::{Check, CheckResult, LIMIT, Load, POLICY, verify_limits};
use tokio::time::{Instant, sleep};

const NODES: [usize; 3] = [0, 1, 2];
/// The time for which each node stays down, by round.
const DOWNTIMES_MS: [u64; 5] = [0, 500, 1_000, 2_000, 4_000];
/// Length of the first phase, which shows the failures and latency that the machine causes without a restart.
const BASELINE: Duration = Duration::from_secs(10);

/// Restarts three nodes in turn under load, and reports the failed checks and the slowest check.
#[derive(Parser)]
struct Args {
    /// Number of rolling restarts
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Checks per second
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    rate: u32,
    /// Deadline of each check in milliseconds
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u64).range(1..=60_000))]
    deadline_ms: u64,
    /// Another `quorated` to run, for comparison
    #[arg(long, value_name = "PATH")]
    quorated: Option<PathBuf>,
}

#[tokio::main(worker_threads = 2)]
async fn main() {
    let args = Args::parse();
    tokio::select! {
        () = run(args) => {}
        _ = tokio::signal::ctrl_c() => {}
    }
}

async fn run(args: Args) {
    let mut cluster = Cluster::planned(NODES.len()).with_spread_leaders();
    if let Some(program) = &args.quorated {
        NODES.into_iter().for_each(|node| cluster.set_program(node, program));
    }
    let mut cluster = cluster.started();
    let admin = init_cluster(cluster.endpoints(), Some(MANY_SHARDS)).await;
    apply(&admin, &yearly(POLICY, LIMIT)).await;
    healthy(&admin).await;
    let deadline = Duration::from_millis(args.deadline_ms);
    let client = Client::builder().endpoints(cluster.endpoints()).deadline(deadline).remember_denials(Duration::ZERO);
    let client = client.connect().await.expect("the cluster can be reached");

    println!("{} checks/s, deadline {deadline:?}, {} shards", args.rate, client.topology().shards.len());
    let mut phases = vec![("no restart".to_owned(), Instant::now())];
    let load = Load::start(&client, args.rate);
    sleep(BASELINE).await;
    let restarts_began = Instant::now();
    for downtime in DOWNTIMES_MS.map(Duration::from_millis).into_iter().cycle().take(args.rounds) {
        phases.push((format!("each node down {:.1} s", downtime.as_secs_f64()), Instant::now()));
        for node in NODES {
            assert!(cluster.stopped(node).await, "node {} did not shut down cleanly", node + 1);
            sleep(downtime).await;
            cluster.restart(node);
            healthy(&admin).await;
        }
        spread(&admin, &cluster, &NODES).await;
    }
    let ended = Instant::now();
    let checks = load.end().await;
    verify_limits(&client, &checks).await.unwrap_or_else(|problem| panic!("{problem}"));

    println!("{:<24}{:>8}{:>8}{:>10}{:>14}", "", "checks", "failed", "p99 (ms)", "slowest (ms)");
    let ends = phases.iter().skip(1).map(|(_, began)| *began).chain([ended]);
    for ((name, began), ended) in phases.iter().zip(ends) {
        print(name, &checks, *began..ended);
    }
    print("all restarts", &checks, restarts_began..ended);
}

/// Prints a row for the checks that were sent during `span`.
fn print(name: &str, checks: &[Check], span: std::ops::Range<Instant>) {
    let mut checks: Vec<&Check> = checks.iter().filter(|check| span.contains(&check.asked)).collect();
    checks.sort_unstable_by_key(|check| check.took);
    let failed = checks.iter().filter(|check| matches!(check.said, CheckResult::Failed(..))).count();
    let [p99, slowest] = [99, 100].map(|percent| {
        let rank = (checks.len() * percent).div_ceil(100).max(1);
        checks.get(rank - 1).map_or(0.0, |check| check.took.as_secs_f64() * 1e3)
    });
    println!("{name:<24}{:>8}{failed:>8}{p99:>10.1}{slowest:>14.1}", checks.len());
}
