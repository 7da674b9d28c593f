//! The recent samples of one delay.

use std::collections::VecDeque;
use std::time::Duration;

use crate::caps;

/// The last [`caps::PROBE_SAMPLES`] samples. Missing ones count as zero, so a few slow samples are never usual.
#[derive(Debug, Default)]
pub(super) struct Window {
    by_age: VecDeque<Duration>,
    longest_first: Vec<Duration>,
}

impl Window {
    pub(super) fn push(&mut self, sample: Duration) {
        if self.by_age.len() == caps::PROBE_SAMPLES
            && let Some(oldest) = self.by_age.pop_front()
        {
            let removed = self.longest_first.remove(self.longest_first.partition_point(|other| *other > oldest));
            debug_assert_eq!(removed, oldest);
        }
        self.by_age.push_back(sample);
        self.longest_first.insert(self.longest_first.partition_point(|other| *other > sample), sample);
    }

    /// Returns whether there are enough samples for [`usual`](Self::usual).
    pub(super) fn is_conclusive(&self) -> bool {
        self.by_age.len() >= caps::PROBE_SAMPLES / 4
    }

    /// Returns the shortest sample, or zero if all are timeouts.
    pub(super) fn best(&self) -> Duration {
        self.longest_first.last().copied().filter(|best| *best < caps::PROBE_TIMEOUT).unwrap_or_default()
    }

    /// Returns the delay that a quarter of the samples reach.
    pub(super) fn usual(&self) -> Duration {
        self.longest_first.get(caps::PROBE_SAMPLES / 4 - 1).copied().unwrap_or_default()
    }

    /// Returns the shortest of the latest quarter of the samples, if they are all long and about equal.
    pub(super) fn plateau(&self) -> Option<Duration> {
        let latest = self.by_age.iter().rev().take(caps::PROBE_SAMPLES / 4).copied();
        let shortest = latest.clone().min()?;
        let is_steady = latest.max()? < (shortest * 3 / 2).min(caps::PROBE_TIMEOUT);
        (is_steady && shortest > caps::OUTLIER_MARGIN).then_some(shortest)
    }

    /// Returns the second longest sample.
    pub(super) fn worst(&self) -> Duration {
        self.longest_first.get(1).copied().unwrap_or_default()
    }
}
