//! Measures the CPU time and wake-ups of an idle cluster, and reports whether it stays healthy.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use quorate_cli::internals::{cpu_time, health_problems};
use quorate_client::admin::{Admin, ClusterStatus};
use tokio::time::{Instant, sleep, sleep_until};

use crate::machine;
use crate::quorate::{Nodes, client_error, wait_until_gathered_within};
use crate::servers::Servers;

/// Pause between the last leadership transfer and the measurement.
const WARM_UP: Duration = Duration::from_secs(10);
/// Interval between health checks. It is long, because they cost the nodes CPU time.
const HEALTH_INTERVAL: Duration = Duration::from_secs(30);

/// Arguments of `bench-cluster idle`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Length of the measurement in seconds
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=3600))]
    seconds: u64,
    /// Number of shards
    #[arg(long, default_value_t = 12)]
    shards: u32,
    /// Maximum seconds for the leaders to gather on one node
    #[arg(long, default_value_t = 180, value_parser = clap::value_parser!(u64).range(1..=3600))]
    timeout: u64,
    /// Path of the `quorated` to measure [default: next to this program]
    #[arg(long)]
    quorated: Option<PathBuf>,
}

pub(crate) fn run(args: &Args) -> Result<(), String> {
    let quorated = crate::quorated(args.quorated.as_deref())?;
    crate::on_one_thread(async {
        let mut servers = Servers::under(&std::env::temp_dir())?;
        let nodes = Nodes { shards: Some(args.shards), ..Nodes::with_defaults(&quorated) };
        let (admin, addresses) = nodes.start(&mut servers).await?;
        let started = Instant::now();
        wait_until_gathered_within(&admin, Duration::from_secs(args.timeout)).await;
        eprintln!("waited {:.1?} for the leaders to gather", started.elapsed());
        drop(admin);
        sleep(WARM_UP).await;
        let pids = servers.pids();
        let sample = || -> Result<Vec<(Duration, u64)>, String> {
            pids.iter()
                .map(|pid| Ok((cpu_time(*pid).ok_or("a node exited during the measurement")?, wakeups(*pid)?)))
                .collect()
        };
        let mut statuses = vec![status(&addresses).await?];
        let (before, began) = (sample()?, Instant::now());
        let end = began + Duration::from_secs(args.seconds);
        while Instant::now() + HEALTH_INTERVAL < end {
            sleep(HEALTH_INTERVAL).await;
            statuses.push(status(&addresses).await?);
        }
        sleep_until(end).await;
        let (after, took) = (sample()?, began.elapsed().as_secs_f64());
        println!("{} shards on {} nodes, {took:.0} s, {}", args.shards, pids.len(), machine::describe());
        let (mut all, mut all_wakeups) = (0.0, 0.0);
        for (number, (before, after)) in before.iter().zip(&after).enumerate() {
            let core = 100.0 * (after.0 - before.0).as_secs_f64() / took;
            let wakeups = (after.1 - before.1) as f64 / took;
            println!("node {}: {core:.2} % of a core, {wakeups:.0} wake-ups/s", number + 1);
            (all, all_wakeups) = (all + core, all_wakeups + wakeups);
        }
        println!("total: {all:.2} % of a core, {all_wakeups:.0} wake-ups/s");
        statuses.push(status(&addresses).await?);
        print_health(&statuses);
        Ok(())
    })
}

/// Returns the cluster's status, and leaves no connection open.
async fn status(addresses: &[String]) -> Result<ClusterStatus, String> {
    let admin = Admin::new(addresses.to_vec()).map_err(client_error)?;
    Box::pin(admin.status()).await.map_err(client_error)
}

/// Prints the elections between the first and the last status, and the problems that `quorate cluster health` finds.
fn print_health(statuses: &[ClusterStatus]) {
    let [first, .., last] = statuses else { return };
    let terms =
        |status: &ClusterStatus| status.control.iter().chain(&status.shards).map(|group| group.term.0).sum::<u64>();
    let leads: Vec<u32> = last.nodes.iter().map(|node| node.leads).collect();
    println!("{} elections or transfers; the nodes lead {leads:?} shards", terms(last).abs_diff(terms(first)));
    let mut healthy = 0;
    let mut examples = BTreeMap::new();
    for status in statuses {
        let problems = health_problems(status.clone());
        healthy += usize::from(problems.is_empty());
        examples.extend(problems);
    }
    println!("healthy in {healthy} of {} checks", statuses.len());
    for (code, example) in examples {
        println!("{code}: {example}");
    }
}

/// Returns the number of voluntary context switches of all threads of a process. Each is one sleep and wake-up.
fn wakeups(pid: u32) -> Result<u64, String> {
    let describe = |error: std::io::Error| format!("process {pid}: {error}");
    let mut wakeups = 0;
    for task in std::fs::read_dir(format!("/proc/{pid}/task")).map_err(describe)? {
        let text = std::fs::read_to_string(task.map_err(describe)?.path().join("status")).unwrap_or_default();
        let line = text.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
        wakeups += line.and_then(|line| line.trim().parse::<u64>().ok()).unwrap_or(0);
    }
    Ok(wakeups)
}
