//! The fast path for the common check: one enforced limit whose state fits in its table slot.
//!
//! Nearly all checks are of this kind, and every replica decides each of them. This path omits the work needed only for
//! multiple limits, reservations, full tables and policy changes. All other checks take the general path in
//! [`check`](super::check). Both paths give the same results, which the tests against the reference model verify.

use super::Shard;
use crate::answer::LimitAnswer;
use crate::caps;
use crate::command::Check;
use crate::limit::{State, Taken};
use crate::policy::Mode;
use crate::table::Key;
use crate::units::{Cost, Stamp};

impl Shard {
    /// Decides the check if it qualifies for the fast path. Otherwise returns `None` and changes nothing.
    #[inline]
    pub(super) fn check_single(&mut self, check: &Check) -> Option<LimitAnswer> {
        if crate::planted!(OldVersionTold) {
            return None;
        }
        let [limit] = check.limits.as_slice() else { return None };
        if check.peek || limit.cost == Cost::ZERO {
            return None;
        }
        let at = self.installed.find(limit.policy)?;
        let (policy, generation) = (self.installed.policy(at), self.installed.generation(at));
        if policy.mode != Mode::Enforce || policy.max_cost.is_some_and(|max| limit.cost > max) {
            return None;
        }
        let key = Key { print: limit.key, policy: limit.policy };
        let (state, is_there) = match self.table.look(key) {
            Some(slot) if slot.generation() == generation => (slot.state()?, true),
            Some(_) => return None,
            None => (State::NEW, false),
        };
        if !is_there && self.is_full() {
            return None;
        }
        let Taken { verdict, state, mark, standing } =
            state.take_one(&policy.algorithm, self.stamp, limit.cost, check.max_delay)?;
        if verdict.allowed {
            self.table.put_fitting(key, generation, &state);
            if !is_there {
                self.installed.enter(at, generation);
            }
            let as_new_at = self.stamp.0.saturating_add(standing.reset_after.0).min(caps::LONGEST_US + 1);
            self.sweep.note(Stamp(as_new_at));
        }
        Some(LimitAnswer {
            policy: limit.policy,
            ordinal: 0,
            allowed: verdict.allowed,
            charged: verdict.allowed,
            shadow: false,
            limit: standing.limit,
            remaining: standing.remaining,
            retry_after: verdict.retry_after,
            reset_after: standing.reset_after,
            delay: verdict.delay,
            mark,
            cost: limit.cost,
        })
    }

    /// Returns whether the table has no capacity for a new key.
    #[inline]
    fn is_full(&self) -> bool {
        if crate::planted!(TableOverfilled) {
            return false;
        }
        self.table.len() + self.resets.len() >= self.most_keys()
    }
}
