//! The difference between two policy sets.
//!
//! A set can hold thousands of policies, and every shard logs every policy change, so the leader proposes only the
//! difference. Applying it yields a complete set, which is validated and installed exactly as if the whole set had been
//! in the log.

#![allow(deprecated, missing_docs, reason = "a change is logged in the stored form of its policies")]

use std::collections::{BTreeMap, BTreeSet};

use crate::ids::{PolicyId, PolicyVersion};
use crate::policy::{Policy, PolicyCatalog, PolicyDefs, PolicyOptions, PolicySet};
use crate::version::ShardVersion;

/// The changes that turn one policy set into a newer one, apart from the options.
#[deprecated(note = "use `PolicyChange`")]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Amendment {
    /// The version of the base set. The amendment is ignored if a different version is installed.
    pub after: PolicyVersion,
    /// The version of the resulting set.
    pub version: PolicyVersion,
    /// The IDs of the removed policies.
    pub gone: Vec<PolicyId>,
    /// The added and changed policies.
    pub policies: Vec<Policy>,
}

impl Amendment {
    /// Returns the amendment that turns `old` into `new`, or `None` if its encoding might not be smaller than that of
    /// `new`.
    pub fn between(old: &PolicySet, new: &PolicySet) -> Option<Amendment> {
        let mut changed: Vec<&Policy> =
            new.policies.iter().filter(|policy| old.get(policy.id) != Some(*policy)).collect();
        let gone: Vec<PolicyId> =
            old.policies.iter().map(|policy| policy.id).filter(|id| new.get(*id).is_none()).collect();
        // An encoded policy is more than twice as long as an encoded ID.
        let is_smaller = gone.len() < 2 * (new.policies.len() - changed.len());
        if crate::planted!(AmendmentMissesMode) {
            changed.retain(|policy| old.get(policy.id).is_none_or(|before| before.algorithm != policy.algorithm));
        }
        is_smaller.then(|| Amendment {
            after: old.version,
            version: new.version,
            gone,
            policies: changed.into_iter().cloned().collect(),
        })
    }

    /// Applies the amendment to its base `set` and returns the complete new set.
    pub(crate) fn amend(&self, set: &PolicySet) -> PolicySet {
        let changed = self.policies.iter().map(|policy| policy.id);
        let replaced: BTreeSet<PolicyId> = self.gone.iter().copied().chain(changed).collect();
        let stay = set.policies.iter().filter(|policy| !replaced.contains(&policy.id));
        let mut policies: Vec<Policy> = stay.chain(&self.policies).cloned().collect();
        policies.sort_by_key(|policy| policy.id);
        PolicySet { version: self.version, policies }
    }
}

/// A change of a shard's policies.
///
/// ```
/// use quorate_core::{PolicyChange, PolicyDefs, PolicyVersion};
/// let (old, new) = (PolicyDefs::default(), PolicyDefs::new(PolicyVersion(1), []));
/// assert_eq!(PolicyChange::new(&old, &new).result(&old), Some(new));
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum PolicyChange {
    /// Replaces all policies and options.
    Install(PolicyCatalog),
    /// Changes some policies and options.
    Amend {
        /// The change of the policies.
        amendment: Amendment,
        /// The new options of each policy whose options change.
        options: Vec<(PolicyId, PolicyOptions)>,
    },
}

impl PolicyChange {
    /// Returns the change that turns `old` into `new`: an amendment if that is smaller, otherwise all of `new`.
    pub fn new(old: &PolicyDefs, new: &PolicyDefs) -> PolicyChange {
        PolicyChange::between(old.stored(), new.stored())
    }

    /// Returns the result of the change, or `None` if it amends another version than that of `base`.
    pub fn result(&self, base: &PolicyDefs) -> Option<PolicyDefs> {
        self.apply_to(base.stored()).map(PolicyDefs::from)
    }

    /// Like [`result`](Self::result), but without any options, as a command of release 0.1.0 has it.
    pub(crate) fn plain_result(&self, base: &PolicyDefs) -> Option<PolicyDefs> {
        Some(PolicyCatalog::new(self.apply_to(base.stored())?.set().clone(), []).into())
    }

    #[doc(hidden)]
    #[deprecated(note = "use `new`")]
    pub fn between(old: &PolicyCatalog, new: &PolicyCatalog) -> PolicyChange {
        let Some(amendment) = Amendment::between(old, new) else { return PolicyChange::Install(new.clone()) };
        let changed = new.policies.iter().map(|policy| policy.id).filter(|id| old.options(*id) != new.options(*id));
        PolicyChange::Amend { amendment, options: changed.map(|id| (id, new.options(id).clone())).collect() }
    }

    /// Returns the lowest shard version that can store the change with its options.
    pub(crate) fn min_version(&self) -> ShardVersion {
        let needed = match self {
            PolicyChange::Install(catalog) => catalog.all_options().map(|(_, options)| options.min_version()).max(),
            PolicyChange::Amend { options, .. } => options.iter().map(|(_, options)| options.min_version()).max(),
        };
        needed.unwrap_or(ShardVersion::ESCROW)
    }

    /// Returns the version of the resulting policies.
    pub fn version(&self) -> PolicyVersion {
        match self {
            PolicyChange::Install(catalog) => catalog.version,
            PolicyChange::Amend { amendment, .. } => amendment.version,
        }
    }

    #[doc(hidden)]
    #[deprecated(note = "use `result`")]
    pub fn apply_to(&self, base: &PolicyCatalog) -> Option<PolicyCatalog> {
        match self {
            PolicyChange::Install(catalog) => Some(catalog.clone()),
            PolicyChange::Amend { amendment, options } => (amendment.after == base.version).then(|| {
                let mut all: BTreeMap<_, _> = base.all_options().map(|(id, options)| (id, options.clone())).collect();
                all.extend(options.iter().cloned());
                PolicyCatalog::new(amendment.amend(base), all)
            }),
        }
    }
}
