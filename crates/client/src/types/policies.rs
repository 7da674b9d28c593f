//! The client's copy of the cluster's policies, and the lookup from a policy's name to its ID.
//!
//! Policy IDs and versions are only meaningful within one cluster, so each is paired with a [`ClusterTag`].

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use foldhash::HashMap;
use quorate_core::{PolicyId, PolicySet, PolicyVersion};

/// A compact identifier of a cluster: the first half of its random ID.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ClusterTag(u64);

impl ClusterTag {
    pub(crate) fn of(id: &[u8]) -> ClusterTag {
        ClusterTag(id.iter().take(8).fold(0, |mark, byte| mark << 8 | u64::from(*byte)))
    }
}

/// A policy name, resolved to its ID in a specific cluster.
#[derive(Clone, Debug)]
pub(crate) struct ResolvedPolicy {
    pub(crate) cluster: ClusterTag,
    pub(crate) id: PolicyId,
    pub(crate) name: Arc<str>,
}

/// A cluster's policy set, indexed by name.
#[derive(Debug, Default)]
pub(crate) struct Policies {
    pub(crate) cluster: ClusterTag,
    pub(crate) set: PolicySet,
    by_name: HashMap<Arc<str>, PolicyId>,
}

impl Policies {
    pub(crate) fn new(cluster: ClusterTag, set: PolicySet) -> Self {
        let by_name = set.policies.iter().map(|policy| (policy.name.as_str().into(), policy.id)).collect();
        Policies { cluster, set, by_name }
    }

    /// Returns whether `resolved` is still valid: the cluster is the same, and its ID still belongs to its name.
    pub(crate) fn has(&self, resolved: &ResolvedPolicy) -> bool {
        resolved.cluster == self.cluster
            && self.set.get(resolved.id).is_some_and(|policy| *policy.name == *resolved.name)
    }

    pub(crate) fn find(&self, name: &str) -> Option<ResolvedPolicy> {
        let (name, id) = self.by_name.get_key_value(name)?;
        Some(ResolvedPolicy { cluster: self.cluster, id: *id, name: name.clone() })
    }

    pub(crate) fn named(&self, name: &str) -> Option<&quorate_core::Policy> {
        self.set.get(*self.by_name.get(name)?)
    }
}

/// The cluster and version of the current policy set, combined into one atomic so that the denial cache can compare
/// them without loading the routes.
#[derive(Debug, Default)]
pub(crate) struct CurrentPolicyVersion(AtomicU64);

impl CurrentPolicyVersion {
    /// Records `policies` as current. Call this before publishing new routes, so that a caller that sees the new
    /// policies never gets a denial cached under the old ones.
    pub(crate) fn set(&self, policies: &Policies) {
        self.0.store(CurrentPolicyVersion::number(policies.cluster, policies.set.version), Ordering::Relaxed);
    }

    pub(crate) fn is(&self, cluster: ClusterTag, version: PolicyVersion) -> bool {
        self.0.load(Ordering::Relaxed) == CurrentPolicyVersion::number(cluster, version)
    }

    /// Combines a cluster and a version. The sum is unique in practice, because cluster tags are random and much
    /// further apart than versions ever count.
    fn number(cluster: ClusterTag, version: PolicyVersion) -> u64 {
        cluster.0.wrapping_add(version.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn current_policy_version_distinguishes_clusters_and_versions() {
        let (one, other) = (ClusterTag::of(&[1; 16]), ClusterTag::of(&[2; 16]));
        let set = PolicySet { version: PolicyVersion(7), ..PolicySet::default() };
        let policy_version = CurrentPolicyVersion::default();
        policy_version.set(&Policies::new(one, set));
        assert!(policy_version.is(one, PolicyVersion(7)));
        assert!(!policy_version.is(one, PolicyVersion(8)) && !policy_version.is(other, PolicyVersion(7)));
    }
}
