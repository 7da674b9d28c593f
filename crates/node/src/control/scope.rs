//! [`Scope`]: the policies that a principal is limited to.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_core::PolicyDefs;
use quorate_proto::v1;
use wildmatch::WildMatch;

/// Patterns of policy names. The default has none, and covers every policy. Cloning is cheap.
#[derive(Clone, Debug, Default)]
pub(crate) struct Scope(Option<Arc<[WildMatch]>>);

impl Scope {
    pub(crate) fn new(patterns: &[String]) -> Scope {
        Scope((!patterns.is_empty()).then(|| patterns.iter().map(|pattern| WildMatch::new(pattern)).collect()))
    }

    /// Returns whether there are patterns.
    pub(crate) fn is_limited(&self) -> bool {
        self.0.is_some()
    }

    /// Returns whether the policy `name` is within the scope.
    pub(crate) fn covers(&self, name: &str) -> bool {
        self.0.as_ref().is_none_or(|patterns| {
            name.len() <= quorate_core::caps::POLICY_NAME_BYTES && patterns.iter().any(|pattern| pattern.matches(name))
        })
    }

    /// Returns the test of whether a plan is within the scope, which needs all of its policies to be.
    pub(crate) fn plan_filter<'a>(&self, policies: &'a PolicyDefs) -> impl Fn(&str) -> bool + use<'a> {
        let (mut covered, is_limited) = (BTreeMap::new(), self.is_limited());
        for policy in policies.iter().filter(|_| is_limited) {
            for limit in &policy.plans {
                *covered.entry(limit.plan.as_str()).or_insert(true) &= self.covers(&policy.name);
            }
        }
        move |plan| !is_limited || covered.get(plan) == Some(&true)
    }

    /// Removes the policies outside the scope from `set`.
    pub(crate) fn restrict(&self, mut set: v1::PolicySet) -> v1::PolicySet {
        set.policies.retain(|policy| self.covers(&policy.name));
        set
    }

    pub(crate) fn patterns(&self) -> Vec<String> {
        self.0.iter().flat_map(|patterns| patterns.iter()).map(WildMatch::to_string).collect()
    }
}
