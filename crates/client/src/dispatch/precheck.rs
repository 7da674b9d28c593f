//! Prechecks: a call on several shards that is likely to be denied peeks first.
//!
//! Until a denied call is rolled back, its units count against other callers. So the client remembers each key that denies
//! such a call, until its `retry_after` or a grant. That memory is only a hint: the cluster makes every decision.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_core::DenialReason;
use tokio::time::{Instant, timeout_at};

use super::retry::RetryState;
use super::{Dispatcher, multi_shard};
use crate::local::fallback::{Fallback, FallbackOptions};
use crate::types::check_spec::{CheckSpec, Limit};
use crate::types::decision::{Decision, LOCAL_SHARD, LimitDecision};
use crate::types::policies::Property;

impl Dispatcher {
    /// Returns whether a call on several shards is likely to be denied, and has time for two round trips.
    pub(super) fn should_precheck<'a>(
        &self,
        names: impl Iterator<Item = (&'a str, &'a str)>,
        now: Instant,
        deadline: Instant,
    ) -> bool {
        let round_trip = Duration::from_micros(self.denial_micros.load(Ordering::Relaxed));
        self.denied_keys.contains_any(names, now) && now + 2 * round_trip <= deadline
    }

    /// Remembers the limits that deny in `decision`, unless a second round trip would have missed the `deadline`.
    pub(super) fn remember_denied_keys(&self, decision: &Decision, sent: Instant, deadline: Instant) {
        for limit in decision.limits.iter().filter(|it| !it.allowed && !it.shadow && it.receipt.shard != LOCAL_SHARD) {
            let round_trip = sent.elapsed();
            if sent + 2 * round_trip <= deadline {
                self.denial_micros.store(round_trip.as_micros() as u64, Ordering::Relaxed);
                self.denied_keys.insert((&*limit.policy, &*limit.key), sent, limit.retry_after);
            }
        }
    }

    pub(super) fn forget_denied_keys(&self, spec: &CheckSpec<'_>) {
        self.denied_keys.remove(spec.limits.iter().map(Limit::name));
    }

    /// Returns the peek that precedes the check `spec`.
    pub(super) fn precheck_of<'a>(&self, spec: &CheckSpec<'a>) -> CheckSpec<'a> {
        CheckSpec { peek: true, is_precheck: true, ..spec.clone() }
    }

    /// Returns whether a check must be sent although its peek got this `denial`, because a peek starts no block.
    pub(super) fn would_block(&self, denial: &Decision) -> bool {
        let may_block =
            |limit: &LimitDecision| !limit.shadow && limit.reason().is_some_and(DenialReason::may_start_block);
        let mut denying = denial.limits.iter().filter(|it| !it.allowed && may_block(it));
        denying.any(|limit| self.has_property(&limit.policy, Property::Blocking))
    }

    /// Runs the precheck of a call that a node will coordinate, and returns its denial if that is the answer.
    pub(super) async fn precheck(self: &Arc<Self>, spec: &CheckSpec<'_>, deadline: Instant) -> Option<Decision> {
        let mut peek = self.precheck_of(spec);
        if !self.is_multi_shard(spec) || peek.validate().is_err() {
            return None;
        }
        let options = FallbackOptions { fallback: Some(Fallback::FailClosed), ..FallbackOptions::default() };
        let retry = RetryState::for_check(self, &peek, deadline);
        let peeked = multi_shard::run_boxed(self, &mut peek, retry, deadline, options);
        // The endpoints may be reachable where the leaders are not, so they keep most of a long deadline.
        let now = Instant::now();
        let give_up = now + self.deadline.min(deadline.saturating_duration_since(now) / 2);
        match timeout_at(give_up, peeked).await {
            Ok(Ok(denial)) if !denial.allowed && !self.would_block(&denial) => Some(denial),
            _ => {
                self.forget_denied_keys(spec);
                None
            }
        }
    }
}
