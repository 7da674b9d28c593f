//! Shrinks a failing run: tries fewer strikes, a shorter fault phase, and fewer clients and nodes, and keeps each
//! change if the same checker still fails.

use crate::schedule::options::Options;
use crate::world::RunResult;

/// The maximum number of runs spent on shrinking one seed.
const MAX_RUNS: usize = 60;

/// Returns the name of the checker that failed first.
fn failed_checker(result: &RunResult) -> Option<&str> {
    result.violations.first().map(|violation| violation.split(':').next().unwrap_or(violation))
}

struct Shrinker<'r, R> {
    run: &'r R,
    failed_checker: String,
    best: (Options, RunResult),
    runs: usize,
}

impl<R: Fn(&Options) -> RunResult> Shrinker<'_, R> {
    /// Runs the best options so far with `change` applied. Keeps the change and returns true if the same checker fails.
    fn attempt(&mut self, change: impl FnOnce(&mut Options)) -> bool {
        if self.runs == MAX_RUNS {
            return false;
        }
        self.runs += 1;
        let mut options = self.best.0.clone();
        change(&mut options);
        let result = (self.run)(&options);
        let is_same = failed_checker(&result) == Some(&self.failed_checker);
        if is_same {
            self.best = (options, result);
        }
        is_same
    }

    /// Tries to remove each half of the strikes, then ever smaller chunks, down to single strikes.
    fn strikes(&mut self) {
        let mut part = self.best.1.injected.len().div_ceil(2);
        while part > 0 {
            let mut from = 0;
            while from < self.best.1.injected.len() {
                let mut left = self.best.1.injected.clone();
                left.drain(from..left.len().min(from + part));
                if !self.attempt(|options| options.strikes = Some(left)) {
                    from += part;
                }
            }
            part = if part == 1 { 0 } else { part.div_ceil(2) };
        }
    }
}

/// Returns the options and the result of the smallest failing run found.
pub fn shrink(options: &Options, result: RunResult, run: impl Fn(&Options) -> RunResult) -> (Options, RunResult) {
    let Some(failed_checker) = failed_checker(&result).map(str::to_owned) else { return (options.clone(), result) };
    let mut shrinker = Shrinker { run: &run, failed_checker, best: (options.clone(), result), runs: 0 };
    let all = shrinker.best.1.injected.clone();
    if !shrinker.attempt(|options| options.strikes = Some(all)) {
        return shrinker.best;
    }
    let simulated = shrinker.best.1.simulated;
    let _shorter =
        [4, 2].into_iter().any(|part| shrinker.attempt(|options| options.fault_duration = Some(simulated / part)));
    shrinker.strikes();
    let _fewer = (1..4).any(|clients| shrinker.attempt(|options| options.clients = Some(clients)));
    let _smaller = (1..4).any(|nodes| shrinker.attempt(|options| options.nodes = Some(nodes)));
    shrinker.best
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::common::coverage::Coverage;

    /// A fake run that fails if strikes 3 and 7 are injected and there are at least two clients.
    fn run(options: &Options) -> RunResult {
        let injected: Vec<u32> =
            (1..10).filter(|strike| options.strikes.as_ref().is_none_or(|strikes| strikes.contains(strike))).collect();
        let fails =
            [3, 7].iter().all(|strike| injected.contains(strike)) && options.clients.is_none_or(|clients| clients > 1);
        let violations = if fails { vec!["never over: example".to_owned()] } else { Vec::new() };
        RunResult {
            violations,
            injected,
            coverage: Coverage::default(),
            ..RunResult::failed(options.seed, String::new())
        }
    }

    #[test]
    fn shrinking_removes_irrelevant_strikes_clients_and_nodes() {
        let options = Options { seed: 5, ..Options::default() };
        let (smallest, result) = shrink(&options, run(&options), run);
        assert_eq!((smallest.strikes, smallest.clients, smallest.nodes), (Some(vec![3, 7]), Some(2), Some(1)));
        assert_eq!(result.violations, ["never over: example"]);
    }
}
