//! The time that a charge with `block_for` takes, which tells whether such a part can wait for the others.
//!
//! The shortest recent charge reflects the distance to the cluster and its disks. A burst raises the mean, and is when the
//! waiting matters most. But a part that has waited and then missed its deadline ends the waiting until a charge is fast again.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

use crate::caps;

/// The shortest round trip, and when it was measured.
#[derive(Debug, Default)]
pub(super) struct RoundTrip(Mutex<Option<(Duration, Instant)>>);

impl RoundTrip {
    /// Records that a charge was answered after `sample`.
    pub(super) fn record(&self, sample: Duration) {
        let mut shortest = self.lock();
        if shortest.is_none_or(|(time, at)| sample <= time || at.elapsed() >= caps::ROUND_TRIP_WINDOW) {
            *shortest = Some((sample, Instant::now()));
        }
    }

    /// Records that two round trips have not fitted in `budget`.
    pub(super) fn record_miss(&self, budget: Duration) {
        *self.lock() = Some((budget / 2, Instant::now()));
    }

    /// Returns whether two round trips end before `deadline`. They do until one has been measured.
    pub(super) fn fits_twice(&self, deadline: Instant) -> bool {
        // The margin covers their variation.
        self.lock().is_none_or(|(time, _)| Instant::now() + time * 5 / 2 <= deadline)
    }

    fn lock(&self) -> MutexGuard<'_, Option<(Duration, Instant)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
