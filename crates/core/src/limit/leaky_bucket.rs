//! The leaky bucket algorithm: a bounded queue that assigns each request a start time.
//!
//! Invariant: `next` is the time at which all queued work is done, in 1/R microseconds. One unit is being served while
//! Q (the queue length) wait, so the bucket holds at most Q + 1 units.

use super::pace::Pace;
use super::verdict::{LimitStatus, Verdict};
use crate::units::{Cost, Micros, Stamp};

/// The parameters of a leaky bucket. The capacity is the queue length plus 1.
#[derive(Clone, Copy)]
pub(super) struct LeakyBucket(pub(super) Pace);

impl LeakyBucket {
    #[inline(always)]
    pub(super) fn verdict(self, next: i128, t: Stamp, cost: Cost, max_delay: Option<Micros>) -> Verdict {
        let pace = self.0;
        if cost == Cost::ZERO {
            return Verdict { delay: Some(Micros(0)), ..Verdict::granted() };
        }
        let wait = pace.backlog(next, t);
        let over = wait + pace.work(cost.get()) - pace.work(pace.capacity);
        let late = max_delay.map_or(0, |max| wait - pace.ticks(max));
        if over <= 0 && late <= 0 {
            return Verdict { delay: Some(pace.span(wait)), ..Verdict::granted() };
        }
        // The overflow and the excess delay both shrink at the same rate while the key is idle, so wait for the larger
        // one.
        Verdict::denied((cost.get() <= pace.capacity).then(|| pace.span(over.max(late))))
    }

    #[inline(always)]
    pub(super) fn status(self, next: i128, t: Stamp) -> LimitStatus {
        let wait = self.0.backlog(next, t);
        LimitStatus {
            limit: self.0.capacity,
            remaining: self.0.remaining(i128::from(self.0.capacity), wait),
            reset_after: self.0.span(wait),
        }
    }

    /// Removes a charge from the queue, but only if it is the last one (`next` still equals its `mark`) and has not
    /// drained yet.
    pub(super) fn refund(self, next: i128, t: Stamp, units: u64, mark: Option<i128>) -> i128 {
        let now = self.0.moment(t);
        let mut is_last = mark == Some(next);
        if crate::planted!(LeakyRefundOutOfOrder) {
            is_last = true;
        }
        if !is_last || next <= now {
            return next;
        }
        now.max(next - self.0.work(units))
    }
}
