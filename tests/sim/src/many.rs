//! Runs a batch of seeds in parallel and sums up the results.

use std::sync::Mutex;
use std::sync::PoisonError;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use crate::fired::Fired;
use crate::world::{Options, Outcome};

/// The minimum average number of cluster decisions per seed. With fewer, the checkers have too little to check.
const DECISIONS: u64 = 1_000;

/// The failure message for a seed whose two runs differ.
pub const ANOTHER_STORY: &str = "nondeterminism: two runs of the same seed produced different traces";

/// The totals of a batch of seeds.
#[derive(Debug, Default)]
pub struct Summary {
    /// The number of seeds that were run.
    pub seeds: u64,
    /// The number of seeds that were run twice to check determinism.
    pub repeated: u64,
    /// The number of calls that the cluster decided.
    pub decisions: u64,
    /// The total simulated time.
    pub lasted: Duration,
    /// The total CPU time.
    pub cpu: Duration,
    /// The number of times that each kind of fault occurred.
    pub fired: Fired,
    /// Each failed seed with its violations.
    pub failed: Vec<(u64, Vec<String>)>,
}

impl Summary {
    /// Returns the batch's coverage gaps: too few decisions per seed, and kinds of fault that never occurred.
    pub fn shortfalls(&self) -> Vec<String> {
        let mut shortfalls = Vec::new();
        if self.seeds > 0 && self.decisions / self.seeds < DECISIONS {
            shortfalls.push(format!(
                "the seeds averaged {} decisions; the minimum is {DECISIONS}",
                self.decisions / self.seeds
            ));
        }
        let never = self.fired.all().into_iter().filter(|(_, times)| *times == 0);
        shortfalls.extend(never.map(|(fault, _)| format!("this fault never occurred in any seed: {fault}")));
        shortfalls
    }
}

/// The size and parallelism of a batch.
#[derive(Debug, Clone, Copy)]
pub struct Many {
    /// The number of consecutive seeds to run.
    pub count: u64,
    /// The number of seeds to run in parallel.
    pub threads: usize,
    /// Seeds that are a multiple of this number are run twice to check determinism.
    pub again: u64,
}

/// Runs consecutive seeds with `run`, starting at `first.seed`, and passes each result to `on_result`. Starts no more
/// seeds once `should_continue` returns false for the summary so far.
pub fn many(
    first: &Options,
    seeds: Many,
    run: impl Fn(&Options) -> Outcome + Sync,
    told: impl Fn(&Outcome) + Sync,
    goes_on: impl Fn(&Summary) -> bool + Sync,
) -> Summary {
    let Many { count, threads, again } = seeds;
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
                    let twice = seed % again == 0;
                    let options = Options { seed, hashed: twice, ..first.clone() };
                    let mut outcome = run(&options);
                    if twice {
                        let second = run(&options);
                        if second.hash != outcome.hash {
                            outcome.wrongs.push(ANOTHER_STORY.to_owned());
                        }
                    }
                    told(&outcome);
                    let mut summary = summary.lock().unwrap_or_else(PoisonError::into_inner);
                    summary.add(outcome);
                    if !goes_on(&summary) {
                        stop.store(true, Ordering::Relaxed);
                    }
                }
            });
        }
    });
    summary.into_inner().unwrap_or_else(PoisonError::into_inner)
}

impl Summary {
    fn add(&mut self, outcome: Outcome) {
        self.seeds += 1;
        self.repeated += u64::from(outcome.hash.is_some());
        self.decisions += outcome.decisions;
        self.lasted += outcome.lasted;
        self.cpu += outcome.cpu;
        self.fired.merge(&outcome.fired);
        if !outcome.wrongs.is_empty() {
            self.failed.push((outcome.seed, outcome.wrongs));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seed_fails_if_its_two_runs_differ() {
        let stories = AtomicU64::new(0);
        let run = |options: &Options| Outcome {
            hash: options.hashed.then(|| stories.fetch_add(1, Ordering::Relaxed)),
            wrongs: Vec::new(),
            ..Outcome::failed(options.seed, String::new())
        };
        let seeds = Many { count: 3, threads: 1, again: 2 };
        let summary = many(&Options { seed: 1, ..Options::default() }, seeds, run, |_| {}, |_| true);
        let failed: Vec<u64> = summary.failed.iter().map(|(seed, _)| *seed).collect();
        assert_eq!((summary.seeds, summary.repeated, failed), (3, 1, vec![2]));
    }

    #[test]
    fn batch_stops_early_on_request() {
        let run = |options: &Options| Outcome::failed(options.seed, String::new());
        let seeds = Many { count: 100, threads: 1, again: u64::MAX };
        let summary = many(&Options::default(), seeds, run, |_| {}, |so_far| so_far.seeds < 3);
        assert_eq!(summary.seeds, 3);
    }
}
