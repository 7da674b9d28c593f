//! Assigns stamps to a leader's batches. A shard's leader creates one [`Stamper`] per term.
//!
//! There are two rules. First, the clock behind the stamps is slewed: a new leader adopts the estimate of the cluster
//! clock, less the [lag](super::lag) that it inherits, and corrects by no more than a tenth of the elapsed time. Second, a
//! stamp is never earlier than the shard's last stamp. If the last stamp is ahead of the clock (because an earlier
//! leader's clock was), logical time advances at half speed until the clock catches up. Stopping time instead would
//! deny every caller.
//!
//! Up to the last stamp, the clock is corrected forward immediately, because that makes no stamp jump. So if the clocks
//! were behind when the leader was elected, time returns to full speed as soon as they are corrected.
//!
//! This module is pure: callers pass in estimates and times, and it reads no clock.

use quorate_core::{Micros, Stamp, caps};

use super::{Estimate, Monotonic};

/// A clock correction is limited to the elapsed time divided by this number.
pub(super) const SLEW_DIVISOR: i64 = 10;

/// Produces the stamps for the batches of a shard that this node leads.
#[derive(Clone, Debug)]
pub(crate) struct Stamper {
    /// The slewed clock minus the monotonic clock, in microseconds.
    offset: i64,
    /// The monotonic time up to which corrections have been applied.
    slewed_until: Monotonic,
    last: Stamp,
    /// The time and the stamp at which half speed started. `None` unless the clock is behind the stamps.
    half_speed_since: Option<(Monotonic, Stamp)>,
}

impl Stamper {
    /// Creates the stamper of a new leader of a shard whose last stamp is `last`.
    pub(crate) fn new(estimate: &Estimate, now: Monotonic, last: Stamp) -> Stamper {
        Stamper { offset: estimate.offset, slewed_until: now, last, half_speed_since: None }
    }

    /// Counts `pause`, which the monotonic clock has missed, as time that has passed.
    pub(crate) fn add_pause(&mut self, pause: Micros) {
        self.offset = self.offset.saturating_add(pause.0);
    }

    /// Returns the stamp for a batch proposed at `now`. It is never earlier than a previous stamp.
    pub(crate) fn stamp(&mut self, estimate: &Estimate, now: Monotonic) -> Stamp {
        let mut max_correction = now.since(self.slewed_until).0 / SLEW_DIVISOR;
        if quorate_core::planted!(ClockNotCorrected) {
            max_correction = 0;
        }
        if max_correction > 0 || estimate.offset == self.offset {
            // An interval too short to allow one microsecond of correction carries over to the next call.
            self.offset += estimate.offset.saturating_sub(self.offset).clamp(-max_correction, max_correction);
            self.slewed_until = self.slewed_until.max(now);
        }
        let clock = Stamp(now.0.saturating_add(self.offset).clamp(0, caps::LONGEST_US));
        let (since, from) = self.half_speed_since.unwrap_or((now, self.last));
        let half = Stamp(from.0.saturating_add(now.since(since).0 / 2).min(caps::LONGEST_US));
        self.half_speed_since = (clock < half).then_some((since, from));
        self.last = self.last.max(clock).max(half);
        self.offset = self.offset.max(estimate.offset.min(self.last.0.saturating_sub(now.0)));
        self.last
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SECOND: i64 = 1_000_000;

    fn estimate(offset: i64) -> Estimate {
        Estimate { offset, trusted: true, ..Estimate::default() }
    }

    #[test]
    fn new_leader_adopts_the_estimate_without_slewing() {
        let mut stamper = Stamper::new(&estimate(500), Monotonic(10), Stamp(0));
        assert_eq!(stamper.stamp(&estimate(500), Monotonic(10)), Stamp(510));
    }

    #[test]
    fn correction_is_limited_to_a_tenth_of_elapsed_time() {
        let mut stamper = Stamper::new(&estimate(0), Monotonic(0), Stamp(0));
        // The estimate jumps ten seconds ahead. After one second, a tenth of a second has been corrected.
        assert_eq!(stamper.stamp(&estimate(10 * SECOND), Monotonic(SECOND)), Stamp(SECOND + SECOND / 10));
        // The estimate jumps back. The stamps keep advancing, but more slowly.
        assert_eq!(stamper.stamp(&estimate(0), Monotonic(2 * SECOND)), Stamp(2 * SECOND));
        // Many short intervals allow as much correction as one long interval.
        for step in 1..=1_000 {
            stamper.stamp(&estimate(10 * SECOND), Monotonic(2 * SECOND + step * 1_003));
        }
        let end = 2 * SECOND + 1_003_000;
        let stamp = stamper.stamp(&estimate(10 * SECOND), Monotonic(end)).0;
        assert!((100_000..=100_300).contains(&(stamp - end)), "{}", stamp - end);
    }

    #[test]
    fn time_runs_at_half_speed_until_the_clock_reaches_the_last_stamp() {
        let mut stamper = Stamper::new(&estimate(0), Monotonic(0), Stamp(10 * SECOND));
        let mut stamp = |now| stamper.stamp(&estimate(0), Monotonic(now)).0;
        assert_eq!(stamp(0), 10 * SECOND);
        assert_eq!(stamp(4 * SECOND), 12 * SECOND);
        // Halving the elapsed time does not lose odd microseconds.
        assert_eq!(stamp(4 * SECOND + 1), 12 * SECOND);
        assert_eq!(stamp(4 * SECOND + 2), 12 * SECOND + 1);
        assert_eq!(stamp(20 * SECOND), 20 * SECOND);
        assert_eq!(stamp(30 * SECOND), 30 * SECOND);
    }

    #[test]
    fn full_speed_resumes_once_lagging_clocks_are_corrected() {
        const HOUR: i64 = 3_600 * SECOND;
        let (behind, right) = (estimate(8 * HOUR), estimate(10 * HOUR));
        let mut stamper = Stamper::new(&behind, Monotonic(0), Stamp(10 * HOUR));
        let mut stamp = |estimate, now| stamper.stamp(estimate, Monotonic(now)).0 - 10 * HOUR;
        assert_eq!([stamp(&behind, 0), stamp(&behind, 10 * SECOND)], [0, 5 * SECOND]);
        assert_eq!(stamp(&right, 10 * SECOND), 5 * SECOND, "the stamp does not jump");
        // The remaining lag is slewed away like any other correction.
        assert_eq!(stamp(&right, 20 * SECOND), 16 * SECOND);
        assert_eq!(stamp(&right, 70 * SECOND), 70 * SECOND);
    }

    proptest! {
        #[test]
        fn stamps_never_go_back_and_advance_at_a_bounded_rate(
            last in 0..1_000 * SECOND,
            steps in prop::collection::vec((0..10 * SECOND, -3_600 * SECOND..3_600 * SECOND), 1..50),
        ) {
            let mut now = 100 * SECOND;
            let mut stamper = Stamper::new(&estimate(0), Monotonic(now), Stamp(last));
            let mut before = stamper.stamp(&estimate(0), Monotonic(now));
            prop_assert!(before >= Stamp(last));
            for (elapsed, offset) in steps {
                now += elapsed;
                let stamp = stamper.stamp(&estimate(offset), Monotonic(now));
                let advanced = stamp.0 - before.0;
                prop_assert!(advanced >= 0);
                prop_assert!(advanced <= elapsed + elapsed / 10 + 1, "stamps advanced {} us in {} us", advanced, elapsed);
                prop_assert!(advanced >= elapsed / 2 - elapsed / 20 - 1 , "stamps advanced {} us in {} us", advanced, elapsed);
                before = stamp;
            }
        }
    }
}
