//! Runs a batch of seeds without a planted fault.

use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};

use anstream::eprintln;
use quorate_sim::common::coverage::Fault;
use quorate_sim::runner::batch::{Summary, run_batch};
use quorate_sim::schedule::options::Options;
use quorate_sim::schedule::theme::Theme;
use quorate_sim::world::RunResult;
use tokio::time::Instant;

use crate::args::{Args, DEFAULT_SEEDS, usage_error};
use crate::child::run_in_child;
use crate::interrupt::is_interrupted;
use crate::report::{COVERAGE_SEEDS, print_failure, print_summary};

/// The number of seeds between progress lines.
const PROGRESS_INTERVAL_SEEDS: u64 = 100;

/// Runs the batch of seeds and prints its summary. Returns whether it passed.
pub(crate) fn run_seeds(args: &Args, started: Instant) -> bool {
    let first = args.options();
    let count = args.seeds.unwrap_or(DEFAULT_SEEDS);
    let mut summary = args.totals.as_deref().map(read_totals).unwrap_or_default();
    eprintln!(
        "running up to {count} seeds, starting at {}; press Ctrl-C to stop early and print the summary",
        first.seed
    );
    let left = AtomicUsize::new(args.shrink);
    let on_result = |result: &RunResult| {
        if result.violations.is_empty() {
            return;
        }
        let shrinks = left.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).is_ok();
        print_failure(&Options { seed: result.seed, ..first.clone() }, result, shrinks);
    };
    let should_continue = |so_far: &Summary| {
        let took = started.elapsed().as_secs();
        if so_far.seeds.is_multiple_of(PROGRESS_INTERVAL_SEEDS) {
            eprintln!("{} seeds, {} failed, {took} s", so_far.seeds, so_far.failed.len());
        }
        let has_time = args.minutes.is_none_or(|minutes| took / 60 < minutes);
        !is_interrupted() && (has_time || so_far.seeds < COVERAGE_SEEDS)
    };
    summary.merge(run_batch(&first, args.batch(count), run_in_child, on_result, should_continue));
    let is_narrowed = !Options { theme: None, ..first.clone() }.is_fully_random();
    let shortfalls = match first.theme {
        _ if args.partial || is_narrowed || summary.seeds < COVERAGE_SEEDS || is_interrupted() => None,
        None => Some(summary.shortfalls()),
        Some(Theme::Credits) => Some(summary.missing(Fault::needs_credits)),
        Some(Theme::Commands | Theme::Pairs) => {
            Some(summary.missing(|fault| matches!(fault, Fault::CommandAccepted | Fault::CommandRefused)))
        }
        Some(Theme::Service) => Some(summary.service_shortfalls()),
        Some(_) => None,
    };
    let passed = print_summary(&summary, shortfalls);
    if let Some(file) = args.totals.as_deref().filter(|_| passed && !is_interrupted()) {
        let json = serde_json::to_vec(&summary).expect("a summary can be serialized");
        std::fs::write(file, json).unwrap_or_else(|error| unusable_totals(file, &error));
    }
    passed
}

/// Reads the totals of earlier batches. There are none if `file` does not exist.
fn read_totals(file: &Path) -> Summary {
    match std::fs::read(file) {
        Ok(json) => serde_json::from_slice(&json).unwrap_or_else(|error| unusable_totals(file, &error)),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Summary::default(),
        Err(error) => unusable_totals(file, &error),
    }
}

fn unusable_totals(file: &Path, error: &dyn std::error::Error) -> ! {
    usage_error(&format!("cannot use {} for `--totals`: {error}", file.display()))
}
