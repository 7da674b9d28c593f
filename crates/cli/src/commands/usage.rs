//! `quorate usage`: lists the usage that policies with `record_usage` have recorded.

use clap::Subcommand;
use quorate_client::admin::{KeyUsage, UsageQuery};
use quorate_core::Portion;
use quorate_core::text::number::parse_cost;

use crate::connect;
use crate::exit::{Code, Outcome};
use crate::global::Global;
use crate::human::count;
use crate::listing::Listing;
use crate::output::{Format, note};
use crate::views::plans::UsageView;

/// The subcommands of `usage`.
#[derive(Debug, Subcommand)]
pub(crate) enum UsageCommand {
    /// List the keys with usage in their running window, or the totals of ended windows
    #[command(alias = "list")]
    Ls {
        /// Name of a policy with record_usage
        policy: String,
        /// List only usage of at least this, such as 80% of the key's limit, or 5000 units
        #[arg(long, value_name = "AMOUNT", value_parser = parse_threshold)]
        over: Option<Portion>,
        /// List each key's ended windows: those of the last 40 days, or of the policy's keep_usage
        #[arg(long)]
        ended: bool,
        /// List only the usage under this plan
        #[arg(long, value_name = "NAME")]
        plan: Option<String>,
        /// Add the column `owed`: the part of `from_credits` that no lot has paid yet
        #[arg(long)]
        owed: bool,
    },
    /// Show one key's ended and closing windows, and its running one
    Get {
        /// Name of a policy with record_usage
        policy: String,
        /// Key whose usage to show
        key: String,
        /// Add the column `owed`: the part of `from_credits` that no lot has paid yet
        #[arg(long)]
        owed: bool,
    },
}

fn parse_threshold(text: &str) -> Result<Portion, &'static str> {
    let portion = match text.trim().strip_suffix('%') {
        Some(percent) => {
            let percent = percent.trim().parse::<f64>().ok().filter(|percent| (0.0..=100_000.0).contains(percent));
            percent.map(|percent| Portion::Ppm((percent * 1e4).round() as u32))
        }
        None => parse_cost(text).ok().map(Portion::Units),
    };
    portion.ok_or("expected a percentage such as 80%, or a whole number of units")
}

const CLOSING: &str = "their totals are final once the policy's final_after has passed";
const INCOMPLETE: &str = "quorate: warning: the cluster was restored from a backup, so some totals may be incomplete \
    (`?` in the table, `incomplete` in CSV and JSON) and keys may be missing; see `quorate audit --action cluster.restore`";

/// Returns the fields that a listing of `windows` leaves out.
fn omitted_fields(windows: &[KeyUsage], shows_owed: bool, may_be_incomplete: bool) -> Vec<&'static str> {
    let has_credits = shows_owed || windows.iter().any(|window| window.from_credits.is_some());
    let fields = [("from_credits", has_credits), ("owed", shows_owed), ("incomplete", may_be_incomplete)];
    fields.into_iter().filter(|(_, is_shown)| !is_shown).map(|(name, _)| name).collect()
}

pub(super) async fn run(global: &Global, command: UsageCommand) -> Outcome {
    let (admin, mut listing) = (connect::admin(global)?, Listing::<UsageView>::new(global.output));
    let shows_owed = matches!(command, UsageCommand::Ls { owed: true, .. } | UsageCommand::Get { owed: true, .. });
    let (query, mut next) = match command {
        UsageCommand::Get { policy, key, .. } => {
            connect::validate_key(&policy, &key)?;
            let windows = admin.usage_get(&policy, &key).await?;
            let is_incomplete = windows.iter().any(|window| window.incomplete);
            let closing = windows.iter().filter(|window| window.closing).count() as u64;
            listing.omit(omitted_fields(&windows, shows_owed, is_incomplete));
            listing.add(windows.into_iter().map(UsageView::from))?;
            listing.finish()?;
            if is_incomplete {
                note(INCOMPLETE);
            }
            if closing > 0 && global.output == Format::Csv {
                note(&format!(
                    "quorate: warning: windows before the last that are still closing: {}; {CLOSING}",
                    count(closing)
                ));
            }
            return Ok(Code::Ok);
        }
        UsageCommand::Ls { policy, over, ended, plan, .. } => {
            let mut query = UsageQuery::new(policy);
            (query.over, query.ended, query.plan) = (over, ended, plan);
            (query, None)
        }
    };
    let (mut is_incomplete, mut is_restored) = (false, false);
    let mut closing = 0;
    loop {
        let page = admin.usage_list(&query, next.as_deref()).await.map_err(|error| listing.interrupted(error))?;
        closing += page.closing;
        is_incomplete |= page.items.iter().any(|window| window.incomplete);
        is_restored |= page.is_restored;
        listing.omit(omitted_fields(&page.items, shows_owed, is_restored));
        listing.add(page.items.into_iter().map(UsageView::from))?;
        next = page.next;
        if next.is_none() {
            break;
        }
    }
    if listing.is_empty() && global.output == Format::Csv {
        // The header must not depend on the rows. The billing role cannot read policies, but any key has a running window.
        let windows = admin.usage_get(&query.policy, "-").await.unwrap_or_default();
        listing.omit(omitted_fields(&windows, shows_owed, is_restored));
    }
    let is_empty = listing.finish_with(&[("closing", closing)])? == 0;
    if closing > 0 {
        note(&format!("quorate: windows left out as closing: {}; {CLOSING}", count(closing)));
    }
    if is_incomplete {
        note(INCOMPLETE);
    }
    // Ended windows can name a plan that has been removed, so the cluster accepts any name for them.
    if let Some(name) = query.plan.as_deref().filter(|_| is_empty && query.ended)
        && admin.plan_list().await.is_ok_and(|plans| plans.iter().all(|plan| plan.name != name))
    {
        note(&format!("quorate: warning: no plan is named {name:?}; `quorate plan ls` lists them"));
    }
    if is_empty && !(query.ended && closing > 0) && global.output == Format::Table {
        let such = if query.over.is_some() || query.plan.is_some() { "such " } else { "" };
        note(&format!(
            "no key has {such}usage in {}",
            if query.ended { "an ended window" } else { "its running window" }
        ));
    }
    Ok(Code::Ok)
}
