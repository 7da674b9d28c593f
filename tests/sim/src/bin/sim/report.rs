//! Prints the results of runs and batches.
//!
//! The program prints with `anstream`'s macros, which do not panic if the reader has closed the pipe.

use anstream::println;
use quorate_sim::runner::batch::{NONDETERMINISM, Summary};
use quorate_sim::runner::shrink::shrink;
use quorate_sim::schedule::options::Options;
use quorate_sim::world::RunResult;

use crate::child::run_in_child;
use crate::interrupt::is_interrupted;

/// The number of seeds in which every kind of fault must occur at least once.
pub(crate) const COVERAGE_SEEDS: u64 = 200;

/// Prints the result of a failed seed. If `shrinks` is set, also shrinks the run and prints the smallest failure.
pub(crate) fn print_failure(options: &Options, result: &RunResult, shrinks: bool) {
    print_result(options, result);
    if shrinks && !is_interrupted() {
        let run = |options: &Options| match is_interrupted() {
            true => RunResult::failed(options.seed, "interrupted".to_owned()),
            false => run_in_child(options),
        };
        let (smallest, result) = shrink(options, result.clone(), run);
        println!("  after shrinking:");
        print_result(&smallest, &result);
    }
}

/// Prints the result of one run and, if it failed, the command that reproduces it.
pub(crate) fn print_result(options: &Options, result: &RunResult) {
    let RunResult { seed, decisions, simulated, hash, .. } = result;
    let trace = hash.map(|hash| format!(", trace {hash:016x}")).unwrap_or_default();
    println!("seed {seed}: {decisions} decisions in {simulated:?}{trace}");
    for violation in &result.violations {
        println!("  FAILED {violation}");
    }
    if !result.violations.is_empty() {
        let twice = if result.violations == [NONDETERMINISM] { "--seeds 1 --again 1 --from " } else { "" };
        println!("  to reproduce: cargo sim {twice}{}", options.arguments().join(" "));
    }
}

/// Prints the summary of a batch and returns whether it passed. It also fails if it has `shortfalls` in its coverage,
/// which are `None` if that was not checked.
pub(crate) fn print_summary(summary: &Summary, shortfalls: Option<Vec<String>>) -> bool {
    let Summary { seeds, decisions, simulated, cpu, failed, .. } = summary;
    let hours = simulated.as_secs_f64() / 3_600.0;
    println!("{seeds} seeds, {decisions} decisions checked, {hours:.2} simulated hours; {} failed", failed.len());
    println!("{} seeds were run twice to check determinism", summary.repeated);
    println!("{:.1} simulated seconds per CPU second", simulated.div_duration_f64(*cpu));
    for (fault, times) in summary.coverage.all() {
        println!("{times:>9} × {fault}");
    }
    if shortfalls.is_none() {
        println!(
            "fault coverage was not checked: that needs {COVERAGE_SEEDS} seeds, no interruption, no `--partial`, and no option that narrows the runs"
        );
    }
    let shortfalls = shortfalls.unwrap_or_default();
    shortfalls.iter().for_each(|shortfall| println!("FAILED {shortfall}"));
    failed.is_empty() && shortfalls.is_empty()
}
