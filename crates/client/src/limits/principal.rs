//! [`Principal`]: a caller's rights as a node reported them, for services that check on the caller's behalf.

use quorate_proto::v1;
use wildmatch::WildMatch;

/// A caller whose credentials a node has accepted.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Principal {
    /// `token:NAME` or `cert:NAME`. It is `None` if the caller is anonymous, or the node ignores credentials.
    pub name: Option<String>,
    may_check: bool,
    may_peek: bool,
    /// The patterns of the policies that the caller may use. If empty: all policies.
    patterns: Vec<WildMatch>,
}

/// An operation whose permission [`Principal::may`] tests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Action {
    /// A check that charges.
    Check,
    /// A check that charges nothing.
    Peek,
}

impl Principal {
    pub(super) fn from_wire(wire: v1::AuthenticateResponse) -> Principal {
        Principal {
            name: Some(wire.principal).filter(|name| !name.is_empty()),
            may_check: wire.may_check,
            may_peek: wire.may_peek,
            patterns: wire.policies.iter().map(|pattern| WildMatch::new(pattern)).collect(),
        }
    }

    /// Returns whether the caller's role and patterns allow `action` under `policy`. It contacts no node, so it does
    /// not notice a revocation.
    pub fn may(&self, action: Action, policy: &str) -> bool {
        let has_role = match action {
            Action::Check => self.may_check,
            Action::Peek => self.may_peek,
        };
        let is_name = policy.len() <= crate::caps::POLICY_NAME_BYTES;
        has_role && (self.patterns.is_empty() || (is_name && self.patterns.iter().any(|one| one.matches(policy))))
    }
}
