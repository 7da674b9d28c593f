//! The client's copy of the cluster's policies, and the lookup from a policy's name to its ID.
//!
//! Policy IDs and versions are only meaningful within one cluster, so each is paired with a [`ClusterTag`].

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use foldhash::HashMap;
use quorate_core::{Mode, OnUnavailable, PolicyDef, PolicyDefs, PolicyId, PolicyVersion};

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
    /// Whether the policy had an escrow when it was resolved.
    pub(crate) has_escrow: bool,
}

/// A property of a policy that changes how the client handles its checks.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Property {
    /// The policy is a concurrency limit, so a grant is a permit.
    Concurrency,
    /// The policy has `block_for`, so a denial can change the key's state.
    Blocking,
    /// The policy falls back to a local share.
    LocalFallback,
    /// The policy records usage, and may spend credits.
    Billed,
    /// The policy takes a day or more to recover.
    Quota,
}

impl Property {
    const ALL: [Property; 5] =
        [Property::Concurrency, Property::Blocking, Property::LocalFallback, Property::Billed, Property::Quota];

    fn is_in(self, policy: &PolicyDef) -> bool {
        match self {
            Property::Concurrency => policy.algorithm.is_concurrency(),
            Property::Blocking => policy.block_for.is_some(),
            Property::LocalFallback => matches!(policy.on_unavailable, OnUnavailable::Local { .. }),
            Property::Billed => policy.record_usage,
            Property::Quota => policy.algorithm.is_quota(),
        }
    }
}

/// The policies of a replaced cluster that its successor has not had yet, and what each does in an outage.
#[derive(Debug, Default)]
pub(crate) struct LostPolicies(HashMap<String, OnUnavailable>);

impl LostPolicies {
    pub(crate) fn get(&self, name: &str) -> Option<OnUnavailable> {
        self.0.get(name).copied()
    }

    /// Returns the lost policies once `now` has followed `before`, unless none can have changed.
    pub(crate) fn after(&self, before: &Policies, now: &Policies) -> Option<LostPolicies> {
        let is_replaced = before.cluster != now.cluster && before.set.iter().next().is_some();
        if !is_replaced && self.0.is_empty() {
            return None;
        }
        let setting = |policy: &PolicyDef| (policy.name.clone(), outage_setting(policy));
        let mut lost = if is_replaced { before.set.iter().map(setting).collect() } else { self.0.clone() };
        lost.retain(|name, _| now.find(name).is_none());
        Some(LostPolicies(lost))
    }
}

/// Returns what `policy` does in an outage. One that is not enforced refuses nothing.
pub(crate) fn outage_setting(policy: &PolicyDef) -> OnUnavailable {
    if policy.mode == Mode::Enforce { policy.on_unavailable } else { OnUnavailable::FailOpen }
}

/// A cluster's policy set, indexed by name.
#[derive(Debug, Default)]
pub(crate) struct Policies {
    pub(crate) cluster: ClusterTag,
    pub(crate) set: PolicyDefs,
    /// The ID of each policy, and whether it has an escrow.
    by_name: HashMap<Arc<str>, (PolicyId, bool)>,
}

impl Policies {
    pub(crate) fn new(cluster: ClusterTag, set: PolicyDefs) -> Self {
        let by_name =
            set.iter().map(|policy| (policy.name.as_str().into(), (policy.id, policy.escrow.is_some()))).collect();
        Policies { cluster, set, by_name }
    }

    /// Returns whether the policy called `name` has `property`.
    pub(crate) fn has_property(&self, name: &str, property: Property) -> bool {
        self.named(name).is_some_and(|policy| property.is_in(policy))
    }

    /// Returns the policy called `name`, if it is enforced and has a lease.
    pub(crate) fn leased(&self, name: &str) -> Option<&PolicyDef> {
        self.named(name).filter(|policy| is_leased(policy))
    }

    /// Returns whether `resolved` is still valid: the cluster is the same, and its ID still belongs to its name.
    pub(crate) fn has(&self, resolved: &ResolvedPolicy) -> bool {
        resolved.cluster == self.cluster
            && self.set.get(resolved.id).is_some_and(|policy| *policy.name == *resolved.name)
    }

    pub(crate) fn find(&self, name: &str) -> Option<ResolvedPolicy> {
        let (name, &(id, has_escrow)) = self.by_name.get_key_value(name)?;
        Some(ResolvedPolicy { cluster: self.cluster, id, name: name.clone(), has_escrow })
    }

    pub(crate) fn named(&self, name: &str) -> Option<&PolicyDef> {
        self.set.get(self.by_name.get(name)?.0)
    }
}

fn is_leased(policy: &PolicyDef) -> bool {
    policy.mode == Mode::Enforce && policy.lease_units() > 0
}

/// A summary of the current policy set, which the denial cache and the leases read without loading the routes.
#[derive(Debug, Default)]
pub(crate) struct CurrentPolicyVersion {
    /// The cluster and the version, combined.
    number: AtomicU64,
    /// A filter with the [`name_bit`] of each policy that has a lease.
    leased_names: AtomicU64,
    /// A filter like `leased_names` for each [`Property`].
    names_with: [AtomicU64; Property::ALL.len()],
}

impl CurrentPolicyVersion {
    /// Records `policies` as current. Call this before publishing new routes, so that a caller that sees the new
    /// policies never gets a denial cached under the old ones.
    pub(crate) fn set(&self, policies: &Policies) {
        self.number.store(CurrentPolicyVersion::number(policies.cluster, policies.set.version()), Ordering::Relaxed);
        let filter = |has: &dyn Fn(&PolicyDef) -> bool| {
            policies.set.iter().filter(|policy| has(policy)).fold(0, |bits, policy| bits | name_bit(&policy.name))
        };
        self.leased_names.store(filter(&is_leased), Ordering::Relaxed);
        for property in Property::ALL {
            self.names_with[property as usize].store(filter(&|policy| property.is_in(policy)), Ordering::Relaxed);
        }
    }

    /// Returns false if the policy called `name` certainly does not have `property`.
    #[inline]
    pub(crate) fn may_have(&self, name: &str, property: Property) -> bool {
        let names = self.names_with[property as usize].load(Ordering::Relaxed);
        names != 0 && names & name_bit(name) != 0
    }

    /// Returns false if the policy called `name` certainly has no lease.
    #[inline]
    pub(crate) fn may_have_lease(&self, name: &str) -> bool {
        let leased_names = self.leased_names.load(Ordering::Relaxed);
        leased_names != 0 && leased_names & name_bit(name) != 0
    }

    pub(crate) fn is(&self, cluster: ClusterTag, version: PolicyVersion) -> bool {
        self.number.load(Ordering::Relaxed) == CurrentPolicyVersion::number(cluster, version)
    }

    /// Combines a cluster and a version. The sum is unique in practice, because cluster tags are random and much
    /// further apart than versions ever count.
    fn number(cluster: ClusterTag, version: PolicyVersion) -> u64 {
        cluster.0.wrapping_add(version.0)
    }
}

/// Maps a policy's name to one of 64 bits, in constant time.
#[inline]
fn name_bit(name: &str) -> u64 {
    let byte = |byte: Option<&u8>| usize::from(byte.copied().unwrap_or(0));
    let name = name.as_bytes();
    1 << ((name.len() * 11 + byte(name.first()) * 5 + byte(name.last())) % 64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn current_policy_version_distinguishes_clusters_and_versions() {
        let (one, other) = (ClusterTag::of(&[1; 16]), ClusterTag::of(&[2; 16]));
        let set = PolicyDefs::new(PolicyVersion(7), []);
        let policy_version = CurrentPolicyVersion::default();
        policy_version.set(&Policies::new(one, set));
        assert!(policy_version.is(one, PolicyVersion(7)));
        assert!(!policy_version.is(one, PolicyVersion(8)) && !policy_version.is(other, PolicyVersion(7)));
    }
}
