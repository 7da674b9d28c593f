//! Checks that the simulator detects the planted faults.

use anstream::println;
use quorate_core::planted::Planted;
use quorate_sim::runner::batch::{BatchConfig, run_batch};
use quorate_sim::runner::planted::{self, PlantedFault, TABLE_PATH};
use quorate_sim::schedule::options::Options;

use crate::args::{Args, usage_error};
use crate::child::run_in_child;
use crate::interrupt::is_interrupted;
use crate::report::{print_failure, print_result};

/// Runs the planted fault `name`, or each one in turn if `name` is "all". Returns the numbers caught and tried.
pub(crate) fn run_planted(args: &Args, name: &str) -> (usize, usize) {
    let chosen = Planted::named(name).map_or_else(|| Planted::ALL.to_vec(), |fault| vec![fault]);
    let mut entries = planted::table().unwrap_or_else(|problem| usage_error(&problem));
    if let Some(unknown) = entries.keys().find(|name| Planted::named(name).is_none()) {
        usage_error(&format!("{TABLE_PATH} lists the unknown planted fault {unknown}: remove its entry"));
    }
    let mut caught = 0;
    for &fault in &chosen {
        let Some(entry) = entries.remove(&format!("{fault:?}")) else {
            println!("FAILED {fault:?}: add an entry for this fault to {TABLE_PATH}");
            continue;
        };
        let first = Options { planted: Some(fault), theme: args.theme.or(entry.theme), ..args.options() };
        // Try the recorded seed first. It is enough unless a code change has altered that seed's run.
        let known = || search(&entry, &Options { seed: entry.seed, ..first.clone() }, args.batch(1));
        let mut found = if args.search { Ok(None) } else { known() };
        if found == Ok(None) {
            found = search(&entry, &first, args.batch(args.budget));
        }
        match found {
            Ok(Some((seed, violations))) => {
                println!("{fault:?}: caught by seed {seed}: {:.200}", violations.join("; "));
                caught += 1;
                if chosen.len() == 1 {
                    let options = Options { seed, ..first };
                    print_failure(&options, &run_in_child(&options), args.shrink > 0);
                }
            }
            Err(seed) => println!("FAILED {fault:?}: seed {seed} also fails without the planted fault"),
            Ok(None) if is_interrupted() => break,
            Ok(None) => {
                println!("FAILED {fault:?}: not detected in {} seeds by the checkers {:?}", args.budget, entry.checkers)
            }
        }
    }
    (caught, chosen.len())
}

/// Returns the lowest of `seeds` in which one of the planted fault's expected checkers fails, with the violations.
///
/// # Errors
///
/// Returns the seed if it also fails without the planted fault.
fn search(entry: &PlantedFault, first: &Options, seeds: BatchConfig) -> Result<Option<(u64, Vec<String>)>, u64> {
    let fails_without_fault = std::sync::OnceLock::new();
    let run = |options: &Options| {
        let mut result = run_in_child(options);
        result.violations.retain(|violation| entry.is_found_by(violation));
        if !result.violations.is_empty() {
            // Control run: a seed that also fails without the fault does not prove that the fault was detected.
            let without = Options { planted: None, ..options.clone() };
            let control = run_in_child(&without);
            if !control.violations.is_empty() {
                print_result(&without, &control);
                fails_without_fault.get_or_init(|| options.seed);
            }
        }
        result
    };
    // Skip the determinism check: a differing trace would not be caused by the planted fault.
    let seeds = BatchConfig { repeat_every: u64::MAX, ..seeds };
    let summary = run_batch(first, seeds, run, |_| {}, |so_far| so_far.failed.is_empty() && !is_interrupted());
    fails_without_fault.into_inner().map_or_else(|| Ok(summary.failed.into_iter().min()), Err)
}
