//! `bench-cluster`: benchmarks of whole clusters, run as real processes on one machine.
//!
//! `overhead`, `idle`, `failover`, `snapshot`, `split`, `scale`, `placement`, `soak`, `stalls` and `overload` measure
//! Quorate alone, each in the module of that name. `durable` compares the calls that wait for a commit with Redis.
//!
//! `peers` compares Quorate with other rate limiters, using the same callers, keys and token bucket for all. In each
//! round, every contender is started, measured and stopped in turn, and each figure is the median over the rounds.
//! Noise from the machine thus affects all contenders alike, so ratios are meaningful even if absolute figures are not.
//!
//! ```text
//! round ─► start a contender ─► for each case: warm up, then measure ─► stop the contender ─► next contender
//! ```
//!
//! These benchmarks are not a CI gate: nothing here fails for being slow.
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "prints a report and progress")]

mod books;
mod cases;
mod contenders;
mod durable;
mod echo;
mod failover;
mod fill;
mod gateway;
mod http;
mod idle;
mod keys;
mod machine;
mod measure;
mod overhead;
mod overload;
mod paced;
mod plans;
mod plot;
mod quorate;
mod ratios;
mod redis;
mod report;
mod resp;
mod scale;
mod servers;
mod slow;
mod snapshot;
mod soak;
mod split;
mod stalls;
mod throttlecrab;

use std::future::Future;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Parser, Subcommand};

use crate::cases::Case;
use crate::contenders::{Contender, Setup};
use crate::measure::Timing;
use crate::report::Report;

/// Every contender's client uses the same allocator, which is also the one that nodes use.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Arguments of `bench-cluster`.
#[derive(Debug, Parser)]
#[command(about = "Benchmarks whole Quorate clusters, run as local processes")]
struct Args {
    #[command(subcommand)]
    benchmark: Benchmark,
}

#[derive(Debug, Subcommand)]
enum Benchmark {
    /// Compare Quorate with Redis, throttlecrab-server and bare gRPC
    Peers(Peers),
    /// Compare checks that are safe to retry, plain checks and checks with escrow with each other and with Redis
    Durable(durable::Args),
    /// Send billed checks with request IDs through kills and a split, and verify the exported totals
    Soak(soak::Args),
    /// Compare the peak rate of leaders placed by load with those of leaders that stay together or spread
    Placement(scale::placement::Args),
    /// Measure the CPU cost of TLS and of key tracking
    Overhead(overhead::Args),
    /// Measure the CPU usage of an idle cluster
    Idle(idle::Args),
    /// Measure how quickly shards recover after their leader is killed
    Failover(failover::Args),
    /// Measure the effect of a large snapshot on latency and memory
    Snapshot(snapshot::Args),
    /// Measure the effect of splitting a large shard on latency and memory
    Split(split::Args),
    /// Measure the memory of assigned keys, and the effect of editing their plan and exporting their usage
    Plans(plans::Args),
    /// Measure importing, exporting and reconciling the credits of many customers
    Books(books::Args),
    /// Measure how a fleet of clients recovers from faults, and how administrative calls delay checks
    Stalls(stalls::Args),
    /// Measure how throughput and capacity grow as nodes with a CPU quota join
    Scale(scale::Args),
    /// Measure a cluster under ten times its peak load
    Overload(overload::Args),
    /// Run only the echo server, on the given port
    #[command(hide = true)]
    Echo { port: u16 },
    /// Run a node with artificially slow fsync
    #[command(hide = true)]
    Node(slow::Args),
}

/// Arguments of `bench-cluster peers`.
#[derive(Debug, clap::Args)]
struct Peers {
    /// Number of rounds; the report shows the medians
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
    /// Seconds to measure each case, after a warm-up of a fifth of that
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
    /// Number of distinct keys
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
    /// Run only these contenders [default: all]
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<Contender>,
    /// Run the cases whose name in the report contains this text; can be repeated [default: all]
    #[arg(long, value_name = "TEXT")]
    case: Vec<String>,
    /// Run the cases that the goals are computed from, and those at a fixed rate; --case adds others
    #[arg(long)]
    goals: bool,
    /// Number of shards [default: as in a new cluster]
    #[arg(long)]
    shards: Option<u32>,
    /// Parent of the on-disk data directories [default: the temporary directory]
    #[arg(long)]
    disk: Option<PathBuf>,
    /// Parent of the in-memory data directories
    #[arg(long, default_value = "/dev/shm")]
    tmpfs: PathBuf,
    /// Path of the `quorated` to measure, with `quorate-gateway` next to it [default: next to this program]
    #[arg(long)]
    quorated: Option<PathBuf>,
    /// Also load the Envoy rate limit service at this address. In the domain `bench`, it must allow each value of the
    /// key `minutely` 1,000,000 calls per minute
    #[arg(long, value_name = "HOST:PORT", requires = "rls_pids")]
    rls: Option<String>,
    /// The processes of that service and of its store, whose CPU time counts
    #[arg(long, value_name = "PID", value_delimiter = ',', requires = "rls")]
    rls_pids: Vec<u32>,
    /// Write all runs and medians to this file as JSON
    #[arg(long)]
    json: Option<PathBuf>,
    /// Write a bar chart to this file as SVG
    #[arg(long)]
    plot: Option<PathBuf>,
}

impl Peers {
    /// Returns the cases of `contender` that the flags choose.
    fn cases_of(&self, contender: Contender) -> Vec<Case> {
        let is_chosen = |case: &Case| {
            (!self.goals && self.case.is_empty())
                || (self.goals && (ratios::has_goal(*case) || case.is_paced()))
                || self.case.iter().any(|text| case.name.contains(text))
        };
        contender.cases().iter().copied().filter(is_chosen).collect()
    }
}

fn main() -> ExitCode {
    let done = match Args::parse().benchmark {
        Benchmark::Peers(peers) => run(peers),
        Benchmark::Durable(args) => durable::run(&args),
        Benchmark::Soak(args) => soak::run(&args),
        Benchmark::Placement(args) => scale::placement::run(&args),
        Benchmark::Overhead(args) => overhead::run(&args),
        Benchmark::Idle(args) => idle::run(&args),
        Benchmark::Failover(args) => failover::run(&args),
        Benchmark::Snapshot(args) => snapshot::run(&args),
        Benchmark::Split(args) => split::run(&args),
        Benchmark::Plans(args) => plans::run(&args),
        Benchmark::Books(args) => books::run(&args),
        Benchmark::Stalls(args) => stalls::run(&args),
        Benchmark::Scale(args) => scale::run(&args),
        Benchmark::Overload(args) => overload::run(&args),
        Benchmark::Echo { port } => echo::serve(port),
        Benchmark::Node(args) => slow::serve(&args),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(problem) => {
            eprintln!("bench-cluster: {problem}");
            ExitCode::FAILURE
        }
    }
}

fn run(args: Peers) -> Result<(), String> {
    let measured = Duration::from_secs(args.seconds);
    let setup = Setup {
        disk: args.disk.clone().unwrap_or_else(std::env::temp_dir),
        tmpfs: args.tmpfs.clone(),
        quorated: quorated(args.quorated.as_deref())?,
        shards: args.shards,
        keys: keys::KeySequence::drawn(args.keys),
        times: Timing { warm: measured / 5, measured },
        other_rls: args.rls.clone().map(|address| (address, args.rls_pids.clone())),
    };
    let contenders = if args.only.is_empty() { Contender::ALL.to_vec() } else { args.only.clone() };
    let mut chosen: Vec<_> = contenders.into_iter().map(|contender| (contender, args.cases_of(contender))).collect();
    chosen.retain(|(_, cases)| !cases.is_empty());
    if chosen.is_empty() {
        return Err("no case of the chosen contenders matches --case or --goals".to_owned());
    }
    let shards = args.shards.unwrap_or(1);
    let mut report = Report::new(args.rounds, args.keys, args.seconds, shards);
    chosen.retain(|(contender, _)| {
        let Some(missing) = contender.missing(&setup) else { return true };
        eprintln!("{}: skipped: {missing}", contender.name());
        report.leave_out(contender.name(), missing);
        false
    });
    let ended = (1..=args.rounds).try_for_each(|round| {
        for (contender, cases) in &chosen {
            eprintln!("round {round} of {}: {}", args.rounds, contender.name());
            for (case, measured) in contender.run(&setup, cases)? {
                report.add(case, measured);
            }
        }
        Ok(())
    });
    // Report the completed measurements even if a later one failed.
    println!("{report}");
    if let Some(path) = &args.json {
        report::write_json(path, &report.json())?;
    }
    if let Some(path) = &args.plot {
        plot::draw(&report.medians(), path)?;
    }
    ended
}

/// Returns the given path of `quorated`, or by default the path next to this program.
fn quorated(named: Option<&Path>) -> Result<PathBuf, String> {
    match named {
        Some(path) => Ok(path.to_owned()),
        None => Ok(this_program()?.with_file_name("quorated")),
    }
}

fn this_program() -> Result<PathBuf, String> {
    std::env::current_exe().map_err(|error| format!("cannot find the path of this program: {error}"))
}

/// Runs `work` on a single-threaded runtime, as the nodes do.
fn on_one_thread<T>(work: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    runtime()?.block_on(tokio::task::LocalSet::new().run_until(work))
}

/// Creates a single-threaded runtime.
fn runtime() -> Result<tokio::runtime::Runtime, String> {
    tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(|error| error.to_string())
}
