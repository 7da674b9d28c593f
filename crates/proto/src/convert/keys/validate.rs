//! Validates requests. The codes and messages are released.

use std::collections::BTreeSet;
use std::fmt::Display;

use quorate_core::{Cost, CreditChange, Micros, PlanChange, PlanSync, PolicyDef, PolicyDefs, caps, reasons};
use tonic::Status;

use crate::convert::{override_from_wire, plan_change_from_wire};
use crate::v1;

/// Maximum number of keys in one request or page.
pub const KEYS_PER_CALL: usize = 1_000;

/// Returns the size of the page that a request asks for.
pub fn page_size(requested: u32) -> u32 {
    let max = KEYS_PER_CALL as u32;
    if requested == 0 { max } else { requested.min(max) }
}

/// Fails if `key` is too long.
pub fn check_key(key: &str) -> Result<(), Status> {
    if key.len() > caps::KEY_BYTES {
        return Err(invalid(format!("the key has {} bytes; a key has at most {}", key.len(), caps::KEY_BYTES)));
    }
    Ok(())
}

/// Fails if an adjustment is too large.
pub fn check_units(units: i64) -> Result<(), Status> {
    if units.unsigned_abs() > Cost::MAX.get() {
        return Err(invalid(format!("cannot adjust by {units} units; the most is {} either way", Cost::MAX)));
    }
    Ok(())
}

/// Returns the policy with this name.
pub fn policy_named<'p>(policies: &'p PolicyDefs, name: &str) -> Result<&'p PolicyDef, Status> {
    policies.named(name).ok_or_else(|| {
        Status::not_found(format!("no policy is named {:?}; list the policies to see their names", shortened(name)))
    })
}

/// Like [`policy_named`], and fails unless the policy has credits.
pub fn policy_with_credits<'p>(policies: &'p PolicyDefs, name: &str) -> Result<&'p PolicyDef, Status> {
    match policy_named(policies, name)? {
        policy if policy.credits => Ok(policy),
        _ => Err(invalid(format!(
            "policy {name:?} has no credits; set credits = true and record_usage = true in a fixed_window policy"
        ))),
    }
}

/// Like [`policy_named`], and fails unless the policy records usage.
pub fn policy_with_usage<'p>(policies: &'p PolicyDefs, name: &str) -> Result<&'p PolicyDef, Status> {
    match policy_named(policies, name)? {
        policy if policy.record_usage => Ok(policy),
        _ => Err(invalid(format!(
            "policy {name:?} does not record usage; set record_usage = true in a fixed_window policy, or read one key \
             with `quorate explain`"
        ))),
    }
}

/// Fails unless all plans in `names` exist.
pub fn check_plans(policies: &PolicyDefs, names: &[&str]) -> Result<(), Status> {
    let plans = policies.plans();
    let Some(name) = names.iter().filter(|name| !plans.contains(**name)).min() else { return Ok(()) };
    Err(Status::not_found(format!("no plan is named {:?}; `quorate plan ls` lists them", shortened(name))))
}

/// Fails if keys have `plan`, or are scheduled to get it.
pub fn check_plan_removal(plan: &v1::Plan) -> Result<(), Status> {
    let name = &plan.name;
    let (obstacle, keys, remedy) = match (plan.keys, plan.scheduled_keys) {
        (0, 0) => return Ok(()),
        (0, keys) => ("keys are scheduled to get", keys, "unschedule them"),
        (keys, _) => ("still has keys", keys, "assign its keys to another"),
    };
    Err(invalid(format!(
        "the change would remove plan {name:?}, which {obstacle} ({keys}); nothing was changed: keep the plan, or first \
         {remedy} (`quorate plan members {name}` lists them)"
    )))
}

/// Checks the number of overrides, their keys and their lifetimes. `permit` checks the caller's right to a policy.
pub fn check_overrides(
    overrides: &[v1::KeyOverride],
    permit: impl Fn(&str) -> Result<(), Status>,
) -> Result<(), Status> {
    check_count(overrides.len(), "overrides")?;
    let mut seen = BTreeSet::new();
    for wire in overrides {
        permit(&wire.policy)?;
        check_key(&wire.key)?;
        if !seen.insert((&wire.policy, &wire.key)) {
            return Err(invalid_override(wire, "it appears twice in the request; keep one"));
        }
    }
    overrides.iter().try_for_each(|wire| match (wire.lifetime_us, wire.until_us) {
        (Some(_), Some(_)) => Err(invalid_override(wire, "it has both an end time and a lifetime; give one")),
        (Some(us @ ..=0), _) => {
            Err(invalid_override(wire, format!("its lifetime is {}; give one above 0", Micros(us))))
        }
        _ => Ok(()),
    })
}

/// Checks an override against its policy.
pub fn check_override(policies: &PolicyDefs, wire: &v1::KeyOverride) -> Result<(), Status> {
    let policy = policy_named(policies, &wire.policy)?;
    let mut value = override_from_wire(wire).map_err(|problem| invalid_override(wire, problem))?;
    // Only the shard knows when a lifetime ends, and no rule depends on the instant.
    value.until = value.until.or(wire.lifetime_us.and(Some(quorate_core::Stamp(0))));
    if policy.excludes_override(&value) {
        return Err(invalid_override(wire, reasons::WINDOW_UNDER_CREDITS));
    }
    policy.validate_override(&value).map_err(|problems| invalid_override(wire, problems))
}

/// Returns the requested changes, after checking their number, their keys and their options.
pub fn plan_changes(request: &v1::PlanChangeRequest) -> Result<Vec<PlanChange>, Status> {
    check_count(request.changes.len(), "keys")?;
    let mut seen = BTreeSet::new();
    let mut changes = Vec::new();
    for wire in &request.changes {
        check_key(&wire.key)?;
        let invalid = |problem: &str| invalid(format!("invalid assignment of key {:?}: {problem}", wire.key));
        changes.push(plan_change_from_wire(wire).map_err(|problem| invalid(&problem.to_string()))?);
        if !seen.insert(&wire.key) {
            return Err(invalid("it appears twice in the request; keep one"));
        }
    }
    Ok(changes)
}

/// Returns the requested subscription, after checking the key.
pub fn plan_sync(request: &v1::PlanSyncRequest) -> Result<PlanSync, Status> {
    check_key(&request.key)?;
    request.sync().map_err(invalid)
}

/// Returns the requested change, after checking its key, its ID and its units.
pub fn credit_change(request: &v1::CreditsChangeRequest) -> Result<CreditChange, Status> {
    check_key(&request.key)?;
    let change = request.change().map_err(invalid)?;
    change.problem().map_or(Ok(change), |problem| Err(invalid(problem)))
}

/// Like [`credit_change`], for all changes of a request.
pub fn credit_changes(request: &v1::CreditsChangeAllRequest) -> Result<Vec<CreditChange>, Status> {
    check_count(request.changes.len(), "lots")?;
    let placed = |at, status: Status| invalid(format!("change {at}: {}", status.message()));
    (request.changes.iter().enumerate()).map(|(at, wire)| credit_change(wire).map_err(|it| placed(at, it))).collect()
}

/// Fails unless there are 1 to [`KEYS_PER_CALL`] keys, and none is too long.
pub fn check_keys(keys: &[String]) -> Result<(), Status> {
    check_count(keys.len(), "keys")?;
    keys.iter().try_for_each(|key| check_key(key))
}

fn check_count(count: usize, noun: &str) -> Result<(), Status> {
    if !(1..=KEYS_PER_CALL).contains(&count) {
        return Err(invalid(format!("the request has {count} {noun}; send 1 to {KEYS_PER_CALL}")));
    }
    Ok(())
}

fn invalid(problem: impl Display) -> Status {
    Status::invalid_argument(problem.to_string())
}

fn invalid_override(wire: &v1::KeyOverride, problem: impl Display) -> Status {
    invalid(format!("invalid override of key {:?} under policy {:?}: {problem}", wire.key, shortened(&wire.policy)))
}

/// Bounds a name from a request, which a status would otherwise carry at any length.
fn shortened(name: &str) -> String {
    name.chars().take(caps::POLICY_NAME_BYTES).collect()
}
