//! `quorate override`: gives single keys other numbers than their policy has.

use std::time::Duration;

use clap::{ArgGroup, Args, Subcommand};
use quorate_client::admin::{NewOverride, OverrideChange};
use quorate_core::{Anchor, Micros, Override, Rate};

use super::possible_secret::PossibleSecret;
use super::relative::{Amount, Relative, next_reset, parse_rate, parse_units};
use crate::assignments::times::parse_anchor;
use crate::exit::{Code, Failure, Outcome};
use crate::global::Global;
use crate::output::{Format, note, show};
use crate::views::keys::{block_warning, caller_limit_warning, debt_warning};
use crate::views::overrides::{OverrideListView, OverrideRemovedView, OverrideSetView};
use crate::{connect, duration};

/// The subcommands of `override`.
#[derive(Debug, Subcommand)]
pub(crate) enum OverrideCommand {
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
    /// Copy an override from a key with a plain secret to the hashed key that a gateway uses
    Hash {
        /// Name of the policy
        policy: String,
        /// Hashed key, as `quorate cluster health` prints it
        key: String,
        /// Also remove the override on the plain secret, which gateways that do not hash it still need
        #[arg(long)]
        remove_plain: bool,
    },
}

/// The flags that set a number.
const NUMBERS: [&str; 6] = ["limit", "window", "capacity", "refill", "queue", "rate"];

/// Arguments of `override set`.
#[derive(Debug, Args)]
#[command(
    group = ArgGroup::new("numbers").args(NUMBERS).args(["anchor", "unlimited"]).required(true).multiple(true),
    after_help = "Numbers that are not given follow the key's plan or the policy. Units and rates may be multiples of those, \
                  such as 10x or 1.5x, and units may add to them: +500. A larger capacity is available to the key at once. \
                  `quorate explain KEY` shows the numbers that a key has now."
)]
pub(crate) struct SetArgs {
    /// Name of the policy
    pub(super) policy: String,
    /// Key that gets the other numbers
    pub(super) key: String,
    /// For a window or a concurrency limit: the key's limit, such as 500, +500 or 10x; 0 denies everything
    #[arg(long, value_name = "UNITS", value_parser = parse_units, allow_negative_numbers = true)]
    limit: Option<Amount<u64>>,
    /// For a window: its length, such as 1h
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    window: Option<Micros>,
    /// For a calendar: the start of the key's first window, such as 2026-03-15
    #[arg(long, value_name = "TIME", value_parser = parse_anchor, conflicts_with = "window")]
    anchor: Option<Anchor>,
    /// For a token bucket: its capacity
    #[arg(long, value_name = "UNITS", value_parser = parse_units, allow_negative_numbers = true)]
    capacity: Option<Amount<u64>>,
    /// For a token bucket: its refill, such as 100/s
    #[arg(long, value_name = "RATE", value_parser = parse_rate)]
    refill: Option<Amount<Rate>>,
    /// For a leaky bucket: the length of its queue
    #[arg(long, value_name = "UNITS", value_parser = parse_units, allow_negative_numbers = true)]
    queue: Option<Amount<u64>>,
    /// For a leaky bucket: its rate, such as 5/s
    #[arg(long, value_name = "RATE", value_parser = parse_rate)]
    rate: Option<Amount<Rate>>,
    /// Do not limit the key under this policy
    #[arg(long, conflicts_with_all = NUMBERS)]
    unlimited: bool,
    /// End the override after this time, such as 24h [default: never]
    #[arg(long = "for", value_name = "DURATION", value_parser = duration::parse_nonzero)]
    lifetime: Option<Duration>,
    /// End the override with the current fixed window, or else when the key's present usage has recovered
    #[arg(long, value_name = "WHEN", value_parser = ["reset"], conflicts_with = "lifetime")]
    until: Option<String>,
    /// Why the key has the override, for other operators
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
    #[command(flatten)]
    secret: PossibleSecret,
}

impl SetArgs {
    /// Returns whether the override denies every check.
    pub(super) fn denies_all(&self) -> bool {
        self.limit == Some(Amount::Exact(0))
    }

    /// Returns the parts that depend on the key's present numbers.
    fn relative(&self) -> Relative {
        Relative {
            limit: self.limit.and_then(Amount::formula),
            capacity: self.capacity.and_then(Amount::formula),
            queue: self.queue.and_then(Amount::formula),
            refill: self.refill.and_then(Amount::formula),
            rate: self.rate.and_then(Amount::formula),
            until_reset: self.until.is_some(),
        }
    }
}

/// Runs an `override` subcommand.
///
/// # Errors
/// Fails if the policy or the override to remove does not exist, the numbers do not suit the policy, or the cluster
/// does not respond.
pub(crate) async fn run(global: &Global, command: OverrideCommand) -> Outcome {
    match command {
        OverrideCommand::Set(mut args) => {
            Box::pin(args.secret.refuse(global, &args.policy, &args.key)).await?;
            args.key = Box::pin(connect::counted_key(global, Some(&args.policy), args.key.clone())).await;
            connect::validate_key(&args.policy, &args.key)?;
            let (relative, mut new) = (args.relative(), request(*args));
            if relative != Relative::default() {
                Box::pin(resolve(global, relative, &mut new)).await?;
            }
            let change = connect::admin(global)?.override_set(new).await?;
            let view = OverrideSetView::from(&change);
            show(global.output, &view)?;
            if let Some(warning) = change.previous.as_ref().and_then(|old| relative.cut_warning(old, &change.current)) {
                note(&warning);
            }
            for warning in view.replacement_warning().into_iter().chain(effect_warnings(global, &change).await) {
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
            let key = Box::pin(connect::counted_key(global, Some(&policy), key)).await;
            connect::validate_key(&policy, &key)?;
            if !connect::admin(global)?.override_remove(&policy, &key).await? {
                let text = format!("the key {key:?} has no override under {policy}; `quorate override ls` lists them");
                return Err(Failure::new(Code::NotFound, text));
            }
            show(global.output, &OverrideRemovedView { policy, key, removed: true })?;
        }
        OverrideCommand::Hash { policy, key, remove_plain } => {
            connect::validate_key(&policy, &key)?;
            let admin = connect::admin(global)?;
            Box::pin(connect::move_to_hash(&admin, &policy, &key, remove_plain)).await?;
            let mut moved = admin.override_list(Some(&policy)).await?;
            moved.retain(|one| one.value.key == key);
            show(global.output, &OverrideListView::new(&moved))?;
        }
    }
    Ok(Code::Ok)
}

/// Returns warnings if the override may not do what was meant: the key is still denied, or loses its callers' limit.
async fn effect_warnings(global: &Global, change: &OverrideChange) -> Vec<String> {
    let (policy, key) = (&change.policy, &change.current.key);
    let Some(report) = connect::key_report(global, policy, key).await else { return Vec::new() };
    [caller_limit_warning, block_warning, debt_warning].iter().filter_map(|warning| warning(&report)).collect()
}

/// Completes `new` with the parts that depend on its policy and on the cluster's time.
async fn resolve(global: &Global, relative: Relative, new: &mut NewOverride) -> Result<(), Failure> {
    let explanation = connect::admin(global)?.explain(&new.value.key, Some(new.policy.as_str())).await?;
    let Some(report) = explanation.policies.first() else {
        return Err(Failure::failed(format!("the key's shard does not have policy {} yet; retry", new.policy)));
    };
    let mut planned = report.def.clone();
    if let Some(assignment) = &report.assignment {
        if relative.adds() && report.def.plan(&assignment.plan).is_some_and(|numbers| numbers.unlimited) {
            return Err(Failure::failed("the key's plan is unlimited, so there is nothing to add to; give a number"));
        }
        planned.algorithm = report.def.algorithm_for(assignment);
    }
    relative.multiply(&planned, &mut new.value)?;
    if let Some(previous) = &report.override_in_force {
        relative.refuse_cut(previous, &new.value)?;
    }
    if relative.until_reset {
        new.value.until =
            Some(match report.period_end.filter(|_| new.value.window.is_none() && new.value.anchor.is_none()) {
                Some(end) => end,
                None => next_reset(&planned, &new.value, explanation.stamp, report.reset_after)?,
            });
    }
    Ok(())
}

fn request(args: SetArgs) -> NewOverride {
    let mut value = Override::new(args.key);
    (value.window, value.anchor) = (args.window, args.anchor);
    value.limit = args.limit.and_then(Amount::exact);
    value.capacity = args.capacity.and_then(Amount::exact);
    value.refill = args.refill.and_then(Amount::exact);
    value.queue = args.queue.and_then(Amount::exact);
    value.rate = args.rate.and_then(Amount::exact);
    (value.unlimited, value.reason) = (args.unlimited, args.reason.unwrap_or_default());
    let mut new = NewOverride::of(args.policy, value);
    new.lifetime = args.lifetime;
    new
}
