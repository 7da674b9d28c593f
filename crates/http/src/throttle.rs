//! Keeps failures that callers can cause from flooding the log.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

use crate::caps;

/// Lets one log line through per `LOG_INTERVAL`.
#[derive(Debug, Default)]
pub struct Throttle(Mutex<Option<Instant>>);

impl Throttle {
    /// Returns whether a line may be logged now.
    pub fn admits(&self) -> bool {
        self.admits_every(caps::LOG_INTERVAL)
    }

    /// Like [`admits`](Self::admits), with another `interval` between lines.
    pub fn admits_every(&self, interval: Duration) -> bool {
        let mut last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let is_due = last.is_none_or(|last| last.elapsed() >= interval);
        if is_due {
            *last = Some(Instant::now());
        }
        is_due
    }
}
