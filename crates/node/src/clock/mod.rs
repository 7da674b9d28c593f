//! Time sources. Apart from the runtime's timers, nothing else in the node reads a clock.
//!
//! ```text
//! Clock ── monotonic and wall time ──► Estimator ── median of voters ──► ClusterClock ──► Stamper, per led shard
//!   system or manual                     pure; fed by the sampling loop                     slews; never goes back
//! ```
//!
//! Invariants: a replica never reads a clock to apply an entry; only a leader stamps. Monotonic time includes time
//! spent suspended, so that a machine that slept does not treat an expired leader lease as valid.

mod cluster;
mod estimate;
pub(crate) mod lag;
#[cfg(test)]
mod manual;
mod pauses;
mod stamper;
mod system;

use std::fmt::Debug;

use quorate_core::Micros;

pub(crate) use cluster::{BOTH_CLOCKS_REQUEST, both_clocks_to_wire};
pub(crate) use cluster::{ClockQuery, ClusterClock, clock_to_wire, run_sampler};
pub(crate) use estimate::{Estimate, Estimator, Sample};
pub(crate) use stamper::Stamper;
pub use system::SystemClock;
#[cfg(test)]
pub(crate) use {cluster::clock_from_wire, manual::ManualClock};

/// A reading of a node's monotonic clock, in microseconds since an arbitrary origin. Includes time spent suspended, and
/// never goes back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Monotonic(pub i64);

/// A reading of a node's wall clock, in microseconds since the Unix epoch. May jump in either direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Wall(pub i64);

impl Monotonic {
    /// Returns the time elapsed since `earlier`, or zero if `earlier` is later than `self`.
    pub fn since(self, earlier: Monotonic) -> Micros {
        Micros(self.0.saturating_sub(earlier.0).max(0))
    }
}

/// A node's local clocks.
pub trait Clock: Debug + Send + Sync + 'static {
    /// Reads the monotonic clock.
    fn monotonic(&self) -> Monotonic;
    /// Reads the wall clock.
    fn wall(&self) -> Wall;
}
