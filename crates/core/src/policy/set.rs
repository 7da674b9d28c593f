//! One version of all policies of a cluster.

use std::sync::Arc;

use super::PolicyDef;
use super::options::Options;
use crate::caps;
use crate::ids::{PolicyId, PolicyVersion};

/// One version of all policies of a cluster, sorted by ID. Clones are cheap.
///
/// ```
/// use quorate_core::{AlgorithmDef, Micros, PolicyDef, PolicyDefs, PolicyId, PolicyVersion};
/// let policy = PolicyDef::new("api", AlgorithmDef::FixedWindow { limit: 5, window: Micros(1_000_000) });
/// let policies = PolicyDefs::new(PolicyVersion(1), [policy.with_id(PolicyId(7))]);
/// assert_eq!(policies.get(PolicyId(7)), policies.named("api"));
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PolicyDefs {
    version: PolicyVersion,
    policies: Arc<[PolicyDef]>,
    has_options: bool,
    records_usage: bool,
}

impl PolicyDefs {
    /// Creates a set from policies with distinct IDs.
    pub fn new(version: PolicyVersion, policies: impl IntoIterator<Item = PolicyDef>) -> Self {
        let mut policies: Vec<PolicyDef> = policies.into_iter().collect();
        policies.sort_by_key(|policy| policy.id);
        PolicyDefs::in_stored_order(version, policies)
    }

    /// Creates a set without sorting it. It is not [installable](Self::is_installable) unless its IDs ascend.
    pub(crate) fn in_stored_order(version: PolicyVersion, policies: Vec<PolicyDef>) -> Self {
        let has_options = policies.iter().any(|policy| !Options::of(policy).is_empty());
        let records_usage = policies.iter().any(|policy| policy.record_usage);
        PolicyDefs { version, policies: policies.into(), has_options, records_usage }
    }

    /// Returns the version of the set.
    #[inline]
    pub fn version(&self) -> PolicyVersion {
        self.version
    }

    /// Returns the policy with this ID.
    pub fn get(&self, id: PolicyId) -> Option<&PolicyDef> {
        self.policies.get(self.policies.binary_search_by_key(&id, |policy| policy.id).ok()?)
    }

    /// Returns the policy with this name. This takes linear time.
    pub fn named(&self, name: &str) -> Option<&PolicyDef> {
        self.iter().find(|policy| policy.name == name)
    }

    /// Returns the policies in the order of their IDs.
    pub fn iter(&self) -> std::slice::Iter<'_, PolicyDef> {
        self.policies.iter()
    }

    /// Returns the policies in the order of their IDs.
    #[inline]
    pub fn as_slice(&self) -> &[PolicyDef] {
        &self.policies
    }

    /// Returns whether any policy has an option, a calendar or permits.
    pub fn has_options(&self) -> bool {
        self.has_options
    }

    /// Returns whether any policy records usage.
    #[inline]
    pub fn records_usage(&self) -> bool {
        self.records_usage
    }

    /// Returns whether a shard can install the set: it is within the policy cap, its IDs ascend, and every policy is
    /// within the bounds of exact arithmetic and suits its options.
    pub(crate) fn is_installable(&self) -> bool {
        self.policies.len() <= caps::POLICIES
            && self.plan_limits() <= caps::PLAN_LIMITS
            && self.policies.is_sorted_by(|a, b| a.id < b.id)
            && self.iter().all(|policy| policy.validate_up_to(caps::EXACT_UNITS).is_ok())
    }
}

impl<'a> IntoIterator for &'a PolicyDefs {
    type Item = &'a PolicyDef;
    type IntoIter = std::slice::Iter<'a, PolicyDef>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}
