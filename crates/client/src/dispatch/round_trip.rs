//! The shortest recent round trip of a part with `block_for`, which tells whether such a part can wait for the others.
//!
//! The minimum reflects the distance to the cluster. A burst raises the mean, and is when the waiting matters most.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

use crate::caps;

/// The shortest round trip, and when it was measured.
#[derive(Debug, Default)]
pub(super) struct RoundTrip(Mutex<Option<(Duration, Instant)>>);

impl RoundTrip {
    pub(super) fn record(&self, sample: Duration) {
        let mut shortest = self.lock();
        if shortest.is_none_or(|(time, at)| sample <= time || at.elapsed() >= caps::ROUND_TRIP_WINDOW) {
            *shortest = Some((sample, Instant::now()));
        }
    }

    /// Returns whether two round trips end before `deadline`. They do until one has been measured.
    pub(super) fn fits_twice(&self, deadline: Instant) -> bool {
        // The margin covers their variation, and a sample that was cut off at half the deadline.
        self.lock().is_none_or(|(time, _)| Instant::now() + time * 5 / 2 <= deadline)
    }

    fn lock(&self) -> MutexGuard<'_, Option<(Duration, Instant)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
