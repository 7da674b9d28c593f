//! Compares the peak rate of leaders placed by load with the better of two fixed placements: together and spread.
//!
//! ```text
//! for each setup: start three clusters ─► load the default one through its trial ─► rounds: load each in turn
//! ```
//!
//! A pause would spoil the trial, so the warm-up has none. The default rounds end before the next trial is due, so the
//! ratio shows the verdict and leaves out the cost of trials. The rate of the warm-up includes one.

use std::path::PathBuf;
use std::time::Duration;

use quorate_client::Client;
use quorate_client::admin::Admin;
use tokio::time::{Instant, sleep};

use super::cgroups::{Cgroup, Quota};
use super::{DEADLINE, WARM_UP, load, until_signal};
use crate::cases::Load;
use crate::keys::KeySequence;
use crate::machine;
use crate::measure::Timing;
use crate::quorate::{Nodes, SPREAD_LEADERS, client_error, connect, leaders, wait_until_gathered, wait_until_ready};
use crate::ratios::Goal;
use crate::report::median;
use crate::servers::Servers;

const KEYS: u64 = 10_000;
/// Interval at which the warm-up looks at the leaders.
const WATCH_INTERVAL: Duration = Duration::from_secs(2);

/// Arguments of `bench-cluster placement`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The setups to measure
    #[arg(long, value_enum, value_delimiter = ',', default_value = "many-callers,few-callers")]
    setup: Vec<Setup>,
    /// CPU quota of each node, in percent of one core [default: that of the setup]
    #[arg(long, value_parser = clap::value_parser!(u64).range(10..=1000))]
    cpu_percent: Option<u64>,
    /// Number of callers, each with one check in flight [default: that of the setup]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=65_536))]
    callers: Option<u64>,
    /// Number of rounds; the report shows the medians
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
    /// Seconds of load in which the cluster with default settings chooses its placement
    #[arg(long, default_value_t = 28, value_parser = clap::value_parser!(u64).range(1..=3600))]
    warm_up: u64,
    /// Seconds to measure each cluster in each round
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
    /// Parent of the nodes' data directories [default: that of the setup]
    #[arg(long)]
    data: Option<PathBuf>,
    /// Path of the `quorated` to measure [default: next to this program]
    #[arg(long)]
    quorated: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Setup {
    /// 3,072 callers, 20% of a core per node, data in memory: most of the work is per check
    ManyCallers,
    /// 64 callers, 10% of a core per node, data on disk: most of the work is per commit
    FewCallers,
    /// 256 callers, no quotas, data on disk: the nodes compete for the machine's cores
    SharedCores,
}

/// A setup, as the flags have changed it.
struct Conditions {
    callers: usize,
    cpu_percent: Option<u64>,
    period_ms: u64,
    data: PathBuf,
}

impl Conditions {
    fn of(args: &Args, setup: Setup) -> Conditions {
        let (callers, cpu_percent, period_ms, data) = match setup {
            Setup::ManyCallers => (3072, Some(20), 10, PathBuf::from("/dev/shm")),
            Setup::FewCallers => (64, Some(10), 100, std::env::temp_dir()),
            Setup::SharedCores => (256, None, 100, std::env::temp_dir()),
        };
        Conditions {
            callers: args.callers.unwrap_or(callers) as usize,
            cpu_percent: args.cpu_percent.or(cpu_percent),
            period_ms,
            data: args.data.clone().unwrap_or(data),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Placement {
    ByLoad,
    Together,
    Spread,
}

pub(crate) fn run(args: &Args) -> Result<(), String> {
    println!("{}", machine::describe());
    until_signal(async {
        for &setup in &args.setup {
            Box::pin(compare(args, &Conditions::of(args, setup))).await?;
        }
        Ok(())
    })
}

async fn compare(args: &Args, conditions: &Conditions) -> Result<(), String> {
    let cpu = match conditions.cpu_percent {
        Some(percent) => format!("each node has {percent}% of a core"),
        None => "the nodes share the cores".to_owned(),
    };
    println!("\n{cpu}; {} callers; data in {}", conditions.callers, conditions.data.display());
    let mut clusters = Vec::new();
    for placement in [Placement::ByLoad, Placement::Together, Placement::Spread] {
        clusters.push(Box::pin(Cluster::start(args, conditions, placement)).await?);
    }
    let keys = KeySequence::drawn(KEYS);

    println!("warm-up");
    let warm_up = Duration::from_secs(args.warm_up);
    let loaded = Box::pin(clusters[0].peak(conditions.callers, &keys, warm_up));
    let (loaded, seen) = tokio::join!(loaded, Box::pin(watch_leaders(&clusters[0].admin, warm_up)));
    loaded?;
    println!("  leaders during the warm-up: {}", seen.join(" then "));
    if seen.len() < 2 {
        println!("  no trial took place, so the leading node may not be saturated; raise --callers");
    }

    let mut rates: [Vec<f64>; 3] = Default::default();
    for number in 1..=args.rounds {
        println!("round {number}");
        for (cluster, rates) in clusters.iter().zip(&mut rates) {
            rates.push(Box::pin(cluster.peak(conditions.callers, &keys, Duration::from_secs(args.seconds))).await?);
        }
    }
    let [by_load, together, spread] = rates.map(median);
    println!("median checks/s: {by_load:.0} by load, {together:.0} together, {spread:.0} spread");
    let ratio = by_load / together.max(spread);
    println!("{ratio:.3}  by load / the better fixed placement {}", Goal::AtLeast(0.9).verdict(ratio));
    for cluster in clusters {
        cluster.client.close().await;
    }
    Ok(())
}

/// Returns the placements that the leaders go through within `duration`.
async fn watch_leaders(admin: &Admin, duration: Duration) -> Vec<String> {
    let until = Instant::now() + duration;
    let mut seen = Vec::new();
    while Instant::now() < until {
        if let Ok(status) = admin.status().await {
            seen.push(leaders(&status));
        }
        sleep(WATCH_INTERVAL).await;
    }
    seen.dedup();
    seen
}

/// Three nodes with one placement.
struct Cluster {
    placement: Placement,
    admin: Admin,
    client: Client,
    servers: Servers,
    /// Declared after `servers`, so that the nodes have exited when their cgroups are dropped.
    cgroups: Vec<Cgroup>,
}

impl Cluster {
    async fn start(args: &Args, conditions: &Conditions, placement: Placement) -> Result<Cluster, String> {
        let quorated = crate::quorated(args.quorated.as_deref())?;
        let (arguments, zones) = match placement {
            Placement::ByLoad => (Vec::new(), Vec::new()),
            // The only node of the leader zone leads all shards under any load.
            Placement::Together => (vec!["--leader-zone=a".to_owned()], vec!["a", "b", "c"]),
            Placement::Spread => (vec![SPREAD_LEADERS.to_owned()], Vec::new()),
        };
        let nodes = Nodes { arguments: &arguments, ..Nodes::with_defaults(&quorated) };
        let mut servers = Servers::under(&conditions.data)?;
        let (admin, addresses) = Box::pin(nodes.start_in_zones(&mut servers, &zones)).await?;
        let policy = Load::Granted.policy();
        admin.policies().apply([&policy]).await.map_err(client_error)?;
        if placement != Placement::Spread {
            wait_until_gathered(&admin).await;
        }
        let client = connect(Client::builder().deadline(DEADLINE), &addresses).await?;
        wait_until_ready(&client, &policy.name).await?;
        let mut cluster = Cluster { placement, admin, client, servers, cgroups: Vec::new() };
        if let Some(percent) = conditions.cpu_percent {
            for pid in cluster.servers.pids() {
                let cgroup = Cgroup::create(Quota::new(percent, conditions.period_ms)?)?;
                cgroup.add(pid)?;
                cluster.cgroups.push(cgroup);
            }
        }
        Ok(cluster)
    }

    /// Loads the cluster, prints its figures, and returns its checks per second.
    async fn peak(&self, callers: usize, keys: &KeySequence, measured: Duration) -> Result<f64, String> {
        let times = Timing { warm: WARM_UP, measured };
        let policy = Load::Granted.policy().name;
        let round = load::round(&self.client, &policy, callers, keys, times, &self.servers.pids()).await?;
        let leaders = leaders(&self.admin.status().await.map_err(client_error)?);
        let name = match self.placement {
            Placement::ByLoad => "by load",
            Placement::Together => "together",
            Placement::Spread => "spread",
        };
        println!(
            "  {name:<9}{:>8.0} checks/s, {} failed, cores of nodes {:.2?} and of the load {:.2}, leaders {leaders}",
            round.decided_per_second, round.failed, round.node_cores, round.generator_cores
        );
        Ok(round.decided_per_second)
    }
}
