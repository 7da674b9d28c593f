//! Foresees the effects of a change of a key's plan, for dry runs and warnings.

use super::Shard;
use crate::answer::Refusal;
use crate::command::Assign;
use crate::ids::PolicyId;
use crate::limit::EffectiveLimit;
use crate::policy::{Assignment, Subscription};
use crate::units::Stamp;

/// The effects that an [`Assign`] would have. Not part of the stable API.
#[doc(hidden)]
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct AssignPreview {
    pub after: Subscription,
    /// Whether the shard would store nothing new, not even a time.
    pub is_redundant: bool,
    /// The policies under which the key's override hides numbers of the new plan.
    pub overridden: Vec<PolicyId>,
    /// The recorded totals that would move to another period, or lose their plan, with their units.
    pub moved: Vec<(PolicyId, u64)>,
    /// The number of keys that count against the cap of the key's `{tag}`, if the key would join them.
    pub tag_keys: Option<usize>,
}

impl Shard {
    /// Returns the subscription of the key of `command` at `stamp` (or at the shard's time, if later).
    pub fn subscription(&self, stamp: Stamp, command: &Assign) -> Subscription {
        self.member_at(command, self.time_at(stamp)).subscription()
    }

    /// Returns what `command` would do at `stamp` (or at the shard's time, if later), or why it would be refused.
    #[doc(hidden)]
    pub fn preview(&self, stamp: Stamp, command: &Assign) -> Result<AssignPreview, Refusal> {
        let t = self.time_at(stamp);
        let before = self.member_at(command, t);
        let after = self.member_after(command, &before, t)?.at(t);
        let joins = before.is_absent() && !after.is_absent();
        let tag_keys = joins.then(|| self.keys.assignments.with_ring(command.ring).count());
        let mut preview = AssignPreview {
            after: after.subscription(),
            is_redundant: after == before,
            overridden: Vec::new(),
            moved: Vec::new(),
            tag_keys,
        };
        let target = &command.change.target;
        let takes_effect = after.scheduled().filter(|next| next.target == *target).map_or(t, |next| next.at);
        for policy in self.policy_defs().iter().filter(|policy| !policy.plans.is_empty()) {
            let resolved = self.keys.resolve_key_at(policy.id, command.fingerprint_under(policy.id), t)?;
            let planned = policy.algorithm_for(target);
            if let Some(numbers) = policy.plan(&target.plan)
                && let Some(value) = self.keys.override_at(resolved.key, takes_effect)
                && (planned.overridden(&value) != planned || (value.unlimited != numbers.unlimited))
            {
                preview.overridden.push(policy.id);
            }
            let ends_period = command.change.end_period && policy.algorithm.calendar().is_some();
            if policy.record_usage && !ends_period && after.assignment != before.assignment {
                let state = self.keys.stored_state(&resolved, t);
                let window = |it: Option<&Assignment>| EffectiveLimit::of(policy, it).window_at(&state, t);
                if let Some((old, new)) = window(before.current()).zip(window(after.current()))
                    && old.used > 0
                    && (old.end != new.end || (old.plan.is_some() && new.plan.is_none()))
                {
                    preview.moved.push((policy.id, old.used));
                }
            }
        }
        Ok(preview)
    }
}
