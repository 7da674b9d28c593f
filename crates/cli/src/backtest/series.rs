//! Granted and denied checks over time, per policy, in at most [`CHART_BARS`] intervals.
//!
//! The intervals start short and are merged whenever the time covered outgrows them.

use super::caps::CHART_BARS;

const SECOND: u64 = 1_000_000;
const MINUTE: u64 = 60 * SECOND;
const HOUR: u64 = 60 * MINUTE;

/// The lengths of an interval, in microseconds. Each divides the next, and after the last they double.
const WIDTHS: [u64; 14] = [
    10_000,
    100_000,
    SECOND,
    5 * SECOND,
    10 * SECOND,
    30 * SECOND,
    MINUTE,
    5 * MINUTE,
    10 * MINUTE,
    30 * MINUTE,
    HOUR,
    3 * HOUR,
    6 * HOUR,
    24 * HOUR,
];

/// The checks of one policy in one interval.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Bar {
    pub(super) granted: u64,
    pub(super) denied: u64,
}

#[derive(Debug)]
pub(super) struct Series {
    /// The length of an interval, in microseconds.
    pub(super) width: u64,
    /// The start of the first interval, a multiple of `width`.
    pub(super) start: u64,
    /// The number of intervals up to the latest check.
    pub(super) intervals: usize,
    by_policy: Vec<Vec<Bar>>,
}

impl Default for Series {
    fn default() -> Self {
        Series { width: WIDTHS[0], start: 0, intervals: 0, by_policy: Vec::new() }
    }
}

impl Series {
    /// Counts a check at the time `at`, which must not be before that of an earlier call.
    pub(super) fn add(&mut self, policy: usize, at: u64, granted: bool) {
        if self.intervals == 0 {
            self.start = at - at % self.width;
        }
        while (at - self.start) / self.width >= CHART_BARS as u64 {
            self.widen();
        }
        let index = ((at - self.start) / self.width) as usize;
        self.intervals = index + 1;
        if self.by_policy.len() <= policy {
            self.by_policy.resize_with(policy + 1, || vec![Bar::default(); CHART_BARS]);
        }
        let bar = &mut self.by_policy[policy][index];
        *if granted { &mut bar.granted } else { &mut bar.denied } += 1;
    }

    /// Returns the intervals of the policy with the index `policy`. They may be empty if it had no checks.
    pub(super) fn bars(&self, policy: usize) -> &[Bar] {
        self.by_policy.get(policy).map_or(&[], |bars| &bars[..self.intervals])
    }

    fn widen(&mut self) {
        let width = WIDTHS.into_iter().find(|width| *width > self.width).unwrap_or(2 * self.width);
        let start = self.start - self.start % width;
        for bars in &mut self.by_policy {
            for (index, old) in (0..).zip(std::mem::replace(bars, vec![Bar::default(); CHART_BARS])) {
                let bar = &mut bars[((self.start - start + index * self.width) / width) as usize];
                *bar = Bar { granted: bar.granted + old.granted, denied: bar.denied + old.denied };
            }
        }
        (self.width, self.start) = (width, start);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merged_intervals_keep_every_check_in_its_place() {
        let mut series = Series::default();
        for second in 90..7_290 {
            series.add(1, second * SECOND, second % 4 != 0);
        }
        assert_eq!((series.width, series.start, series.intervals), (MINUTE, MINUTE, 121));
        assert_eq!(series.bars(1)[0], Bar { granted: 23, denied: 7 });
        assert_eq!(series.bars(1)[1..120], [Bar { granted: 45, denied: 15 }; 119]);
        series.add(0, 1 << 62, true);
        assert_eq!(series.bars(1)[0], Bar { granted: 5_400, denied: 1_800 });
    }
}
