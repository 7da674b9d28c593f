//! The times of a trace's events: their range, and the signs of a wrong unit or order.
//!
//! Neither mistake makes a line invalid, but both change the totals, so they are reported as warnings.

use std::ops::Range;

use quorate_core::Stamp;

use crate::human::{count, duration, time};

/// The Unix times, in seconds, at which a trace can have been recorded: from 2001 to 2100.
const PLAUSIBLE_SECONDS: Range<i64> = 1_000_000_000..4_102_444_800;

/// Statistics of the times seen so far.
#[derive(Debug, Default)]
pub(super) struct Timeline {
    events: u64,
    earliest: i64,
    latest: i64,
    /// The number of events that are older than an event before them.
    backward: u64,
    /// The one-based line number of the first such event.
    first_backward_line: usize,
    longest_step_back_us: u64,
}

impl Timeline {
    /// Records the event on the one-based `line`.
    pub(super) fn add(&mut self, line: usize, Stamp(at): Stamp) {
        if at < self.latest {
            if self.backward == 0 {
                self.first_backward_line = line;
            }
            self.backward += 1;
            self.longest_step_back_us = self.longest_step_back_us.max(self.latest.abs_diff(at));
        }
        self.earliest = if self.events == 0 { at } else { self.earliest.min(at) };
        self.latest = self.latest.max(at);
        self.events += 1;
    }

    /// Describes the number of events and the time that they cover. `noun` is the word for one event.
    pub(super) fn description(&self, noun: &str) -> String {
        let (from, to, span) = (time(self.earliest), time(self.latest), duration(self.latest.abs_diff(self.earliest)));
        match self.events {
            0 => format!("0 {noun}s"),
            1 => format!("1 {noun} at {from}"),
            events => format!("{} {noun}s in {span}, from {from} to {to}", count(events)),
        }
    }

    pub(super) fn warnings(&self) -> impl Iterator<Item = String> {
        let empty = (self.events == 0).then(|| "the trace has no events, so every total is 0".to_owned());
        [empty, self.unit_warning(), self.order_warning()].into_iter().flatten()
    }

    /// Warns if a time is a plausible date in another unit. A trace that counts from 0 gets no warning.
    fn unit_warning(&self) -> Option<String> {
        let units = [
            (self.earliest, 1, "seconds", "multiply them by 1,000,000"),
            (self.earliest, 1_000, "milliseconds", "multiply them by 1,000"),
            (self.latest, 1_000_000_000, "nanoseconds", "divide them by 1,000"),
        ];
        let (at, _, unit, remedy) =
            units.into_iter().find(|(at, per_second, ..)| PLAUSIBLE_SECONDS.contains(&(at / per_second)))?;
        Some(format!(
            "at_us is in microseconds, so {at} means {}; if the times are {unit}, the results are wrong: {remedy}",
            time(at)
        ))
    }

    /// Warns if the times of a log are no plausible dates, but would be with another `--time-unit`.
    pub(super) fn time_unit_warning(&self) -> Option<String> {
        let is_plausible = |us: i64| PLAUSIBLE_SECONDS.contains(&(us / 1_000_000));
        let scaled = [1_000, 1_000_000].map(|factor| [self.earliest / factor, self.earliest.saturating_mul(factor)]);
        scaled.into_iter().flatten().find(|us| is_plausible(*us)).map(|other| {
            let (at, other) = (time(self.earliest), time(other));
            format!("the log starts at {at}; if it starts at {other}, the results are wrong: correct --time-unit")
        })
    }

    fn order_warning(&self) -> Option<String> {
        let (lines, events) = (count(self.backward), count(self.events));
        let (step, first) = (duration(self.longest_step_back_us), self.first_backward_line);
        let go = if self.backward == 1 { "goes" } else { "go" };
        (self.backward > 0).then(|| {
            format!(
                "{lines} of {events} lines {go} back in time, by up to {step} (first: line {first}); such a line is \
                 replayed at the latest time before it, which distorts the results: sort the trace by at_us"
            )
        })
    }
}
