//! The corrections that shard versions below 6 can get wrong, as `docs/operations/upgrade.md` lists them.
//!
//! Those versions must keep their results, because their replicas may run a released build. The results depend on when
//! the shard has swept a key, which the model does not know. A history therefore leaves those corrections out.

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

    /// Forgets the charges that the shard may void along with those of the key's plan or policy. Call it when only the model
    /// has the changed `policy`. The key had the rule `before`.
    pub(super) fn forget_wrongly_voided(&mut self, policy: usize, key: usize, before: Rule) {
        if !self.is_older() {
            return;
        }
        let (model, new) = (&self.keys[policy][key], &self.policies[policy]);
        let own = model.overridden().filter(|it| it.window.is_some() || it.anchor.is_some());
        let own = own.map(|value| (policy, value.clone()));
        if !before.preserves_charges_under(&model.rule()) {
            return self.overrides_without_boundary.extend(own);
        }
        let shares_boundary = match own {
            Some(own) => self.overrides_without_boundary.contains(&own),
            None => model.assignment().is_some_and(|it| it.anchor.is_some()),
        };
        let unanchored = model.plan().map(|plan| Assignment::new("", plan));
        let shared_rule = |def: &PolicyDef| {
            Key::planned(unanchored.as_ref(), def).iter().fold(Rule::from(&def.algorithm), Rule::overridden)
        };
        if shares_boundary && !shared_rule(self.subject.installed(new.id)).preserves_charges_under(&shared_rule(new)) {
            self.open.retain(|open| (open.policy, open.key) != (policy, key));
        }
    }
}
