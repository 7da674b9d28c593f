//! Writes the results of the calls for billing and support as JSON.

use std::num::NonZero;

use quorate_client::admin::{
    ErasedPolicy, Erasure, Explanation, KeyReport, KeyUsage, Plan, PlanChangeResult, RecentDenial,
};
use quorate_core::Credited;
use quorate_core::{Assignment, CreditLot, DenialReason, KeyCredits, Override, ScheduledChange, Subscription};
use serde_json::{Map, Value, json};

use crate::api::response::millis;
use crate::api::times;

pub(super) fn without_nulls(value: Value) -> Value {
    match value {
        Value::Object(members) => {
            let present = members.into_iter().filter(|(_, value)| !value.is_null());
            present.map(|(name, value)| (name, without_nulls(value))).collect()
        }
        Value::Array(elements) => elements.into_iter().map(without_nulls).collect(),
        other => other,
    }
}

fn assignment(assignment: &Assignment) -> Value {
    let anchor = assignment.anchor.map(|anchor| anchor.to_string());
    json!({ "key": *assignment.key, "plan": *assignment.plan, "anchor": anchor })
}

pub(super) fn member(subscription: &Subscription) -> Value {
    let mut row = subscription.assignment.as_ref().map_or_else(|| json!({ "key": *subscription.key }), assignment);
    row["scheduled"] = subscription.scheduled.as_ref().map(scheduled).into();
    row
}

fn scheduled(change: &ScheduledChange) -> Value {
    let plan = change.assignment.as_ref().map(|next| &*next.plan);
    let anchor = change.assignment.as_ref().and_then(|next| next.anchor).map(|anchor| anchor.to_string());
    json!({ "at": times::format(change.at), "plan": plan, "anchor": anchor, "end_period": change.end_period })
}

fn numbers(numbers: &Override) -> Value {
    json!({
        "limit": numbers.limit,
        "window_ms": numbers.window.map(|window| window.0 / 1_000),
        "anchor": numbers.anchor.map(|anchor| anchor.to_string()),
        "capacity": numbers.capacity,
        "refill": numbers.refill.map(|rate| rate.to_string()),
        "queue": numbers.queue,
        "rate": numbers.rate.map(|rate| rate.to_string()),
        "unlimited": numbers.unlimited.then_some(true),
    })
}

pub(super) fn plan(plan: &Plan) -> Value {
    let limits: Map<String, Value> = plan.limits.iter().map(|(policy, it)| (policy.clone(), numbers(it))).collect();
    let scheduled_keys = NonZero::new(plan.scheduled_keys);
    json!({ "name": plan.name, "keys": plan.keys, "limits": limits, "scheduled_keys": scheduled_keys })
}

pub(super) fn usage(row: &KeyUsage) -> Value {
    let KeyUsage { key, plan, start, end, used, limit, ended, closing, incomplete, from_credits, owed, .. } = row;
    let [start, end] = [*start, *end].map(times::format);
    json!({
        "key": key, "plan": plan, "start": start, "end": end, "used": used, "limit": limit, "ended": ended,
        "incomplete": incomplete.then_some(true), "closing": closing.then_some(true), "from_credits": from_credits,
        "owed": owed,
    })
}

pub(super) fn balance(credits: &KeyCredits) -> Value {
    json!({ "key": credits.key, "balance": credits.balance })
}

pub(super) fn balance_and_lots(credits: &KeyCredits) -> Value {
    let mut body = balance(credits);
    body["lots"] = credits.lots.iter().map(lot).collect();
    body
}

fn lot(lot: &CreditLot) -> Value {
    let [added_at, expires, voided_at] = [lot.added_at, lot.expires, lot.voided_at].map(|at| at.map(times::format));
    json!({
        "id": lot.id, "units": lot.units, "spent": lot.spent(), "left": lot.left, "lost": lot.lost, "added_at": added_at,
        "expires": expires, "voided_at": voided_at, "void_units": lot.void_units,
    })
}

/// Describes a change of a plan. It `is_ordered` if it has `as_of`. `own_warnings` follow those of the cluster.
pub(super) fn plan_change(
    result: &PlanChangeResult,
    is_ordered: bool,
    own_warnings: impl IntoIterator<Item = Value>,
) -> Value {
    let PlanChangeResult { previous, current, ignored, warnings, .. } = result;
    let warnings = warnings.iter().map(|it| json!({ "code": it.code, "policy": it.policy, "message": it.message }));
    let warnings: Vec<Value> = warnings.chain(own_warnings).collect();
    json!({
        "previous": previous.assignment.as_ref().map(assignment),
        "scheduled": current.scheduled.as_ref().map(scheduled),
        "ignored": (is_ordered || *ignored).then_some(*ignored),
        "warnings": (!warnings.is_empty()).then_some(warnings),
    })
}

pub(super) fn credited(Credited { changed, units, balance, .. }: Credited) -> Value {
    json!({ "changed": changed, "units": units, "balance": balance })
}

pub(super) fn key_override(policy: &str, value: &Override) -> Value {
    let mut row = numbers(value);
    row["policy"] = policy.into();
    row["key"] = value.key.as_str().into();
    row["plan"] = value.plan.as_deref().into();
    row["expires_at_ms"] = value.until.map(|until| until.0 / 1_000).into();
    row["reason"] = (!value.reason.is_empty()).then_some(value.reason.as_str()).into();
    row
}

pub(super) fn explanation(explanation: &Explanation) -> Value {
    json!({
        "at": times::format(explanation.stamp),
        "policies": Value::from_iter(explanation.policies.iter().map(report)),
        "scheduled": explanation.scheduled.as_ref().map(scheduled),
        "unreachable": explanation.unreachable,
    })
}

fn report(report: &KeyReport) -> Value {
    let (is_limited, is_suspended) = (!report.unlimited, report.override_in_force != report.key_override);
    let assignment = report.assignment.as_ref();
    json!({
        "policy": report.def.name,
        "mode": report.def.mode.name(),
        "plan": assignment.map(|it| &*it.plan),
        "anchor": assignment.and_then(|it| it.anchor).map(|anchor| anchor.to_string()),
        "override": report.key_override.as_ref().map(|value| key_override(&report.def.name, value)),
        "override_in_force": report.override_in_force.as_ref().filter(|_| is_suspended).map(numbers),
        "has_state": report.has_state,
        "limit": is_limited.then_some(report.limit),
        "remaining": is_limited.then_some(report.remaining),
        "used": report.used,
        "debt": report.debt,
        "credits": report.credits,
        "forfeited": report.forfeit.map(|forfeit| forfeit.units),
        "blocked_until": report.blocked_until.map(times::format),
        "reset_after_ms": millis(report.reset_after),
        "retry_after_ms": report.retry_after.map(millis),
        "reason": report.reason.map(DenialReason::name),
        "denials": report.denials,
        "recent_denials": Value::from_iter(report.recent_denials.iter().map(denial)),
    })
}

fn denial(&RecentDenial { stamp, cost, limit, remaining, retry_after, shadow, .. }: &RecentDenial) -> Value {
    json!({
        "at": times::format(stamp), "cost": cost, "limit": limit, "remaining": remaining,
        "retry_after_ms": retry_after.map(millis), "shadow": shadow,
    })
}

pub(super) fn erasure(erasure: &Erasure) -> Value {
    json!({
        "plan": erasure.plan,
        "scheduled": erasure.scheduled,
        "policies": Value::from_iter(erasure.policies.iter().map(erased_policy)),
        "audit_entries": erasure.audit_entries,
        "unreachable": erasure.unreachable,
        "scoped": erasure.scoped,
        "needs_force": erasure.needs_force(),
    })
}

fn erased_policy(erased: &ErasedPolicy) -> Value {
    let ErasedPolicy { policy, state, overridden, totals, used, lots, balance, .. } = erased;
    json!({
        "policy": policy, "state": state, "overridden": overridden, "totals": totals, "used": used, "lots": lots,
        "balance": balance,
    })
}
