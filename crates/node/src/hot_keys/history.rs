//! The summaries of past slices: one per 10 s for the last two minutes, and one per minute for the rest of the hour.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_core::PolicyId;

use super::summary::Summary;
use crate::caps;
use crate::clock::Monotonic;

/// Past slices, oldest first.
#[derive(Default)]
pub(super) struct History(Vec<Past>);

struct Past {
    /// The times of the first and the last check.
    start: Monotonic,
    end: Monotonic,
    /// Shared, so that a query can merge summaries without the lock.
    summary: Arc<Summary>,
}

impl History {
    /// Adds the newest slice. A policy change or an erasure ends a slice early, so it may continue the previous one.
    pub(super) fn push(&mut self, start: Monotonic, end: Monotonic, summary: Summary) {
        let continues = |last: &mut Past| same_period(last.start, start, caps::HOT_KEY_SLICE.0);
        let past = match self.0.pop_if(continues) {
            Some(last) => Past::new(last.start, end, Summary::merge([&*last.summary, &summary], None)),
            None => Past::new(start, end, summary),
        };
        self.0.push(past);
    }

    /// Drops the slices that no query can reach any more, and merges the old ones of each minute.
    pub(super) fn age(&mut self, now: Monotonic) {
        self.0.retain(|past| now.since(past.end) <= caps::HOT_KEY_MAX_WINDOW);
        self.0.dedup_by(|later, earlier| {
            let is_merged = now.since(later.end) > caps::HOT_KEY_FINE_WINDOW
                && same_period(earlier.start, later.start, caps::HOT_KEY_COARSE_SLICE.0);
            if is_merged {
                *earlier =
                    Past::new(earlier.start, later.end, Summary::merge([&*earlier.summary, &*later.summary], None));
            }
            is_merged
        });
    }

    /// Returns the start and the summary of each slice that has checks from `time` or later, oldest first.
    pub(super) fn since(&self, time: Monotonic) -> Vec<(Monotonic, Arc<Summary>)> {
        self.0.iter().filter(|past| past.end >= time).map(|past| (past.start, Arc::clone(&past.summary))).collect()
    }

    pub(super) fn remove(&mut self, keys: &BTreeSet<(PolicyId, u64)>) {
        for past in &mut self.0 {
            if keys.iter().any(|key| past.summary.keys.contains_key(key)) {
                Arc::make_mut(&mut past.summary).keys.retain(|key, _| !keys.contains(key));
            }
        }
    }

    /// Drops everything about the policies that `keep` rejects.
    pub(super) fn retain(&mut self, keep: impl Fn(PolicyId) -> bool) {
        for past in &mut self.0 {
            if !past.summary.policies.keys().all(|policy| keep(*policy)) {
                Arc::make_mut(&mut past.summary).retain(&keep);
            }
        }
    }
}

impl Past {
    fn new(start: Monotonic, end: Monotonic, mut summary: Summary) -> Past {
        summary.trim(caps::HOT_KEY_SLICE_BYTES);
        Past { start, end, summary: Arc::new(summary) }
    }
}

fn same_period(one: Monotonic, other: Monotonic, period_us: i64) -> bool {
    one.0.div_euclid(period_us) == other.0.div_euclid(period_us)
}
