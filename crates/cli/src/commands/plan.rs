//! `quorate plan`: assigns keys to plans, and lists plans and their keys.

use std::path::{Path, PathBuf};

use clap::Subcommand;
use quorate_client::admin::Admin;
use quorate_core::{Anchor, Assignment, caps};

use crate::exit::{Code, Failure, Outcome};
use crate::global::Global;
use crate::human::count;
use crate::listing::Listing;
use crate::output::{Format, note, show};
use crate::views::plans::{AssignedView, AssignmentView, ImportedView, PlansView};
use crate::{connect, import, policies};

/// The number of assignments that are sent at once.
const IMPORT_BATCH: usize = 1_000;

/// The subcommands of `plan`. Plans are defined in policy files.
#[derive(Debug, Subcommand)]
#[non_exhaustive]
pub enum PlanCommand {
    /// Assign a key to a plan, replacing its plan and its anchor
    #[command(after_help = "The key keeps its usage, and a larger capacity is available to it at once. \
                            Plans are the [[plan]] tables of `quorate policy apply`.")]
    #[non_exhaustive]
    Assign {
        /// Key to assign
        key: String,
        /// Name of the plan
        plan: String,
        /// Start of one of the key's billing periods, such as 2026-03-15 or 2026-03-15T10:22:00Z [default: the policy's]
        #[arg(long, value_name = "TIME")]
        anchor: Option<Anchor>,
    },
    /// Return a key to its policies' own numbers
    #[non_exhaustive]
    Unassign {
        /// Key whose assignment to end
        key: String,
    },
    /// List the plans, with their limits and the number of their keys
    #[command(alias = "list")]
    Ls,
    /// List the assigned keys
    #[non_exhaustive]
    Members {
        /// List only the keys of this plan
        plan: Option<String>,
    },
    /// Assign the keys in a file; nothing is changed unless all rows are valid
    #[command(after_help = "The file is CSV with the columns key, plan and optionally anchor, or has one JSON object \
                            with those fields per line. Keys that it does not name keep their plans.")]
    #[non_exhaustive]
    Import {
        /// File to read, or - for standard input
        #[arg(value_name = "FILE", required_unless_present = "file")]
        path: Option<PathBuf>,
        /// The same as FILE
        #[arg(short, long, value_name = "FILE", conflicts_with = "path")]
        file: Option<PathBuf>,
        /// Only check the file
        #[arg(long)]
        dry_run: bool,
    },
}

pub(super) async fn run(global: &Global, command: PlanCommand) -> Outcome {
    let admin = connect::admin(global)?;
    match command {
        PlanCommand::Assign { key, plan, anchor } => {
            check_key(&key)?;
            let new = Assignment::new(key.as_str(), plan).with_anchor(anchor);
            let previous = admin.plan_assign(new.clone()).await?;
            show(
                global.output,
                &AssignedView { key, current: Some((&new).into()), previous: previous.as_ref().map(Into::into) },
            )?;
            if let Some(lost) = previous.and_then(|previous| previous.anchor).filter(|_| anchor.is_none()) {
                note(&format!(
                    "quorate: warning: the key has lost its anchor; to keep its periods, repeat with --anchor {lost}"
                ));
            }
        }
        PlanCommand::Unassign { key } => {
            check_key(&key)?;
            let Some(previous) = admin.plan_unassign(&key).await? else {
                let text = format!("the key {key:?} has no plan; `quorate plan members` lists those that have one");
                return Err(Failure::new(Code::NotFound, text));
            };
            show(global.output, &AssignedView { key, current: None, previous: Some((&previous).into()) })?;
        }
        PlanCommand::Ls => {
            let plans = admin.plan_list().await?;
            if plans.is_empty() && global.output == Format::Table {
                note(
                    "there are no plans that you may use; add [[plan]] tables to a policy file, and run `quorate policy apply`",
                );
            }
            show(global.output, &PlansView::new(&plans))?;
        }
        PlanCommand::Members { plan } => list_members(&admin, global.output, plan.as_deref()).await?,
        PlanCommand::Import { path, file, dry_run } => {
            show(global.output, &import(&admin, &path.or(file).unwrap_or_default(), dry_run).await?)?;
        }
    }
    Ok(Code::Ok)
}

fn check_key(key: &str) -> Result<(), Failure> {
    match key.len() {
        1..=caps::KEY_BYTES => Ok(()),
        length => Err(Failure::usage(format!("the key has {length} bytes; it must have 1 to {}", caps::KEY_BYTES))),
    }
}

async fn list_members(admin: &Admin, format: Format, plan: Option<&str>) -> Result<(), Failure> {
    let (mut listing, mut next) = (Listing::new(format), None);
    loop {
        let page = admin.plan_members(plan, next.as_deref()).await.map_err(|error| listing.interrupted(error))?;
        listing.add(page.items.iter().map(AssignmentView::from))?;
        next = page.next;
        if next.is_none() {
            break;
        }
    }
    if listing.finish()? == 0 && format == Format::Table {
        note("no key is assigned; use `quorate plan assign`");
    }
    Ok(())
}

async fn import(admin: &Admin, path: &Path, dry_run: bool) -> Result<ImportedView, Failure> {
    let (name, plans) = (policies::name(path), admin.plan_list().await?);
    let text = import::read_text(path).map_err(|error| {
        Failure::failed(format!("{name} cannot be read: {}", error.to_string().replace("--log", "quorate plan import")))
    })?;
    let mut bad_rows = 0;
    let report = |line, problem: &str| {
        bad_rows += 1;
        note(&format!("quorate: {name}:{line}: {problem}"));
    };
    let all = import::parse(&text, plans.iter().map(|plan| plan.name.as_str()), report);
    if bad_rows > 0 {
        return Err(Failure::failed(format!("{name} has invalid rows ({}); nothing was changed", count(bad_rows))));
    }
    if all.is_empty() {
        return Err(Failure::failed(format!("{name} has no assignments; nothing was changed")));
    }
    let mut view = ImportedView { dry_run, keys: all.len() as u64, ..ImportedView::default() };
    for (nth, batch) in all.chunks(IMPORT_BATCH).enumerate().filter(|_| !dry_run) {
        let previous = admin.plan_assign_all(batch).await.map_err(|error| {
            let (failure, done) = (Failure::from(error), count((nth * IMPORT_BATCH) as u64));
            let message =
                format!("{}\nat least {done} keys were assigned; it is safe to import the file again", failure.message);
            Failure { message, ..failure }
        })?;
        for (new, previous) in batch.iter().zip(previous) {
            view.added += u64::from(previous.is_none());
            view.changed += u64::from(previous.as_ref().is_some_and(|previous| previous != new));
            // Each is listed, because nothing else remembers the old anchor.
            if let Some(lost) = previous.and_then(|previous| previous.anchor).filter(|_| new.anchor.is_none()) {
                note(&format!("quorate: warning: the key {:?} has lost its anchor {lost}", new.key));
            }
        }
    }
    Ok(view)
}
