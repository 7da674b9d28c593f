//! A machine's clocks. The monotonic clock is the runtime's virtual time; the wall clock can also step, drift or stop.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use quorate_node::internals::clock::{Clock, Monotonic, Wall};
use tokio::time::Instant;

/// The correct wall-clock time at the start of a run, in microseconds since the Unix epoch. It is 14 s before
/// Friday, 1 January 2027 in UTC, so that every kind of calendar window can end during a run.
pub const EPOCH: i64 = 1_798_761_586_000_000;
/// The time for which a node may still use a sample of another node's clock, plus a margin, in microseconds.
const SAMPLE_TTL_US: i64 = quorate_node::internals::caps::CLOCK_SAMPLE_TTL.0 + 2_000_000;
/// The drift of a stopped clock, in microseconds per second.
pub const STOPPED_DRIFT: i64 = -1_000_000;

/// A lasting step of all wall clocks.
#[derive(Clone, Copy, Debug)]
pub struct CommonStep {
    /// The simulated time of the step.
    pub at: i64,
    /// Its size in microseconds, which is negative for a backward step.
    pub offset_us: i64,
}

/// The injected error of a machine's wall clock. Clones share the same error.
#[derive(Clone, Debug, Default)]
pub struct ClockError(Arc<Mutex<Skew>>);

#[derive(Clone, Copy, Debug, Default)]
struct Skew {
    /// The offset that all machines have, which does not make this clock wrong, in microseconds.
    common_us: i64,
    /// The offset at time `since`, in microseconds.
    offset_us: i64,
    /// The drift, in microseconds per second.
    drift_ppm: i64,
    /// The simulated time at which this offset and drift were set.
    since: i64,
    /// The last simulated time at which the clock was changed to or from a wrong state, or 0 if it was never wrong.
    last_wrong_at: i64,
}

impl Skew {
    fn is_zero(self) -> bool {
        (self.offset_us, self.drift_ppm) == (0, 0)
    }
}

impl ClockError {
    /// Sets a constant offset of `offset_us` microseconds, with no drift.
    pub fn set(&self, offset_us: i64, now: i64) {
        self.change(Skew { offset_us, ..Skew::default() }, now);
    }

    /// Resets the offset to zero and makes the clock gain `drift_ppm` microseconds per second from `now` on.
    pub fn drift(&self, drift_ppm: i64, now: i64) {
        self.change(Skew { drift_ppm, ..Skew::default() }, now);
    }

    /// Steps the clock for good, as one of all clocks.
    pub fn step_with_all(&self, offset_us: i64) {
        self.lock().common_us += offset_us;
    }

    fn change(&self, new: Skew, now: i64) {
        let mut skew = self.lock();
        let last_wrong_at = if skew.is_zero() && new.is_zero() { skew.last_wrong_at } else { now };
        *skew = Skew { since: now, last_wrong_at, common_us: skew.common_us, ..new };
    }

    /// Returns the offset at time `now`, in microseconds.
    fn at(&self, now: i64) -> i64 {
        let skew = *self.lock();
        skew.common_us + skew.offset_us + (now - skew.since) * skew.drift_ppm / 1_000_000
    }

    /// Returns whether the clock is wrong, or was wrong so recently that other nodes may still use a sample of it.
    pub fn was_recently_wrong(&self, now: i64) -> bool {
        let skew = *self.lock();
        !skew.is_zero() || (skew.last_wrong_at > 0 && now < skew.last_wrong_at + SAMPLE_TTL_US)
    }

    fn lock(&self) -> MutexGuard<'_, Skew> {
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
    rate: ClockRate,
    error: ClockError,
}

impl MachineClock {
    /// Creates the clocks of a machine that boots at simulated time `started_at`. Must be called on the machine's
    /// runtime.
    pub fn new(started_at: i64, origin: i64, rate: ClockRate, error: ClockError) -> MachineClock {
        MachineClock { started: Instant::now(), started_at, origin, rate, error }
    }

    fn uptime(&self) -> Duration {
        Instant::now().saturating_duration_since(self.started)
    }
}

impl Clock for MachineClock {
    fn monotonic(&self) -> Monotonic {
        Monotonic(self.origin + self.uptime().as_micros() as i64)
    }

    fn wall(&self) -> Wall {
        let now = self.started_at + self.rate.to_true(self.uptime()).as_micros() as i64;
        Wall(EPOCH + now + self.error.at(now))
    }
}

/// The rate of a machine's monotonic clock, in thousandths of the true rate. Real clocks deviate much less, but run for
/// much longer than a simulation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockRate(pub u32);

impl ClockRate {
    /// Converts a true duration to the machine's local time.
    pub fn to_local(self, duration: Duration) -> Duration {
        duration * self.0 / 1_000
    }

    /// Converts a duration in the machine's local time to true time.
    fn to_true(self, local: Duration) -> Duration {
        local * 1_000 / self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::common::runtime::runtime;

    #[test]
    fn slow_machine_still_has_correct_wall_clock() {
        runtime(1).block_on(async {
            let clock = MachineClock::new(7, 5_000, ClockRate(980), ClockError::default());
            assert_eq!((clock.monotonic(), clock.wall()), (Monotonic(5_000), Wall(EPOCH + 7)));
            tokio::time::advance(ClockRate(980).to_local(Duration::from_secs(50))).await;
            assert_eq!((clock.monotonic(), clock.wall()), (Monotonic(49_005_000), Wall(EPOCH + 50_000_007)));
        });
    }

    #[test]
    fn wall_clock_drifts_and_stops_until_corrected() {
        const SECOND: i64 = 1_000_000;
        runtime(1).block_on(async {
            let error = ClockError::default();
            let clock = MachineClock::new(0, 0, ClockRate(1_000), error.clone());
            error.drift(50_000, 0);
            tokio::time::advance(Duration::from_secs(2)).await;
            assert_eq!(clock.wall(), Wall(EPOCH + 2 * SECOND + 100_000));
            error.drift(STOPPED_DRIFT, 2 * SECOND);
            tokio::time::advance(Duration::from_secs(3)).await;
            assert_eq!(clock.wall(), Wall(EPOCH + 2 * SECOND));
            assert!(error.was_recently_wrong(100 * SECOND), "a stopped clock counts as wrong until it is corrected");
            error.set(0, 5 * SECOND);
            assert_eq!(clock.wall(), Wall(EPOCH + 5 * SECOND));
            assert_eq!([0, SAMPLE_TTL_US].map(|after| error.was_recently_wrong(5 * SECOND + after)), [true, false]);
        });
    }
}
