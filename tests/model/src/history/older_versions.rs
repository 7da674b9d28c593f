//! The corrections that shard versions below 6 can get wrong, as `docs/operations/upgrade.md` lists them.
//!
//! Those versions must keep their results, because their replicas may run a released build. The model has only the right
//! results, so a history at such a version leaves those corrections out. One at version 6 makes them all.

use quorate_core::{Assignment, PolicyDef, ShardVersion};

use super::{History, OpenCharge};
use crate::key::Key;
use crate::rule::Rule;

impl History {
    fn is_older(&self) -> bool {
        self.version < ShardVersion::CREDITS
    }

    /// Returns whether `open` is void, but so far above the capacity of its bucket that it can outlast the record of that.
    pub(super) fn may_outlast_its_boundary(&self, open: &OpenCharge) -> bool {
        let key = &self.keys[open.policy][open.key];
        self.is_older()
            && key.is_void(&open.model)
            && matches!(key.rule(), Rule::TokenBucket { capacity, .. } if open.cost.get() > capacity)
    }

    /// Forgets the charges that a reset misses, because an adjustment and a refund have left the key without usage.
    pub(super) fn forget_adjusted_charges(&mut self, policy: usize, key: usize) {
        if self.is_older() && !matches!(self.keys[policy][key].rule(), Rule::TokenBucket { .. }) {
            self.open.retain(|open| (open.policy, open.key) != (policy, key) || !open.is_adjusted);
        }
    }

    /// Forgets the charges of a key whose refund a change of `policy` may wrongly allow or prevent. Call it when only the
    /// model has the change. The key had the rule `before`.
    pub(super) fn forget_misjudged_charges(&mut self, policy: usize, key: usize, before: Rule) {
        if self.is_older() && self.may_misjudge(policy, key, before) {
            self.open.retain(|open| (open.policy, open.key) != (policy, key));
        }
    }

    fn may_misjudge(&mut self, policy: usize, key: usize, before: Rule) -> bool {
        let (model, new) = (&self.keys[policy][key], &self.policies[policy]);
        let old = self.subject.installed(new.id);
        let unanchored = model.plan().map(|plan| Assignment::new("", plan));
        let shared_rule = |def: &PolicyDef| {
            Key::planned(unanchored.as_ref(), def).iter().fold(Rule::from(&def.algorithm), Rule::overridden)
        };
        let voids_others = !shared_rule(old).preserves_charges_under(&shared_rule(new));
        let own = model.overridden().filter(|it| it.window.is_some() || it.anchor.is_some());
        let own = own.map(|value| (policy, value.clone()));
        if !before.preserves_charges_under(&model.rule()) {
            self.overrides_without_boundary.extend(own);
            // Only the key's anchor has started or stopped to apply.
            return !voids_others && self.version < ShardVersion::SUBSCRIPTIONS;
        }
        let shares_boundary = match own {
            Some(own) => self.overrides_without_boundary.contains(&own),
            None => model.assignment().is_some_and(|it| it.anchor.is_some()),
        };
        let gains_plans = old.plans.is_empty() && !new.plans.is_empty();
        (shares_boundary && voids_others) || (gains_plans && unanchored.is_some())
    }
}
