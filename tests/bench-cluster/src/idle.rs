//! What a cluster costs that nobody asks: its CPU time, and how often its processes wake up.

use std::path::PathBuf;
use std::time::Duration;

use quorate_cli::bench::cpu;
use tokio::time::{Instant, sleep};

use crate::machine;
use crate::quorate::Nodes;
use crate::servers::Servers;

/// How long the cluster is left alone before it is measured.
const REST: Duration = Duration::from_secs(10);

/// What `bench-cluster idle` takes.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Seconds for which it is measured
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=3600))]
    seconds: u64,
    /// How many shards there are
    #[arg(long, default_value_t = 12)]
    shards: u32,
    /// The `quorated` to measure [default: the one beside this program]
    #[arg(long)]
    quorated: Option<PathBuf>,
}

pub(crate) fn run(args: &Args) -> Result<(), String> {
    let quorated = crate::quorated(args.quorated.as_deref())?;
    crate::on_one_thread(async {
        let mut servers = Servers::under(&std::env::temp_dir())?;
        let nodes = Nodes { shards: Some(args.shards), ..Nodes::usual(&quorated) };
        nodes.start(&mut servers).await?;
        sleep(REST).await;
        let pids = servers.pids();
        let look = || -> Result<Vec<(Duration, u64)>, String> {
            pids.iter().map(|pid| Ok((cpu::of(*pid).ok_or("a node has ended")?, wakes(*pid)?))).collect()
        };
        let (before, began) = (look()?, Instant::now());
        sleep(Duration::from_secs(args.seconds)).await;
        let (after, took) = (look()?, began.elapsed().as_secs_f64());
        println!("{} shards on {} nodes, {took:.0} s, {}", args.shards, pids.len(), machine::describe());
        let (mut all, mut all_wakes) = (0.0, 0.0);
        for (number, (before, after)) in before.iter().zip(&after).enumerate() {
            let core = 100.0 * (after.0 - before.0).as_secs_f64() / took;
            let wakes = (after.1 - before.1) as f64 / took;
            println!("node {}: {core:.2} % of a core, {wakes:.0} wake-ups/s", number + 1);
            (all, all_wakes) = (all + core, all_wakes + wakes);
        }
        println!("together: {all:.2} % of a core, {all_wakes:.0} wake-ups/s");
        Ok(())
    })
}

/// How often the threads of a process have given their core up and were given one again.
fn wakes(pid: u32) -> Result<u64, String> {
    let told = |error: std::io::Error| format!("process {pid}: {error}");
    let mut wakes = 0;
    for task in std::fs::read_dir(format!("/proc/{pid}/task")).map_err(told)? {
        let text = std::fs::read_to_string(task.map_err(told)?.path().join("status")).unwrap_or_default();
        let line = text.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
        wakes += line.and_then(|line| line.trim().parse::<u64>().ok()).unwrap_or(0);
    }
    Ok(wakes)
}
