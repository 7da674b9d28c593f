//! The fast path for the common check: one enforced limit whose state fits in its table slot.
//!
//! Nearly all checks are of this kind, and every replica decides each of them. This path omits the work needed only for
//! multiple limits, reservations, full tables, policy changes, options, plans and overrides. All other checks take the
//! general path in [`check`](crate::shard::check). Both give the same results, which the tests against the model verify.

use super::Keys;
use super::shares::Budget;
use crate::answer::LimitAnswer;
use crate::caps;
use crate::command::Check;
use crate::limit::SingleOutcome;
use crate::policy::Mode;
use crate::table::Key;
use crate::units::{Cost, Stamp};

impl Keys {
    /// Decides the check if it qualifies for the fast path. Otherwise returns `None` and changes nothing.
    #[inline]
    pub(in crate::shard) fn check_fast_path(&mut self, check: &Check) -> Option<LimitAnswer> {
        if crate::planted!(StalePolicyVersionReported) {
            return None;
        }
        let [limit] = check.limits.as_slice() else { return None };
        if check.peek || limit.cost == Cost::ZERO || !self.owns(limit.key) {
            return None;
        }
        let at = self.installed.find(limit.policy)?;
        let (policy, generation) = (self.installed.policy(at), self.installed.generation(at));
        if policy.mode != Mode::Enforce
            || policy.block_for.is_some()
            || policy.record_usage
            || self.installed.forfeited(at, self.stamp).is_some()
            || policy.max_cost.is_some_and(|max| limit.cost > max)
        {
            return None;
        }
        let key = Key { fingerprint: limit.key, policy: limit.policy };
        if self.assigned(at, key, self.stamp).is_some() {
            return None;
        }
        let stored = match self.table.lookup(key) {
            Some(slot) if slot.generation() == generation => Some(slot.state()?),
            Some(_) => return None,
            None => None,
        };
        let exists = stored.is_some();
        let state = stored.as_ref().unwrap_or_else(|| self.installed.default_state(at).at(self.stamp));
        if !exists && !self.admits_key(at) {
            return None;
        }
        let SingleOutcome { verdict, state, mut mark, status } =
            state.check_and_charge(&policy.algorithm, self.stamp, limit.cost, check.max_delay)?;
        if verdict.allowed {
            self.table.put_fitting(key, generation, &state);
            if !exists {
                self.installed.count_key(at, generation);
            }
            let recovered_at = self.stamp.0.saturating_add(status.reset_after.0).min(caps::LONGEST_US + 1);
            self.sweep.note(Stamp(recovered_at));
        } else if state.may_exceed(status.limit) && self.has_shares() {
            let answer = LimitAnswer { limit: status.limit, remaining: status.remaining, ..LimitAnswer::default() };
            mark = answer.mark_for(state.used_units(&policy.algorithm, self.stamp));
        }
        Some(LimitAnswer {
            policy: limit.policy,
            ordinal: 0,
            allowed: verdict.allowed,
            charged: verdict.allowed,
            shadow: false,
            limit: status.limit,
            remaining: status.remaining,
            retry_after: verdict.retry_after,
            reset_after: status.reset_after,
            delay: verdict.delay,
            mark,
            cost: limit.cost,
        })
    }

    /// Returns whether the policy at index `at` may add a key.
    #[inline]
    pub(in crate::shard) fn admits_key(&self, at: usize) -> bool {
        if crate::planted!(TableOverfilled) {
            return true;
        }
        self.admits(Budget::Keys, at, 1)
    }
}
