//! The demands that rules make on the policies that they name, which `validate` compares with policy files.

use quorate_core::text::escape;
use quorate_core::{AlgorithmDef, Mode, PolicyDef};

/// One way in which a rule uses a policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PolicyUse {
    /// The rule names the policy.
    Name,
    Leave,
    Reserve,
    /// The rule supplies the limit.
    CallerLimit,
    /// The rule or the gateway is in shadow mode.
    Shadow,
    /// The costs are reports.
    PastUse,
}

impl PolicyUse {
    /// Returns the reason why `policy` cannot serve this use, if it cannot.
    pub(crate) fn refusal(self, policy: &PolicyDef) -> Option<&'static str> {
        let is_leaky = matches!(policy.algorithm, AlgorithmDef::LeakyBucket { .. });
        let is_adjustable = !is_leaky && !policy.algorithm.is_concurrency();
        let may_block = policy.block_for.is_some() && policy.mode == Mode::Enforce;
        match self {
            _ if policy.mode == Mode::Disabled => None,
            Self::Leave if is_leaky => Some("is a leaky_bucket; remove leave, or use a token_bucket"),
            Self::Reserve if is_leaky && policy.mode != Mode::Shadow => {
                Some("is a leaky_bucket; remove reserve, or use a token_bucket")
            }
            Self::CallerLimit if !policy.caller_limit => {
                Some("lacks caller_limit; set that, or remove requests_per_unit")
            }
            Self::PastUse if !is_adjustable => {
                Some("cannot record a report that does not fit; use a window or a token_bucket, or set past_use: false")
            }
            Self::Shadow if may_block && (policy.credits || !is_adjustable) => Some(
                "cannot count for a shadow rule without the risk of a block; name a policy that has mode = \"shadow\"",
            ),
            _ => None,
        }
    }

    /// Returns the warning for this use of `policy` at a `line` of `file`, if it works, but probably not as meant.
    pub(crate) fn warning(self, policy: &PolicyDef, file: &str, line: usize) -> Option<String> {
        let effect = match self {
            Self::Shadow if policy.credits && policy.mode == Mode::Enforce => {
                "has credits, which shadow mode never spends, so it cannot predict the denials of a key that has any. It \
                 counts within the allowance, which it shares with everything else that uses the key"
            }
            _ => return None,
        };
        Some(format!("{}:{line}: policy {:?} {effect}", escape::line(file), policy.name))
    }
}
