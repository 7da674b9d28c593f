//! Result counts and latencies of a cluster benchmark.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use hdrhistogram::Histogram;

/// Upper bound of the latency histogram, which keeps three significant digits. Longer latencies are clamped.
const MAX_LATENCY_NS: u64 = 600_000_000_000;

/// Result counts and latencies of one run.
#[derive(Debug)]
pub(crate) struct Tally {
    /// Checks that were allowed.
    pub(crate) granted: u64,
    /// Checks that were denied.
    pub(crate) denied: u64,
    /// Checks that failed without a decision, by error kind.
    pub(crate) failures: BTreeMap<&'static str, u64>,
    /// Latency of each decided check, in nanoseconds.
    pub(crate) latency: Histogram<u64>,
}

/// The result of one check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Result {
    /// The check was allowed.
    Granted,
    /// The check was denied.
    Denied,
    /// The check failed without a decision. Holds the error kind.
    Failed(&'static str),
}

/// Returns an empty histogram for latencies in nanoseconds.
pub(crate) fn latencies() -> Histogram<u64> {
    Histogram::new_with_bounds(1, MAX_LATENCY_NS, 3).expect("the bounds are valid")
}

impl Default for Tally {
    fn default() -> Self {
        Tally { granted: 0, denied: 0, failures: BTreeMap::new(), latency: latencies() }
    }
}

impl Tally {
    /// Records one check. The latency of a failed check is not recorded.
    pub(crate) fn add(&mut self, result: Result, took: Duration) {
        match result {
            Result::Granted => self.granted += 1,
            Result::Denied => self.denied += 1,
            Result::Failed(kind) => *self.failures.entry(kind).or_default() += 1,
        }
        if !matches!(result, Result::Failed(_)) {
            self.latency.saturating_record(u64::try_from(took.as_nanos()).unwrap_or(MAX_LATENCY_NS).max(1));
        }
    }

    /// Returns the number of checks that failed without a decision.
    pub(crate) fn failed(&self) -> u64 {
        self.failures.values().sum()
    }

    /// Returns the number of checks that were allowed or denied.
    pub(crate) fn decided(&self) -> u64 {
        self.granted + self.denied
    }

    fn merge(&mut self, other: &Tally) {
        self.granted += other.granted;
        self.denied += other.denied;
        for (kind, count) in &other.failures {
            *self.failures.entry(kind).or_default() += count;
        }
        self.latency.add(&other.latency).expect("all histograms have the same bounds");
    }
}

/// A [`Tally`] shared by many callers. It is striped so that callers on different threads rarely contend for a lock.
#[derive(Debug, Default)]
pub(crate) struct Tallies([Mutex<Tally>; 8]);

impl Tallies {
    /// Records one check in the stripe of `caller`.
    pub(crate) fn add(&self, caller: usize, result: Result, took: Duration) {
        locked(&self.0[caller % self.0.len()]).add(result, took);
    }

    /// Returns the numbers of decided and of failed checks so far.
    pub(crate) fn so_far(&self) -> (u64, u64) {
        let stripes = self.0.iter().map(locked);
        stripes.fold((0, 0), |(decided, failed), stripe| (decided + stripe.decided(), failed + stripe.failed()))
    }

    /// Returns the sum of all stripes.
    pub(crate) fn total(&self) -> Tally {
        let mut total = Tally::default();
        self.0.iter().for_each(|stripe| total.merge(&locked(stripe)));
        total
    }
}

fn locked(stripe: &Mutex<Tally>) -> MutexGuard<'_, Tally> {
    stripe.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stripes_add_up_to_the_total() {
        let tallies = Tallies::default();
        for caller in 0..20 {
            tallies.add(caller, Result::Granted, Duration::from_micros(10));
            tallies.add(caller, Result::Denied, Duration::from_micros(30));
        }
        tallies.add(3, Result::Failed("deadline"), Duration::from_secs(1));
        let total = tallies.total();
        assert_eq!((total.granted, total.denied, total.failed(), total.decided()), (20, 20, 1, 40));
        assert_eq!(tallies.so_far(), (40, 1));
        assert_eq!(total.latency.max() / 1000, 30);
        assert_eq!(total.latency.len(), 40);
    }
}
