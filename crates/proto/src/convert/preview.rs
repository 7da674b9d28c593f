//! Describes what a change of a plan does, for nodes and for the fake cluster.

use quorate_core::reasons::Reason;
use quorate_core::{
    Assign, AssignPreview, Assignment, OrderWarning, PolicyDefs, PolicyId, Refusal, Shard, Stamp, Subscription,
};

use super::subscription_to_wire;
use crate::v1;

/// A shard never gives this refusal, because its log may have such anchors.
const UNUSED_ANCHOR: &str = "the anchor can have no effect, because the plan names no policy with a calendar, and a \
    `window` counts from 1970; leave the anchor out, or give the policy a `calendar`";

/// Returns the result that `command` would have in `shard` at `now`, and whether the shard would store anything.
#[doc(hidden)]
pub fn preview_to_wire(shard: &Shard, now: Stamp, command: &Assign) -> Result<(v1::PlanChangeResult, bool), Refusal> {
    let before = shard.billing().subscription(now, command);
    let previous = Some(subscription_to_wire(&before));
    let (preview, warning) = shard.billing().preview(now, command);
    let mut warnings = Vec::from_iter(warning.map(order_warning));
    match preview {
        Ok(preview) if adds_unused_anchor(shard.policy_defs(), command, &before, &preview.after) => {
            Err(Refusal::Invalid(UNUSED_ANCHOR))
        }
        Ok(preview) => {
            let current = Some(subscription_to_wire(&preview.after));
            warnings.splice(..0, effect_warnings(shard.policy_defs(), &preview));
            let tag_keys = preview.tag_keys.map(|keys| keys as u32);
            let ended = preview.ended_periods.iter().filter_map(|id| shard.policy_defs().get(*id));
            let ended_periods = ended.map(|policy| policy.name.clone()).collect();
            let result = v1::PlanChangeResult { previous, current, ignored: false, warnings, tag_keys, ended_periods };
            Ok((result, !preview.is_redundant))
        }
        Err(refusal) if refusal.reason() == Some(Reason::StaleChange) => Ok((
            v1::PlanChangeResult { current: previous.clone(), previous, ignored: true, warnings, ..Default::default() },
            false,
        )),
        Err(refusal) => Err(refusal),
    }
}

/// Returns whether the key gets an anchor that neither its plan nor its scheduled one can use. One that it has already
/// may stay, so that a subscription can pass through a plan without a calendar.
fn adds_unused_anchor(policies: &PolicyDefs, command: &Assign, before: &Subscription, after: &Subscription) -> bool {
    // A webhook sends the anchor with every plan, and a refusal would leave the customer on the previous one.
    if command.as_sync().is_some()
        && policies.iter().any(|policy| !policy.plans.is_empty() && policy.algorithm.calendar().is_some())
    {
        return false;
    }
    if command.as_sync().is_none() && command.change().assignment().is_none_or(|new| new.anchor.is_none()) {
        return false;
    }
    let has_calendar = |assignment: &Assignment| {
        policies.plan(&assignment.plan).any(|(policy, _)| policy.algorithm_for(assignment).calendar().is_some())
    };
    assignments(after).filter(|new| new.anchor.is_some()).any(|new| {
        let is_kept = assignments(before).any(|old| old.anchor == new.anchor);
        let is_used = assignments(after).any(|other| other.anchor == new.anchor && has_calendar(other));
        !is_kept && !is_used
    })
}

fn assignments(subscription: &Subscription) -> impl Iterator<Item = &Assignment> {
    let next = subscription.scheduled.as_ref().and_then(|change| change.assignment.as_ref());
    subscription.assignment.iter().chain(next)
}

fn order_warning(warning: OrderWarning) -> v1::PlanWarning {
    let (code, problem) = match warning {
        OrderWarning::EqualAsOf => {
            ("equal_as_of", "the key has had a different change with the same as_of, so their order is unknown")
        }
        _ => ("nothing_scheduled", "the key has no scheduled change, and one that has taken effect is not undone"),
    };
    let message = format!("{problem}; sync the subscription to be sure of its plan");
    v1::PlanWarning { code: code.to_owned(), policy: String::new(), message }
}

fn effect_warnings(policies: &PolicyDefs, preview: &AssignPreview) -> Vec<v1::PlanWarning> {
    let name = |id: PolicyId| policies.get(id).map_or("", |policy| &policy.name);
    let mut warnings = Vec::new();
    let mut warn = |code: &str, policy: &str, message| {
        warnings.push(v1::PlanWarning { code: code.to_owned(), policy: policy.to_owned(), message });
    };
    for policy in preview.overridden.iter().copied().map(name) {
        let message = format!(
            "the key's override of policy {policy} hides the numbers of the plan; they apply once it ends or is removed"
        );
        warn("overridden", policy, message);
    }
    for policy in preview.suspended.iter().copied().map(name) {
        let message = format!(
            "the key's override of policy {policy} was set under another plan or none, so only its lower numbers \
             apply after this change; set it again if all should"
        );
        warn("override_suspended", policy, message);
    }
    warnings
}
