//! Measures the CPU time and wake-ups of an idle cluster.

use std::path::PathBuf;
use std::time::Duration;

use quorate_cli::bench::cpu;
use tokio::time::{Instant, sleep};

use crate::machine;
use crate::quorate::{Nodes, wait_until_gathered};
use crate::servers::Servers;

/// Pause between the last leadership transfer and the measurement.
const WARM_UP: Duration = Duration::from_secs(10);

/// Arguments of `bench-cluster idle`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Length of the measurement in seconds
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=3600))]
    seconds: u64,
    /// Number of shards
    #[arg(long, default_value_t = 12)]
    shards: u32,
    /// Path of the `quorated` to measure [default: next to this program]
    #[arg(long)]
    quorated: Option<PathBuf>,
}

pub(crate) fn run(args: &Args) -> Result<(), String> {
    let quorated = crate::quorated(args.quorated.as_deref())?;
    crate::on_one_thread(async {
        let mut servers = Servers::under(&std::env::temp_dir())?;
        let nodes = Nodes { shards: Some(args.shards), ..Nodes::with_defaults(&quorated) };
        let (admin, _) = nodes.start(&mut servers).await?;
        wait_until_gathered(&admin).await;
        drop(admin);
        sleep(WARM_UP).await;
        let pids = servers.pids();
        let sample = || -> Result<Vec<(Duration, u64)>, String> {
            pids.iter()
                .map(|pid| Ok((cpu::of(*pid).ok_or("a node exited during the measurement")?, wakeups(*pid)?)))
                .collect()
        };
        let (before, began) = (sample()?, Instant::now());
        sleep(Duration::from_secs(args.seconds)).await;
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
        Ok(())
    })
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
