//! Counts the commands that a leader has answered after their callers' deadlines, or has shed, second by second.
//!
//! A client whose checks keep timing out opens its circuit breaker, and then sends only probes. So a probe counts as a
//! miss, and each second is judged by its share of misses, not by their number. A failover spoils a second or two, and
//! is not reported.

use std::collections::VecDeque;
use std::time::Duration;

use crate::caps;
use crate::clock::Monotonic;

/// The outcome of one frame.
#[derive(Clone, Copy, Debug)]
pub(super) struct Outcome {
    pub(super) commands: u64,
    /// The time that the frame's callers had left when it arrived, or `None` for a probe.
    pub(super) deadline: Option<Duration>,
    /// The time that this node took, or `None` if it has shed the frame.
    pub(super) latency: Option<Duration>,
}

/// The frames that ended in one second.
#[derive(Clone, Copy, Debug, Default)]
struct Slice {
    second: i64,
    commands: u64,
    missed: u64,
    /// The deadline of the last frame.
    deadline: Duration,
    /// The deadline and the latency of the last frame that missed.
    miss: (Duration, Duration),
}

/// The slices of the last [`caps::DEADLINE_WINDOW_SECONDS`] in which there were frames, oldest first.
#[derive(Debug, Default)]
pub(super) struct DeadlineWindow(VecDeque<Slice>);

/// Missed deadlines that have lasted, and have not ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Misses {
    /// The usual deadline that was missed.
    pub(crate) deadline: Duration,
    /// The time that this node usually took for such a frame.
    pub(crate) latency: Duration,
}

fn second_of(time: Monotonic) -> i64 {
    time.0.div_euclid(1_000_000)
}

fn median(values: impl Iterator<Item = Duration>) -> Option<Duration> {
    let mut values = Vec::from_iter(values);
    values.sort_unstable();
    values.get(values.len() / 2).copied()
}

impl Slice {
    fn is_bad(&self) -> bool {
        self.missed * 100 >= self.commands * caps::MISSED_DEADLINES_PERCENT
    }
}

impl DeadlineWindow {
    pub(super) fn record(&mut self, outcome: Outcome, now: Monotonic) {
        debug_assert!(outcome.commands > 0);
        let second = second_of(now);
        if self.0.back().is_none_or(|last| last.second < second) {
            let deadline = self.usual_deadline(now).unwrap_or(caps::ASSUMED_DEADLINE);
            self.0.retain(|slice| slice.second > second - caps::DEADLINE_WINDOW_SECONDS);
            self.0.push_back(Slice { second, deadline, ..Slice::default() });
        }
        let Some(slice) = self.0.back_mut() else { return };
        slice.commands += outcome.commands;
        slice.deadline = outcome.deadline.unwrap_or(slice.deadline);
        if !matches!((outcome.latency, outcome.deadline), (Some(latency), Some(deadline)) if latency <= deadline) {
            slice.missed += outcome.commands;
            slice.miss = (slice.deadline, outcome.latency.unwrap_or(slice.deadline));
        }
    }

    pub(super) fn forget_misses(&mut self) {
        self.0.iter_mut().for_each(|slice| slice.missed = 0);
    }

    fn slices(&self, now: Monotonic) -> impl DoubleEndedIterator<Item = &Slice> + Clone {
        self.0.iter().filter(move |slice| slice.second > second_of(now) - caps::DEADLINE_WINDOW_SECONDS)
    }

    /// Returns the median of a sample of the recent deadlines.
    pub(super) fn usual_deadline(&self, now: Monotonic) -> Option<Duration> {
        median(self.slices(now).map(|slice| slice.deadline))
    }

    /// Returns the misses if enough seconds were bad, unless as many good ones have followed.
    pub(super) fn lasting_misses(&self, now: Monotonic) -> Option<Misses> {
        let bad = self.slices(now).filter(|slice| slice.is_bad());
        let mut has_ended = !self.slices(now).rev().take(caps::MISSED_DEADLINES_SECONDS).any(Slice::is_bad);
        if quorate_core::planted!(AdviceOutlastsRecovery) {
            has_ended = false;
        }
        if has_ended || bad.clone().count() < caps::MISSED_DEADLINES_SECONDS {
            return None;
        }
        let deadline = median(bad.clone().map(|slice| slice.miss.0))?;
        Some(Misses { deadline, latency: median(bad.map(|slice| slice.miss.1))? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEADLINE: Duration = Duration::from_millis(80);
    const TIMELY: Outcome = Outcome { commands: 1, deadline: Some(DEADLINE), latency: Some(DEADLINE) };
    const LATE: Outcome = Outcome { latency: Some(Duration::from_millis(81)), ..TIMELY };

    /// Returns the report after seconds in each of which that many of 100 frames were a `miss`, and `idle` more seconds.
    fn after(miss: Outcome, missed_by_second: &[u64], idle: i64) -> Option<Misses> {
        let (mut window, mut now) = (DeadlineWindow::default(), Monotonic(0));
        for (second, &missed) in (0..).zip(missed_by_second) {
            now = Monotonic(second * 1_000_000);
            (0..100).for_each(|at| window.record(if at < missed { miss } else { TIMELY }, now));
        }
        assert!(window.0.len() as i64 <= caps::DEADLINE_WINDOW_SECONDS);
        window.lasting_misses(Monotonic(now.0 + idle * 1_000_000))
    }

    #[test]
    fn misses_are_reported_once_they_last() {
        assert_eq!(after(LATE, &[0, 100, 100, 100, 100], 0), None, "a failover");
        assert_eq!(after(LATE, &[9; 100], 0), None, "a slow tail");
        let expected = Some(Misses { deadline: DEADLINE, latency: Duration::from_millis(81) });
        for lasting in [vec![0, 100, 100, 100, 100, 100], vec![10; 100], [100, 0].repeat(5)] {
            assert_eq!(after(LATE, &lasting, 0), expected, "{lasting:?}");
        }
        let shed = Outcome { latency: None, ..TIMELY };
        assert_eq!(after(shed, &[100; 5], 0), Some(Misses { deadline: DEADLINE, latency: DEADLINE }));
    }

    #[test]
    fn probes_stand_for_misses_of_the_last_known_deadline() {
        let latency = Duration::from_millis(2);
        let probe = Outcome { commands: 1, deadline: None, latency: Some(latency) };
        assert_eq!(after(probe, &[vec![0], vec![100; 99]].concat(), 0), Some(Misses { deadline: DEADLINE, latency }));
        assert_eq!(after(probe, &[100; 5], 0), Some(Misses { deadline: Duration::from_secs(1), latency }));
    }

    #[test]
    fn report_ends_when_checks_are_on_time_or_none_arrive() {
        let recovered = |seconds| after(LATE, &[vec![100; 20], vec![0; seconds]].concat(), 0);
        assert!(recovered(4).is_some());
        assert_eq!(recovered(5), None);
        assert!(after(LATE, &[100; 20], 25).is_some());
        assert_eq!(after(LATE, &[100; 20], 26), None);
    }
}
