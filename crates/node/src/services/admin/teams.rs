//! Keeps the policy changes of a principal with patterns from affecting other teams.
//!
//! A plan is the limits of that name in all policies, so a team could reach another's plan through its own policies.
//! It may not join a plan that names none of them, nor leave one that it shares with others.

use std::collections::BTreeSet;

use quorate_core::{PolicyDef, PolicyDefs};
use tonic::Status;

use crate::auth::Scope;
use crate::control::PutPolicies;

/// Returns the plans that name a policy within `scope`, and those that name one outside it.
fn plans_by_side<'a>(policies: &'a PolicyDefs, scope: &Scope) -> [BTreeSet<&'a str>; 2] {
    [true, false].map(|is_within| {
        let side = policies.iter().filter(|policy| scope.covers(&policy.name) == is_within);
        side.flat_map(|policy| &policy.plans).map(|limit| limit.plan.as_str()).collect()
    })
}

/// Returns the plans that name policies both within `scope` and outside it.
pub(super) fn shared_plans(policies: &PolicyDefs, scope: &Scope) -> Vec<String> {
    let [own, foreign] = plans_by_side(policies, scope);
    own.intersection(&foreign).map(|plan| (*plan).to_owned()).collect()
}

/// Returns the change that `put` stands for within `scope`. If plans are involved, it expects the `current` version.
pub(super) fn confine(put: PutPolicies, current: &PolicyDefs, scope: &Scope) -> Result<PutPolicies, Status> {
    if !scope.is_limited() {
        return Ok(put);
    }
    // The leader would accept the expected version, although the change was derived from an older set.
    if put.expected_version.is_some_and(|expected| expected > current.version()) {
        return Err(Status::aborted(format!(
            "the policies are at {} on this node, which is below the expected version: list them again and reapply the \
             change",
            current.version()
        )));
    }
    let mut written = put.defs().map_err(|error| Status::invalid_argument(error.to_string()))?;
    ensure_no_plan_is_joined(&written, current, scope)?;
    keep_shared_plans(&mut written, current, scope)?;
    let mut confined = PutPolicies {
        capabilities: put.capabilities,
        expected_version: put.expected_version,
        at: put.at,
        ..PutPolicies::new(&written)
    };
    if written.iter().chain(current).any(|policy| !policy.plans.is_empty()) {
        confined.expected_version.get_or_insert(current.version());
    }
    if put.prune {
        let listed: BTreeSet<&String> = written.iter().map(|policy| &policy.name).collect();
        let unlisted = current.iter().map(|policy| &policy.name).filter(|name| !listed.contains(name));
        confined.remove = unlisted.filter(|name| scope.covers(name)).cloned().collect();
        confined.remove.sort();
    }
    Ok(confined)
}

fn ensure_no_plan_is_joined(written: &[PolicyDef], current: &PolicyDefs, scope: &Scope) -> Result<(), Status> {
    let [own, foreign] = plans_by_side(current, scope);
    let mut named = written.iter().flat_map(|policy| &policy.plans).map(|limit| limit.plan.as_str());
    match named.find(|plan| foreign.contains(plan) && !own.contains(plan)) {
        None => Ok(()),
        Some(plan) => Err(Status::permission_denied(format!(
            "permission denied: plan {plan:?} belongs to policies outside your policy patterns; nothing was applied: \
             give your plan another name, or share that one with credentials that cover all its policies"
        ))),
    }
}

fn keep_shared_plans(written: &mut [PolicyDef], current: &PolicyDefs, scope: &Scope) -> Result<(), Status> {
    let shared = shared_plans(current, scope);
    for policy in written.iter_mut().filter(|_| !shared.is_empty()) {
        let Some(old) = current.named(&policy.name) else { continue };
        policy.keep_plans(old, &shared);
        policy.validate().map_err(|problem| {
            Status::invalid_argument(format!(
                "policy {:?} stays in a plan that other teams share, whose numbers no longer suit it ({problem}); nothing \
                 was applied: give that plan new numbers for this policy",
                policy.name
            ))
        })?;
    }
    Ok(())
}
