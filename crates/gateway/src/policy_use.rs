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
    /// Returns the reason why a cluster would refuse this use of `policy`, if it would.
    pub(crate) fn refusal(self, policy: &PolicyDef) -> Option<&'static str> {
        let is_leaky = matches!(policy.algorithm, AlgorithmDef::LeakyBucket { .. });
        match self {
            _ if policy.mode == Mode::Disabled => None,
            Self::Leave if is_leaky => Some("is a leaky_bucket; remove leave, or use a token_bucket"),
            Self::Reserve if is_leaky && policy.mode != Mode::Shadow => {
                Some("is a leaky_bucket; remove reserve, or use a token_bucket")
            }
            Self::CallerLimit if !policy.caller_limit => {
                Some("lacks caller_limit; set that, or remove requests_per_unit")
            }
            _ => None,
        }
    }

    /// Returns the warning for this use of `policy` at a `line` of `file`, if it works, but probably not as meant.
    pub(crate) fn warning(self, policy: &PolicyDef, file: &str, line: usize) -> Option<String> {
        let is_leaky = matches!(policy.algorithm, AlgorithmDef::LeakyBucket { .. });
        let effect = match self {
            Self::Shadow if policy.credits && policy.mode == Mode::Enforce => {
                "has credits, which shadow mode never spends, so it cannot predict the denials of a key that has any. It \
                 counts within the allowance, which it shares with everything else that uses the key"
            }
            Self::PastUse if is_leaky || policy.algorithm.is_concurrency() => {
                "cannot count past its limit, so a report that does not fit is lost; use a window or a token_bucket"
            }
            _ => return None,
        };
        Some(format!("{}:{line}: policy {:?} {effect}", escape::line(file), policy.name))
    }
}
