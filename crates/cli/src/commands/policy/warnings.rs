//! The warnings about a policy file and about the changes that it makes.

use quorate_core::PolicyDef;
use quorate_core::policy::file::{OverrideSpec, PolicyFile};

use super::compare_and_swap::join_capped;
use crate::caps::LISTED_ITEMS;
use crate::output::note;
use crate::policies;
use crate::views::overrides::literal_key_warning;
use crate::views::policy::{ChangesView, PolicyView};

/// Prepends a warning about the consequences of removing policies, if `planned` removes any.
pub(super) fn with_removal_warning(mut planned: ChangesView) -> ChangesView {
    let removed = planned.changes.iter().filter(|change| change.change == "removed").map(|change| &*change.name);
    let removed: Vec<&str> = removed.collect();
    if !removed.is_empty() {
        planned.warnings.insert(0, removal_warning(&removed));
    }
    planned
}

/// Returns the warning shown before the policies in `names` are removed.
pub(super) fn removal_warning(names: &[&str]) -> String {
    let (policy, it) = if names.len() == 1 { ("policy", "it") } else { ("policies", "them") };
    format!(
        "removing {policy} {} discards the usage recorded under {it}, and checks that still use {it} will be \
         rejected",
        join_capped(names, ", ")
    )
}

pub(super) fn warn(warnings: &[String]) {
    for warning in warnings {
        note(&format!("quorate: warning: {warning}"));
    }
}

/// Returns the first few of `all` warnings, and a count of the rest, which are about `subject`.
fn first_few(mut all: impl Iterator<Item = String>, subject: &str) -> Vec<String> {
    let mut listed: Vec<String> = all.by_ref().take(LISTED_ITEMS).collect();
    let rest = all.count();
    if rest > 0 {
        listed.push(format!("and {rest} more about {subject}"));
    }
    listed
}

/// Returns warnings about the settings of `defs`.
pub(super) fn option_warnings(defs: &[PolicyDef]) -> Vec<String> {
    first_few(defs.iter().flat_map(policies::option_warnings), "the settings of policies")
}

/// Returns warnings about overrides whose keys probably match nothing.
pub(super) fn key_warnings(overrides: &[OverrideSpec]) -> Vec<String> {
    let warning = |spec: &OverrideSpec| Some(format!("line {}: {}", spec.line, literal_key_warning(&spec.value.key)?));
    first_few(overrides.iter().filter_map(warning), "the keys of overrides")
}

/// Returns warnings about the first few token buckets whose capacity rises. They are kept apart from the view's
/// warnings, which describe a loss of state and need confirmation.
pub(super) fn raised_capacities(view: &ChangesView, applied: &[PolicyDef]) -> Vec<String> {
    let warning = |before: &PolicyView| {
        policies::raised_capacity_warning(before.capacity?, applied.iter().find(|new| new.name == before.name)?)
    };
    view.changes.iter().filter_map(|change| warning(change.before.as_ref()?)).take(LISTED_ITEMS).collect()
}

/// Returns a warning for each policy that a plan names and the file lacks. Only a cluster can tell if it is misspelled.
pub(super) fn plan_warnings(file: &PolicyFile) -> Vec<String> {
    let named = file.plans.iter().flat_map(|plan| plan.limits.iter().map(move |(policy, _)| (plan, policy)));
    let absent = named.filter(|(_, policy)| file.defs.iter().all(|def| def.name != **policy)).take(LISTED_ITEMS);
    let text = "which is not in this file; the cluster must have it";
    absent
        .map(|(plan, policy)| format!("line {}: plan {} names the policy {policy:?}, {text}", plan.line, plan.name))
        .collect()
}
