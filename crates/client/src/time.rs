//! Duration conversions, and an estimate of the cluster's clock that aligns the local fallback's windows with the
//! cluster's.
//!
//! Every decision carries a timestamp, which is never later than the arrival of its response. So the largest observed
//! difference between timestamp and arrival time is the best estimate of the clock offset. Until the first response,
//! the estimate is this machine's wall clock at the client's creation. The local fallback may start before that
//! response, and its clock is never corrected.

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use quorate_core::{Micros, Stamp, caps as core_caps};
use tokio::time::Instant;

/// An estimate of the cluster's clock, as an offset from the time since the client was created.
#[derive(Debug)]
pub(crate) struct ClusterTime {
    created: Instant,
    /// The wall-clock time at the client's creation.
    wall: Stamp,
    /// The estimated cluster time at the client's creation, in microseconds. 0 until the first response.
    offset: AtomicI64,
}

impl ClusterTime {
    pub(crate) fn new(wall: Stamp) -> Self {
        ClusterTime { created: Instant::now(), wall, offset: AtomicI64::new(0) }
    }

    /// Updates the estimate with the timestamp of a response that arrived at `now`.
    pub(crate) fn observe(&self, stamp: Stamp, now: Instant) {
        self.offset.fetch_max(stamp.0.saturating_sub(self.age(now)), Ordering::Relaxed);
    }

    /// Returns the microseconds since the client was created.
    pub(crate) fn age(&self, now: Instant) -> i64 {
        i64::try_from(now.saturating_duration_since(self.created).as_micros()).unwrap_or(i64::MAX)
    }

    /// Returns the estimated cluster time at which the client was created.
    pub(crate) fn origin(&self) -> Stamp {
        match self.offset.load(Ordering::Relaxed) {
            0 => self.wall,
            estimate => Stamp(estimate),
        }
    }
}

/// Reads the monotonic clock that keeps counting while the machine is suspended. Returns `None` where tokio's clock
/// has to serve.
pub(crate) fn boot_time() -> Option<Duration> {
    #[cfg(any(target_os = "linux", target_os = "android"))]
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Boottime).try_into().ok();
    #[cfg(target_vendor = "apple")]
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic).try_into().ok();
    #[cfg(not(any(target_os = "linux", target_os = "android", target_vendor = "apple")))]
    let now = None;
    now
}

/// Converts `duration` to whole microseconds, rounding down and saturating at the longest duration that the core
/// supports.
pub(crate) fn to_micros(duration: Duration) -> Micros {
    Micros(i64::try_from(duration.as_micros()).unwrap_or(i64::MAX).min(core_caps::LONGEST_US))
}

/// Converts `micros` to a `Duration`. A negative value becomes zero.
pub(crate) fn to_duration(micros: Micros) -> Duration {
    Duration::from_micros(u64::try_from(micros.0).unwrap_or(0))
}

/// Returns `duration` in nanoseconds, saturating at `u64::MAX`.
pub(crate) fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// Returns `duration` in microseconds, as messages have it.
pub(crate) fn micros(duration: Duration) -> u64 {
    to_micros(duration).0.unsigned_abs()
}
