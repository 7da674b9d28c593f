//! `quorate credits`: adds and voids lots of prepaid units, and lists balances.

use clap::Subcommand;
use quorate_client::admin::{CreditChange, CreditsQuery, Expiry, KeyCredits};
use quorate_core::text::number::parse_whole;

use super::adjust::parse_units;
use crate::argument_error::ArgumentError;
use crate::assignments::times::parse_when;
use crate::books;
use crate::connect;
use crate::exit::{Code, Failure, Outcome};
use crate::global::Global;
use crate::listing::{Listing, Row};
use crate::output::{Format, note, show};
use crate::views::credits::{BalanceView, CreditedView, KeyLotView, LotView, WalletView, void_shortfall};

/// The subcommands of `credits`.
#[derive(Debug, Subcommand)]
pub(crate) enum CreditsCommand {
    /// Give a key a lot: units that it spends beyond its limit, and that do not renew
    Add {
        /// Name of a policy with credits
        policy: String,
        /// Key that gets the lot
        key: String,
        /// Units in the lot, such as 5000 or 5k
        #[arg(value_parser = parse_whole, allow_negative_numbers = true)]
        units: u64,
        /// ID of the lot, such as that of its payment; a repeat changes nothing
        #[arg(long)]
        id: String,
        /// End the lot at period-end, or at a time such as 2026-04-15T10:22:00Z or Unix seconds [default: never]
        #[arg(long, value_name = "WHEN", value_parser = parse_expiry)]
        expires: Option<Expiry>,
    },
    /// Add the lots in a file; nothing is changed unless all rows are valid
    Import(books::import::ImportArgs),
    /// End a lot, and take away the units that it has left; or take back only some
    Void {
        /// Name of a policy with credits
        policy: String,
        /// Key that has the lot
        key: String,
        /// ID of the lot; if it has not been added yet, the void applies when it is
        #[arg(long)]
        id: String,
        /// Take back only this many of the lot's units, in all: the largest number given counts
        #[arg(long, value_parser = parse_whole, allow_negative_numbers = true)]
        units: Option<u64>,
    },
    /// Show a key's balance, and its lots in spending order
    Get {
        /// Name of a policy with credits
        policy: String,
        /// Key whose credits to show
        key: String,
    },
    /// List the balances of the keys that have lots or a debt
    #[command(alias = "list")]
    Ls {
        /// Name of a policy with credits
        policy: String,
        /// List only balances below this; 0 lists the debts
        #[arg(long, value_name = "UNITS", value_parser = parse_units, allow_hyphen_values = true)]
        below: Option<i64>,
        /// List each lot instead: when it was added, and its units that are spent, lost and left
        #[arg(long)]
        lots: bool,
    },
    /// Export each key's lots, debt and totals, as of one instant, for your books
    Export {
        /// Name of a policy with credits
        policy: String,
    },
    /// Add up kept exports, and list the keys whose books do not add up; needs no cluster
    Reconcile {
        /// All files that `credits export` has written as csv, json or jsonl, in any order; - reads standard input
        #[arg(required = true)]
        files: Vec<std::path::PathBuf>,
        /// List the sums of every key
        #[arg(long)]
        all: bool,
        /// Accept that exports are missing for over 39 days after this day; can be repeated
        #[arg(long, value_name = "DATE")]
        accept_gap: Vec<jiff::civil::Date>,
    },
    /// After a restore, send the adds and voids that only the nodes' logs have; it is safe to repeat
    Recover(super::recover::RecoverArgs),
}

fn parse_expiry(text: &str) -> Result<Expiry, ArgumentError> {
    parse_when(text, Expiry::PeriodEnd, "never")
}

pub(super) async fn run(global: &Global, command: CreditsCommand) -> Outcome {
    match command {
        CreditsCommand::Add { policy, key, units, id, expires } => {
            let lot = CreditChange::add(key, id, units).expires(expires.unwrap_or_default());
            send(global, policy, lot).await
        }
        CreditsCommand::Void { policy, key, id, units } => {
            let mut void = CreditChange::void(key, id);
            void.void_units = units;
            send(global, policy, void).await
        }
        CreditsCommand::Import(args) => Box::pin(books::import::run(global, args)).await,
        CreditsCommand::Export { policy } => books::export(global, &policy).await,
        CreditsCommand::Reconcile { files, all, accept_gap } => {
            books::reconcile(global.output, &files, all, &accept_gap)
        }
        CreditsCommand::Recover(args) => super::recover::run(global, args).await,
        CreditsCommand::Get { policy, key } => get(global, policy, &key).await,
        CreditsCommand::Ls { policy, below, lots } => {
            let mut query = CreditsQuery::new(policy);
            query.below = below;
            query.with_lots = lots;
            if lots {
                list(global, &query, KeyLotView::all).await
            } else {
                list(global, &query, |key| vec![BalanceView::from(key)]).await
            }
        }
    }
}

async fn send(global: &Global, policy: String, change: CreditChange) -> Outcome {
    connect::validate_key(&policy, &change.key)?;
    if let Some(problem) = change.problem() {
        return Err(Failure::usage(problem));
    }
    let admin = connect::admin(global)?;
    let credited = admin.credits_change(&policy, change.clone()).await.map_err(|error| {
        let mut failure = Failure::from(error);
        if failure.may_be_done {
            failure.message += "\nit is safe to repeat the command with the same --id";
        }
        failure
    })?;
    let mut shortfall = None;
    // The answer leaves out what earlier voids have taken. The void is made, even if this read fails.
    if change.void_units.is_some_and(|units| credited.units < units)
        && let Ok(credits) = admin.credits_get(&policy, &change.key).await
    {
        shortfall = credits.lots.iter().find(|lot| lot.id == change.id).and_then(void_shortfall);
    }
    let view = CreditedView::new(policy, change, credited);
    show(global.output, &view)?;
    if let Some(warning) = shortfall.as_deref().or(view.warning()) {
        note(&format!("quorate: warning: {warning}"));
    }
    Ok(Code::Ok)
}

async fn get(global: &Global, policy: String, key: &str) -> Outcome {
    connect::validate_key(&policy, key)?;
    let credits = connect::admin(global)?.credits_get(&policy, key).await?;
    if matches!(global.output, Format::Csv | Format::Jsonl) {
        let mut listing = Listing::new(global.output);
        listing.add(credits.lots.into_iter().map(LotView::from))?;
        listing.finish()?;
    } else {
        show(global.output, &WalletView::new(policy, credits))?;
    }
    Ok(Code::Ok)
}

async fn list<R: Row>(global: &Global, query: &CreditsQuery, rows: fn(KeyCredits) -> Vec<R>) -> Outcome {
    let admin = connect::admin(global)?;
    let mut listing = Listing::new(global.output);
    let mut next: Option<String> = None;
    loop {
        let page = admin.credits_query(query, next.as_deref()).await;
        let page = page.map_err(|error| listing.interrupted(error))?;
        listing.add(page.items.into_iter().flat_map(rows))?;
        next = page.next;
        if next.is_none() {
            break;
        }
    }
    if listing.finish()? == 0 && global.output == Format::Table {
        note(if query.below.is_some() {
            "no key has such a balance"
        } else {
            "no key has credits; use `quorate credits add`"
        });
    }
    Ok(Code::Ok)
}
