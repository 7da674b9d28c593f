//! `policy ls`, `get`, `log` and `diff`: reads the policies and their history, and changes nothing.

use std::path::Path;

use quorate_client::admin::{Admin, MemoryUse, PolicyRevision};
use quorate_core::policy::file as policy_file;
use quorate_core::{PolicyDef, PolicyVersion};

use super::overrides::OverridePlan;
use super::warnings::{option_warnings, warn};
use super::{DiffArgs, GetArgs, VersionOrFile};
use crate::diagnose::shard_names;
use crate::exit::{Code, Failure, Outcome};
use crate::global::Global;
use crate::output::{Format, note, print, show};
use crate::views::policy::{DiffView, EditView, HistoryView, ListView, PolicySetView};
use crate::{connect, human, policies};

/// Lists the policies. Their keys and bytes are optional, so a failure to count them is only a note.
pub(super) async fn list(global: &Global) -> Outcome {
    let admin = connect::admin(global)?;
    let (set, memory) = tokio::try_join!(admin.policies().list(), async { Ok(Box::pin(admin.memory_use()).await) })?;
    let set = PolicySetView::of(set.version().0, set.as_slice());
    let view = ListView::new(set, memory.as_ref().unwrap_or(&MemoryUse::default()));
    show(global.output, &view)?;
    if let Err(error) = memory {
        note(&format!("quorate: keys and bytes are not shown: {error}"));
    } else if let Some(shards) = shard_names(&view.uncounted_shards) {
        note(&format!("quorate: keys and bytes leave out {shards}: the leader is missing"));
    }
    Ok(Code::Ok)
}

pub(super) async fn get(global: &Global, args: GetArgs) -> Outcome {
    let admin = connect::admin(global)?;
    let (set, reports) = match args.version {
        Some(version) => (admin.policies().list().at_version(PolicyVersion(version)).await?, None),
        None => admin.policies().reports().await.map(|reports| (reports.defs.clone(), Some(reports)))?,
    };
    let missing: Vec<String> = args.names.iter().filter(|name| set.named(name).is_none()).cloned().collect();
    if !missing.is_empty() {
        let missing = missing.join(" or ");
        let message = match args.version {
            Some(version) => format!("policy set {version} has no policy named {missing}"),
            None => format!("there is no policy named {missing}; list policies with `quorate policy ls`"),
        };
        return Err(Failure::new(Code::NotFound, message));
    }
    let mut wanted: Vec<PolicyDef> = set.as_slice().to_vec();
    wanted.retain(|policy| args.names.is_empty() || args.names.contains(&policy.name));
    wanted.sort_by(|a, b| a.name.cmp(&b.name));
    let view = PolicySetView::of(set.version().0, &wanted);
    match (global.output, &reports) {
        (Format::Table, _) => {
            // Applying part of a plan would replace all of it. Without the plan, the policy keeps it.
            if !args.names.is_empty() {
                wanted.iter_mut().for_each(|policy| policy.plans.clear());
            }
            print(&policy_file::write(&wanted))?;
        }
        (format, Some(reports)) => show(format, &view.reported(&reports.false_positives))?,
        (format, None) => show(format, &view)?,
    }
    let Some(reports) = reports else { return Ok(Code::Ok) };
    for name in wanted.iter().map(|policy| &policy.name) {
        if let Some(count) = reports.false_positives.get(name).filter(|_| matches!(global.output, Format::Table)) {
            let times = if *count == 1 { "once".to_owned() } else { format!("{} times", human::count(*count)) };
            note(&format!(
                "quorate: {name}: a denial was reported as a false positive {times} since the nodes started"
            ));
        }
    }
    if !reports.unheard.is_empty() {
        note(&format!("quorate: the false-positive counts omit {}, which did not respond", reports.unheard.join(", ")));
    }
    Ok(Code::Ok)
}

/// Shows the changes to the policies `names`, or to all if it is empty.
pub(super) async fn log(global: &Global, names: &[String]) -> Outcome {
    let mut revisions = connect::admin(global)?.policies().history().await?;
    if !names.is_empty() {
        revisions.retain_mut(|revision| narrow(revision, names));
        if revisions.is_empty() {
            let message = format!("no recent change concerns a policy named {}", names.join(" or "));
            return Err(Failure::new(Code::NotFound, message));
        }
    }
    show(global.output, &HistoryView::new(revisions))?;
    Ok(Code::Ok)
}

/// Removes all but the policies `names` from a revision. Returns whether it may concern one of them.
fn narrow(PolicyRevision { record, edits, .. }: &mut PolicyRevision, names: &[String]) -> bool {
    let mut is_listed = false;
    for listed in [&mut record.added, &mut record.changed, &mut record.removed] {
        listed.retain(|name| names.contains(name));
        is_listed |= !listed.is_empty();
    }
    let Some(edits) = edits else { return is_listed || record.unlisted > 0 };
    edits.retain(|edit| names.contains(&edit.name));
    !edits.is_empty()
}

pub(super) async fn diff(global: &Global, args: DiffArgs) -> Outcome {
    let (from, file) = match args.from {
        Some(VersionOrFile::File(file)) => (None, Some(file)),
        Some(VersionOrFile::Version(from)) => (Some(from), args.file),
        None => (None, args.file),
    };
    let view = match &file {
        Some(_) if args.to.is_some() => return Err(Failure::usage("a file is compared with the active policies only")),
        Some(file) => diff_file(global, file, args.prune).await?,
        None if args.prune => return Err(Failure::usage("--prune needs a policy file")),
        None => {
            let admin = connect::admin(global)?;
            let to = match args.to {
                Some(to) => admin.policies().list().at_version(PolicyVersion(to)).await?,
                None => admin.policies().list().await?,
            };
            let from = match from {
                Some(from) => from,
                None => before_last_change(&admin, to.version().0).await?,
            };
            let before = admin.policies().list().at_version(PolicyVersion(from)).await?;
            let changes = EditView::between(before.as_slice(), to.as_slice());
            DiffView { from, to: Some(to.version().0), file: None, changes, overrides: Vec::new() }
        }
    };
    show(global.output, &view)?;
    Ok(Code::Ok)
}

/// Returns the version before the last change up to `version`, or 0 if there is none. A caller with policy patterns is
/// shown only the changes to its own policies, so those of other teams are skipped.
pub(super) async fn before_last_change(admin: &Admin, version: u64) -> Result<u64, Failure> {
    let changes = admin.policies().history().await?;
    let last = changes.iter().map(|change| change.record.version.0).find(|changed| *changed <= version);
    match last {
        None if version > 0 => Err(Failure::new(Code::NotFound, "the history has no recent change to your policies")),
        last => Ok(last.unwrap_or(0).saturating_sub(1)),
    }
}

/// Returns what applying the file would change. Unlike a dry run, this needs only the right to read.
async fn diff_file(global: &Global, path: &Path, prune: bool) -> Result<DiffView, Failure> {
    let (name, mut file) = (policies::name(path), policies::read_file(path)?);
    let active = connect::admin(global)?.policies().list().await?;
    file.defs = policies::merged(&file, if prune { &[] } else { active.as_slice() }, &name)?;
    connect::keep_shared_plans(global, &mut file.defs, active.as_slice()).await?;
    let mut changes = EditView::between(active.as_slice(), &file.defs);
    changes.retain(|edit| prune || edit.change != "removed");
    let plan = OverridePlan::new(global, &name, &file, prune).await?;
    warn(plan.left_over.as_slice());
    let mut overrides = plan.edits;
    overrides.retain(|edit| edit.is_change());
    warn(&option_warnings(&file.defs));
    Ok(DiffView { from: active.version().0, to: None, file: Some(name), changes, overrides })
}
