//! An adaptive in-flight limit: it shrinks while work takes longer than usual, and grows otherwise.
//!
//! The Gradient2 algorithm computes the limit by comparing how long the latest slot was held with the long-term mean.
//! This module only resizes the semaphore to match. Surplus slots are removed when they are released, so no work is
//! interrupted.
//!
//! Invariant: `total` is the number of slots, held or free.

use std::fmt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tower_resilience_adaptive::{ConcurrencyAlgorithm as _, Gradient2};

use crate::error::Error;

pub(super) struct Adaptive {
    /// Computes the limit. Its lock also serializes changes to the semaphore's size.
    algorithm: Mutex<Gradient2>,
    slots: Arc<Semaphore>,
    total: Arc<AtomicUsize>,
}

impl fmt::Debug for Adaptive {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Adaptive").field("total", &self.total).finish_non_exhaustive()
    }
}

impl Adaptive {
    /// Starts at a limit of `min`. The caller has already initialized `slots` and `total` to that value.
    pub(super) fn new(
        min: usize,
        max: usize,
        slots: Arc<Semaphore>,
        total: Arc<AtomicUsize>,
    ) -> Result<Adaptive, Error> {
        let algorithm = Gradient2::builder().initial_limit(min).min_limit(min).max_limit(max).build();
        let algorithm =
            algorithm.map_err(|error| Error::invalid(format!("invalid adaptive in-flight limit: {error}")))?;
        Ok(Adaptive { algorithm: Mutex::new(algorithm), slots, total })
    }

    /// Releases a slot that was held for `held_for`, and resizes the semaphore to the updated limit.
    pub(super) fn release(&self, permit: OwnedSemaphorePermit, held_for: Duration) {
        let algorithm = self.algorithm.lock().unwrap_or_else(PoisonError::into_inner);
        let total = self.total.load(Ordering::Relaxed);
        algorithm.record_success_with_load(held_for, total.saturating_sub(self.slots.available_permits()));
        let wanted = algorithm.limit();
        if wanted > total {
            self.slots.add_permits(wanted - total);
            self.total.store(wanted, Ordering::Relaxed);
        } else if wanted < total {
            permit.forget();
            let free = self.slots.forget_permits(total - 1 - wanted);
            self.total.store(total - 1 - free, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::sleep;

    use crate::error::ErrorKind;
    use crate::local::in_flight::InFlightLimit;

    /// In each of `rounds` rounds, takes every free slot and holds them all for `held_for`.
    async fn work(limit: &InFlightLimit, held_for: Duration, rounds: usize) {
        for _ in 0..rounds {
            let mut slots = Vec::new();
            while let Some(guard) = limit.try_enter() {
                slots.push(guard);
            }
            assert_eq!(limit.in_flight(), limit.limit());
            assert!((4..=64).contains(&slots.len()), "{}", slots.len());
            sleep(held_for).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn limit_grows_while_work_is_fast_and_shrinks_while_it_is_slow() {
        let limit = InFlightLimit::adaptive(4, 64, 0).unwrap();
        assert_eq!(limit.limit(), 4);
        work(&limit, Duration::from_millis(10), 60).await;
        assert_eq!((limit.limit(), limit.in_flight()), (64, 0));
        work(&limit, Duration::from_millis(200), 2).await;
        assert!(limit.limit() < 32, "{}", limit.limit());
        let rejected = {
            let _all: Vec<_> = std::iter::from_fn(|| limit.try_enter()).collect();
            limit.enter(Duration::ZERO).await.unwrap_err()
        };
        assert_eq!(rejected.kind(), ErrorKind::Ceiling);
    }

    #[test]
    fn invalid_bounds_are_rejected() {
        for (min, max) in [(0, 4), (5, 4), (1, 1 << 21)] {
            assert_eq!(InFlightLimit::adaptive(min, max, 0).unwrap_err().kind(), ErrorKind::Invalid);
        }
    }
}
