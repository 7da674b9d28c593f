//! `quorate check` and `quorate peek`: check one or more limits, with or without charging them.

use std::str::FromStr;

use clap::error::ErrorKind;
use clap::{ArgMatches, Args, FromArgMatches};
use quorate_core::text::number::{parse_cost, parse_whole};
use quorate_core::{Floor, LimitOptions, Micros};

use super::request::RequestArgs;
use crate::connect;
use crate::duration;
use crate::exit::{Code, Failure, Outcome};
use crate::global::Global;
use crate::output::show;

/// Arguments of `check` and `peek`.
#[derive(Debug)]
pub(crate) struct CheckArgs {
    /// The name of the first limit's policy.
    pub(crate) policy: String,
    /// The first limit's key.
    pub(crate) key: String,
    /// The first limit's cost.
    pub(crate) cost: u64,
    /// The size of the first limit, if the caller brings it.
    pub(crate) caller_limit: Option<u64>,
    /// The further limits: those of `--also`, then those of `--limit`.
    pub(crate) also: Vec<LimitArg>,
    /// The longest acceptable delay under a leaky bucket.
    pub(crate) max_delay: Option<Micros>,
    /// The first limit's floor.
    pub(crate) leave: Option<Floor>,
    /// The request ID, which a peek must not have.
    pub(crate) request: RequestArgs,
}

/// The command line from which [`CheckArgs`] is built.
#[derive(Debug, Args)]
#[command(
    after_help = "With --limit or --also, either all limits are charged or none is. Keys that share a part in braces, \
                  such as {acme} and {acme}/alice, are on the same shard and are charged atomically. Limits on \
                  different shards are charged in parallel and refunded if any of them denies.\n\n\
                  Exits 0 if allowed and 8 if denied."
)]
struct CheckFlags {
    /// Name of the policy
    policy: String,
    /// Key to apply the policy to, such as a user ID
    key: String,
    /// Cost of the request, in whole units; 0 only reports the limit's state
    #[arg(long, value_name = "UNITS", default_value_t = 1, value_parser = parse_cost, allow_negative_numbers = true)]
    cost: u64,
    /// Use this number in place of the policy's limit; the policy needs caller_limit = true
    #[arg(long, value_name = "UNITS", value_parser = parse_whole, allow_negative_numbers = true)]
    caller_limit: Option<u64>,
    /// Allow the request only if this much of the limit would be left: units, or a percentage such as 30%
    #[arg(long, value_name = "UNITS|PERCENT", allow_negative_numbers = true)]
    leave: Option<Floor>,
    /// Additional limit that must also allow the request; can be repeated
    #[arg(long, num_args = 3, value_names = ["POLICY", "KEY", "COST"], allow_hyphen_values = true)]
    limit: Vec<String>,
    /// Short form of --limit; digits after the last colon are the cost, which defaults to 1
    #[arg(long, value_name = "POLICY=KEY[:COST]")]
    also: Vec<LimitArg>,
    /// For a leaky bucket: deny the request if it would be delayed longer than this, such as 250ms
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    max_delay: Option<Micros>,
    #[command(flatten)]
    request: RequestArgs,
}

impl Args for CheckArgs {
    fn augment_args(command: clap::Command) -> clap::Command {
        CheckFlags::augment_args(command)
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        CheckFlags::augment_args_for_update(command)
    }
}

impl FromArgMatches for CheckArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        CheckFlags::from_arg_matches(matches)?.into_args()
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        let (policy, key, also) = (self.policy.clone(), self.key.clone(), self.also.clone());
        let CheckArgs { cost, caller_limit, max_delay, leave, .. } = *self;
        let request = self.request.clone();
        let mut flags =
            CheckFlags { policy, key, cost, caller_limit, leave, limit: Vec::new(), also, max_delay, request };
        flags.update_from_arg_matches(matches)?;
        *self = flags.into_args()?;
        Ok(())
    }
}

impl CheckFlags {
    fn into_args(self) -> Result<CheckArgs, clap::Error> {
        let CheckFlags { policy, key, cost, caller_limit, leave, limit, mut also, max_delay, request } = self;
        for [policy, key, cost] in limit.as_chunks().0 {
            let invalid =
                |error| clap::Error::raw(ErrorKind::InvalidValue, format!("invalid COST of --limit: {error}"));
            also.push(LimitArg { policy: policy.clone(), key: key.clone(), cost: parse_cost(cost).map_err(invalid)? });
        }
        Ok(CheckArgs { policy, key, cost, caller_limit, also, max_delay, leave, request })
    }
}

/// Returns a warning for each `--also` in the `matches` of a check that could have been meant differently.
pub(super) fn ambiguous_limits(matches: &ArgMatches) -> Vec<String> {
    let warning = |text: &str| {
        let LimitArg { policy, key, cost } = text.parse().ok()?;
        let (_, whole) = text.split_once('=')?;
        let (_, suffix) = whole.rsplit_once(':')?;
        let is_fraction = suffix.contains('.') && suffix.parse::<f64>().is_ok();
        let advice = match (key != whole, is_fraction) {
            (true, _) => format!("if the key is {whole:?}, write --limit {policy} {whole} 1"),
            (false, true) => "costs are whole units: count in cents or thousandths".to_owned(),
            (false, false) => return None,
        };
        Some(format!("--also {text} means the key {key:?} at cost {cost}; {advice}"))
    };
    matches.get_raw("also").into_iter().flatten().filter_map(|text| warning(text.to_str()?)).collect()
}

/// A limit given as `POLICY=KEY[:COST]`. Digits after the last colon are the cost; anything else is part of the key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LimitArg {
    /// The policy's name.
    pub(crate) policy: String,
    /// The key.
    pub(crate) key: String,
    /// The cost to charge.
    pub(crate) cost: u64,
}

impl FromStr for LimitArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (policy, rest) = text.split_once('=').ok_or("must be POLICY=KEY or POLICY=KEY:COST")?;
        let (key, cost) = match rest.rsplit_once(':') {
            Some((key, cost)) if !cost.is_empty() && cost.bytes().all(|byte| byte.is_ascii_digit()) => {
                (key, cost.parse().map_err(|_| format!("the cost {cost} is too large"))?)
            }
            _ => (rest, 1),
        };
        if policy.is_empty() || key.is_empty() {
            return Err("must be POLICY=KEY or POLICY=KEY:COST".into());
        }
        Ok(LimitArg { policy: policy.into(), key: key.into(), cost })
    }
}

/// Runs the check and prints the decision. Nothing is charged if `peek` is true.
///
/// # Errors
/// Fails if the arguments are invalid or the cluster returns no decision.
pub(crate) async fn run(global: &Global, args: CheckArgs, peek: bool) -> Outcome {
    let id = args.request.into_id();
    if peek && id.is_some() {
        return Err(Failure::usage("a peek charges nothing, so it takes no --request-id"));
    }
    let key = Box::pin(connect::counted_key(global, Some(&args.policy), args.key)).await;
    let first = LimitArg { policy: args.policy, key, cost: args.cost };
    let limits: Vec<LimitArg> = std::iter::once(first).chain(args.also).collect();
    let limits: Vec<_> = limits.iter().map(|limit| (limit.policy.as_str(), limit.key.as_str(), limit.cost)).collect();
    let options =
        LimitOptions { limit: args.caller_limit, floor: args.leave.unwrap_or_default(), ..Default::default() };
    let view = connect::check(global, &limits, options, args.max_delay, peek, id).await?;
    show(global.output, &view)?;
    Ok(if view.allowed { Code::Ok } else { Code::Denied })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matches(line: &str) -> ArgMatches {
        CheckArgs::augment_args(clap::Command::new("check")).try_get_matches_from(line.split(' ')).unwrap()
    }

    #[test]
    fn limit_flag_takes_the_key_as_it_is() {
        let line =
            "check q a --cost 1,000 --limit q user:42 1 --also q=b:3 --limit addr 2001:db8::1 2.0 --limit q -x 0";
        let args = CheckArgs::from_arg_matches(&matches(line)).unwrap();
        let limits: Vec<_> = args.also.iter().map(|limit| (&*limit.policy, &*limit.key, limit.cost)).collect();
        assert_eq!(limits, [("q", "b", 3), ("q", "user:42", 1), ("addr", "2001:db8::1", 2), ("q", "-x", 0)]);
        assert_eq!(args.cost, 1000);
        let error = CheckArgs::from_arg_matches(&matches("check q a --limit q b 0.5")).unwrap_err();
        assert!(error.to_string().contains("costs are whole units"), "{error}");
    }

    #[test]
    fn also_warns_if_the_part_after_a_colon_is_ambiguous() {
        let warnings = |also: &str| ambiguous_limits(&matches(&format!("check q a --also {also}")));
        assert_eq!(
            warnings("q=user:42"),
            [r#"--also q=user:42 means the key "user" at cost 42; if the key is "user:42", write --limit q user:42 1"#]
        );
        assert!(warnings("addr=2001:db8::1")[0].contains(r#"the key "2001:db8:" at cost 1; if"#));
        assert!(warnings("q=k:0.5")[0].contains(r#"the key "k:0.5" at cost 1; costs are whole units"#));
        for plain in ["q=k", "q=user:alice", "q=::ffff:192.0.2.1", "q=1.5", "q=k --limit q user:42 1"] {
            assert_eq!(warnings(plain), [""; 0], "{plain}");
        }
    }

    #[test]
    fn limit_argument_parses_policy_key_and_cost() {
        let also = |text: &str| text.parse::<LimitArg>().map(|also| (also.policy, also.key, also.cost));
        assert_eq!(also("p=k"), Ok(("p".into(), "k".into(), 1)));
        assert_eq!(also("p=k:3"), Ok(("p".into(), "k".into(), 3)));
        assert_eq!(also("p=a=b:c"), Ok(("p".into(), "a=b:c".into(), 1)));
        assert_eq!(also("p=1.2.3.4:80:1"), Ok(("p".into(), "1.2.3.4:80".into(), 1)));
        for bad in ["", "p", "p=", "=k", "p=:3", "p=k:99999999999999999999999"] {
            assert!(also(bad).is_err(), "{bad}");
        }
    }
}
