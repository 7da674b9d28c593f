//! Predicts how a shard's time catches up with a clock that was stepped forward.
//!
//! A lag shrinks at a fixed rate, so one [`TimeLag`] in the log describes all of its course. Every leader follows that
//! course, also across a time without a leader, which keeps the times of all shards together.

use quorate_core::{Micros, Stamp, TimeLag};
use quorate_proto::v1::NodeProblem;

use super::stamper::SLEW_DIVISOR;
use crate::caps;

/// Returns what is left of `lag` when the cluster clock shows `now`.
pub(crate) fn remaining(lag: TimeLag, now: Stamp) -> Micros {
    let elapsed = now.0.saturating_sub(lag.stamp.saturating_add(lag.behind).0).max(0);
    Micros((lag.behind.0 - elapsed / SLEW_DIVISOR).max(0))
}

/// Returns what the cluster clock showed when a shard with the `logged` lag was at `stamp`.
pub(crate) fn clock_at(logged: TimeLag, stamp: Stamp) -> Stamp {
    let caught_up = stamp.0.saturating_sub(logged.stamp.0).max(0) / (SLEW_DIVISOR + 1);
    stamp.saturating_add(Micros((logged.behind.0 - caught_up).max(0)))
}

/// Returns the lag with which a leader takes over at `now` a shard whose last stamp is `last`. `step` is the last step
/// that this node has seen, which the previous leader may not have lived to log.
pub(crate) fn inherited(logged: TimeLag, last: Stamp, step: TimeLag, now: Stamp) -> Micros {
    if quorate_core::planted!(LagNotResumed) {
        return Micros(0);
    }
    let is_step_logged = clock_at(logged, last) > step.stamp.saturating_add(Micros(step.behind.0 / 2));
    let lag = if is_step_logged {
        logged
    } else {
        let before = Stamp(step.stamp.0 - remaining(logged, step.stamp).0);
        TimeLag::between(before, step.stamp.saturating_add(step.behind))
    };
    remaining(lag, now).min(TimeLag::between(last, now).behind)
}

/// Rounds a lag for a message: to minutes if it is long, and otherwise to seconds.
pub(crate) fn rounded(behind: Micros) -> Micros {
    const SECOND: i64 = 1_000_000;
    let unit = if behind.0 < 120 * SECOND { SECOND } else { 60 * SECOND };
    Micros(behind.0.saturating_add(unit / 2) / unit * unit)
}

/// Returns advice for the operator if a shard that this node leads is noticeably `behind`.
pub(crate) fn advice(behind: Micros) -> Option<NodeProblem> {
    (behind > caps::CLOCK_SKEW_THRESHOLD).then(|| {
        let behind = rounded(behind);
        let summary = format!(
            "the time of shards that this node leads is about {behind} behind the cluster clock because the clocks were \
             stepped forward, so their windows end late until it has caught up in {}",
            Micros(behind.0.saturating_mul(SLEW_DIVISOR))
        );
        NodeProblem::new("time_behind", summary, "wait, or check the clocks and run `quorate cluster advance-time`")
    })
}

/// Returns a report if a shard that this node leads is so far `behind` that the operator must act. It is sent as
/// advice, because every other leader would lag as much, and `cluster health` shows it as a problem.
pub(crate) fn problem(behind: Micros) -> Option<NodeProblem> {
    (behind > caps::TIME_BEHIND_THRESHOLD).then(|| {
        let summary = format!(
            "the time of shards that this node leads lags by more than {}, so usage is recorded under earlier times, \
             and events with the present time may be refused",
            caps::TIME_BEHIND_THRESHOLD
        );
        let remedy = "if the nodes' clocks are right, run `quorate cluster advance-time`; otherwise correct them";
        NodeProblem::new("time_far_behind", summary, remedy)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lag(stamp: i64, clock: i64) -> TimeLag {
        TimeLag::between(Stamp(stamp), Stamp(clock))
    }

    #[test]
    fn lag_shrinks_by_a_tenth_of_the_elapsed_time() {
        let left = [1_500, 1_900, 2_000, 10_900, 20_000].map(|now| remaining(lag(1_000, 1_900), Stamp(now)).0);
        assert_eq!(left, [900, 900, 890, 0, 0]);
        assert_eq!([1_110, 20_000].map(|stamp| clock_at(lag(1_000, 1_900), Stamp(stamp)).0), [2_000, 20_000]);
    }

    #[test]
    fn new_leader_counts_a_step_once_whether_it_is_logged_seen_or_both() {
        let (step, none) = (lag(1_000, 1_900), TimeLag::default());
        for (logged, seen) in [(step, none), (none, step), (step, step)] {
            assert_eq!(inherited(logged, Stamp(1_000), seen, Stamp(2_000)), Micros(890));
        }
        let second = lag(2_000, 2_500);
        assert_eq!(inherited(step, Stamp(1_100), second, Stamp(2_600)), Micros(1_380));
    }

    #[test]
    fn lag_of_over_an_hour_is_a_problem() {
        const HOUR: i64 = 3_600_000_000;
        let codes = [0, HOUR, HOUR + 1].map(|behind| problem(Micros(behind)).map(|problem| problem.code));
        assert_eq!(codes, [None, None, Some("time_far_behind".to_owned())]);
    }

    #[test]
    fn lag_ends_with_a_forced_jump_or_a_corrected_clock() {
        let step = lag(1_000, 1_900);
        assert_eq!(inherited(lag(2_000, 2_000), Stamp(2_000), step, Stamp(5_000)), Micros(0));
        assert_eq!(inherited(step, Stamp(1_110), TimeLag::default(), Stamp(1_100)), Micros(0));
    }
}
