//! Compares the peak rate of leaders placed by load with that of spread leaders, on three nodes with a CPU quota each.
//!
//! Leaders placed by load start on one node, so the warm-up must be long enough for the cluster to spread them.

use std::path::PathBuf;
use std::time::Duration;

use quorate_client::Client;

use super::cgroups::{Cgroup, Quota};
use super::{DEADLINE, load, until_signal};
use crate::cases::Load;
use crate::keys::KeySequence;
use crate::machine;
use crate::measure::Timing;
use crate::quorate::{Nodes, client_error, connect, leaders, wait_until_gathered, wait_until_ready};
use crate::report::median;
use crate::servers::Servers;

const QUOTA_PERIOD_MS: u64 = 10;
const KEYS: u64 = 10_000;

/// Arguments of `bench-cluster placement`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// CPU quota of each node, in percent of one core
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(10..=1000))]
    cpu_percent: u64,
    /// Number of callers, each with one check in flight
    #[arg(long, default_value_t = 3072, value_parser = clap::value_parser!(u64).range(1..=65_536))]
    callers: u64,
    /// Number of rounds, each with two new clusters; the report shows the median
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
    /// Seconds of load before each measurement
    #[arg(long, default_value_t = 14, value_parser = clap::value_parser!(u64).range(1..=600))]
    warm_up: u64,
    /// Seconds to measure each cluster
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
    /// Parent of the nodes' data directories
    #[arg(long, default_value = "/dev/shm")]
    data: PathBuf,
    /// Path of the `quorated` to measure [default: next to this program]
    #[arg(long)]
    quorated: Option<PathBuf>,
}

pub(crate) fn run(args: &Args) -> Result<(), String> {
    println!("{}\neach node has {}% of a core; {} callers\n", machine::describe(), args.cpu_percent, args.callers);
    until_signal(async {
        let mut ratios = Vec::new();
        for _ in 0..args.rounds {
            let by_load = Box::pin(peak(args, false)).await?;
            let spread = Box::pin(peak(args, true)).await?;
            ratios.push(by_load / spread);
        }
        println!("\n{:.3}  checks/s, by load / spread: the median of {ratios:.3?}", median(ratios.clone()));
        Ok(())
    })
}

/// Measures a new cluster, prints its figures, and returns its checks per second.
async fn peak(args: &Args, is_spread: bool) -> Result<f64, String> {
    let quorated = crate::quorated(args.quorated.as_deref())?;
    let arguments = [format!("--spread-leaders={is_spread}")];
    let nodes = Nodes { arguments: &arguments, ..Nodes::with_defaults(&quorated) };
    let quota = Quota::new(args.cpu_percent, QUOTA_PERIOD_MS)?;
    // Declared before `servers`, so that the nodes have exited when their cgroups are dropped.
    let cgroups = (0..nodes.count).map(|_| Cgroup::create(quota)).collect::<Result<Vec<_>, _>>()?;
    let mut servers = Servers::under(&args.data)?;
    let (admin, addresses) = nodes.start(&mut servers).await?;
    let policy = Load::Granted.policy();
    admin.policies().apply([&policy]).await.map_err(client_error)?;
    if !is_spread {
        wait_until_gathered(&admin).await;
    }
    let client = connect(Client::builder().deadline(DEADLINE), &addresses).await?;
    wait_until_ready(&client, &policy.name).await?;
    let pids = servers.pids();
    cgroups.iter().zip(&pids).try_for_each(|(cgroup, pid)| cgroup.add(*pid))?;

    let before = leaders(&admin.status().await.map_err(client_error)?);
    let times = Timing { warm: Duration::from_secs(args.warm_up), measured: Duration::from_secs(args.seconds) };
    let round =
        load::round(&client, &policy.name, args.callers as usize, &KeySequence::drawn(KEYS), times, &pids).await?;
    let after = leaders(&admin.status().await.map_err(client_error)?);
    client.close().await;
    println!(
        "{:<8}{:>8.0} checks/s, {} failed, cores of nodes {:.2?} and of the load {:.2}, leaders {before} then {after}",
        if is_spread { "spread" } else { "by load" },
        round.decided_per_second,
        round.failed,
        round.node_cores,
        round.generator_cores
    );
    Ok(round.decided_per_second)
}
