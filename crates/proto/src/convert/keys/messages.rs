//! Builds responses, and converts the calls that are forms of another.

use std::collections::BTreeMap;

use quorate_core::{Answer, PolicyDefs};

use crate::convert::numbers_to_wire;
use crate::v1;

/// Corrects the foreseen `change` by the `answer` to its command.
pub fn complete_override(change: &mut v1::OverrideChange, answer: &Answer) {
    match answer {
        Answer::Decision(decision) => change.given_back = decision.limits.first().map_or(0, |limit| limit.cost.get()),
        Answer::Undone(_) if !answer.was_present() => change.previous = None,
        _ => {}
    }
}

/// Returns the plans that are in `policies` or have keys, ordered by name. `sizes` are the counts of all shards.
pub fn list_plans(policies: &PolicyDefs, sizes: Vec<v1::Plan>) -> Vec<v1::Plan> {
    let mut counts = BTreeMap::<String, (u64, u64)>::new();
    counts.extend(policies.plans().into_iter().map(|name| (name.to_owned(), (0, 0))));
    for size in sizes {
        let (keys, scheduled_keys) = counts.entry(size.name).or_default();
        *keys += size.keys;
        *scheduled_keys += size.scheduled_keys;
    }
    let plans = counts.into_iter().map(|(name, (keys, scheduled_keys))| {
        let limits = policies.plan(&name).map(|(policy, it)| (policy.name.clone(), numbers_to_wire(it))).collect();
        v1::Plan { name, limits, keys, scheduled_keys }
    });
    plans.collect()
}

#[doc(hidden)]
impl From<&Answer> for v1::ResetResponse {
    fn from(answer: &Answer) -> Self {
        match answer {
            Answer::Undone(_) => Self { had_state: Some(answer.was_present()), cleared: None },
            _ => Self { had_state: answer.cleared().map(|_| true), cleared: answer.cleared() },
        }
    }
}

#[doc(hidden)]
impl v1::OverrideSetRequest {
    /// Returns the request that sets `overrides`.
    pub fn of(overrides: Vec<v1::KeyOverride>, top_up: bool, dry_run: bool) -> Self {
        let request = Self { top_up, dry_run, ..Self::default() };
        match overrides.iter().any(|wire| wire.plan.is_some()) {
            true => Self { overrides_with_plans: overrides, ..request },
            false => Self { overrides, ..request },
        }
    }

    /// Returns the request with all of its overrides in `overrides`.
    #[must_use]
    pub fn merged(mut self) -> Self {
        self.overrides.append(&mut self.overrides_with_plans);
        self
    }
}

/// A leader removes the overrides that have no numbers.
#[doc(hidden)]
impl From<v1::OverrideRemoveRequest> for v1::OverrideSetRequest {
    fn from(request: v1::OverrideRemoveRequest) -> Self {
        let removal = |v1::NamedKey { policy, key }| v1::KeyOverride { policy, key, ..Default::default() };
        Self { overrides: request.keys.into_iter().map(removal).collect(), ..Self::default() }
    }
}

#[doc(hidden)]
impl From<v1::OverrideSetResponse> for v1::OverrideRemoveResponse {
    fn from(response: v1::OverrideSetResponse) -> Self {
        Self { removed: response.changes.iter().map(|change| change.previous.is_some()).collect() }
    }
}

#[doc(hidden)]
impl From<v1::PlanAssignRequest> for v1::PlanChangeRequest {
    fn from(request: v1::PlanAssignRequest) -> Self {
        let changes = request.assignments.into_iter().map(|it| change(it.key, Some(it.plan), it.anchor));
        Self { changes: changes.collect(), top_up: request.top_up, dry_run: false }
    }
}

#[doc(hidden)]
impl From<v1::PlanUnassignRequest> for v1::PlanChangeRequest {
    fn from(request: v1::PlanUnassignRequest) -> Self {
        Self { changes: request.keys.into_iter().map(|key| change(key, None, None)).collect(), ..Self::default() }
    }
}

#[doc(hidden)]
impl From<v1::PlanChangeResponse> for v1::PlanAssignResponse {
    fn from(response: v1::PlanChangeResponse) -> Self {
        let previous = response.results.into_iter().map(|result| result.previous?.assignment);
        Self { changes: previous.map(|previous| v1::AssignmentChange { previous }).collect() }
    }
}

fn change(key: String, plan: Option<String>, anchor: Option<v1::Anchor>) -> v1::PlanChange {
    v1::PlanChange { key, plan, anchor, ..Default::default() }
}
