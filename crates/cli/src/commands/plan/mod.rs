//! `quorate plan`: assigns keys to plans, and lists plans and their keys.

mod change;
mod effects;
mod import;
mod sync;
mod zones;

use std::path::PathBuf;

use clap::Subcommand;
use quorate_client::admin::Admin;
use quorate_core::{Assignment, PlanChange, Stamp, Subscription};

use self::change::ChangeOptions;
use self::sync::SyncArgs;
use crate::assignments::Layout;
use crate::assignments::times::{WrittenAnchor, parse_instant};
use crate::connect;
use crate::exit::{Code, Failure, Outcome};
use crate::global::Global;
use crate::listing::{Listing, Row};
use crate::output::{Format, note, show};
use crate::views::plans::{AssignmentView, MemberView, PlansView};

/// The subcommands of `plan`. Plans are defined in policy files.
#[derive(Debug, Subcommand)]
pub(crate) enum PlanCommand {
    /// Assign a key to a plan
    #[command(after_help = "The key keeps its usage, and a larger capacity is available to it at once. \
                            Plans are the [[plan]] tables of `quorate policy apply`.")]
    Assign {
        /// Key to assign
        key: String,
        /// Name of the plan
        plan: String,
        /// The subscription's original billing anchor, such as 2026-01-31T10:22:00Z or Unix seconds; not the start of its
        /// current period, which a short month may have moved [default: unchanged]
        #[arg(long, value_name = "TIME")]
        anchor: Option<WrittenAnchor>,
        /// The options of the change.
        #[command(flatten)]
        options: ChangeOptions,
    },
    /// Return a key to its policies' own numbers
    Unassign {
        /// Key whose assignment to end
        key: String,
        /// The options of the change.
        #[command(flatten)]
        options: ChangeOptions,
    },
    /// List the plans, with their limits and the number of their keys
    #[command(alias = "list")]
    Ls,
    /// List the assigned keys, with their scheduled changes
    Members {
        /// List only the keys of this plan
        plan: Option<String>,
        /// List only the present assignments, in the three columns key, plan and anchor
        #[arg(long)]
        no_scheduled: bool,
    },
    /// Assign the keys in a file; nothing is changed unless all rows are valid
    #[command(after_help = "The file is CSV with the columns key, plan and optionally anchor, or has one JSON object \
                            with those fields per line. It may also be the CSV or JSON of `plan members`, with \
                            its scheduled changes. Keys that it does not name keep their plans.")]
    Import {
        /// File to read, or - for standard input
        #[arg(value_name = "FILE", required_unless_present = "file")]
        path: Option<PathBuf>,
        /// The same as FILE
        #[arg(short, long, value_name = "FILE", conflicts_with = "path")]
        file: Option<PathBuf>,
        /// Report what the import would do, and change nothing
        #[arg(long)]
        dry_run: bool,
        /// The way to read the file.
        #[command(flatten)]
        layout: Layout,
    },
    /// Remove a key's scheduled change
    Unschedule {
        /// Key whose scheduled change to remove
        key: String,
        /// Time of the event in the billing system; an event older than the scheduled change is ignored
        #[arg(long, value_name = "TIME", value_parser = parse_instant)]
        as_of: Option<Stamp>,
    },
    /// Set a key's whole subscription: its plan, its anchor and its scheduled change
    Sync(SyncArgs),
    /// Print a key's revision, for `plan sync --revision`
    #[command(
        after_help = "Get it before you read the subscription from the billing system. It is valid for an hour, \
                            or until the key's next sync, assignment or removal."
    )]
    Revision {
        /// Key whose revision to print
        key: String,
    },
}

pub(super) async fn run(global: &Global, command: PlanCommand) -> Outcome {
    let admin = connect::admin(global)?;
    match command {
        PlanCommand::Assign { key, plan, anchor, options } => {
            let assignment = Assignment::new(key, plan).with_anchor(anchor.as_ref().map(|written| written.anchor));
            let change = PlanChange::assign(assignment);
            change::run(&admin, global.output, options.apply_to(change), anchor).await?;
        }
        PlanCommand::Unassign { key, options } => {
            change::run(&admin, global.output, options.apply_to(PlanChange::unassign(key)), None).await?;
        }
        PlanCommand::Unschedule { key, as_of } => {
            change::run(&admin, global.output, PlanChange::unschedule(key).with_as_of(as_of), None).await?;
        }
        PlanCommand::Sync(args) => Box::pin(sync::run(&admin, global.output, args)).await?,
        PlanCommand::Revision { key } => sync::revision(&admin, global.output, key).await?,
        PlanCommand::Ls => {
            let plans = admin.plan_list().await?;
            if plans.is_empty() && global.output == Format::Table {
                note(
                    "there are no plans that you may use; add [[plan]] tables to a policy file, and run `quorate policy apply`",
                );
            }
            show(global.output, &PlansView::new(&plans))?;
        }
        PlanCommand::Members { plan, no_scheduled: false } => {
            list_members(&admin, global.output, plan.as_deref(), |member| Some(MemberView::from(member))).await?;
        }
        PlanCommand::Members { plan, no_scheduled: true } => {
            let is_listed = |it: &&Assignment| plan.as_deref().is_none_or(|plan| plan.is_empty() || *plan == *it.plan);
            let view = |member: &Subscription| member.assignment.as_ref().filter(is_listed).map(AssignmentView::from);
            list_members(&admin, global.output, plan.as_deref(), view).await?;
        }
        PlanCommand::Import { path, file, dry_run, layout } => {
            show(
                global.output,
                &Box::pin(import::run(&admin, &path.or(file).unwrap_or_default(), &layout, dry_run)).await?,
            )?;
        }
    }
    Ok(Code::Ok)
}

async fn list_members<R: Row>(
    admin: &Admin,
    format: Format,
    plan: Option<&str>,
    view: impl Fn(&Subscription) -> Option<R>,
) -> Result<(), Failure> {
    let (mut listing, mut next) = (Listing::new(format), None);
    loop {
        let page = admin.plan_subscriptions(plan, next.as_deref()).await.map_err(|error| listing.interrupted(error))?;
        listing.add(page.items.iter().filter_map(&view))?;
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
