//! Measures the effect of a large snapshot: caller latency and leader memory while it is written, compared with before.
//!
//! A snapshot starts when its temporary file appears and ends when that file is renamed. Callers send checks at a fixed
//! rate, and latency counts from each check's scheduled time, so a stall counts against every check that it delays.

use std::cell::{Cell, RefCell};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use quorate_client::Client;
use quorate_client::admin::Admin;
use tokio::time::sleep;

use crate::paced::{self, Paced, micros};
use crate::quorate::{Nodes, client_error, data_directory};
use crate::report::median;
use crate::servers::{Servers, resident};
use crate::{fill, machine};

/// Interval between checks for the snapshot's temporary file.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Interval between samples of the leader's memory.
const MEMORY_SAMPLE_INTERVAL: Duration = Duration::from_millis(50);
/// Time before the temporary file appears and after it is renamed that still counts as part of the snapshot.
const MARGIN: Duration = Duration::from_millis(100);

/// Arguments of `bench-cluster snapshot`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of keys in the single shard
    #[arg(long, default_value_t = 10_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
    /// Checks per second across all callers
    #[arg(long, default_value_t = 50_000, value_parser = clap::value_parser!(u64).range(1..))]
    rate: u64,
    /// Number of snapshots to measure
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=100))]
    snapshots: u64,
    /// Number of nodes that hold the shard
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=9))]
    nodes: u64,
    /// Path of the `quorated` to measure [default: next to this program]
    #[arg(long)]
    quorated: Option<PathBuf>,
}

/// The memory samples collected so far. Times are in microseconds since the callers started.
#[derive(Default)]
struct Samples {
    /// The time of each memory sample and the leader's resident bytes.
    memory: RefCell<Vec<(u64, u64)>>,
    stopped: Cell<bool>,
}

pub(crate) fn run(args: &Args) -> Result<(), String> {
    let quorated = crate::quorated(args.quorated.as_deref())?;
    crate::on_one_thread(async {
        let mut servers = Servers::under(&std::env::temp_dir())?;
        let nodes = Nodes { count: args.nodes as usize, shards: Some(1), ..Nodes::with_defaults(&quorated) };
        let (admin, addresses) = nodes.start(&mut servers).await?;
        let client = fill::prepare(&admin, &addresses, paced::DEADLINE).await?;
        fill::fill(&client, args.keys).await?;
        let leader = leader(&admin).await?;
        let part = data_directory(&servers, &addresses[leader]).join("snapshots/g1.part");
        let pid = servers.pids()[leader];
        measure(args, &client, &part, pid).await?;
        client.close().await;
        Ok(())
    })
}

/// Returns the index of the node that leads the only shard.
async fn leader(admin: &Admin) -> Result<usize, String> {
    let status = admin.status().await.map_err(client_error)?;
    let leader = status.shards.first().and_then(|shard| shard.leader).ok_or("the shard has no leader")?;
    status
        .nodes
        .iter()
        .position(|node| node.id == leader)
        .ok_or_else(|| "the leader is not in the node list".to_owned())
}

async fn measure(args: &Args, client: &Client, part: &Path, pid: u32) -> Result<(), String> {
    let mut paced = Paced::start(client, args.keys, args.rate);
    let (samples, began) = (Rc::new(Samples::default()), paced.began());
    let memory = Rc::clone(&samples);
    let watched = tokio::task::spawn_local(async move {
        while !memory.stopped.get() {
            let bytes = resident(pid)?;
            memory.memory.borrow_mut().push((micros(began), bytes));
            sleep(MEMORY_SAMPLE_INTERVAL).await;
        }
        Ok::<_, String>(())
    });
    println!(
        "{} keys in one shard of {} nodes, {} checks/s, {}",
        args.keys,
        args.nodes,
        args.rate,
        machine::describe()
    );
    println!(
        "{:>10}{:>14}{:>14}{:>9}{:>14}{:>12}{:>9}",
        "snapshot", "p99 before", "p99 during", "ratio", "memory", "peak", "ratio"
    );
    let (mut slower, mut larger) = (Vec::new(), Vec::new());
    for _ in 0..args.snapshots {
        // Skip a snapshot that is already in progress, since there is no baseline for it.
        until(|| !part.exists()).await;
        until(|| part.exists()).await;
        let from = micros(began);
        until(|| !part.exists()).await;
        let margin = MARGIN.as_micros() as u64;
        let (from, to) = (from.saturating_sub(margin), micros(began) + margin);
        sleep(2 * MARGIN).await;
        let length = to - from;
        let p99 = |from: u64, to: u64| paced.summary(|check| (from..to).contains(&check.due_us)).p99_ms;
        let (before, during) = (p99(from.saturating_sub(length), from), p99(from, to));
        let most = |from: u64, to: u64| {
            let memory = samples.memory.borrow();
            let bytes = memory.iter().filter(|(at, _)| (from..to).contains(at)).map(|(_, bytes)| *bytes);
            bytes.max().map_or(f64::NAN, |bytes| bytes as f64 / f64::from(1 << 20))
        };
        let (memory, peak) = (most(from.saturating_sub(length), from), most(from, to));
        slower.push(during / before);
        larger.push(peak / memory);
        println!(
            "{:>8.1} s{before:>11.2} ms{during:>11.2} ms{:>9.2}{memory:>10.0} MiB{peak:>8.0} MiB{:>9.2}",
            length as f64 / 1e6,
            during / before,
            peak / memory
        );
        paced.clear();
        samples.memory.borrow_mut().clear();
    }
    println!("median: p99 x {:.2}, memory x {:.2}; {} checks failed", median(slower), median(larger), paced.failed());
    samples.stopped.set(true);
    paced.stop().await?;
    watched.await.map_err(|error| error.to_string())?
}

async fn until(is: impl Fn() -> bool) {
    while !is() {
        sleep(POLL_INTERVAL).await;
    }
}
