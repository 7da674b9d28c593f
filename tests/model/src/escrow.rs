//! The reference model of an escrow's size.

use quorate_core::Portion;

use crate::rule::Rule;

/// A policy's escrow, as one opening fixes it.
///
/// ```
/// use quorate_core::Portion;
/// use quorate_law::{Escrow, Rule};
/// let [policy, key] = [10_000, 90].map(|limit| Rule::FixedWindow { limit, window: 60 });
/// let escrow = |is_per_key| Escrow { size: Portion::Ppm(50_000), is_per_key, has_caller_limits: false, spares_slow_keys: true };
/// assert_eq!([true, false].map(|is_per_key| escrow(is_per_key).units(policy, key)), [5, 500]);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Escrow {
    /// The policy's `escrow`.
    pub size: Portion,
    /// Whether a percentage refers to each key's own limit or capacity, as in an escrow that was opened at version 4 or
    /// later. Otherwise it refers to the policy's.
    pub is_per_key: bool,
    /// Whether the policy has `caller_limit`. A percentage is then rounded down, and a forfeit changes no key's usage.
    pub has_caller_limits: bool,
    /// Whether a key that recovers more slowly than the policy's pays no forfeit, as from version 9 on.
    pub spares_slow_keys: bool,
}

impl Escrow {
    /// Returns the units of a key with the effective rule `key`, under a policy with the rule `policy`.
    pub fn units(self, policy: Rule, key: Rule) -> u64 {
        let whole = match if self.is_per_key { key } else { policy } {
            Rule::FixedWindow { limit, .. }
            | Rule::SlidingLog { limit, .. }
            | Rule::SlidingCounter { limit, .. }
            | Rule::Calendar { limit, .. } => limit,
            Rule::TokenBucket { capacity, .. } => capacity,
            Rule::LeakyBucket { .. } | Rule::Concurrency { .. } | Rule::FirstUse { .. } => return 0,
        };
        match self.size {
            Portion::Units(units) => units,
            Portion::Ppm(ppm) if self.has_caller_limits => whole * u64::from(ppm) / 1_000_000,
            Portion::Ppm(ppm) => (whole * u64::from(ppm)).div_ceil(1_000_000),
            other => panic!("the model does not know the size {other:?}"),
        }
    }
}
