//! Measures how throughput and capacity grow when nodes join a cluster, without any operator call.
//!
//! Each node has a CPU quota and a small memory budget, so that one machine stands in for many small ones.
//!
//! ```text
//! for each size: start nodes with --join ─► settle ─► idle CPU ─► peak load ─► fill ─► drop the keys
//! ```

mod capacity;
mod cgroups;
mod load;
pub(crate) mod placement;
mod report;
mod settle;

use std::path::PathBuf;
use std::time::Duration;

use quorate_client::Client;
use quorate_client::admin::Admin;
use quorate_node::internals::caps::MEMORY_BYTES_PER_KEY;
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::Instant;

use self::cgroups::{Cgroup, Quota};
use self::report::Size;
use crate::cases::Load;
use crate::keys::KeySequence;
use crate::machine;
use crate::measure::Timing;
use crate::quorate::{Nodes, SPREAD_LEADERS, client_error, connect, wait_until_ready};
use crate::report::write_json;
use crate::servers::Servers;

/// Deadline of each check. It is long, because checks queue at saturated nodes.
const DEADLINE: Duration = Duration::from_secs(10);
/// Load before each round that is not measured.
const WARM_UP: Duration = Duration::from_secs(1);

/// Arguments of `bench-cluster scale`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Cluster sizes to measure, in ascending order; the cluster is created with three nodes
    #[arg(long, default_value = "3,6,9", value_delimiter = ',', value_parser = clap::value_parser!(u64).range(3..=64))]
    nodes: Vec<u64>,
    /// CPU quota of each node, in percent of one core
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=1000))]
    cpu_percent: u64,
    /// Period in which the quota applies, in milliseconds
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=1000))]
    period_ms: u64,
    /// Each node's `memory.state_bytes`, in MiB
    #[arg(long, default_value_t = 24, value_parser = clap::value_parser!(u64).range(1..=4096))]
    state_mib: u64,
    /// Number of callers per node, each with one check in flight
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u64).range(1..=65_536))]
    callers: u64,
    /// Number of distinct keys that the callers check
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
    /// Number of rounds at each size; the report shows the medians
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
    /// Seconds to measure in each round, after a warm-up of one second
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
    /// Maximum seconds for the cluster to settle, to fill up, or to drop its keys
    #[arg(long, default_value_t = 180, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    timeout: u64,
    /// Parent of the nodes' data directories
    #[arg(long, default_value = "/dev/shm")]
    data: PathBuf,
    /// Path of the `quorated` to measure [default: next to this program]
    #[arg(long)]
    quorated: Option<PathBuf>,
    /// Write the figures and all rounds to this file as JSON
    #[arg(long)]
    json: Option<PathBuf>,
}

impl Args {
    fn state_bytes(&self) -> u64 {
        self.state_mib << 20
    }

    fn validate(&self) -> Result<(), String> {
        if !self.nodes.is_sorted_by(|smaller, larger| smaller < larger) {
            return Err(format!("--nodes must be in ascending order without repeats, but is {:?}", self.nodes));
        }
        let most = self.state_bytes() / MEMORY_BYTES_PER_KEY / 2;
        if self.keys > most {
            return Err(format!("{} keys do not fit easily; lower --keys to {most}, or raise --state-mib", self.keys));
        }
        Ok(())
    }
}

/// A running cluster. `addresses` and `pids` are in start order.
struct Cluster {
    admin: Admin,
    addresses: Vec<String>,
    pids: Vec<u32>,
}

pub(crate) fn run(args: &Args) -> Result<(), String> {
    args.validate()?;
    let mut sizes = Vec::new();
    let ended = until_signal(Box::pin(grow_and_measure(args, &mut sizes)));
    // Report the completed sizes even if a later one failed.
    if !sizes.is_empty() {
        write_report(args, &sizes)?;
    }
    ended
}

/// Runs `work` until it ends or the process is told to stop.
fn until_signal(work: impl Future<Output = Result<(), String>>) -> Result<(), String> {
    crate::runtime()?.block_on(async {
        // A signal would otherwise end the process without removing the cgroups and the data.
        let listen = |kind: SignalKind| signal(kind).map_err(|error| format!("cannot handle signals: {error}"));
        let (mut interrupt, mut terminate) = (listen(SignalKind::interrupt())?, listen(SignalKind::terminate())?);
        tokio::select! {
            ended = work => ended,
            _ = interrupt.recv() => Err("interrupted".to_owned()),
            _ = terminate.recv() => Err("terminated".to_owned()),
        }
    })
}

/// Starts the cluster, grows it to each size, and adds the measurements to `sizes`.
async fn grow_and_measure(args: &Args, sizes: &mut Vec<Size>) -> Result<(), String> {
    let quorated = crate::quorated(args.quorated.as_deref())?;
    let (quota, timeout) = (Quota::new(args.cpu_percent, args.period_ms)?, Duration::from_secs(args.timeout));
    let largest = args.nodes.last().copied().unwrap_or_default();
    // Declared before `servers`, so that the nodes have exited when their cgroups are dropped.
    let cgroups = (0..largest).map(|_| Cgroup::create(quota)).collect::<Result<Vec<_>, _>>()?;
    let mut servers = Servers::under(&args.data)?;
    let arguments = [format!("--memory-state-bytes={}", args.state_bytes()), SPREAD_LEADERS.to_owned()];
    let nodes = Nodes { arguments: &arguments, ..Nodes::with_defaults(&quorated) };
    let mut began = Instant::now();
    let (admin, addresses) = Box::pin(nodes.start(&mut servers)).await?;
    let mut cluster = Cluster { admin, addresses, pids: servers.pids() };
    cgroups.iter().zip(&cluster.pids).try_for_each(|(cgroup, pid)| cgroup.add(*pid))?;
    for &count in &args.nodes {
        eprintln!("{count} nodes: settling");
        for cgroup in &cgroups[cluster.pids.len()..count as usize] {
            let address = nodes.join(&mut servers, &cluster.addresses[..nodes.count]).await?;
            cluster.addresses.push(address);
            cluster.pids = servers.pids();
            cgroup.add(*cluster.pids.last().ok_or("the new node has no process")?)?;
        }
        let has_grown = cluster.pids.len() > nodes.count;
        let settled_at = Box::pin(settle::wait(&cluster.admin, cluster.pids.len(), has_grown, timeout)).await?;
        let settled_in = settled_at.saturating_duration_since(began);
        eprintln!("{count} nodes: settled in {settled_in:.1?}, and unchanged for {:.1?}", settled_at.elapsed());
        sizes.push(Box::pin(measure(args, &cluster, settled_in)).await?);
        if count < largest {
            eprintln!("{count} nodes: dropping the keys");
            Box::pin(capacity::clear(&cluster.admin, timeout)).await?;
        }
        began = Instant::now();
    }
    Ok(())
}

/// Measures a settled cluster that has no policies, and leaves it full of keys.
async fn measure(args: &Args, cluster: &Cluster, settled_in: Duration) -> Result<Size, String> {
    let Cluster { admin, addresses, pids } = cluster;
    let nodes = pids.len();
    let idle_cores = load::idle_cores(admin, addresses).await?;

    let policy = Load::Granted.policy();
    admin.policies().apply([&policy]).await.map_err(client_error)?;
    let client = connect(Client::builder().deadline(DEADLINE), addresses).await?;
    wait_until_ready(&client, &policy.name).await?;
    let placed_before = settle::placements(&admin.status().await.map_err(client_error)?);
    let decided_before = load::decisions(admin, addresses).await?;
    let keys = KeySequence::drawn(args.keys);
    let times = Timing { warm: WARM_UP, measured: Duration::from_secs(args.seconds) };
    let mut rounds = Vec::new();
    for number in 1..=args.rounds {
        let round =
            Box::pin(load::round(&client, &policy.name, args.callers as usize * pids.len(), &keys, times, pids))
                .await?;
        eprintln!("{nodes} nodes: round {number} of {}: {:.0} checks/s", args.rounds, round.decided_per_second);
        rounds.push(round);
    }
    let decided = load::decisions(admin, addresses).await?;
    let placed = settle::placements(&admin.status().await.map_err(client_error)?);

    eprintln!("{nodes} nodes: filling");
    let capacity = Box::pin(capacity::measure(admin, &client, Duration::from_secs(args.timeout))).await?;
    client.close().await;
    Ok(Size {
        nodes,
        shards: placed.len(),
        quota_cores: args.cpu_percent as f64 / 100.0,
        settle_seconds: settled_in.as_secs_f64(),
        idle_cores,
        rounds,
        decisions: decided.iter().zip(&decided_before).map(|(after, before)| after.saturating_sub(*before)).collect(),
        changed_shards: placed.iter().filter(|placement| !placed_before.contains(placement)).count(),
        capacity,
    })
}

fn write_report(args: &Args, sizes: &[Size]) -> Result<(), String> {
    println!("{}", machine::describe());
    println!(
        "each node has {}% of a core in periods of {} ms, and {} MiB for state",
        args.cpu_percent, args.period_ms, args.state_mib
    );
    println!(
        "medians of {} rounds of {} s, {} callers per node, {} keys\n",
        args.rounds, args.seconds, args.callers, args.keys
    );
    report::print(sizes);
    let Some(path) = &args.json else { return Ok(()) };
    let all = json!({
        "machine": machine::describe(),
        "cpu_percent": args.cpu_percent,
        "period_ms": args.period_ms,
        "state_bytes": args.state_bytes(),
        "callers_per_node": args.callers,
        "keys": args.keys,
        "rounds": args.rounds,
        "seconds": args.seconds,
        "sizes": report::json(sizes),
    });
    write_json(path, &all)
}
