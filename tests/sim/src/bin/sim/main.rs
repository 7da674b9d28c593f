//! The `sim` command: prints the trace of one seed, or runs a batch of seeds and prints a summary.

#![allow(clippy::print_stdout, clippy::print_stderr, reason = "this is a command-line program")]

mod args;
mod child;
mod interrupt;
#[cfg(feature = "planted")]
mod planted;
mod report;
mod seeds;

use std::process::ExitCode;

use anstream::println;
use clap::Parser as _;
#[cfg(feature = "planted")]
use quorate_core::planted::Planted;
use quorate_sim::common::trace::LogWriter;
#[cfg(feature = "planted")]
use quorate_sim::runner::planted::TABLE_PATH;
use quorate_sim::schedule::options::Options;
use quorate_sim::world;
use tokio::time::Instant;

use crate::args::{Args, DEFAULT_SEEDS, usage_error};
use crate::child::run_for_parent;
use crate::interrupt::{EXIT_INTERRUPTED, handle_interrupts, is_interrupted};
#[cfg(feature = "planted")]
use crate::planted::run_planted;
use crate::report::print_result;
use crate::seeds::run_seeds;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let args = Args::parse();
    #[cfg(feature = "planted")]
    if let Some(name) = args.planted.as_deref().filter(|name| Planted::named(name).is_none())
        && (name != "all" || args.seed.is_some())
    {
        usage_error(&format!("unknown planted fault {name:?}: pass `--planted` a name from {TABLE_PATH}"));
    }
    if args.from.checked_add(args.seeds.unwrap_or(DEFAULT_SEEDS)).is_none() {
        usage_error("`--from` plus the number of seeds overflows a 64-bit integer: use a lower `--from`");
    }
    if let Some(level) = &args.log {
        tracing_subscriber::fmt()
            .with_env_filter(level)
            .without_time()
            .with_ansi(false)
            .with_writer(|| LogWriter)
            .init();
    }
    if let Some(parent) = args.outcome {
        return run_for_parent(&args.options(), parent);
    }
    match args.seed {
        Some(_) => run_one(&args.options()),
        None => run_all(&args),
    }
}

/// Runs one seed in this process and prints its trace.
fn run_one(options: &Options) -> ExitCode {
    let result = world::run(&Options { keep_trace: true, ..options.clone() });
    result.trace.iter().for_each(|line| println!("{line}"));
    print_result(options, &result);
    if result.violations.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Runs the planted faults, then the batch of seeds. The arguments may request only one of the two.
fn run_all(args: &Args) -> ExitCode {
    let (started, _handler) = (Instant::now(), handle_interrupts());
    #[cfg(feature = "planted")]
    let planted = args.planted.as_deref().map(|name| run_planted(args, name));
    #[cfg(not(feature = "planted"))]
    let planted: Option<(usize, usize)> = None;
    let has_seeds = planted.is_none() || args.seeds.is_some() || args.minutes.is_some();
    let mut passed = !has_seeds || is_interrupted() || run_seeds(args, started);
    if let Some((caught, tried)) = planted {
        println!("{caught} of {tried} planted faults caught");
        passed &= caught == tried;
    }
    if is_interrupted() {
        ExitCode::from(EXIT_INTERRUPTED)
    } else if passed {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}
