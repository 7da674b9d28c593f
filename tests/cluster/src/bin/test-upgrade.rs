//! Runs the steps of [`quorate_tests::upgrade`] and prints their results: `just test-upgrade`.

#![allow(clippy::print_stdout, clippy::print_stderr, reason = "the program prints its report and errors")]

use std::io;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use quorate_tests::upgrade::{Released, Totals, Trial, TrialConfig, steps};
use tokio::time::Instant;

/// Upgrades a cluster of release 0.7.0 under load, rolls it back, upgrades it again and raises its version.
#[derive(Parser)]
struct Args {
    /// Start at cluster version 7, as if the operator had not run `cluster upgrade` first
    #[arg(long)]
    unraised: bool,
    /// Directory with the release's `quorated` and `quorate` [default: build them from git history]
    #[arg(long, value_name = "DIR", env = "QUORATE_RELEASED_DIR")]
    released: Option<PathBuf>,
    /// Checks per second of the current client, and also of the released clients together
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u32).range(100..=100_000))]
    rate: u32,
    /// Deadline of each check in milliseconds
    #[arg(long, default_value_t = 250, value_parser = clap::value_parser!(u64).range(1..=60_000))]
    deadline_ms: u64,
}

#[tokio::main(worker_threads = 2)]
async fn main() -> ExitCode {
    let args = Args::parse();
    let prebuilt = args.released.map(|directory| Released::prebuilt(&directory));
    let released = match prebuilt.unwrap_or_else(build_released) {
        Ok(released) => released,
        Err(error) => {
            eprintln!("test-upgrade: {error}");
            return ExitCode::FAILURE;
        }
    };
    let config =
        TrialConfig { rate: args.rate, deadline: Duration::from_millis(args.deadline_ms), is_unraised: args.unraised };
    tokio::select! {
        code = run(released, config) => code,
        _ = tokio::signal::ctrl_c() => ExitCode::from(130),
    }
}

/// Builds the release in the target directory that this program was built in.
fn build_released() -> io::Result<Released> {
    let this = std::env::current_exe()?;
    let target = this.ancestors().nth(2).ok_or_else(|| io::Error::other("this program is in no target directory"))?;
    Released::build(target)
}

async fn run(released: Released, config: TrialConfig) -> ExitCode {
    let began = Instant::now();
    let mut trial = Trial::start(released, config).await;
    for step in steps(config) {
        println!("{:>4} s  {step:?}", began.elapsed().as_secs());
        step.run(&mut trial).await;
    }
    let totals = trial.finish().await;
    println!("{:>4} s  no charge was lost or doubled; deadline {:?}\n", began.elapsed().as_secs(), config.deadline);
    println!("{:<10}{:>10}{:>8}{:>14}", "clients", "checks", "failed", "slowest (ms)");
    for (build, Totals { checks, failed, slowest }) in totals {
        println!("{:<10}{checks:>10}{failed:>8}{:>14.1}", format!("{build:?}"), slowest.as_secs_f64() * 1e3);
    }
    if totals.iter().any(|(_, totals)| totals.failed > 0) {
        eprintln!("test-upgrade: some checks failed; the test needs an otherwise idle machine");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}
