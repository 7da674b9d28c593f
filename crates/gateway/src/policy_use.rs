//! The demands that rules make on the policies that they name, which `validate` compares with policy files.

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
}
