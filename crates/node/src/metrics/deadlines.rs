//! Counts the commands that a leader has answered after their callers' deadlines, or has shed, second by second.
//!
//! A client that has opened its circuit breaker sends few checks, so each second is judged by its share of misses, not
//! by their number. A failover spoils a second or two, and is not reported.

use std::collections::VecDeque;
use std::time::Duration;

use crate::caps;
use crate::clock::Monotonic;

/// The outcome of one frame.
#[derive(Clone, Copy, Debug)]
pub(super) struct Outcome {
    pub(super) commands: u64,
    /// The time that the frame's callers had left when it arrived.
    pub(super) deadline: Duration,
    pub(super) is_missed: bool,
}

/// The frames that ended in one second.
#[derive(Clone, Copy, Debug, Default)]
struct Slice {
    second: i64,
    commands: u64,
    missed: u64,
    /// The deadline of the last frame, and of the last one that missed it.
    deadline: Duration,
    missed_deadline: Duration,
}

/// The slices of the last [`caps::DEADLINE_WINDOW_SECONDS`] in which there were frames, oldest first.
#[derive(Debug, Default)]
pub(super) struct DeadlineWindow(VecDeque<Slice>);

/// Missed deadlines that have lasted, and have not ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Misses {
    /// The share of the commands that missed, since the first bad second of the window.
    pub(crate) percent: u64,
    pub(crate) seconds: i64,
    /// The usual deadline that was missed.
    pub(crate) deadline: Duration,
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
            self.0.retain(|slice| slice.second > second - caps::DEADLINE_WINDOW_SECONDS);
            self.0.push_back(Slice { second, ..Slice::default() });
        }
        let Some(slice) = self.0.back_mut() else { return };
        slice.commands += outcome.commands;
        slice.deadline = outcome.deadline;
        if outcome.is_missed {
            slice.missed += outcome.commands;
            slice.missed_deadline = outcome.deadline;
        }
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
        let slices = self.slices(now);
        let bad = slices.clone().filter(|slice| slice.is_bad());
        let has_ended = !slices.clone().rev().take(caps::MISSED_DEADLINES_SECONDS).any(Slice::is_bad);
        if has_ended || bad.clone().count() < caps::MISSED_DEADLINES_SECONDS {
            return None;
        }
        let first = bad.clone().next()?.second;
        let since = slices.filter(|slice| slice.second >= first);
        let missed: u64 = since.clone().map(|slice| slice.missed).sum();
        let commands: u64 = since.map(|slice| slice.commands).sum();
        Some(Misses {
            percent: (missed * 100).div_ceil(commands),
            seconds: second_of(now) - first + 1,
            deadline: median(bad.map(|slice| slice.missed_deadline))?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEADLINE: Duration = Duration::from_millis(50);

    /// Returns the report after seconds in each of which that many of 100 checks missed, and `idle` more seconds.
    fn after(missed_by_second: &[u64], idle: i64) -> Option<Misses> {
        let (mut window, mut now) = (DeadlineWindow::default(), Monotonic(0));
        for (second, &missed) in (0..).zip(missed_by_second) {
            now = Monotonic(second * 1_000_000);
            (0..100)
                .for_each(|at| window.record(Outcome { commands: 1, deadline: DEADLINE, is_missed: at < missed }, now));
        }
        assert!(window.0.len() as i64 <= caps::DEADLINE_WINDOW_SECONDS);
        window.lasting_misses(Monotonic(now.0 + idle * 1_000_000))
    }

    #[test]
    fn misses_are_reported_once_they_last() {
        assert_eq!(after(&[0, 100, 100, 100, 100], 0), None, "a failover");
        assert_eq!(after(&[9; 100], 0), None, "a slow tail");
        assert_eq!(
            after(&[0, 100, 100, 100, 100, 100], 0),
            Some(Misses { percent: 100, seconds: 5, deadline: DEADLINE })
        );
        assert_eq!(after(&[10; 100], 0), Some(Misses { percent: 10, seconds: 30, deadline: DEADLINE }));
        assert_eq!(after(&[100, 0].repeat(5), 0).map(|misses| misses.percent), Some(50));
    }

    #[test]
    fn report_ends_when_checks_are_on_time_or_none_arrive() {
        let recovered = |seconds| after(&[vec![100; 20], vec![0; seconds]].concat(), 0);
        assert!(recovered(4).is_some());
        assert_eq!(recovered(5), None);
        assert!(after(&[100; 20], 25).is_some());
        assert_eq!(after(&[100; 20], 26), None);
    }
}
