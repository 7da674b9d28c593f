//! The corrections that old shard versions can get wrong, and those that `docs/semantics.md` leaves open after a bucket's
//! capacity was lowered.
//!
//! - Below version 5, a key with an anchor can refund a charge of its earlier window after its plan starts or stops
//!   naming a calendar policy.
//! - Below version 6:
//!   - a key with its own anchor can lose its refunds when the anchor or starting day of its plan or policy changes;
//!   - a key whose override sets a window or an anchor can lose them when the policy's window changes after its
//!     alignment or calendar has;
//!   - when a policy gets its first plan, a key can lose the refunds of charges from before its assignment;
//!   - after two changes of a token bucket's numbers, a charge above the present capacity can be refunded although
//!     the rate has changed;
//!   - a charge can be refunded after a reset, if an adjustment and another refund had taken the usage to 0.
//! - From version 5 to 7, a key whose anchor equals that of a calendar policy can lose its refunds when its plan
//!   starts or stops naming that policy, unless usage is recorded.
//!
//! Those versions must keep their results, because nodes replay their logs. Each fault misjudges whether a
//! charge is void, in one direction. Whether it shows depends on what the shard has stored or swept, which the model does not
//! know. So a history makes every correction, and one in a listed case must have exactly the right or the listed result.

use quorate_core::{Assignment, PolicyDef, ShardVersion};

use super::{History, OpenCharge, Tally};
use crate::charge::Charge;
use crate::key::Key;
use crate::rule::Rule;
use crate::subject::{Subject, Undo};

/// The events since a charge that expose it to those faults.
pub(super) struct Exposure {
    /// The key's effective rule at the charge.
    rule: Rule,
    /// The key's [number of changes](Key::changes) at the charge.
    changes: u64,
    /// Likewise its [`lowerings`](Key::lowerings) and [`lost_plans`](Key::lost_plans).
    lowerings: u64,
    lost_plans: u64,
    /// Whether, below version 8, the key's plan has started or stopped naming a policy that has the key's own anchor.
    has_equal_anchor: bool,
    /// Whether the key has got another assignment while the policy had no plan.
    pub(super) precedes_assignment: bool,
    /// Whether an adjustment has given a part of the key's usage back.
    pub(super) is_adjusted: bool,
    /// Whether the correction of another charge has changed the usage after such an adjustment, which either charge may precede.
    is_hidden: bool,
    may_become_void: bool,
    may_stay_refundable: bool,
}

impl Exposure {
    pub(super) fn new(key: &Key) -> Exposure {
        Exposure {
            rule: key.rule(),
            changes: key.changes(),
            lowerings: key.lowerings(),
            lost_plans: key.lost_plans(),
            has_equal_anchor: false,
            precedes_assignment: false,
            is_adjusted: false,
            is_hidden: false,
            may_become_void: false,
            may_stay_refundable: false,
        }
    }
}

impl History {
    /// Corrects `open` in the shard, which returns whether it reports a change, and in the model. Returns that report.
    pub(super) fn correct(
        &mut self,
        open: &OpenCharge,
        tally: &mut Tally,
        in_shard: impl FnOnce(&mut Subject, &[PolicyDef], &Undo) -> bool,
        in_model: impl Fn(&mut Key, &Charge),
    ) -> bool {
        let is_exposed = self.is_exposed(open);
        let key = &mut self.keys[open.policy][open.key];
        let undo = open.undo(key);
        let is_void = undo.is_void;
        let changed = in_shard(&mut self.subject, &self.policies, &Undo { is_void: is_void && !is_exposed, ..undo });
        if is_exposed && changed == is_void {
            let mut right = key.clone();
            in_model(&mut right, &open.model);
            if changed {
                let charge = key.as_refundable(&open.model);
                in_model(key, &charge);
            }
            tally.misjudged += u64::from(!key.has_usage_of(&right));
        } else {
            in_model(key, &open.model);
        }
        tally.exposed += u64::from(is_exposed);
        if changed {
            self.exposures(open.policy, open.key)
                .for_each(|it| it.is_hidden |= it.is_adjusted || open.exposure.is_adjusted);
        }
        changed
    }

    fn is_exposed(&self, open: &OpenCharge) -> bool {
        let key = &self.keys[open.policy][open.key];
        if !self.has_operations || key.holds(&open.model) {
            return false;
        }
        let is_below_6 = !self.version.rules().credits;
        if !key.is_void(&open.model) {
            // The bucket has been full since, so the key lacks nothing because of the charge.
            let is_replenished = key.lowerings_at_full_join() > open.exposure.lowerings;
            return is_replenished || open.exposure.has_equal_anchor || (is_below_6 && open.exposure.may_become_void);
        }
        let exceeds_bucket = key.rule().capacity().is_some_and(|capacity| open.cost.get() > capacity);
        let has_lost_plan = key.lost_plans() > open.exposure.lost_plans;
        let is_slower = Rule::from(&self.policies[open.policy].algorithm).refills_slower_than(&open.exposure.rule);
        if exceeds_bucket && has_lost_plan && is_slower {
            return true;
        }
        is_below_6
            && (open.exposure.may_stay_refundable || (exceeds_bucket && key.changes() >= open.exposure.changes + 2))
    }

    /// Returns the exposures of a key's open charges.
    pub(super) fn exposures(&mut self, policy: usize, key: usize) -> impl Iterator<Item = &mut Exposure> {
        self.open.iter_mut().filter(move |it| (it.policy, it.key) == (policy, key)).map(|it| &mut it.exposure)
    }

    /// Notes the reset of a key without usage, which misses the charges that an adjustment and a refund have hidden.
    pub(super) fn note_empty_reset(&mut self, policy: usize, key: usize) {
        if !matches!(self.keys[policy][key].rule(), Rule::TokenBucket { .. } | Rule::FirstUse { .. }) {
            self.exposures(policy, key).for_each(|it| it.may_stay_refundable |= it.is_hidden);
        }
    }

    /// Notes a change of `policy` that only the model has so far. The key had the rule `before`.
    pub(super) fn note_policy_change(&mut self, policy: usize, key: usize, before: Rule) {
        let (model, new) = (&self.keys[policy][key], &self.policies[policy]);
        let old = self.subject.installed(new.id);
        let unanchored = model.plan().map(|plan| Assignment::new("", plan));
        let [old_plan, new_plan] = [old, new].map(|def| Key::planned(unanchored.as_ref(), def));
        let [old_shared, new_shared] = [(old, &old_plan), (new, &new_plan)]
            .map(|(def, plan)| plan.iter().fold(Rule::from(&def.algorithm), Rule::overridden));
        let voids_others = !old_shared.preserves_charges_under(&new_shared);
        let own = model.overridden().filter(|it| it.window.is_some() || it.anchor.is_some());
        let own = own.map(|value| (policy, value.clone()));
        let is_calendar = matches!(before, Rule::Calendar { .. });
        let toggles_plan = old_plan.is_some() != new_plan.is_some();

        if !before.preserves_charges_under(&model.rule()) {
            self.overrides_without_boundary.extend(own);
            let only_toggles_anchor = is_calendar && !voids_others && toggles_plan;
            if only_toggles_anchor && !self.version.rules().subscriptions {
                self.exposures(policy, key).for_each(|it| it.may_stay_refundable = true);
            }
            return;
        }
        let is_affected = (ShardVersion::V5..ShardVersion::for_cluster(8)).contains(&self.version);
        let has_equal_anchor = is_affected && is_calendar && toggles_plan && own.is_none() && model.has_anchor();
        let shares_boundary = match own {
            Some(own) => self.overrides_without_boundary.contains(&own),
            None => is_calendar && model.has_anchor(),
        };
        let gains_plans = old.plans.is_empty() && !new.plans.is_empty() && unanchored.is_some();
        for it in self.exposures(policy, key) {
            it.has_equal_anchor |= has_equal_anchor;
            it.may_become_void |= (shares_boundary && voids_others) || (gains_plans && it.precedes_assignment);
        }
    }
}
