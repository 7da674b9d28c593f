//! Measures the effect of splitting a large shard: caller latency and each node's memory, compared with before.
//!
//! ```text
//! fill ─► baseline ─► the split call ─► the child's first snapshots, and the sweep of foreign keys ─► verify usage
//!         └──────────────────────────── checks at a fixed rate ───────────────────────────────────┘
//! ```
//!
//! Both sides of a split share their memory at first, and copy it as they change. So the measurement continues after
//! the call, until the work that the split causes is done.
//!
//! With `--request-ids`, [`full_shard`] runs instead.

mod full_shard;
mod records;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_client::admin::{Admin, ClusterStatus, NodeStatus};
use quorate_client::{CheckSpec, Client, limit};
use quorate_core::ShardId;
use quorate_node::internals::caps::MEMORY_BYTES_PER_KEY;
use tokio::time::{Instant, sleep};

use crate::fill::{self, policy_of, text};
use crate::machine;
use crate::paced::{self, Check, Outcome, Paced, Summary, micros};
use crate::quorate::{Nodes, client_error, data_directory};
use crate::servers::{Servers, peak_resident, reset_peak_resident, resident};

/// The ID of the only shard of a new cluster.
const PARENT: ShardId = ShardId(1);
/// Upper bound of `--keys`. A shard holds 20 million keys, of which the policies' shares leave some unused.
const MAX_KEYS: u64 = 19_000_000;
/// Lower bound of the nodes' `memory.state_bytes`.
const MIN_STATE_BYTES: u64 = 256 << 20;
/// Time for which the callers run before the baseline starts.
const WARM_UP: Duration = Duration::from_secs(2);
/// Interval between checks of whether the cluster's background work is done.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Interval between samples of the nodes' memory.
const MEMORY_SAMPLE_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum number of keys in each of the two parts of the sample whose usage is verified.
const SAMPLE_KEYS: u64 = 10_000;

/// Arguments of `bench-cluster split`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of keys in the shard that is split
    #[arg(long, default_value_t = 5_000_000, value_parser = clap::value_parser!(u64).range(1..=MAX_KEYS))]
    keys: u64,
    /// Fill the shard with request IDs instead, then measure a snapshot, a move and a split
    #[arg(long, conflicts_with_all = ["keys", "settle"])]
    request_ids: bool,
    /// MiB of request IDs [default: all that one principal may hold]
    #[arg(long, requires = "request_ids", value_parser = clap::value_parser!(u64).range(1..=1 << 20))]
    mib: Option<u64>,
    /// With --request-ids, the maximum seconds of each phase. A fill that takes longer ends early
    #[arg(long, default_value_t = 240, value_parser = clap::value_parser!(u64).range(1..=3600))]
    phase_timeout: u64,
    /// Checks per second across all callers
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..))]
    rate: u64,
    /// Seconds to measure before the split
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=600))]
    baseline: u64,
    /// Maximum seconds to keep measuring after the split call, until the snapshots and the sweep are done
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=3600))]
    settle: u64,
    /// Parent of the nodes' data directories [default: the temporary directory]
    #[arg(long)]
    disk: Option<PathBuf>,
    /// Path of the `quorated` to measure [default: next to this program]
    #[arg(long)]
    quorated: Option<PathBuf>,
}

/// The course of a split. Times are in microseconds since the callers started.
struct Timeline {
    called_us: u64,
    returned_us: u64,
    /// The time at which every node had a snapshot of the child, if that was in time.
    written_us: Option<u64>,
    /// The time at which no node had foreign keys, if that was in time.
    swept_us: Option<u64>,
}

/// The resident memory of a node, in bytes.
struct Memory {
    pid: u32,
    before: u64,
    peak: u64,
    /// True if the kernel's record of the peak started together with the samples.
    has_kernel_peak: bool,
}

impl Memory {
    fn start(pid: u32) -> Result<Memory, String> {
        let has_kernel_peak = reset_peak_resident(pid);
        let before = resident(pid)?;
        Ok(Memory { pid, before, peak: before, has_kernel_peak })
    }

    fn sample(&mut self) -> Result<(), String> {
        self.peak = self.peak.max(resident(self.pid)?);
        if self.has_kernel_peak {
            self.peak = self.peak.max(peak_resident(self.pid)?);
        }
        Ok(())
    }

    fn ratio(&self) -> f64 {
        self.peak as f64 / self.before as f64
    }
}

pub(crate) fn run(args: &Args) -> Result<(), String> {
    let quorated = crate::quorated(args.quorated.as_deref())?;
    if args.request_ids {
        return crate::on_one_thread(Box::pin(full_shard::run(args, &quorated)));
    }
    crate::on_one_thread(async {
        let mut servers = Servers::under(&args.disk.clone().unwrap_or_else(std::env::temp_dir))?;
        // Twice the need, so that no policy reaches its share.
        let state_bytes = (2 * args.keys * MEMORY_BYTES_PER_KEY).max(MIN_STATE_BYTES);
        let arguments = ["--auto-split=false".to_owned(), format!("--memory-state-bytes={state_bytes}")];
        let nodes = Nodes { arguments: &arguments, shards: Some(1), ..Nodes::with_defaults(&quorated) };
        let (admin, addresses) = nodes.start(&mut servers).await?;
        let client = fill::prepare(&admin, &addresses, paced::DEADLINE).await?;
        fill::fill(&client, args.keys).await?;
        let snapshots: Vec<PathBuf> =
            addresses.iter().map(|address| data_directory(&servers, address).join("snapshots")).collect();
        Box::pin(measure(args, &admin, &client, &snapshots, &servers.pids())).await?;
        client.close().await;
        Ok(())
    })
}

/// Measures the baseline and the split, and prints the report. `snapshots` has each node's snapshot directory.
async fn measure(
    args: &Args,
    admin: &Admin,
    client: &Client,
    snapshots: &[PathBuf],
    pids: &[u32],
) -> Result<(), String> {
    let settle = Duration::from_secs(args.settle);
    // A snapshot that the fill has caused would inflate the baseline.
    let until = Instant::now() + settle;
    while snapshots.iter().any(|directory| has_file(directory, PARENT, ".part")) && Instant::now() < until {
        sleep(POLL_INTERVAL).await;
    }
    let mut paced = Paced::start(client, args.keys, args.rate);
    sleep(WARM_UP).await;
    let first = admin.status().await.map_err(client_error)?;
    let baseline_us = micros(paced.began());
    sleep(Duration::from_secs(args.baseline)).await;
    let before = admin.status().await.map_err(client_error)?;

    eprintln!("splitting");
    let mut memory = pids.iter().map(|pid| Memory::start(*pid)).collect::<Result<Vec<_>, _>>()?;
    let timeline = tokio::select! {
        timeline = Box::pin(split(admin, &before, snapshots, paced.began(), settle)) => timeline?,
        problem = keep_sampling(&mut memory) => return Err(problem),
    };
    memory.iter_mut().try_for_each(Memory::sample)?;
    paced.stop().await?;
    let after = admin.status().await.map_err(client_error)?;

    println!(
        "{} keys in one shard of {} nodes, {} checks/s, {}",
        args.keys,
        pids.len(),
        args.rate,
        machine::describe()
    );
    print_timeline(&timeline, args.settle);
    print_latency(&paced, baseline_us, &timeline);
    print_memory(&memory);
    println!(
        "nodes that finished a regular snapshot of the parent: {} before the split, {} during and after it",
        new_snapshots(&first, &before),
        new_snapshots(&before, &after)
    );
    let expected = expected_usage(&paced, args.keys, timeline.called_us);
    verify(client, &expected, before.next_shard()).await
}

/// Splits the shard, and waits for up to `settle` until the work that follows is done.
async fn split(
    admin: &Admin,
    before: &ClusterStatus,
    snapshots: &[PathBuf],
    began: Instant,
    settle: Duration,
) -> Result<Timeline, String> {
    let (child, keys) = (before.next_shard(), before.nodes.iter().map(keys_on).max().unwrap_or_default());
    let called_us = micros(began);
    admin.shard_split(PARENT, child).await.map_err(client_error)?;
    let mut timeline = Timeline { called_us, returned_us: micros(began), written_us: None, swept_us: None };
    // The callers add no keys and none expire, so any key above the earlier count is foreign.
    let is_swept = |node: &NodeStatus| {
        node.replicas.iter().any(|replica| replica.shard == child && replica.applied_index.0 > 0)
            && keys_on(node) <= keys
    };
    let until = Instant::now() + settle;
    while (timeline.written_us.is_none() || timeline.swept_us.is_none()) && Instant::now() < until {
        sleep(POLL_INTERVAL).await;
        if timeline.written_us.is_none() && snapshots.iter().all(|directory| has_file(directory, child, ".snap")) {
            timeline.written_us = Some(micros(began));
        }
        if timeline.swept_us.is_none() {
            let status = admin.status().await.map_err(client_error)?;
            let is_split = status.shards.iter().all(|shard| shard.splitting_into.is_none());
            timeline.swept_us = (is_split && status.nodes.iter().all(is_swept)).then(|| micros(began));
        }
    }
    Ok(timeline)
}

/// Samples the nodes' memory until that fails, and returns the problem.
async fn keep_sampling(memory: &mut [Memory]) -> String {
    loop {
        if let Err(problem) = memory.iter_mut().try_for_each(Memory::sample) {
            return problem;
        }
        sleep(MEMORY_SAMPLE_INTERVAL).await;
    }
}

/// Returns the number of keys in all replicas of a node, including foreign ones.
fn keys_on(node: &NodeStatus) -> u64 {
    node.replicas.iter().map(|replica| replica.keys).sum()
}

/// Returns whether a snapshot directory has a file of `shard` whose name ends in `suffix`.
fn has_file(directory: &Path, shard: ShardId, suffix: &str) -> bool {
    let group = format!("g{}", shard.0);
    std::fs::read_dir(directory).into_iter().flatten().flatten().any(|entry| {
        let name = entry.file_name().to_string_lossy().into_owned();
        name.ends_with(suffix) && name.split(['-', '.']).next() == Some(group.as_str())
    })
}

/// Returns the number of nodes whose snapshot of the parent is newer in `later` than in `earlier`.
fn new_snapshots(earlier: &ClusterStatus, later: &ClusterStatus) -> usize {
    let index = |node: &NodeStatus| {
        node.replicas.iter().find(|replica| replica.shard == PARENT).map(|replica| replica.snapshot_index)
    };
    let pairs = earlier.nodes.iter().map(index).zip(later.nodes.iter().map(index));
    pairs.filter(|(earlier, later)| earlier.is_some() && later > earlier).count()
}

fn print_timeline(timeline: &Timeline, settle: u64) {
    println!("the split call took {:.1} ms", (timeline.returned_us - timeline.called_us) as f64 / 1e3);
    let when = |at_us: Option<u64>| match at_us {
        Some(at_us) => format!("done {:.1} s after the call", (at_us - timeline.returned_us) as f64 / 1e6),
        None => "not done".to_owned(),
    };
    println!("the child's first snapshots: {}", when(timeline.written_us));
    println!("the sweep of foreign keys: {}", when(timeline.swept_us));
    if timeline.written_us.is_some() && timeline.swept_us.is_some() {
        println!("the measurement ended because both were done");
    } else {
        println!("the measurement ended because the --settle time of {settle} s had passed");
    }
}

fn print_latency(paced: &Paced, baseline_us: u64, timeline: &Timeline) {
    // A check belongs to the split if it was still waiting when the call began.
    let is_affected = |check: &Check| check.ended_us() >= timeline.called_us;
    let rows = [
        ("before", paced.summary(|check| check.due_us >= baseline_us && !is_affected(check))),
        ("during the call", paced.summary(|check| is_affected(check) && check.due_us <= timeline.returned_us)),
        ("after the call", paced.summary(|check| check.due_us > timeline.returned_us)),
        ("during and after", paced.summary(is_affected)),
    ];
    println!("\n{:<18}{:>10}{:>9}{:>13}{:>13}", "", "checks", "failed", "p99", "slowest");
    for (name, Summary { checks, failed, p99_ms, slowest_ms }) in rows {
        println!("{name:<18}{checks:>10}{failed:>9}{p99_ms:>10.2} ms{slowest_ms:>10.2} ms");
    }
}

fn print_memory(memory: &[Memory]) {
    println!("\n{:<8}{:>12}{:>12}{:>9}  source of the peak", "memory", "before", "peak", "ratio");
    for (number, node) in (1_u32..).zip(memory) {
        let source = if node.has_kernel_peak { "VmHWM and samples" } else { "samples only" };
        println!(
            "node {number:<3}{:>8} MiB{:>8} MiB{:>9.2}  {source}",
            node.before >> 20,
            node.peak >> 20,
            node.ratio()
        );
    }
    println!("worst ratio: {:.2}\n", memory.iter().map(Memory::ratio).fold(0.0, f64::max));
}

/// Returns a sample of keys with the usage that each may have: the fill's unit, its grants, and perhaps its failed
/// checks. The sample has evenly spaced keys, and the first ones that were checked once the split had begun.
fn expected_usage(paced: &Paced, keys: u64, called_us: u64) -> BTreeMap<u64, RangeInclusive<u64>> {
    let checks = paced.checks();
    let spaced = (0..SAMPLE_KEYS).map(|at| at * keys / SAMPLE_KEYS);
    let busy = checks.iter().filter(|check| check.ended_us() >= called_us).map(|check| check.key);
    let mut usage: BTreeMap<u64, RangeInclusive<u64>> =
        spaced.chain(busy.take(SAMPLE_KEYS as usize)).map(|key| (key, 1..=1)).collect();
    for check in checks.iter() {
        if let Some(units) = usage.get_mut(&check.key) {
            let least = *units.start() + u64::from(check.outcome == Outcome::Granted);
            let most = *units.end() + u64::from(check.outcome != Outcome::Denied);
            *units = least..=most;
        }
    }
    usage
}

/// Peeks at the keys of `expected`, prints the result, and fails if one has another usage.
async fn verify(client: &Client, expected: &BTreeMap<u64, RangeInclusive<u64>>, child: ShardId) -> Result<(), String> {
    let keys: Vec<u64> = expected.keys().copied().collect();
    let (mut moved, mut wrong) = (0, Vec::new());
    for batch in keys.chunks(fill::BATCH_KEYS as usize) {
        let peeks = batch.iter().map(|key| CheckSpec::from(limit(policy_of(*key), text(*key))).peek());
        for (key, decided) in batch.iter().zip(client.check_many(peeks).await) {
            let decision = decided.map_err(client_error)?;
            let (used, units) = (fill::LIMIT.saturating_sub(decision.remaining), &expected[key]);
            moved += usize::from(decision.receipt.shard == child);
            if !units.contains(&used) {
                wrong.push(format!("{} of {} has used {used} units, not {units:?}", text(*key), policy_of(*key)));
            }
        }
    }
    println!(
        "usage survived on {} of {} sampled keys; the child has {moved} of the sample",
        keys.len() - wrong.len(),
        keys.len()
    );
    match wrong.first() {
        None => Ok(()),
        Some(example) => Err(format!("{} keys have the wrong usage after the split; {example}", wrong.len())),
    }
}
