//! `quorate check` and `quorate peek`: check one or more limits, with or without charging them.

use std::str::FromStr;

use clap::Args;
use quorate_core::Micros;

use crate::connect;
use crate::duration;
use crate::exit::{Code, Outcome};
use crate::global::Global;
use crate::output::show;

/// Arguments of `check` and `peek`.
#[derive(Debug, Args)]
#[command(
    after_help = "With --also, either all limits are charged or none is. Keys that share a part in braces, such as \
                  {acme} and {acme}/alice, are on the same shard and are charged atomically. Limits on different \
                  shards are charged in parallel and refunded if any of them denies.\n\n\
                  Exits 0 if allowed and 8 if denied."
)]
pub struct CheckArgs {
    /// Name of the policy
    pub policy: String,
    /// Key to apply the policy to, such as a user ID
    pub key: String,
    /// Cost of the request; 0 only reports the limit's state
    #[arg(long, value_name = "UNITS", default_value_t = 1)]
    pub cost: u64,
    /// Additional limit that must also allow the request; COST defaults to 1; can be repeated
    #[arg(long, value_name = "POLICY=KEY[:COST]")]
    pub also: Vec<LimitArg>,
    /// For a leaky bucket: deny the request if it would be delayed longer than this, such as 250ms
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    pub max_delay: Option<Micros>,
}

/// A limit given as `POLICY=KEY[:COST]`. Digits after the last colon are the cost; anything else is part of the key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LimitArg {
    /// The policy's name.
    pub policy: String,
    /// The key.
    pub key: String,
    /// The cost to charge.
    pub cost: u64,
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
pub async fn run(global: &Global, args: CheckArgs, peek: bool) -> Outcome {
    let first = LimitArg { policy: args.policy, key: args.key, cost: args.cost };
    let limits: Vec<LimitArg> = std::iter::once(first).chain(args.also).collect();
    let limits: Vec<_> = limits.iter().map(|limit| (limit.policy.as_str(), limit.key.as_str(), limit.cost)).collect();
    let view = connect::check(global, &limits, args.max_delay, peek).await?;
    show(global.output, &view)?;
    Ok(if view.allowed { Code::Ok } else { Code::Denied })
}

// Names from release 0.1.0.
#[doc(hidden)]
#[deprecated(note = "renamed to `LimitArg`")]
pub use self::LimitArg as Also;

#[cfg(test)]
mod tests {
    use super::*;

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
