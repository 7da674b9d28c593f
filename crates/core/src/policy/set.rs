//! One version of all policies of a cluster.

#![allow(deprecated, reason = "a set keeps its stored form")]

use std::sync::Arc;

use super::PolicyDef;
use super::stored::{PolicyCatalog, PolicySet, PolicySpec};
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
    policies: Arc<[PolicyDef]>,
    /// The same policies, as they are encoded and hashed.
    stored: PolicyCatalog,
    records_usage: bool,
}

impl PolicyDefs {
    /// Creates a set from policies with distinct IDs.
    pub fn new(version: PolicyVersion, policies: impl IntoIterator<Item = PolicyDef>) -> Self {
        let mut policies: Vec<PolicyDef> = policies.into_iter().collect();
        policies.sort_by_key(|policy| policy.id);
        let specs = policies.iter().map(PolicySpec::from);
        let (options, plain): (Vec<_>, _) = specs.map(|spec| ((spec.policy.id, spec.options), spec.policy)).unzip();
        let stored = PolicyCatalog::new(PolicySet { version, policies: plain }, options);
        PolicyDefs::of(policies.into(), stored)
    }

    fn of(policies: Arc<[PolicyDef]>, stored: PolicyCatalog) -> Self {
        PolicyDefs { records_usage: policies.iter().any(|policy| policy.record_usage), policies, stored }
    }

    /// Returns the version of the set.
    #[inline]
    pub fn version(&self) -> PolicyVersion {
        self.stored.version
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

    /// Returns whether any policy has an option, a calendar or permits, all of which need cluster version 3.
    pub fn has_options(&self) -> bool {
        self.stored.has_options()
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
            && self.stored.specs().all(|spec| spec.validate_up_to(caps::EXACT_UNITS).is_ok())
    }

    #[doc(hidden)]
    #[deprecated(note = "only for encodings, and for signatures that predate `PolicyDefs`")]
    pub fn stored(&self) -> &PolicyCatalog {
        &self.stored
    }
}

impl<'a> IntoIterator for &'a PolicyDefs {
    type Item = &'a PolicyDef;
    type IntoIter = std::slice::Iter<'a, PolicyDef>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl From<PolicyCatalog> for PolicyDefs {
    fn from(stored: PolicyCatalog) -> Self {
        PolicyDefs::of(stored.specs().map(PolicyDef::from).collect(), stored)
    }
}

impl From<PolicySet> for PolicyDefs {
    fn from(set: PolicySet) -> Self {
        PolicyCatalog::from(set).into()
    }
}
