//! The fake cluster's clock. It is advanced manually, and can also follow tokio's clock.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate_core::Stamp;
use tokio::time::Instant;

/// The start time of every fake cluster: 2027-01-15 08:00:00 UTC, which is aligned to the hour.
pub(super) const BEGINS: Stamp = Stamp(1_800_000_000_000_000);

/// The maximum total advance, 100 years. No limit lasts longer, and `Instant` may overflow not far beyond it.
const FARTHEST: Duration = Duration::from_secs(100 * 366 * 24 * 3600);

/// A handle to the clock. Clones share the same time.
#[derive(Clone, Debug)]
pub(super) struct Clock {
    born: Instant,
    /// The total manual advance in nanoseconds.
    turned: Arc<AtomicU64>,
    follows_tokio: bool,
}

impl Clock {
    pub(super) fn new(follows_tokio: bool) -> Clock {
        Clock { born: Instant::now(), turned: Arc::default(), follows_tokio }
    }

    pub(super) fn advance(&self, by: Duration) {
        let turned = |was: u64| (Duration::from_nanos(was).saturating_add(by)).min(FARTHEST).as_nanos() as u64;
        self.turned.update(Ordering::AcqRel, Ordering::Acquire, turned);
    }

    /// Converts tokio's instant `now` to this clock's time, which clients use to age their cached state.
    pub(super) fn at(&self, now: Instant) -> Instant {
        (if self.follows_tokio { now } else { self.born }) + Duration::from_nanos(self.turned.load(Ordering::Acquire))
    }

    pub(super) fn stamp(&self) -> Stamp {
        let passed = self.at(Instant::now()).saturating_duration_since(self.born);
        Stamp(BEGINS.0.saturating_add(i64::try_from(passed.as_micros()).unwrap_or(i64::MAX)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn clock_moves_only_if_advanced_or_following_tokio() {
        let (by_hand, follows) = (Clock::new(false), Clock::new(true));
        tokio::time::advance(Duration::from_secs(2)).await;
        assert_eq!((by_hand.stamp().0 - BEGINS.0, follows.stamp().0 - BEGINS.0), (0, 2_000_000));
        by_hand.advance(Duration::from_millis(1_500));
        follows.advance(Duration::from_millis(1_500));
        assert_eq!((by_hand.stamp().0 - BEGINS.0, follows.stamp().0 - BEGINS.0), (1_500_000, 3_500_000));
        assert_eq!(BEGINS.0 % 3_600_000_000, 0);
        follows.advance(Duration::MAX);
        follows.advance(Duration::MAX);
        assert_eq!(follows.stamp().0 - BEGINS.0, FARTHEST.as_micros() as i64 + 2_000_000);
    }
}
