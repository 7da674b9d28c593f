//! A clock that tests control.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use quorate_core::Micros;

use super::{Clock, Monotonic, Wall};

/// A [`Clock`] for tests that moves only when the test moves it. Clones share the same time.
#[derive(Clone, Debug, Default)]
pub(crate) struct ManualClock(Arc<Times>);

#[derive(Debug, Default)]
struct Times {
    monotonic: AtomicI64,
    wall: AtomicI64,
}

impl ManualClock {
    /// Creates a clock whose wall time is `wall` and whose monotonic time is 0.
    pub(crate) fn at(wall: Wall) -> ManualClock {
        let clock = ManualClock::default();
        clock.set_wall(wall);
        clock
    }

    /// Advances both the monotonic clock and the wall clock.
    pub(crate) fn advance(&self, duration: Micros) {
        self.0.monotonic.fetch_add(duration.0, Ordering::Relaxed);
        self.0.wall.fetch_add(duration.0, Ordering::Relaxed);
    }

    /// Sets the wall clock, leaving the monotonic clock unchanged.
    pub(crate) fn set_wall(&self, wall: Wall) {
        self.0.wall.store(wall.0, Ordering::Relaxed);
    }
}

impl Clock for ManualClock {
    fn monotonic(&self) -> Monotonic {
        Monotonic(self.0.monotonic.load(Ordering::Relaxed))
    }

    fn wall(&self) -> Wall {
        Wall(self.0.wall.load(Ordering::Relaxed))
    }
}
