//! Capped exponential backoff with full jitter, so that clients that fail together do not retry together.

use std::ops::Range;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::caps;

/// The client's random number generator, used for backoffs and to pick the first endpoint. The seed is injected so that
/// simulations are reproducible.
#[derive(Debug)]
pub(crate) struct Jitter(SmallRng);

impl Jitter {
    pub(crate) fn seeded(seed: u64) -> Self {
        Jitter(SmallRng::seed_from_u64(seed))
    }

    /// Returns a random backoff between zero and a bound that doubles with each consecutive failure. `failures` starts
    /// at 1.
    pub(crate) fn backoff(&mut self, failures: u32) -> Duration {
        let doublings = failures.saturating_sub(1).min(16);
        let most = (caps::BACKOFF_FIRST * (1 << doublings)).min(caps::BACKOFF_MAX);
        Duration::from_micros(self.0.random_range(0..=most.as_micros() as u64))
    }

    /// Like [`backoff`](Self::backoff), for a sync whose revision was out of date.
    pub(crate) fn sync_backoff(&mut self, failures: u32) -> Duration {
        let most = (caps::SYNC_BACKOFF_MIN * (1 << failures.min(16))).min(caps::SYNC_BACKOFF_MAX);
        Duration::from_micros(self.0.random_range(caps::SYNC_BACKOFF_MIN.as_micros() as u64..=most.as_micros() as u64))
    }

    /// Returns a random time in `range`.
    pub(crate) fn within(&mut self, range: Range<Duration>) -> Duration {
        self.0.random_range(range)
    }

    /// Returns a random integer below `n`, which must not be 0.
    pub(crate) fn below(&mut self, n: usize) -> usize {
        self.0.random_range(0..n)
    }

    /// Returns a random seed for another generator.
    pub(crate) fn seed(&mut self) -> u64 {
        self.0.random()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_bound_doubles_up_to_the_cap() {
        let mut jitter = Jitter::seeded(1);
        for failures in 1..100 {
            let most = (0..1000).map(|_| jitter.backoff(failures)).max().unwrap();
            let bound = (caps::BACKOFF_FIRST * (1 << (failures - 1).min(16))).min(caps::BACKOFF_MAX);
            assert!(most <= bound && most > bound * 9 / 10, "{failures}: {most:?} of {bound:?}");
        }
    }
}
