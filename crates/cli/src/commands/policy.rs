//! `quorate policy`: validates policy files, and lists, applies and removes the cluster's policies.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use quorate_client::admin::Apply;
use quorate_core::{Policy, PolicyVersion, policy_file};
use rand::rngs::{SmallRng, SysRng};
use rand::{RngExt as _, SeedableRng as _, TryRng as _};
use tokio::time::{Instant, sleep};

use crate::args::Global;
use crate::caps;
use crate::commands::block_on;
use crate::connect;
use crate::consent::Consent;
use crate::exit::{Code, Failure, Outcome};
use crate::human;
use crate::output::{Format, note, print, show};
use crate::policies;
use crate::views::policy::{ChangesView, PolicySetView, PolicyView, ValidView};

/// Upper bound of the random delay before a retry.
const MAX_RETRY_DELAY: Duration = Duration::from_millis(200);

/// The subcommands of `policy`.
#[derive(Debug, Subcommand)]
pub enum PolicyCommand {
    /// Apply the policies in a file; returns once every shard enforces them
    Apply(ApplyArgs),
    /// List the active policies
    Ls,
    /// Print policies in the file format that `policy apply` reads
    Get(GetArgs),
    /// Show recent policy changes, newest first
    Log,
    /// Remove policies and discard the usage recorded under them
    Rm(RmArgs),
    /// Check a policy file and report all errors, without contacting a cluster
    Validate(FileArgs),
}

/// The policy file argument.
#[derive(Debug, Args)]
pub struct FileArgs {
    /// Policy file, or - for standard input
    #[arg(short, long, value_name = "FILE")]
    file: PathBuf,
}

/// Arguments of `policy apply`.
#[derive(Debug, Args)]
pub struct ApplyArgs {
    #[command(flatten)]
    file: FileArgs,
    /// Also remove every policy that is not in the file
    #[arg(long)]
    prune: bool,
    /// Show what would change without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Apply only if the active policy set has this version; otherwise exit 7
    #[arg(long, value_name = "VERSION", value_parser = clap::value_parser!(u64).range(1..))]
    expect_version: Option<u64>,
    #[command(flatten)]
    consent: Consent,
}

/// Arguments of `policy get`.
#[derive(Debug, Args)]
pub struct GetArgs {
    /// Names of the policies to print [default: all]
    names: Vec<String>,
}

/// Arguments of `policy rm`.
#[derive(Debug, Args)]
pub struct RmArgs {
    /// Names of the policies to remove
    #[arg(required = true)]
    names: Vec<String>,
    /// Remove only if the active policy set has this version; otherwise exit 7
    #[arg(long, value_name = "VERSION", value_parser = clap::value_parser!(u64).range(1..))]
    expect_version: Option<u64>,
    #[command(flatten)]
    consent: Consent,
}

/// Runs a `policy` subcommand.
///
/// # Errors
/// Fails if the cluster is unreachable or rejects the request. For an invalid file, the message lists every error.
pub fn run(global: &Global, command: PolicyCommand) -> Outcome {
    match command {
        PolicyCommand::Validate(file) => {
            let policies = policies::read(&file.file)?;
            let views = policies.iter().map(PolicyView::from).collect();
            show(global.output, &ValidView { file: policies::name(&file.file), policies: views })?;
            Ok(Code::Ok)
        }
        PolicyCommand::Apply(args) => {
            let policies = policies::read(&args.file.file)?;
            if policies.is_empty() {
                let name = policies::name(&args.file.file);
                return Err(Failure::failed(format!(
                    "{name} contains no policies; to remove policies, use `quorate policy rm`"
                )));
            }
            block_on(apply(global, policies, args))
        }
        PolicyCommand::Ls => block_on(async {
            let set = connect::admin(global)?.policy_list().await?;
            show(global.output, &PolicySetView::new(set.version.0, &set.policies))?;
            Ok(Code::Ok)
        }),
        PolicyCommand::Get(args) => block_on(get(global, args)),
        PolicyCommand::Log => block_on(async {
            show(global.output, &connect::policy_log(global).await?)?;
            Ok(Code::Ok)
        }),
        PolicyCommand::Rm(args) => block_on(remove(global, args)),
    }
}

async fn apply(global: &Global, policies: Vec<Policy>, args: ApplyArgs) -> Outcome {
    let ApplyArgs { prune, dry_run, expect_version, consent, .. } = args;
    let apply = Apply { policies, prune, dry_run, expected_version: expect_version.map(PolicyVersion) };
    if dry_run {
        return show_changes(global, plan_changes(global, &apply).await?);
    }
    let preview = async |source: &Global| preview_apply(source, &apply).await;
    let confirm = async |lost: &str| confirm_loss(global, consent, lost).await;
    let write = async |version: PolicyVersion| {
        // Version 0 means that no policy has ever been applied. There is nothing to prune then, and 0 cannot be sent as
        // an expected version, so pruning could remove policies that were applied concurrently.
        let prune = prune && version != PolicyVersion::default();
        connect::policy_apply(global, Apply { prune, expected_version: Some(version), ..apply.clone() }).await
    };
    let retry_on = if expect_version.is_some() { RetryOn::Never } else { RetryOn::ConflictOrUnknown };
    show_changes(global, update(global, retry_on, preview, confirm, write).await?)
}

async fn remove(global: &Global, args: RmArgs) -> Outcome {
    let preview = async |source: &Global| preview_remove(source, &args).await;
    let confirm = async |lost: &str| confirm_loss(global, args.consent, lost).await;
    let write = async |version: PolicyVersion| connect::policy_remove(global, &args.names, version).await;
    let retry_on = if args.expect_version.is_some() { RetryOn::Never } else { RetryOn::Conflict };
    show_changes(global, update(global, retry_on, preview, confirm, write).await?)
}

/// The failures after which an update reads the policies again and retries.
#[derive(Clone, Copy, Debug)]
enum RetryOn {
    /// Never retry: the operator gave `--expect-version` and accepts no other version.
    Never,
    /// Retry if the policy set changed between the read and the write.
    Conflict,
    /// Also retry if the outcome of the write is unknown. Only for idempotent updates.
    ConflictOrUnknown,
}

impl RetryOn {
    fn matches(self, failure: &Failure) -> bool {
        let has_changed = failure.code == Code::Conflict;
        match self {
            RetryOn::Never => false,
            RetryOn::Conflict => has_changed,
            RetryOn::ConflictOrUnknown => has_changed || failure.may_be_done,
        }
    }
}

/// The effect that an update would have on the current policy set.
struct Preview {
    /// The version that was read. The write succeeds only against this version.
    version: PolicyVersion,
    /// True if the update would change anything.
    differs: bool,
    /// Descriptions of the state that the update would discard permanently.
    lost: Vec<String>,
}

async fn preview_apply(global: &Global, apply: &Apply) -> Result<Preview, Failure> {
    let planned = plan_changes(global, apply).await?;
    let differs = planned.changes.iter().any(|change| change.change != "unchanged");
    Ok(Preview { version: PolicyVersion(planned.version), differs, lost: planned.warnings })
}

/// Performs a dry run, and returns the changes with warnings about all state that would be discarded.
async fn plan_changes(global: &Global, apply: &Apply) -> Result<ChangesView, Failure> {
    Ok(with_removal_warning(connect::policy_apply(global, Apply { dry_run: true, ..apply.clone() }).await?))
}

/// Prepends a warning about the consequences of removing policies, if `planned` removes any.
fn with_removal_warning(mut planned: ChangesView) -> ChangesView {
    let removed = planned.changes.iter().filter(|change| change.change == "removed").map(|change| &*change.name);
    let removed: Vec<&str> = removed.collect();
    if !removed.is_empty() {
        planned.warnings.insert(0, removal_warning(&removed));
    }
    planned
}

async fn preview_remove(global: &Global, args: &RmArgs) -> Result<Preview, Failure> {
    let set = connect::admin(global)?.policy_list().await?;
    let version = args.expect_version.map_or(set.version, PolicyVersion);
    let exists = |name: &String| set.policies.iter().any(|policy| policy.name == *name);
    // Skip the confirmation if the cluster is certain to reject an unknown name. That is certain only if the write is
    // conditional on the version just read, which is impossible for version 0 (no policy was ever applied).
    let will_be_rejected =
        !args.names.iter().all(exists) && version == set.version && version != PolicyVersion::default();
    let names: Vec<&str> = args.names.iter().map(String::as_str).collect();
    let lost = if will_be_rejected { Vec::new() } else { vec![removal_warning(&names)] };
    Ok(Preview { version, differs: true, lost })
}

/// Updates the policy set by compare-and-swap: `preview` reads it, `confirm` has the operator accept any loss of state,
/// and `write` applies the update if the version is unchanged.
///
/// Retries as `retry_on` permits until `--timeout` expires, reading from a different node first each time. If a write's
/// outcome is unknown and someone else has changed the policies since, fails rather than overwrite their change.
async fn update(
    global: &Global,
    retry_on: RetryOn,
    preview: impl AsyncFn(&Global) -> Result<Preview, Failure>,
    confirm: impl AsyncFn(&str) -> Result<(), Failure>,
    write: impl AsyncFn(PolicyVersion) -> Result<ChangesView, Failure>,
) -> Result<ChangesView, Failure> {
    let (mut source, mut deadline) = (global.clone(), Instant::now() + global.timeout);
    let mut unknown = None;
    let changed = async {
        loop {
            let Preview { version, differs, lost } = preview(&source).await?;
            if let Some((failure, before)) = &unknown
                && differs
                && *before != version
            {
                return Err(Failure::clone(failure));
            }
            if !lost.is_empty() {
                let prompted = Instant::now();
                confirm(&join_capped(&lost, "; ")).await?;
                // Time spent at the prompt does not count against the timeout.
                deadline += prompted.elapsed();
            }
            let failure = match write(version).await {
                Err(failure) if retry_on.matches(&failure) && Instant::now() < deadline => failure,
                done => return done,
            };
            if failure.may_be_done {
                note("quorate: the outcome of the change is unknown; checking again");
                unknown = Some((failure, version));
            } else {
                note("quorate: the policies were changed concurrently; retrying");
            }
            sleep(retry_delay()).await;
            source = connect::rotate_endpoints(&source);
        }
    };
    // If a write may have succeeded, report that failure: a later error would wrongly suggest that nothing changed.
    changed.await.map_err(|failure| unknown.map_or(failure, |(first, _)| first))
}

/// Returns a random delay, so that writers that conflicted do not retry at the same time.
fn retry_delay() -> Duration {
    let seed = SysRng.try_next_u64().unwrap_or_default();
    SmallRng::seed_from_u64(seed).random_range(Duration::ZERO..=MAX_RETRY_DELAY)
}

/// Returns the warning shown before the policies in `names` are removed.
fn removal_warning(names: &[&str]) -> String {
    let (policy, it) = if names.len() == 1 { ("policy", "it") } else { ("policies", "them") };
    format!(
        "removing {policy} {} discards the usage recorded under {it}, and checks that still use {it} will be \
         rejected",
        join_capped(names, ", ")
    )
}

/// Joins the first [`caps::LISTED_ITEMS`] items with `separator`, followed by a count of the rest.
fn join_capped(all: &[impl AsRef<str>], separator: &str) -> String {
    let listed = all.iter().take(caps::LISTED_ITEMS).map(|one| one.as_ref().to_owned());
    let more = all.len().saturating_sub(caps::LISTED_ITEMS) as u64;
    let more = (more > 0).then(|| format!("and {} more", human::count(more)));
    listed.chain(more).collect::<Vec<_>>().join(separator)
}

/// Asks the operator to confirm an irreversible change.
async fn confirm_loss(global: &Global, consent: Consent, what: &str) -> Result<(), Failure> {
    consent.ensure_possible()?;
    consent.ask(&connect::cluster(global).await?.name, what)
}

fn show_changes(global: &Global, view: ChangesView) -> Outcome {
    show(global.output, &view)?;
    for warning in &view.warnings {
        note(&format!("quorate: warning: {warning}"));
    }
    Ok(Code::Ok)
}

async fn get(global: &Global, args: GetArgs) -> Outcome {
    let reports = connect::admin(global)?.policy_reports().await?;
    let set = reports.policies;
    let missing: Vec<String> =
        args.names.iter().filter(|name| !set.policies.iter().any(|policy| policy.name == **name)).cloned().collect();
    if !missing.is_empty() {
        let message =
            format!("there is no policy named {}; list policies with `quorate policy ls`", missing.join(" or "));
        return Err(Failure::new(Code::NotFound, message));
    }
    let mut wanted: Vec<Policy> = set.policies;
    wanted.retain(|policy| args.names.is_empty() || args.names.contains(&policy.name));
    wanted.sort_by(|a, b| a.name.cmp(&b.name));
    match global.output {
        Format::Table => print(&policy_file::to_toml(&wanted))?,
        format => show(format, &PolicySetView::new(set.version.0, &wanted).reported(&reports.false_positives))?,
    }
    for name in wanted.iter().map(|policy| &policy.name) {
        if let Some(count) = reports.false_positives.get(name).filter(|_| matches!(global.output, Format::Table)) {
            let times = if *count == 1 { "once".to_owned() } else { format!("{} times", human::count(*count)) };
            note(&format!(
                "quorate: {name}: a denial was reported as a false positive {times} since the nodes started"
            ));
        }
    }
    if !reports.unheard.is_empty() {
        note(&format!("quorate: the false-positive counts omit {}: no response", reports.unheard.join(", ")));
    }
    Ok(Code::Ok)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::rc::Rc;

    use quorate_client::admin::OneCluster;
    use tokio::task::LocalSet;

    use super::*;
    use crate::views::policy::ChangeView;

    fn global() -> Global {
        let cluster = OneCluster::default();
        let timeout = Duration::from_secs(10);
        Global { endpoints: None, endpoints_from_flag: false, timeout, output: Format::Table, cluster }
    }

    fn preview_of(version: u64) -> Preview {
        Preview { version: PolicyVersion(version), differs: true, lost: Vec::new() }
    }

    async fn decline(lost: &str) -> Result<(), Failure> {
        Err(Failure::usage(lost))
    }

    #[test]
    fn removal_warns_that_checks_will_be_rejected() {
        let change = |name: &str, change| ChangeView::new(name.into(), change, None);
        let changes = vec![change("login", "removed"), change("gate", "added")];
        let planned =
            with_removal_warning(ChangesView { changes, warnings: vec!["mind".into()], ..ChangesView::default() });
        let lost = "removing policy login discards the usage recorded under it, and checks that still use it will be \
                    rejected";
        assert_eq!(planned.warnings, [lost, "mind"]);
        assert_eq!(removal_warning(&["login"]), lost, "`policy rm` shows the same warning");
        let both = removal_warning(&["login", "gate"]);
        assert!(both.contains("policies login, gate discards the usage recorded under them, and checks"), "{both}");
        let all = removal_warning(&["p"; 4096]);
        assert!(all.contains("policies p, p, p, p, p, p, p, p, p, p, and 4,086 more discards"), "{all}");
        assert!(with_removal_warning(ChangesView::default()).warnings.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn concurrently_added_policy_is_not_removed_without_confirmation() {
        // Another operator applies `login` after the first read.
        let active = Cell::new(1);
        let preview = async |_: &Global| {
            let version = PolicyVersion(active.get());
            let lost = if active.replace(2) == 2 { vec!["login".to_owned()] } else { Vec::new() };
            Ok(Preview { version, differs: true, lost })
        };
        let write = async |version: PolicyVersion| match version.0 == active.get() {
            true => Ok(ChangesView::default()),
            false => Err(Failure::new(Code::Conflict, "version conflict")),
        };
        let changed = update(&global(), RetryOn::Conflict, preview, decline, write).await;
        assert_eq!(changed, Err(Failure::usage("login")));
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_applies_all_succeed() {
        let (all, active) = (LocalSet::new(), Rc::new(Cell::new(1)));
        for _ in 0..10 {
            let active = Rc::clone(&active);
            all.spawn_local(async move {
                let preview = async |_: &Global| Ok(preview_of(active.get()));
                let write = async |version: PolicyVersion| {
                    sleep(Duration::from_millis(20)).await;
                    if version.0 != active.get() {
                        return Err(Failure::new(Code::Conflict, "version conflict"));
                    }
                    active.set(version.0 + 1);
                    Ok(ChangesView::default())
                };
                update(&global(), RetryOn::ConflictOrUnknown, preview, decline, write).await.unwrap();
            });
        }
        all.await;
        assert_eq!(active.get(), 11);
    }

    #[tokio::test(start_paused = true)]
    async fn only_idempotent_update_is_retried_after_unknown_outcome() {
        let unknown = || Failure { may_be_done: true, ..Failure::failed("leader lost") };
        for (retry_on, recovers, expected) in [
            (RetryOn::ConflictOrUnknown, true, Ok(ChangesView::default())),
            // The cluster becomes unreachable: the error must still say that the write may have succeeded.
            (RetryOn::ConflictOrUnknown, false, Err(unknown())),
            // A removal is not idempotent, so it is not retried.
            (RetryOn::Conflict, true, Err(unknown())),
        ] {
            let tries = Cell::new(0);
            let preview = async |_: &Global| match recovers || tries.get() == 0 {
                true => Ok(preview_of(1)),
                false => Err(Failure::new(Code::Unreachable, "unreachable")),
            };
            let write = async |_: PolicyVersion| match tries.replace(tries.get() + 1) {
                0 => Err(unknown()),
                _ => Ok(ChangesView::default()),
            };
            assert_eq!(update(&global(), retry_on, preview, decline, write).await, expected, "{retry_on:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn retry_after_unknown_outcome_does_not_overwrite_a_later_change() {
        let tries = Cell::new(0);
        // The write succeeded as version 2, and another operator then applied version 3.
        let preview = async |_: &Global| Ok(preview_of(if tries.get() == 0 { 1 } else { 3 }));
        let unknown = || Failure { may_be_done: true, ..Failure::failed("leader lost") };
        let write = async |_: PolicyVersion| {
            tries.set(tries.get() + 1);
            Err(unknown())
        };
        let changed = update(&global(), RetryOn::ConflictOrUnknown, preview, decline, write).await;
        assert_eq!((changed, tries.get()), (Err(unknown()), 1));
    }
}
