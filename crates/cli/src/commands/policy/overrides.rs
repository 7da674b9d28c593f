//! The overrides of a policy file: how they differ from the cluster's, and setting those that do.
//!
//! Overrides that the file does not mention are left alone, since operators also set them by hand. With `--prune`,
//! the file is meant to be complete, so a warning names them.

use std::collections::{BTreeSet, HashMap};

use quorate_client::ErrorKind;
use quorate_client::admin::{KeyOverride, NewOverride};
use quorate_core::policy::file::{OverrideSpec, PolicyFile, Problem};
use quorate_core::text::escape;
use quorate_core::{Override, PolicyDef, caps};

use super::compare_and_swap::join_capped;
use super::now;
use super::warnings::{key_warnings, warn};
use crate::connect;
use crate::exit::Failure;
use crate::global::Global;
use crate::human::count;
use crate::output::note;
use crate::policies::PolicyFileError;
use crate::views::overrides::OverrideView;
use crate::views::policy::OverrideEditView;

#[derive(Debug, Default)]
pub(super) struct OverridePlan {
    /// The version of the policy set that the plan was made against. Read only if the file has overrides.
    pub(super) version: u64,
    /// One entry for each override in the file.
    pub(super) edits: Vec<OverrideEditView>,
    /// With `--prune`, a warning about the overrides that stay in force although the file lacks them.
    pub(super) left_over: Option<String>,
    to_set: Vec<NewOverride>,
}

impl OverridePlan {
    /// Compares the overrides of `file`, which is called `name`, with the cluster's. Fails if one of them will have no
    /// policy once the file is applied, or does not suit it.
    pub(super) async fn new(global: &Global, name: &str, file: &PolicyFile, prune: bool) -> Result<Self, Failure> {
        if file.overrides.is_empty() {
            let left_over = if prune { find_left_over(global, name, file).await? } else { None };
            return Ok(OverridePlan { left_over, ..OverridePlan::default() });
        }
        warn(&key_warnings(&file.overrides));
        let admin = connect::admin(global)?;
        let active = admin.policies().list().await?;
        let kept = if prune { &[] } else { active.as_slice() };
        let (before, after) = (by_name(&active), by_name(kept.iter().chain(&file.defs)));
        let problem = |spec: &OverrideSpec| {
            let message = match after.get(&*spec.policy) {
                Some(policy) => policy.validate_override(&spec.value).err()?.to_string(),
                None if before.contains_key(&*spec.policy) => format!("--prune would remove policy {}", spec.policy),
                None => format!("there is no policy {:?} in the file or in the cluster", spec.policy),
            };
            Some(Problem { file: escape::line(name).into(), line: spec.line, message: format!("override: {message}") })
        };
        let problems: Vec<Problem> = file.overrides.iter().filter_map(problem).take(caps::REPORTED_ERRORS).collect();
        if !problems.is_empty() {
            return Err(PolicyFileError::Mistakes(problems).into());
        }
        let listed = admin.override_list(None).await?;
        // A change of algorithm removes a policy's overrides.
        let algorithm = |all: &HashMap<&str, &PolicyDef>, name: &str| all.get(name).map(|spec| spec.algorithm.name());
        let staying = listed.iter().filter(|one| algorithm(&before, &one.policy) == algorithm(&after, &one.policy));
        let existing: HashMap<(&str, &str), &Override> =
            staying.map(|one| ((&*one.policy, &*one.value.key), &one.value)).collect();
        let (mut plan, now) = (OverridePlan { version: active.version().0, ..OverridePlan::default() }, now());
        if prune {
            plan.left_over = left_over_warning(name, file, active.as_slice(), listed.iter().map(parts));
        }
        for spec in &file.overrides {
            let stored = existing.get(&(&*spec.policy, &*spec.value.key)).copied();
            let edit = OverrideEditView::new(spec, stored, now);
            let is_ban = spec.value.limit.or(spec.value.capacity) == Some(0);
            // Setting it again would give it to a key that has canceled.
            if edit.is_change() && !is_ban && spec.value.plan.is_none() && stored.is_some_and(|it| it.plan.is_some()) {
                let message = "override: its key has changed its plan since it was set; name the plan that it is for, as \
                               with plan = \"pro\", or first remove it with `quorate override rm`";
                let problem = Problem { file: escape::line(name).into(), line: spec.line, message: message.to_owned() };
                return Err(PolicyFileError::Mistakes(vec![problem]).into());
            }
            plan.to_set.extend(edit.is_change().then(|| NewOverride::of(&spec.policy, spec.value.clone())));
            plan.edits.push(edit);
        }
        let limited = plan.to_set.iter().filter(|new| new.value.limit.is_some_and(|limit| limit > 0));
        let names: BTreeSet<&str> = limited.map(|new| new.policy.as_str()).collect();
        for name in names.into_iter().filter(|name| after.get(*name).is_some_and(|policy| policy.caller_limit)) {
            note(&format!(
                "quorate: warning: policy {name} has caller_limit, and an override's limit replaces the one that \
                 callers supply for its key, even a higher one"
            ));
        }
        Ok(plan)
    }

    pub(super) async fn set(&self, global: &Global) -> Result<(), Failure> {
        if !self.to_set.is_empty() {
            connect::admin(global)?.override_set_all(&self.to_set).await?;
        }
        Ok(())
    }
}

/// Returns the [`left_over_warning`] for a file without overrides. Such a file can be applied even if the cluster cannot
/// list overrides, as when it is too old to have any.
async fn find_left_over(global: &Global, name: &str, file: &PolicyFile) -> Result<Option<String>, Failure> {
    let admin = connect::admin(global)?;
    Ok(match admin.override_list(None).await {
        Ok(listed) if listed.is_empty() => None,
        Ok(listed) => {
            left_over_warning(name, file, admin.policies().list().await?.as_slice(), listed.iter().map(parts))
        }
        Err(error) if matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::NoLeader | ErrorKind::Deadline) => {
            Some(format!("cannot tell whether overrides are in force that are not in {name}: {error}"))
        }
        Err(_) => None,
    })
}

/// Returns a warning that names the `listed` overrides which `file` lacks, and which outlast its replacing the `active`
/// policies.
fn left_over_warning<'a>(
    name: &str,
    file: &PolicyFile,
    active: &[PolicyDef],
    listed: impl Iterator<Item = (&'a str, &'a Override)>,
) -> Option<String> {
    let (before, after) = (by_name(active), by_name(&file.defs));
    let stays = |policy: &str| match (before.get(policy), after.get(policy)) {
        (Some(before), Some(after)) => before.algorithm.name() == after.algorithm.name(),
        _ => false,
    };
    let in_file: BTreeSet<(&str, &str)> = file.overrides.iter().map(|one| (&*one.policy, &*one.value.key)).collect();
    let describe = |(policy, value): (&str, &Override)| {
        format!("{policy} {} ({})", value.key, OverrideView::new(policy, value).summary())
    };
    let left = listed.filter(|(policy, value)| stays(policy) && !in_file.contains(&(*policy, &*value.key)));
    let left: Vec<String> = left.map(describe).collect();
    (!left.is_empty()).then(|| {
        format!(
            "--prune removes no overrides, and these are in force but not in {name}: {}. To remove one, run `quorate \
             override rm POLICY KEY`",
            join_capped(&left, "; ")
        )
    })
}

/// Returns a warning if the policies `names` have overrides, which a change is about to remove.
///
/// The change needs confirmation in any case, so a cluster that cannot list overrides only gives no warning.
pub(super) async fn loss_warning(global: &Global, names: &[&str]) -> Option<String> {
    if names.is_empty() {
        return None;
    }
    let all = connect::admin(global).ok()?.override_list(None).await.ok()?;
    let lost = match all.iter().filter(|one| names.contains(&&*one.policy)).count() {
        0 => return None,
        1 => "1 override".to_owned(),
        more => format!("{} overrides", count(more as u64)),
    };
    Some(format!("this also removes {lost}, which a rollback does not restore"))
}

fn parts(one: &KeyOverride) -> (&str, &Override) {
    (&one.policy, &one.value)
}

/// Returns the policies by name. Of two with the same name, the later one counts.
fn by_name<'a>(policies: impl IntoIterator<Item = &'a PolicyDef>) -> HashMap<&'a str, &'a PolicyDef> {
    policies.into_iter().map(|spec| (spec.name.as_str(), spec)).collect()
}

#[cfg(test)]
mod tests {
    use quorate_core::policy::file::parse_file;

    use super::*;

    fn file(policies: &[(&str, &str)], bans: &[(&str, &str)]) -> PolicyFile {
        let policy = |(name, algorithm): &(&str, &str)| {
            format!("[[policy]]\nname = '{name}'\nalgorithm = '{algorithm}'\nlimit = 5\nwindow = '1h'\n")
        };
        let ban =
            |(policy, key): &(&str, &str)| format!("[[override]]\npolicy = '{policy}'\nkey = '{key}'\nlimit = 0\n");
        parse_file(&policies.iter().map(policy).chain(bans.iter().map(ban)).collect::<String>(), "p.toml").unwrap()
    }

    #[test]
    fn warning_names_only_the_overrides_that_outlast_the_file() {
        let policies = [("api", "fixed_window"), ("changed", "fixed_window"), ("removed", "fixed_window")];
        let old = file(&policies, &[("api", "acme"), ("api", "kept"), ("changed", "acme"), ("removed", "acme")]);
        let listed = old.overrides.iter().map(|spec| (spec.policy.as_str(), &spec.value));
        let new = file(&[("api", "fixed_window"), ("changed", "sliding_log")], &[("api", "kept")]);
        let warning = left_over_warning("p.toml", &new, &old.defs, listed.clone()).unwrap();
        assert!(warning.contains("not in p.toml: api acme (limit 0 until it is removed). To remove"), "{warning}");
        assert_eq!(left_over_warning("p.toml", &old, &old.defs, listed), None);
    }
}
