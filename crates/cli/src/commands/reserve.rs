//! `quorate reserve`: charges an estimate, and prints the handle with which to correct it.

use std::time::Duration;

use clap::Args;
use quorate_client::{Limit, limit};
use quorate_core::text::number::{parse_cost, parse_whole};
use quorate_core::{Floor, LimitOptions, Micros, caps};

use super::request::RequestArgs;
use crate::argument_error::ArgumentError;
use crate::exit::{Code, Failure, Outcome};
use crate::global::Global;
use crate::output::show;
use crate::{connect, duration};

/// Arguments of `reserve`.
#[derive(Debug, Args)]
#[command(after_help = "Either all limits are charged or none is. Pass the printed handle to `quorate settle` or \
                        `quorate refund`, with the same credentials.\n\nExits 0 if allowed and 8 if denied.")]
pub(crate) struct ReserveArgs {
    /// Name of the policy
    pub(super) policy: String,
    /// Key to apply the policy to, such as a user ID
    pub(super) key: String,
    /// Estimated cost, in whole units
    #[arg(long, value_name = "UNITS", default_value_t = 1, value_parser = parse_cost, allow_negative_numbers = true)]
    cost: u64,
    /// Time allowed for settling, at most 1h; after that, the estimate stays charged
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = parse_ttl)]
    ttl: Duration,
    /// Use this number in place of the policy's limit; the policy needs caller_limit = true
    #[arg(long, value_name = "UNITS", value_parser = parse_whole, allow_negative_numbers = true)]
    caller_limit: Option<u64>,
    /// Reserve only if this much of the limit would be left: units, or a percentage such as 30%
    #[arg(long, value_name = "UNITS|PERCENT", allow_negative_numbers = true)]
    leave: Option<Floor>,
    /// Additional limit to reserve; can be repeated
    #[arg(long, num_args = 3, value_names = ["POLICY", "KEY", "COST"], allow_hyphen_values = true)]
    pub(super) limit: Vec<String>,
    /// Additional limit that a settlement leaves alone, such as a count of requests; can be repeated
    #[arg(long, num_args = 3, value_names = ["POLICY", "KEY", "COST"], allow_hyphen_values = true)]
    pub(super) fixed: Vec<String>,
    #[command(flatten)]
    request: RequestArgs,
}

fn parse_ttl(text: &str) -> Result<Duration, ArgumentError> {
    duration::parse_within(text, Micros(1)..=caps::RESERVATION)
}

/// Returns the limits that `flag` has given as `words`, three for each.
fn further_limits<'a>(flag: &str, words: &'a [String]) -> Result<Vec<Limit<'a>>, Failure> {
    let invalid = |error| Failure::usage(format!("invalid COST of {flag}: {error}"));
    let parse = |[policy, key, cost]: &'a [String; 3]| Ok(limit(policy, key).cost(parse_cost(cost).map_err(invalid)?));
    words.as_chunks().0.iter().map(parse).collect()
}

pub(super) async fn run(global: &Global, args: ReserveArgs) -> Outcome {
    let options =
        LimitOptions { limit: args.caller_limit, floor: args.leave.unwrap_or_default(), ..Default::default() };
    let mut limits = vec![limit(&args.policy, args.key).cost(args.cost).with_options(options)];
    limits.extend(further_limits("--limit", &args.limit)?);
    limits.extend(further_limits("--fixed", &args.fixed)?.into_iter().map(Limit::fixed));
    let view = connect::reserve(global, limits, args.ttl, args.request.into_id()).await?;
    show(global.output, &view)?;
    Ok(if view.decision.allowed { Code::Ok } else { Code::Denied })
}
