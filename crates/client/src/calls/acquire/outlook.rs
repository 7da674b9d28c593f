//! Reads from a denial whether a waiting call can still be granted, and when it should ask again.

use std::time::Duration;

use quorate_core::DenialReason;
use tokio::time::Instant;

use super::Acquire;
use crate::caps;
use crate::dispatch::waiters::Prospect;
use crate::types::check_spec::Limit;
use crate::types::decision::{DecidedBy, Decision, LimitDecision};
use crate::types::policies::Property;

impl Acquire<'_> {
    /// Returns the call's prospect after `denial`. Returns `None` if the call should end, and then sets the denial's
    /// `retry_after` to the wait that it would have needed.
    pub(super) fn prospect(&self, denial: &mut Decision, until: Instant) -> Option<Prospect> {
        if denial.decided_by == DecidedBy::Local {
            // A local denial is never permanent: the cluster may come back and grant a cost that exceeds this client's
            // share.
            denial.retry_after = denial.retry_after.or(Some(caps::LOCAL_RETRY_AFTER_MAX));
        }
        let retry_after = match denial.retry_after {
            Some(wait) => wait,
            // Time does not restore credits, but a settlement can.
            None if denial.reason() == Some(DenialReason::Credits) => Duration::MAX,
            None => return None,
        };
        let left = until.saturating_duration_since(Instant::now());
        let recovery = |limit: &LimitDecision| self.recovery(limit, retry_after);
        // The call waits for the rollback of a replayed denial, and must not hold up others meanwhile.
        let best = if denial.replayed { Prospect::Speculative } else { Prospect::Expected };
        let worst = denying(denial)
            .filter(|limit| recovery(limit) > left)
            .try_fold(best, |worst, limit| Some(worst.max(self.early_release(limit)?)));
        if left.is_zero() || worst.is_none() {
            let needed = denying(denial).map(recovery).fold(retry_after, Duration::max);
            denial.retry_after = denial.retry_after.and(Some(needed));
            return None;
        }
        worst
    }

    /// Returns the time until the next attempt, after `polls` denials.
    pub(super) fn pause(&self, denial: &Decision, until: Instant, polls: u32) -> Duration {
        let retry_after = denial.retry_after.unwrap_or(Duration::MAX);
        let interval = |limit: &LimitDecision| {
            if self.dispatcher.is_leaky_bucket(limit.id) {
                retry_after
            } else if self.is_permit(limit) {
                self.dispatcher.backoff(polls)
            } else {
                caps::ACQUIRE_POLL_INTERVAL
            }
        };
        let soonest =
            denying(denial).map(interval).fold(until.saturating_duration_since(Instant::now()), Duration::min);
        // Polling fast for a permit is pointless while another limit denies.
        let by_time_alone = denying(denial).filter(|limit| self.early_release(limit).is_none());
        let certain = by_time_alone.map(|limit| self.recovery(limit, retry_after)).max().unwrap_or_default();
        soonest.max(certain.min(caps::ACQUIRE_POLL_INTERVAL)).min(retry_after).max(caps::ACQUIRE_MIN_BACKOFF)
    }

    /// Returns the time after which `limit` lets the request proceed if no other caller does anything.
    fn recovery(&self, limit: &LimitDecision, default: Duration) -> Duration {
        let wait = limit.retry_after.unwrap_or(default);
        // A request proceeds once the queue has drained.
        if self.dispatcher.is_leaky_bucket(limit.id) { wait.max(limit.reset_after) } else { wait }
    }

    /// Returns the prospect that a release or a settlement helps before the limit recovers, if the call counts on that.
    fn early_release(&self, denied: &LimitDecision) -> Option<Prospect> {
        if self.is_permit(denied) || self.dispatcher.has_holds(denied) {
            return Some(Prospect::Expected);
        }
        let is_held = |limit: &Limit<'_>| denied.is_for(limit) && !limit.options.is_fixed;
        let may_be_settled = self.spec.limits.iter().any(is_held) && !self.dispatcher.is_leaky_bucket(denied.id);
        let prospect =
            if self.dispatcher.reserved.could_cover(denied) { Prospect::Expected } else { Prospect::Speculative };
        (self.waits_for_settlements && may_be_settled).then_some(prospect)
    }

    fn is_permit(&self, limit: &LimitDecision) -> bool {
        self.dispatcher.has_property(&limit.policy, Property::Concurrency)
    }
}

fn denying(denial: &Decision) -> impl Iterator<Item = &LimitDecision> {
    denial.limits.iter().filter(|limit| !limit.allowed && !limit.shadow)
}
