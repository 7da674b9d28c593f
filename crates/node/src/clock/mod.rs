//! Time sources. Apart from the runtime's timers, nothing else in the node reads a clock.
//!
//! ```text
//! Clock ── local monotonic and wall time ──► Estimator ── median of voters ──► ClusterClock ──► Stamper, per led shard
//!   system or manual                           pure; fed by the sampling loop                    slews; never goes back
//! ```
//!
//! Invariants: a replica never reads a clock to apply an entry; only a leader stamps. Monotonic time includes time
//! spent suspended, so that a machine that slept does not treat an expired leader lease as valid.

mod cluster;
mod estimate;
mod stamper;

use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use quorate_core::Span;

pub use cluster::{AskClock, ClockStatus, ClusterClock, clock_from_wire, clock_to_wire, keep_sampling};
pub use estimate::{Estimate, Estimator, Sample};
pub use stamper::Stamper;

/// A reading of a node's monotonic clock, in microseconds since an arbitrary origin. Includes time spent suspended, and
/// never goes back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Monotonic(pub i64);

/// A reading of a node's wall clock, in microseconds since the Unix epoch. May jump in either direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Wall(pub i64);

impl Monotonic {
    /// Returns the time elapsed since `earlier`, or zero if `earlier` is later than `self`.
    pub fn since(self, earlier: Monotonic) -> Span {
        Span(self.0.saturating_sub(earlier.0).max(0))
    }
}

/// A node's local clocks.
pub trait Clock: Debug + Send + Sync + 'static {
    /// Reads the monotonic clock.
    fn monotonic(&self) -> Monotonic;
    /// Reads the wall clock.
    fn wall(&self) -> Wall;
}

/// The operating system's clocks.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemClock;

impl SystemClock {
    fn read(id: rustix::time::ClockId) -> i64 {
        let time = rustix::time::clock_gettime(id);
        time.tv_sec.saturating_mul(1_000_000).saturating_add(time.tv_nsec / 1_000)
    }
}

impl Clock for SystemClock {
    fn monotonic(&self) -> Monotonic {
        Monotonic(Self::read(rustix::time::ClockId::Boottime))
    }

    fn wall(&self) -> Wall {
        Wall(Self::read(rustix::time::ClockId::Realtime))
    }
}

/// A [`Clock`] for tests that moves only when the test moves it. Clones share the same time.
///
/// ```
/// use quorate_core::Span;
/// use quorate_node::clock::{Clock as _, HandClock, Wall};
/// let clock = HandClock::at(Wall(1_000));
/// clock.advance(Span(5));
/// assert_eq!(clock.wall(), Wall(1_005));
/// clock.set_wall(Wall(0));
/// assert_eq!(clock.monotonic().0, 5);
/// ```
#[derive(Clone, Debug, Default)]
pub struct HandClock(Arc<Hands>);

#[derive(Debug, Default)]
struct Hands {
    monotonic: AtomicI64,
    wall: AtomicI64,
}

impl HandClock {
    /// Creates a clock whose wall time is `wall` and whose monotonic time is 0.
    pub fn at(wall: Wall) -> HandClock {
        let clock = HandClock::default();
        clock.set_wall(wall);
        clock
    }

    /// Advances both the monotonic clock and the wall clock.
    pub fn advance(&self, span: Span) {
        self.0.monotonic.fetch_add(span.0, Ordering::Relaxed);
        self.0.wall.fetch_add(span.0, Ordering::Relaxed);
    }

    /// Sets the wall clock, leaving the monotonic clock unchanged.
    pub fn set_wall(&self, wall: Wall) {
        self.0.wall.store(wall.0, Ordering::Relaxed);
    }
}

impl Clock for HandClock {
    fn monotonic(&self) -> Monotonic {
        Monotonic(self.0.monotonic.load(Ordering::Relaxed))
    }

    fn wall(&self) -> Wall {
        Wall(self.0.wall.load(Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn system_clock_is_monotonic_and_plausible() {
        let (earlier, later) = (SystemClock.monotonic(), SystemClock.monotonic());
        assert!(earlier <= later);
        assert!(SystemClock.wall() > Wall(1_600_000_000_000_000), "this machine's wall clock is before 2020");
    }
}
