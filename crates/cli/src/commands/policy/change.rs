//! `policy apply`, `policy rollback` and `policy rm`: previews a change, has any loss confirmed, and makes it.

use std::collections::BTreeSet;

use quorate_core::PolicyVersion;
use quorate_core::policy::file::PolicyFile;

use super::compare_and_swap::{Preview, RetryOn, update};
use super::inspect::before_last_change;
use super::overrides::{self, OverridePlan};
use super::warnings::{option_warnings, raised_capacities, removal_warning, warn, with_removal_warning};
use super::{ApplyArgs, ChangeArgs, RmArgs, RollbackArgs, now};
use crate::connect::PolicyUpdate;
use crate::consent::Consent;
use crate::exit::{Code, Failure, Outcome};
use crate::global::Global;
use crate::output::{note, show};
use crate::views::policy::{AppliedView, ChangeView, ChangesView, ResetView};
use crate::{connect, policies};

pub(super) async fn apply(global: &Global, args: ApplyArgs) -> Outcome {
    let (changes, overrides, apply) = apply_file(global, read_applicable(&args)?, args).await?;
    show_changes(global, changes, overrides, &apply)
}

/// Fails if [`apply`] would refuse the file, and changes nothing. A cluster that is down has no say.
pub(in crate::commands) async fn check_apply(global: &Global, args: ApplyArgs) -> Outcome {
    let (file, consent) = (read_applicable(&args)?, args.change.consent);
    let failure = match connect::cluster(global).await {
        Err(failure) => failure,
        Ok(_) => match apply_file(global, file, ApplyArgs { dry_run: true, ..args }).await {
            Ok((changes, ..)) if changes.warnings.is_empty() || consent.ensure_possible().is_ok() => {
                return Ok(Code::Ok);
            }
            Ok((changes, ..)) => {
                let message = format!("{}\nto accept that, set policies.confirm=true", changes.warnings.join("\n"));
                return Err(Failure::failed(message));
            }
            Err(failure) if matches!(failure.code, Code::Unreachable | Code::NoLeader) => failure,
            Err(failure) => return Err(failure),
        },
    };
    note(&format!("quorate: the file is valid, but was not compared with the cluster: {}", failure.message));
    Ok(Code::Ok)
}

/// Reads the file, and fails if there is nothing in it to apply.
fn read_applicable(args: &ApplyArgs) -> Result<PolicyFile, Failure> {
    let (name, file) = (policies::name(args.file.path()), policies::read_file(args.file.path())?);
    if file.defs.is_empty() && ((file.overrides.is_empty() && file.plans.is_empty()) || args.prune) {
        return Err(Failure::failed(format!(
            "{name} contains no policies; to remove policies, use `quorate policy rm`"
        )));
    }
    Ok(file)
}

async fn apply_file(
    global: &Global,
    mut file: PolicyFile,
    mut args: ApplyArgs,
) -> Result<(ChangesView, OverridePlan, PolicyUpdate), Failure> {
    let name = policies::name(args.file.path());
    let active = if args.prune { None } else { Some(connect::admin(global)?.policies().list().await?) };
    let mut merged = policies::merged(&file, active.as_ref().map_or(&[], |set| set.as_slice()), &name)?;
    let has_only_plans = file.defs.is_empty() && !file.plans.is_empty();
    if let Some(active) = active.filter(|_| merged != file.defs || has_only_plans) {
        // The update includes policies or plans that were read from the cluster, so it must fail if they have changed.
        args.change.expect_version.get_or_insert(active.version().0);
        if merged.is_empty() {
            let named = file.plans.iter().flat_map(|plan| &plan.limits).map(|(policy, _)| policy.as_str());
            merged.extend(BTreeSet::from_iter(named).into_iter().filter_map(|policy| active.named(policy)).cloned());
        }
    }
    file.defs = merged;
    let overrides = OverridePlan::new(global, &name, &file, args.prune).await?;
    let apply = PolicyUpdate { policies: file.defs, prune: args.prune, dry_run: args.dry_run, ..Default::default() };
    if apply.policies.is_empty() && args.change.message.is_some() {
        warn(&[format!("--message is not recorded, because {name} has no policies; give each override a `reason`")]);
    }
    let changes = match apply.policies.is_empty() {
        true => no_changes(overrides.version, args.dry_run, args.change.expect_version)?,
        false => apply_policies(global, &apply, args.change).await?,
    };
    if !args.dry_run {
        overrides.set(global).await.map_err(|failure| {
            let done = if apply.policies.is_empty() { "" } else { "the policies are applied, but " };
            let message = format!("{}\n{done}not all overrides are set; apply the file again", failure.message);
            Failure { message, ..failure }
        })?;
    }
    Ok((changes, overrides, apply))
}

pub(super) async fn rollback(global: &Global, args: RollbackArgs) -> Outcome {
    let RollbackArgs { to, dry_run, mut change } = args;
    let admin = connect::admin(global)?;
    let target = match to {
        Some(target) => target,
        // The change to undo must still be the last one when the rollback is written.
        None => {
            let current = *change.expect_version.get_or_insert(admin.policies().list().await?.version().0);
            before_last_change(&admin, current).await?
        }
    };
    if target == 0 {
        return Err(Failure::new(
            Code::NotFound,
            "there is no earlier policy set; to remove policies, use `quorate policy rm`",
        ));
    }
    let policies = admin.policies().list().at_version(PolicyVersion(target)).await?.as_slice().to_vec();
    let apply = PolicyUpdate { policies, prune: true, dry_run, ..Default::default() };
    let reason = change.message.map(|message| format!(": {message}"));
    change.message = Some(format!("rollback to set {target}{}", reason.unwrap_or_default()));
    note(&format!("quorate: rollback to policy set {target}"));
    let changes = apply_policies(global, &apply, change).await?;
    if admin.override_list(None).await.is_ok_and(|all| !all.is_empty()) {
        note("quorate: overrides are not rolled back; `quorate override ls` lists them");
    }
    show_changes(global, changes, OverridePlan::default(), &apply)
}

pub(super) async fn remove(global: &Global, args: RmArgs) -> Outcome {
    let ChangeArgs { expect_version, message, discard_credits, consent } = &args.change;
    let preview = async |source: &Global| preview_remove(source, &args).await;
    let confirm = async |lost: &str| confirm_loss(global, *consent, lost).await;
    let write = async |version| {
        connect::policy_remove(global, &args.names, version, message.as_deref(), *discard_credits).await
    };
    let retry_on = if expect_version.is_some() { RetryOn::Never } else { RetryOn::Conflict };
    let changes = update(global, retry_on, preview, confirm, write).await?;
    show_changes(global, changes, OverridePlan::default(), &PolicyUpdate::default())
}

async fn apply_policies(global: &Global, apply: &PolicyUpdate, args: ChangeArgs) -> Result<ChangesView, Failure> {
    let mut apply = apply.clone();
    (apply.expected_version, apply.message) = (args.expect_version.map(PolicyVersion), args.message);
    apply.discard_credits = args.discard_credits;
    if apply.dry_run {
        return plan_changes(global, &apply).await;
    }
    let preview = async |source: &Global| preview_apply(source, &apply).await;
    let confirm = async |lost: &str| confirm_loss(global, args.consent, lost).await;
    let write = async |version: PolicyVersion| {
        // Version 0 means that no policy has ever been applied. There is nothing to prune then, and 0 cannot be sent as
        // an expected version, so pruning could remove policies that were applied concurrently.
        let prune = apply.prune && version != PolicyVersion::default();
        connect::policy_apply(global, PolicyUpdate { prune, expected_version: Some(version), ..apply.clone() }).await
    };
    let retry_on = if args.expect_version.is_some() { RetryOn::Never } else { RetryOn::ConflictOrUnknown };
    update(global, retry_on, preview, confirm, write).await
}

/// Returns the result for a file that has only overrides, if the policy set has the `expected` version.
fn no_changes(version: u64, dry_run: bool, expected: Option<u64>) -> Result<ChangesView, Failure> {
    match expected.filter(|expected| *expected != version) {
        Some(expected) => {
            Err(Failure::new(Code::Conflict, format!("the policy set has version {version}, not {expected}")))
        }
        None => Ok(ChangesView { version, dry_run, ..ChangesView::default() }),
    }
}

async fn preview_apply(global: &Global, apply: &PolicyUpdate) -> Result<Preview, Failure> {
    let planned = plan_changes(global, apply).await?;
    let differs = planned.changes.iter().any(|change| change.change != "unchanged");
    Ok(Preview { version: PolicyVersion(planned.version), differs, lost: planned.warnings })
}

/// Performs a dry run, and returns the changes with warnings about all state that would be discarded.
async fn plan_changes(global: &Global, apply: &PolicyUpdate) -> Result<ChangesView, Failure> {
    let dry_run = PolicyUpdate { dry_run: true, ..apply.clone() };
    let mut planned = with_removal_warning(connect::policy_apply(global, dry_run).await?);
    let loses_overrides = |change: &&ChangeView| match &change.before {
        Some(old) => apply.policies.iter().any(|new| new.name == old.name && new.algorithm.name() != old.algorithm),
        None => change.change == "removed",
    };
    let names: Vec<&str> = planned.changes.iter().filter(loses_overrides).map(|change| &*change.name).collect();
    planned.warnings.extend(overrides::loss_warning(global, &names).await);
    Ok(planned)
}

async fn preview_remove(global: &Global, args: &RmArgs) -> Result<Preview, Failure> {
    let set = connect::admin(global)?.policies().list().await?;
    let version = args.change.expect_version.map_or(set.version(), PolicyVersion);
    let exists = |name: &String| set.named(name).is_some();
    // Skip the confirmation if the cluster is certain to reject an unknown name. That is certain only if the write is
    // conditional on the version just read, which is impossible for version 0 (no policy was ever applied).
    let will_be_rejected =
        !args.names.iter().all(exists) && version == set.version() && version != PolicyVersion::default();
    let names: Vec<&str> = args.names.iter().map(String::as_str).collect();
    let mut lost = Vec::new();
    if !will_be_rejected {
        lost.push(removal_warning(&names));
        lost.extend(overrides::loss_warning(global, &names).await);
    }
    Ok(Preview { version, differs: true, lost })
}

/// Asks the operator to confirm an irreversible change.
async fn confirm_loss(global: &Global, consent: Consent, what: &str) -> Result<(), Failure> {
    consent.ensure_possible().inspect_err(|_| warn(&[what.to_owned()]))?;
    consent.ask(&connect::cluster(global).await?.name, what)
}

/// Prints the changes, and the warnings about them. `apply` holds the new definitions.
fn show_changes(global: &Global, mut policies: ChangesView, overrides: OverridePlan, apply: &PolicyUpdate) -> Outcome {
    policies.list_new_plans(&apply.policies);
    let view = AppliedView { policies, overrides: overrides.edits, resets: ResetView::of_all(&apply.policies, now()) };
    show(global.output, &view)?;
    warn(&view.policies.warnings);
    warn(overrides.left_over.as_slice());
    warn(&raised_capacities(&view.policies, &apply.policies));
    warn(&option_warnings(&apply.policies));
    Ok(Code::Ok)
}
