//! A clock that tests control.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use quorate_core::Micros;

use super::{Clock, Monotonic, Wall};

/// A [`Clock`] for tests that moves only when the test moves it. Clones share the same time.
///
/// ```
/// use quorate_core::Micros;
/// use quorate_node::clock::{Clock as _, ManualClock, Wall};
/// let clock = ManualClock::at(Wall(1_000));
/// clock.advance(Micros(5));
/// assert_eq!(clock.wall(), Wall(1_005));
/// clock.set_wall(Wall(0));
/// assert_eq!(clock.monotonic().0, 5);
/// ```
#[derive(Clone, Debug, Default)]
pub struct ManualClock(Arc<Times>);

#[derive(Debug, Default)]
struct Times {
    monotonic: AtomicI64,
    wall: AtomicI64,
}

impl ManualClock {
    /// Creates a clock whose wall time is `wall` and whose monotonic time is 0.
    pub fn at(wall: Wall) -> ManualClock {
        let clock = ManualClock::default();
        clock.set_wall(wall);
        clock
    }

    /// Advances both the monotonic clock and the wall clock.
    pub fn advance(&self, duration: Micros) {
        self.0.monotonic.fetch_add(duration.0, Ordering::Relaxed);
        self.0.wall.fetch_add(duration.0, Ordering::Relaxed);
    }

    /// Sets the wall clock, leaving the monotonic clock unchanged.
    pub fn set_wall(&self, wall: Wall) {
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
