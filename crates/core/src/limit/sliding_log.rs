//! The sliding log algorithm: every grant is recorded until it is one window old.
//!
//! Expired entries are dropped from the [`SlidingLog`] on the next charge and skipped until then, so that queries
//! change nothing.
//!
//! The total exceeds the limit only through debt from settlements, which is unbounded. The log therefore retains only
//! the newest [`caps::SLIDING_LOG_KEPT`] units, twice the highest allowed limit. At most half of those were granted and
//! can be refunded. The other half alone denies every non-zero cost for longer than any older entry would have counted,
//! so dropping older entries changes no answer.

use super::exact::span;
use super::log::SlidingLog;
use super::verdict::{LimitStatus, Verdict};
use crate::caps;
use crate::units::{Cost, Micros, Stamp};

/// The parameters of a sliding log: at most `limit` units in any `window` microseconds.
#[derive(Clone, Copy)]
pub(super) struct Rule {
    pub(super) limit: u64,
    pub(super) window: i64,
}

impl Rule {
    /// Returns the rule that applies to `log`, whose own window may be shorter.
    #[inline]
    fn of(self, log: &SlidingLog) -> Rule {
        Rule { window: log.window().map_or(self.window, |own| own.0.min(self.window)), ..self }
    }

    /// Returns the start of the window that ends at `t`. Only later entries count.
    pub(super) fn cutoff(self, t: Stamp) -> Stamp {
        Stamp(t.0 - self.window)
    }

    pub(super) fn verdict(mut self, log: &SlidingLog, t: Stamp, cost: Cost) -> Verdict {
        self = self.of(log);
        if cost == Cost::ZERO || log.sum_after(self.cutoff(t)) + u128::from(cost.get()) <= u128::from(self.limit) {
            return Verdict::granted();
        }
        // Wait until enough of the oldest entries have expired for the cost to fit.
        let wait = |budget| span(i128::from(log.last_to_expire(budget).0) + i128::from(self.window) - i128::from(t.0));
        if crate::planted!(LogWaitsForOne) && cost.get() <= self.limit {
            return Verdict::denied(self.limit.checked_sub(1).map(wait));
        }
        Verdict::denied(self.limit.checked_sub(cost.get()).map(wait))
    }

    pub(super) fn charge(self, log: &mut SlidingLog, t: Stamp, units: u64) {
        log.prune(self.of(log).cutoff(t));
        log.push(t, units);
        log.keep_newest(caps::SLIDING_LOG_KEPT);
    }

    pub(super) fn status(mut self, log: &SlidingLog, t: Stamp) -> LimitStatus {
        self = self.of(log);
        let sum = log.sum_after(self.cutoff(t));
        let remaining = u128::from(self.limit).saturating_sub(sum) as u64;
        let until = if sum == 0 { Micros(0) } else { Micros(log.newest().0 + self.window - t.0) };
        LimitStatus { limit: self.limit, remaining, reset_after: until }
    }

    /// Refunds `units` from the entries with time `at`, if they are still in the window. Returns whether anything was
    /// refunded.
    pub(super) fn refund(self, log: &mut SlidingLog, t: Stamp, at: Stamp, units: u64) -> bool {
        at > self.of(log).cutoff(t) && log.take(at, units)
    }

    /// Takes up to `units` from the newest entries that are still in the window.
    pub(super) fn give_back(mut self, log: &mut SlidingLog, t: Stamp, units: u64) {
        self = self.of(log);
        log.prune(self.cutoff(t));
        let target = log.sum_after(self.cutoff(t)).saturating_sub(units.into());
        while let excess @ 1.. = log.sum_after(self.cutoff(t)) - target {
            log.take(log.newest(), excess as u64);
        }
    }

    /// Returns the time in microseconds at which the key has fully recovered, or 0 if the log is empty.
    pub(super) fn recovered_at_us(self, log: &SlidingLog) -> i128 {
        if log.is_empty() { 0 } else { i128::from(log.newest().0) + i128::from(self.of(log).window) }
    }

    /// Prepares the log for a policy change at `t` by dropping expired entries. The rest count under the `new` window, or
    /// under the log's own if that is shorter.
    pub(super) fn migrate(self, new: Micros, log: &mut SlidingLog, t: Stamp) {
        log.prune(self.of(log).cutoff(t));
        if let Some(own) = log.window() {
            log.set_window(own.min(new));
        }
    }
}
