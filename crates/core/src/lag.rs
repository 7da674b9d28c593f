//! The distance by which a shard's time is behind a clock that was stepped forward.

use crate::units::{Micros, Stamp};

/// The lag of a shard's time at one instant. It decides nothing in the shard: a new leader reads it, so that it goes on
/// catching up instead of jumping to the clock.
///
/// ```
/// use quorate_core::{Micros, Stamp, TimeLag};
/// assert_eq!(TimeLag::between(Stamp(100), Stamp(130)).behind, Micros(30));
/// assert_eq!(TimeLag::between(Stamp(100), Stamp(70)).behind, Micros(0));
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TimeLag {
    /// The shard's time.
    pub stamp: Stamp,
    /// The time by which the cluster clock was ahead of it.
    pub behind: Micros,
}

impl TimeLag {
    /// Returns the lag of a shard whose time is `stamp` while the cluster clock shows `clock`.
    pub fn between(stamp: Stamp, clock: Stamp) -> TimeLag {
        TimeLag { stamp, behind: Micros(clock.0.saturating_sub(stamp.0).max(0)) }
    }
}
