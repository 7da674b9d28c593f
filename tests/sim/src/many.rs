//! Many seeds, several at a time.

use std::sync::Mutex;
use std::sync::PoisonError;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use crate::fired::Fired;
use crate::world::{Options, Outcome};

/// Decisions of the cluster that a seed has to come to on average.
const DECISIONS: u64 = 1_000;

/// What is wrong with a seed that does not repeat.
pub const ANOTHER_STORY: &str = "the same seed came to another story the second time";

/// What came of many seeds.
#[derive(Debug, Default)]
pub struct Summary {
    /// How many were run.
    pub seeds: u64,
    /// How many of them twice.
    pub repeated: u64,
    /// Calls that the cluster has answered with a decision.
    pub decisions: u64,
    /// How long they were together, in their own time.
    pub lasted: Duration,
    /// The CPU time that they took.
    pub cpu: Duration,
    /// The faults that struck.
    pub fired: Fired,
    /// Of each seed that failed, what was wrong.
    pub failed: Vec<(u64, Vec<String>)>,
}

impl Summary {
    /// What speaks against the whole run, beside the seeds that failed.
    pub fn shortfalls(&self) -> Vec<String> {
        let mut shortfalls = Vec::new();
        if self.seeds > 0 && self.decisions / self.seeds < DECISIONS {
            shortfalls
                .push(format!("a seed averages {} decisions; it should be {DECISIONS}", self.decisions / self.seeds));
        }
        let never = self.fired.all().into_iter().filter(|(_, times)| *times == 0);
        shortfalls.extend(never.map(|(fault, _)| format!("no seed ever met: {fault}")));
        shortfalls
    }
}

/// Which seeds to run, and how.
#[derive(Debug, Clone, Copy)]
pub struct Many {
    /// How many, from the first one's on.
    pub count: u64,
    /// How many at a time.
    pub threads: usize,
    /// Of so many seeds, one is run twice.
    pub again: u64,
}

/// Runs many seeds, each with `run`, until `goes_on`, which sees after each what they have come to, says no.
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
    fn what_is_run_twice_has_to_come_to_the_same_story() {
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
    fn no_more_are_begun_than_are_wanted() {
        let run = |options: &Options| Outcome::failed(options.seed, String::new());
        let seeds = Many { count: 100, threads: 1, again: u64::MAX };
        let summary = many(&Options::default(), seeds, run, |_| {}, |so_far| so_far.seeds < 3);
        assert_eq!(summary.seeds, 3);
    }
}
