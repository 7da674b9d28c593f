//! The fake cluster's clock. It is advanced manually, and can also follow tokio's clock.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate_core::Stamp;
use tokio::time::Instant;

/// The start time of every fake cluster: 2027-01-15 08:00:00 UTC, which is aligned to the hour.
pub(super) const START: Stamp = Stamp(1_800_000_000_000_000);

/// The maximum total advance, 100 years. No limit lasts longer, and `Instant` may overflow not far beyond it.
const MAX_ADVANCE: Duration = Duration::from_secs(100 * 366 * 24 * 3600);

/// A handle to the clock. Clones share the same time.
#[derive(Clone, Debug)]
pub(super) struct Clock {
    created: Instant,
    /// The total manual advance in nanoseconds.
    advanced: Arc<AtomicU64>,
    follows_tokio: bool,
}

impl Clock {
    pub(super) fn new(follows_tokio: bool) -> Clock {
        Clock { created: Instant::now(), advanced: Arc::default(), follows_tokio }
    }

    pub(super) fn advance(&self, by: Duration) {
        let advanced = |was: u64| (Duration::from_nanos(was).saturating_add(by)).min(MAX_ADVANCE).as_nanos() as u64;
        self.advanced.update(Ordering::AcqRel, Ordering::Acquire, advanced);
    }

    /// Converts tokio's instant `now` to this clock's time, which clients use to age their cached state.
    pub(super) fn at(&self, now: Instant) -> Instant {
        (if self.follows_tokio { now } else { self.created })
            + Duration::from_nanos(self.advanced.load(Ordering::Acquire))
    }

    pub(super) fn stamp(&self) -> Stamp {
        let passed = self.at(Instant::now()).saturating_duration_since(self.created);
        Stamp(START.0.saturating_add(i64::try_from(passed.as_micros()).unwrap_or(i64::MAX)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn clock_moves_only_if_advanced_or_following_tokio() {
        let (manual, follows) = (Clock::new(false), Clock::new(true));
        tokio::time::advance(Duration::from_secs(2)).await;
        assert_eq!((manual.stamp().0 - START.0, follows.stamp().0 - START.0), (0, 2_000_000));
        manual.advance(Duration::from_millis(1_500));
        follows.advance(Duration::from_millis(1_500));
        assert_eq!((manual.stamp().0 - START.0, follows.stamp().0 - START.0), (1_500_000, 3_500_000));
        assert_eq!(START.0 % 3_600_000_000, 0);
        follows.advance(Duration::MAX);
        follows.advance(Duration::MAX);
        assert_eq!(follows.stamp().0 - START.0, MAX_ADVANCE.as_micros() as i64 + 2_000_000);
    }
}
