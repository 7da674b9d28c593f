//! A machine's clocks: the monotonic one is the runtime's virtual time, the wall clock may be set wrong, drift or stop.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use quorate_node::clock::{Clock, Monotonic, Wall};
use tokio::time::Instant;

/// What a right wall clock says when a world begins: microseconds since the Unix epoch.
pub const EPOCH: i64 = 1_790_000_000_000_000;

/// How long a node believes what it heard of another's clock.
const REMEMBERED: i64 = quorate_node::caps::CLOCK_SAMPLE_LIFE.0 + 2_000_000;

/// What a clock that has stopped gains in a second, in microseconds.
pub const STANDS_STILL: i64 = -1_000_000;

/// How wrong a machine's wall clock is. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Error(Arc<Mutex<Wrong>>);

#[derive(Clone, Copy, Debug, Default)]
struct Wrong {
    /// By how many microseconds it was wrong when this began.
    us: i64,
    /// How many more they are after each second.
    gains: i64,
    /// When this began, in the world's time.
    since: i64,
    /// When it was last wrong; 0 if it never was.
    last: i64,
}

impl Wrong {
    fn is_right(self) -> bool {
        (self.us, self.gains) == (0, 0)
    }
}

impl Error {
    /// From now on, that wrong.
    pub fn set(&self, us: i64, now: i64) {
        self.change(Wrong { us, ..Wrong::default() }, now);
    }

    /// It was right until now, and gains so many microseconds in each second from now on.
    pub fn drift(&self, gains: i64, now: i64) {
        self.change(Wrong { gains, ..Wrong::default() }, now);
    }

    fn change(&self, new: Wrong, now: i64) {
        let mut wrong = self.lock();
        let last = if wrong.is_right() && new.is_right() { wrong.last } else { now };
        *wrong = Wrong { since: now, last, ..new };
    }

    /// How wrong it is then, in microseconds.
    fn at(&self, now: i64) -> i64 {
        let wrong = *self.lock();
        wrong.us + (now - wrong.since) * wrong.gains / 1_000_000
    }

    /// Whether it is wrong, or was a moment ago, so that others may still believe it.
    pub fn is_remembered(&self, now: i64) -> bool {
        let wrong = *self.lock();
        !wrong.is_right() || (wrong.last > 0 && now < wrong.last + REMEMBERED)
    }

    fn lock(&self) -> MutexGuard<'_, Wrong> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The clocks of a machine since it was started. The monotonic one begins anywhere, and goes at the machine's own pace, as its timers do;
/// the wall clock is kept right, but for its error.
#[derive(Clone, Debug)]
pub struct MachineClock {
    started: Instant,
    /// The world's time then.
    started_at: i64,
    /// The monotonic clock's then.
    origin: i64,
    pace: Pace,
    error: Error,
}

impl MachineClock {
    /// The clocks of a machine that starts now, at that time of the world. Has to be called on the machine's runtime.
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

/// How fast a machine's own time goes: so many thousandths of the true one. Real ones differ by much less, and for longer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pace(pub u32);

impl Pace {
    /// How much of its own time passes in a true span.
    pub fn own(self, span: Duration) -> Duration {
        span * self.0 / 1_000
    }

    /// The true span in which so much of its own time passes.
    fn truly(self, own: Duration) -> Duration {
        own * 1_000 / self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::runtime;

    #[test]
    fn a_slow_machine_has_a_right_wall_clock_all_the_same() {
        runtime(1).block_on(async {
            let clock = MachineClock::new(7, 5_000, Pace(980), Error::default());
            assert_eq!((clock.monotonic(), clock.wall()), (Monotonic(5_000), Wall(EPOCH + 7)));
            tokio::time::advance(Pace(980).own(Duration::from_secs(50))).await;
            assert_eq!((clock.monotonic(), clock.wall()), (Monotonic(49_005_000), Wall(EPOCH + 50_000_007)));
        });
    }

    #[test]
    fn a_clock_drifts_and_stops_until_it_is_put_right() {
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
            assert!(error.is_remembered(100 * SECOND), "it is wrong for as long as it stands still");
            error.set(0, 5 * SECOND);
            assert_eq!(clock.wall(), Wall(EPOCH + 5 * SECOND));
            assert_eq!([0, REMEMBERED].map(|after| error.is_remembered(5 * SECOND + after)), [true, false]);
        });
    }
}
