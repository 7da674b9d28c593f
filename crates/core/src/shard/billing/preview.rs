//! Foresees the effects of a change of a key's plan, for dry runs and warnings.

use std::sync::Arc;

use super::member::{Member, Transition};
use crate::answer::Refusal;
use crate::command::{Assign, AssignKind};
use crate::ids::PolicyId;
use crate::policy::{ChangeTime, Subscription};
use crate::shard::Shard;
use crate::shard::billing::Billing;
use crate::shard::keys::resolved::MOVED;
use crate::table::Key;
use crate::units::Stamp;

/// The effects that an [`Assign`] would have.
#[doc(hidden)]
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct AssignPreview {
    pub after: Subscription,
    /// Whether the shard would store nothing new, not even a time.
    pub is_redundant: bool,
    /// The policies under which the change ends the running period now, and starts an empty one.
    pub ended_periods: Vec<PolicyId>,
    /// The policies under which the key's override hides numbers of the new plan, or of the scheduled one.
    pub overridden: Vec<PolicyId>,
    /// The policies under which a part of the key's override is suspended by the change, or by the scheduled one.
    pub suspended: Vec<PolicyId>,
    /// The number of keys that count against the cap of the key's `{tag}`, if the key would join them.
    pub tag_keys: Option<usize>,
}

/// A sign that events have left a key on another plan than its billing system has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum OrderWarning {
    /// The key has had a different change with the same `as_of`.
    EqualAsOf,
    /// The change that is to be unscheduled may have taken effect.
    NothingScheduled,
}

impl Shard {
    fn ended_periods(&self, command: &Assign, before: &Member, after: &Member, t: Stamp) -> Vec<PolicyId> {
        if before.assignment == after.assignment {
            return Vec::new();
        }
        let transition = Transition::to(after, command, t);
        let planned = self.policy_defs().iter().filter(|policy| !policy.plans.is_empty());
        planned
            .filter_map(|policy| self.keys.resolve_key_at(policy.id, command.fingerprint_under(policy.id), t).ok())
            .filter(|resolved| self.keys.would_end_period(resolved, before.current(), &transition))
            .map(|resolved| resolved.key.policy)
            .collect()
    }

    fn preview_change(&self, command: &Assign, before: &Member, after: &Member, t: Stamp) -> AssignPreview {
        let joins = before.is_absent() && !after.is_absent();
        let mut preview = AssignPreview {
            after: after.subscription(),
            is_redundant: after == before,
            ended_periods: self.ended_periods(command, before, after, t),
            overridden: Vec::new(),
            suspended: Vec::new(),
            tag_keys: joins.then(|| self.keys.assignments.with_ring(command.ring).count()),
        };
        let present = (&before.assignment, &after.assignment, t);
        let scheduled = after.scheduled().map(|next| (&after.assignment, &next.target, next.at));
        for policy in self.policy_defs().iter().filter(|policy| !policy.plans.is_empty()) {
            let key = Key { fingerprint: command.fingerprint_under(policy.id), policy: policy.id };
            let Some(mut whole) = self.keys.override_at(key, t).map(Arc::unwrap_or_clone) else { continue };
            if preview.ended_periods.contains(&policy.id) && self.keys.has_override_of_period(key, t) {
                continue;
            }
            for (old, new, at) in [present].into_iter().chain(scheduled) {
                let (planned, numbers) = (policy.algorithm_for(new), policy.plan(&new.plan));
                let is_named = numbers.or(policy.plan(&old.plan)).is_some();
                if !is_named || old.plan == new.plan || whole.until.is_some_and(|end| end <= at) {
                    continue;
                }
                let was = whole.in_force(policy, old.real().map(|it| &*it.plan));
                if self.version().rules().planned_overrides {
                    whole.leave_plan(policy, [&old.plan, &new.plan]);
                }
                let value = whole.in_force(policy, new.real().map(|it| &*it.plan));
                let is_unlimited = numbers.is_some_and(|numbers| numbers.unlimited);
                let hides = planned.overridden(&value) != planned
                    || ((value.unlimited || value.has_limits()) && value.unlimited != is_unlimited);
                if value.settings().len() < was.settings().len() {
                    preview.suspended.push(policy.id);
                }
                if hides && new.real().is_none_or(|it| whole.plan.as_deref() != Some(&*it.plan)) {
                    preview.overridden.push(policy.id);
                }
            }
        }
        preview.overridden.dedup();
        preview.suspended.dedup();
        preview
    }
}

impl Billing<'_> {
    /// Returns the subscription of the key of `command` at `stamp` (or at the shard's time, if later).
    pub fn subscription(self, stamp: Stamp, command: &Assign) -> Subscription {
        self.shard.member_at(command, self.shard.time_at(stamp)).subscription()
    }

    /// Returns what `command` would do at `stamp` (or at the shard's time, if later), or why it would be refused.
    /// Either may come with a warning about the command's order.
    pub fn preview(self, stamp: Stamp, command: &Assign) -> (Result<AssignPreview, Refusal>, Option<OrderWarning>) {
        let t = self.shard.time_at(stamp);
        let before = self.shard.member_at(command, t);
        let command = &*self.shard.with_kept_anchor(command, &before, t);
        let after = self.shard.member_after(command, &before, t);
        let warning = order_warning(command, &before, after.as_ref().ok(), t);
        let after =
            after.and_then(|after| if self.shard.keys.owns(command.fingerprint()) { Ok(after) } else { Err(MOVED) });
        (after.map(|after| self.shard.preview_change(command, &before, &after.at(t), t)), warning)
    }
}

/// Returns the warning, if any, about the order of `command` at `t`. `after` is `None` if the command is refused.
fn order_warning(command: &Assign, before: &Member, after: Option<&Member>, t: Stamp) -> Option<OrderWarning> {
    if command.kind != AssignKind::Event {
        return None;
    }
    let change = &command.change;
    let mut timeline = before.timeline.clone().unwrap_or_default();
    let mut times = vec![(timeline.as_of, timeline.scheduled_as_of)];
    for entry in &mut timeline.scoped {
        entry.advance(t);
        times.push((entry.as_of, entry.scheduled_as_of));
    }
    if change.at == ChangeTime::Never && before.scheduled().is_none() {
        // Only a scheduled change with an `as_of` leaves a trace when it takes effect.
        let has_trace = times.iter().any(|(as_of, scheduled)| as_of.0 == scheduled.0 + 1);
        return (has_trace || change.as_of.is_none() || before.current().is_none())
            .then_some(OrderWarning::NothingScheduled);
    }
    let as_of = change.as_of?;
    let is_tie = match after {
        Some(after) if after.assignment != before.assignment => times.iter().any(|(last, _)| *last == as_of),
        // One event may both assign a plan and schedule its end.
        Some(after) => after.scheduled() != before.scheduled() && times.iter().any(|it| it.1 == as_of && it.0 != as_of),
        None => before.scheduled().is_some() && times.iter().any(|(_, last)| *last == as_of),
    };
    is_tie.then_some(OrderWarning::EqualAsOf)
}
