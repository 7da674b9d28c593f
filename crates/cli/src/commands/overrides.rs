//! `quorate override`: gives single keys other numbers than their policy has.

use std::time::Duration;

use clap::{ArgGroup, Args, Subcommand};
use quorate_client::admin::{NewOverride, OverrideChange};
use quorate_core::text::number::parse_whole;
use quorate_core::{Micros, Override, Rate};

use crate::exit::{Code, Failure, Outcome};
use crate::global::Global;
use crate::output::{Format, note, show};
use crate::views::keys::{block_warning, caller_limit_warning, debt_warning, unused_warning, window_warning};
use crate::views::overrides::{OverrideListView, OverrideRemovedView, OverrideSetView, literal_key_warning};
use crate::{connect, duration};

/// The subcommands of `override`.
#[derive(Debug, Subcommand)]
#[non_exhaustive]
pub enum OverrideCommand {
    /// Give one key other numbers, or replace its override
    Set(Box<SetArgs>),
    /// List the overrides in force
    #[command(alias = "list")]
    Ls {
        /// List only the overrides of this policy
        #[arg(long, value_name = "NAME")]
        policy: Option<String>,
    },
    /// Remove a key's override
    #[command(alias = "remove")]
    Rm {
        /// Name of the policy
        policy: String,
        /// Key whose override to remove
        key: String,
    },
}

/// The flags that set a number.
const NUMBERS: [&str; 6] = ["limit", "window", "capacity", "refill", "queue", "rate"];

/// Arguments of `override set`.
#[derive(Debug, Args)]
#[non_exhaustive]
#[command(
    group = ArgGroup::new("numbers").args(NUMBERS).arg("unlimited").required(true).multiple(true),
    after_help = "Numbers that are not given follow the policy. A larger capacity is available to the key at once. \
                  `quorate explain KEY` shows the numbers that a key has now."
)]
pub struct SetArgs {
    /// Name of the policy
    pub policy: String,
    /// Key that gets the other numbers
    pub key: String,
    /// For a window or a concurrency limit: the key's limit; 0 denies everything
    #[arg(long, value_name = "UNITS", value_parser = parse_whole, allow_negative_numbers = true)]
    pub limit: Option<u64>,
    /// For a window: its length, such as 1h
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    pub window: Option<Micros>,
    /// For a token bucket: its capacity
    #[arg(long, value_name = "UNITS", value_parser = parse_whole, allow_negative_numbers = true)]
    pub capacity: Option<u64>,
    /// For a token bucket: its refill, such as 100/s
    #[arg(long, value_name = "RATE", value_parser = Rate::parse)]
    pub refill: Option<Rate>,
    /// For a leaky bucket: the length of its queue
    #[arg(long, value_name = "UNITS", value_parser = parse_whole, allow_negative_numbers = true)]
    pub queue: Option<u64>,
    /// For a leaky bucket: its rate, such as 5/s
    #[arg(long, value_name = "RATE", value_parser = Rate::parse)]
    pub rate: Option<Rate>,
    /// Do not limit the key under this policy
    #[arg(long, conflicts_with_all = NUMBERS)]
    pub unlimited: bool,
    /// End the override after this time, such as 24h [default: never]
    #[arg(long = "for", value_name = "DURATION", value_parser = duration::parse_nonzero)]
    pub lifetime: Option<Duration>,
    /// Why the key has the override, for other operators
    #[arg(long, value_name = "TEXT")]
    pub reason: Option<String>,
}

/// Runs an `override` subcommand.
///
/// # Errors
/// Fails if the policy or the override to remove does not exist, the numbers do not suit the policy, or the cluster
/// does not respond.
pub async fn run(global: &Global, command: OverrideCommand) -> Outcome {
    match command {
        OverrideCommand::Set(args) => {
            connect::validate_key(&args.policy, &args.key)?;
            let change = connect::admin(global)?.override_set(request(*args)).await?;
            let view = OverrideSetView::from(&change);
            show(global.output, &view)?;
            if let Some(warning) = literal_key_warning(&change.current.key) {
                note(&format!("quorate: warning: {warning}"));
            }
            for warning in view.replacement_warning().into_iter().chain(key_warnings(global, &change).await) {
                note(&warning);
            }
        }
        OverrideCommand::Ls { policy } => {
            let all = connect::admin(global)?.override_list(policy.as_deref()).await?;
            if all.is_empty() && global.output == Format::Table {
                note("there are no overrides; set one with `quorate override set`");
            }
            show(global.output, &OverrideListView::new(&all))?;
        }
        OverrideCommand::Rm { policy, key } => {
            connect::validate_key(&policy, &key)?;
            if !connect::admin(global)?.override_remove(&policy, &key).await? {
                let text = format!("the key {key:?} has no override under {policy}; `quorate override ls` lists them");
                return Err(Failure::new(Code::NotFound, text));
            }
            show(global.output, &OverrideRemovedView { policy, key, removed: true })?;
        }
    }
    Ok(Code::Ok)
}

/// Returns warnings if the override may not do what was meant: the key is still denied, loses its usage or its
/// callers' limit, or looks like a misspelling of an active one.
async fn key_warnings(global: &Global, change: &OverrideChange) -> Vec<String> {
    let (policy, key) = (&change.policy, &change.current.key);
    let Some(report) = connect::key_report(global, policy, key).await else { return Vec::new() };
    if report.has_state || report.denials > 0 || change.previous.is_some() {
        let warnings = [caller_limit_warning, block_warning, debt_warning, window_warning];
        return warnings.iter().filter_map(|warning| warning(&report)).collect();
    }
    let similar = connect::similar_keys(global, Some(policy), key).await;
    caller_limit_warning(&report).into_iter().chain(unused_warning(&similar)).collect()
}

fn request(args: SetArgs) -> NewOverride {
    let mut value = Override::new(args.key);
    (value.limit, value.window) = (args.limit, args.window);
    (value.capacity, value.refill) = (args.capacity, args.refill);
    (value.queue, value.rate) = (args.queue, args.rate);
    (value.unlimited, value.reason) = (args.unlimited, args.reason.unwrap_or_default());
    let mut new = NewOverride::of(args.policy, value);
    new.lifetime = args.lifetime;
    new
}
