//! Runs a batch of seeds in parallel and sums up the results.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::common::coverage::{Coverage, Fault};
use crate::schedule::options::Options;
use crate::world::RunResult;

/// The minimum average number of cluster decisions per seed. With fewer, the checkers have too little to check.
const MIN_DECISIONS_PER_SEED: u64 = 1_000;
/// The failure message for a seed whose two runs differ.
pub const NONDETERMINISM: &str = "nondeterminism: two runs of the same seed produced different traces";

/// The totals of a batch of seeds.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Summary {
    /// The number of seeds that were run.
    pub seeds: u64,
    /// The number of seeds that were run twice to check determinism.
    pub repeated: u64,
    /// The number of calls that the cluster decided.
    pub decisions: u64,
    /// The total simulated time.
    pub simulated: Duration,
    /// The total CPU time.
    pub cpu: Duration,
    /// The number of times that each kind of fault occurred.
    pub coverage: Coverage,
    /// Each failed seed with its violations.
    pub failed: Vec<(u64, Vec<String>)>,
}

impl Summary {
    /// Returns the batch's coverage gaps: too few decisions per seed, and kinds of fault that never occurred.
    pub fn shortfalls(&self) -> Vec<String> {
        let mut shortfalls = Vec::new();
        if self.seeds > 0 && self.decisions / self.seeds < MIN_DECISIONS_PER_SEED {
            shortfalls.push(format!(
                "the seeds averaged {} decisions; the minimum is {MIN_DECISIONS_PER_SEED}",
                self.decisions / self.seeds
            ));
        }
        shortfalls
            .extend(self.missing(|fault| !(fault.needs_credits() || fault.needs_service() || fault.needs_commands())));
        shortfalls
    }

    /// Returns the gaps of a batch of the theme `service`: events that never occurred, and too many excused bills.
    pub fn service_shortfalls(&self) -> Vec<String> {
        let mut shortfalls = self.missing(|fault| fault.needs_service() && !Fault::EXCUSES.contains(&fault));
        let excused: u64 = Fault::EXCUSES.iter().map(|excuse| self.coverage.times(*excuse)).sum();
        let served = self.coverage.times(Fault::OrderServed);
        if excused * 100 >= served {
            shortfalls
                .push(format!("exceptions excused {excused} bills for {served} served orders; that is 1% or more"));
        }
        shortfalls
    }

    /// Returns a line for each kind of fault that `is_required` and never occurred.
    pub fn missing(&self, is_required: fn(Fault) -> bool) -> Vec<String> {
        let never = self.coverage.all().into_iter().filter(|(fault, times)| *times == 0 && is_required(*fault));
        never.map(|(fault, _)| format!("this fault never occurred in any seed: {fault}")).collect()
    }
}

/// The size and parallelism of a batch.
#[derive(Debug, Clone, Copy)]
pub struct BatchConfig {
    /// The number of consecutive seeds to run.
    pub count: u64,
    /// The number of seeds to run in parallel.
    pub threads: usize,
    /// Seeds that are a multiple of this number are run twice to check determinism.
    pub repeat_every: u64,
}

/// Runs consecutive seeds with `run`, starting at `first.seed`, and passes each result to `on_result`. Starts no more
/// seeds once `should_continue` returns false for the summary so far.
pub fn run_batch(
    first: &Options,
    seeds: BatchConfig,
    run: impl Fn(&Options) -> RunResult + Sync,
    on_result: impl Fn(&RunResult) + Sync,
    should_continue: impl Fn(&Summary) -> bool + Sync,
) -> Summary {
    let BatchConfig { count, threads, repeat_every } = seeds;
    let (next, stop) = (AtomicU64::new(first.seed), AtomicBool::new(false));
    let summary = Mutex::new(Summary::default());
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed.wrapping_sub(first.seed) >= count || stop.load(Ordering::Relaxed) {
                        return;
                    }
                    let twice = seed % repeat_every == 0;
                    let options = Options { seed, hashed: twice, ..first.clone() };
                    let mut result = run(&options);
                    if twice {
                        let second = run(&options);
                        if second.hash != result.hash {
                            result.violations.push(NONDETERMINISM.to_owned());
                        }
                    }
                    on_result(&result);
                    let mut summary = summary.lock().unwrap_or_else(PoisonError::into_inner);
                    summary.add(result);
                    if !should_continue(&summary) {
                        stop.store(true, Ordering::Relaxed);
                    }
                }
            });
        }
    });
    summary.into_inner().unwrap_or_else(PoisonError::into_inner)
}

impl Summary {
    /// Adds the totals of another batch.
    pub fn merge(&mut self, other: Summary) {
        self.seeds += other.seeds;
        self.repeated += other.repeated;
        self.decisions += other.decisions;
        self.simulated += other.simulated;
        self.cpu += other.cpu;
        self.coverage.merge(&other.coverage);
        self.failed.extend(other.failed);
    }

    fn add(&mut self, result: RunResult) {
        let RunResult { seed, decisions, simulated, cpu, coverage, violations, hash, .. } = result;
        let failed = if violations.is_empty() { Vec::new() } else { vec![(seed, violations)] };
        self.merge(Summary { seeds: 1, repeated: hash.is_some().into(), decisions, simulated, cpu, coverage, failed });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seed_fails_if_its_two_runs_differ() {
        let next_hash = AtomicU64::new(0);
        let run = |options: &Options| RunResult {
            hash: options.hashed.then(|| next_hash.fetch_add(1, Ordering::Relaxed)),
            violations: Vec::new(),
            ..RunResult::failed(options.seed, String::new())
        };
        let seeds = BatchConfig { count: 3, threads: 1, repeat_every: 2 };
        let summary = run_batch(&Options { seed: 1, ..Options::default() }, seeds, run, |_| {}, |_| true);
        let failed: Vec<u64> = summary.failed.iter().map(|(seed, _)| *seed).collect();
        assert_eq!((summary.seeds, summary.repeated, failed), (3, 1, vec![2]));
    }

    #[test]
    fn service_fails_once_exceptions_excuse_one_percent() {
        let summary = Summary::default();
        let is_excessive = || summary.service_shortfalls().iter().any(|line| line.contains("excused"));
        summary.coverage.add(Fault::OrderServed, 200);
        summary.coverage.count(Fault::ExcusedByOutage);
        assert!(!is_excessive());
        summary.coverage.count(Fault::ExcusedByRefundById);
        assert!(is_excessive());
    }

    #[test]
    fn batch_stops_early_on_request() {
        let run = |options: &Options| RunResult::failed(options.seed, String::new());
        let seeds = BatchConfig { count: 100, threads: 1, repeat_every: u64::MAX };
        let summary = run_batch(&Options::default(), seeds, run, |_| {}, |so_far| so_far.seeds < 3);
        assert_eq!(summary.seeds, 3);
    }
}
