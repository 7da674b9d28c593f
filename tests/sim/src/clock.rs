//! A machine's clocks. The monotonic clock is the runtime's virtual time; the wall clock can also step, drift or stop.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use quorate_node::clock::{Clock, Monotonic, Wall};
use tokio::time::Instant;

/// The correct wall-clock time at the start of a run, in microseconds since the Unix epoch.
pub const EPOCH: i64 = 1_790_000_000_000_000;

/// The time for which a node may still use a sample of another node's clock, plus a margin, in microseconds.
const REMEMBERED: i64 = quorate_node::caps::CLOCK_SAMPLE_LIFE.0 + 2_000_000;

/// The drift of a stopped clock, in microseconds per second.
pub const STANDS_STILL: i64 = -1_000_000;

/// The injected error of a machine's wall clock. Clones share the same error.
#[derive(Clone, Debug, Default)]
pub struct Error(Arc<Mutex<Wrong>>);

#[derive(Clone, Copy, Debug, Default)]
struct Wrong {
    /// The offset at time `since`, in microseconds.
    us: i64,
    /// The drift, in microseconds per second.
    gains: i64,
    /// The simulated time at which this offset and drift were set.
    since: i64,
    /// The last simulated time at which the clock was changed to or from a wrong state, or 0 if it was never wrong.
    last: i64,
}

impl Wrong {
    fn is_right(self) -> bool {
        (self.us, self.gains) == (0, 0)
    }
}

impl Error {
    /// Sets a constant offset of `offset_us` microseconds, with no drift.
    pub fn set(&self, us: i64, now: i64) {
        self.change(Wrong { us, ..Wrong::default() }, now);
    }

    /// Resets the offset to zero and makes the clock gain `drift_ppm` microseconds per second from `now` on.
    pub fn drift(&self, gains: i64, now: i64) {
        self.change(Wrong { gains, ..Wrong::default() }, now);
    }

    fn change(&self, new: Wrong, now: i64) {
        let mut wrong = self.lock();
        let last = if wrong.is_right() && new.is_right() { wrong.last } else { now };
        *wrong = Wrong { since: now, last, ..new };
    }

    /// Returns the offset at time `now`, in microseconds.
    fn at(&self, now: i64) -> i64 {
        let wrong = *self.lock();
        wrong.us + (now - wrong.since) * wrong.gains / 1_000_000
    }

    /// Returns whether the clock is wrong, or was wrong so recently that other nodes may still use a sample of it.
    pub fn is_remembered(&self, now: i64) -> bool {
        let wrong = *self.lock();
        !wrong.is_right() || (wrong.last > 0 && now < wrong.last + REMEMBERED)
    }

    fn lock(&self) -> MutexGuard<'_, Wrong> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The clocks of a machine during one boot. The monotonic clock has an arbitrary origin and runs at the machine's own
/// rate, as its timers do. The wall clock shows the true simulated time plus the injected error.
#[derive(Clone, Debug)]
pub struct MachineClock {
    started: Instant,
    /// The simulated time at boot.
    started_at: i64,
    /// The reading of the monotonic clock at boot.
    origin: i64,
    pace: Pace,
    error: Error,
}

impl MachineClock {
    /// Creates the clocks of a machine that boots at simulated time `started_at`. Must be called on the machine's
    /// runtime.
    pub fn new(started_at: i64, origin: i64, pace: Pace, error: Error) -> MachineClock {
        MachineClock { started: Instant::now(), started_at, origin, pace, error }
    }

    fn ran(&self) -> Duration {
        Instant::now().saturating_duration_since(self.started)
    }
}

impl Clock for MachineClock {
    fn monotonic(&self) -> Monotonic {
        Monotonic(self.origin + self.ran().as_micros() as i64)
    }

    fn wall(&self) -> Wall {
        let now = self.started_at + self.pace.truly(self.ran()).as_micros() as i64;
        Wall(EPOCH + now + self.error.at(now))
    }
}

/// The rate of a machine's monotonic clock, in thousandths of the true rate. Real clocks deviate much less, but run for
/// much longer than a simulation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pace(pub u32);

impl Pace {
    /// Converts a true duration to the machine's local time.
    pub fn own(self, span: Duration) -> Duration {
        span * self.0 / 1_000
    }

    /// Converts a duration in the machine's local time to true time.
    fn truly(self, own: Duration) -> Duration {
        own * 1_000 / self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::runtime;

    #[test]
    fn slow_machine_still_has_correct_wall_clock() {
        runtime(1).block_on(async {
            let clock = MachineClock::new(7, 5_000, Pace(980), Error::default());
            assert_eq!((clock.monotonic(), clock.wall()), (Monotonic(5_000), Wall(EPOCH + 7)));
            tokio::time::advance(Pace(980).own(Duration::from_secs(50))).await;
            assert_eq!((clock.monotonic(), clock.wall()), (Monotonic(49_005_000), Wall(EPOCH + 50_000_007)));
        });
    }

    #[test]
    fn wall_clock_drifts_and_stops_until_corrected() {
        const SECOND: i64 = 1_000_000;
        runtime(1).block_on(async {
            let error = Error::default();
            let clock = MachineClock::new(0, 0, Pace(1_000), error.clone());
            error.drift(50_000, 0);
            tokio::time::advance(Duration::from_secs(2)).await;
            assert_eq!(clock.wall(), Wall(EPOCH + 2 * SECOND + 100_000));
            error.drift(STANDS_STILL, 2 * SECOND);
            tokio::time::advance(Duration::from_secs(3)).await;
            assert_eq!(clock.wall(), Wall(EPOCH + 2 * SECOND));
            assert!(error.is_remembered(100 * SECOND), "a stopped clock counts as wrong until it is corrected");
            error.set(0, 5 * SECOND);
            assert_eq!(clock.wall(), Wall(EPOCH + 5 * SECOND));
            assert_eq!([0, REMEMBERED].map(|after| error.is_remembered(5 * SECOND + after)), [true, false]);
        });
    }
}
