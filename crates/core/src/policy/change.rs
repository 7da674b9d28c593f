//! The difference between two policy sets.
//!
//! A set can hold thousands of policies, and every shard logs every policy change, so the leader proposes only the
//! difference. Applying it yields a complete set, which is validated and installed exactly as if the whole set had been
//! in the log.
//!
//! The log stores a policy's [basic fields](PolicyDef::basic) apart from its [`Options`], and a change has only the part
//! that differs.

use std::collections::{BTreeMap, BTreeSet};

use super::options::Options;
use super::{PolicyDef, PolicyDefs};
use crate::ids::{PolicyId, PolicyVersion};
use crate::version::ShardVersion;

/// A change of a shard's policies.
///
/// ```
/// use quorate_core::{PolicyChange, PolicyDefs, PolicyVersion};
/// let (old, new) = (PolicyDefs::default(), PolicyDefs::new(PolicyVersion(1), []));
/// assert_eq!(PolicyChange::new(&old, &new).result(&old), Some(new));
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PolicyChange {
    /// The version of the set that this amends, or `None` if it replaces all policies.
    pub(crate) after: Option<PolicyVersion>,
    pub(crate) version: PolicyVersion,
    /// The IDs of the policies that an amendment removes.
    pub(crate) removed: Vec<PolicyId>,
    /// The basic fields of each policy that is new, or in which they change.
    pub(crate) basics: Vec<PolicyDef>,
    /// The new options of each policy whose options change.
    pub(crate) options: Vec<(PolicyId, Options)>,
}

impl PolicyChange {
    /// Returns the change that turns `old` into `new`: an amendment if that is smaller, otherwise all of `new`.
    pub fn new(old: &PolicyDefs, new: &PolicyDefs) -> PolicyChange {
        let mut amendment = PolicyChange::difference(old, new);
        // An encoded policy is more than twice as long as an encoded ID.
        if amendment.removed.len() >= 2 * (new.as_slice().len() - amendment.basics.len()) {
            return PolicyChange { after: None, ..PolicyChange::difference(&PolicyDefs::default(), new) };
        }
        if crate::planted!(AmendmentMissesMode) {
            let basics = &mut amendment.basics;
            basics.retain(|it| old.get(it.id).is_none_or(|before| before.basic().algorithm != it.algorithm));
        }
        amendment
    }

    fn difference(old: &PolicyDefs, new: &PolicyDefs) -> PolicyChange {
        let removed = old.iter().map(|policy| policy.id).filter(|id| new.get(*id).is_none()).collect();
        let (mut basics, mut options) = (Vec::new(), Vec::new());
        for policy in new {
            let before = old.get(policy.id);
            let (basic, own) = (policy.basic(), Options::of(policy));
            if before.is_none_or(|before| before.basic() != basic) {
                basics.push(basic);
            }
            if before.map(Options::of).unwrap_or_default() != own {
                options.push((policy.id, own));
            }
        }
        PolicyChange { after: Some(old.version()), version: new.version(), removed, basics, options }
    }

    /// Returns the result of the change, or `None` if it does not fit `base`, such as an amendment of another version.
    pub fn result(&self, base: &PolicyDefs) -> Option<PolicyDefs> {
        let inherited = if self.is_amendment() { base.as_slice() } else { &[] };
        let mut options: BTreeMap<_, _> = inherited.iter().map(|policy| (policy.id, Options::of(policy))).collect();
        options.extend(self.options.iter().cloned());
        self.basic_result(base)?.with_options(&options)
    }

    /// Like [`result`](Self::result), but without any options.
    pub(crate) fn basic_result(&self, base: &PolicyDefs) -> Option<PolicyDefs> {
        let Some(after) = self.after else {
            return Some(PolicyDefs::in_stored_order(self.version, self.basics.clone()));
        };
        if after != base.version() {
            return None;
        }
        let changed = self.basics.iter().map(|policy| policy.id);
        let replaced: BTreeSet<PolicyId> = self.removed.iter().copied().chain(changed).collect();
        let kept = base.iter().filter(|policy| !replaced.contains(&policy.id)).map(PolicyDef::basic);
        Some(PolicyDefs::new(self.version, kept.chain(self.basics.iter().cloned())))
    }

    /// Returns whether the change has only the difference to an earlier set.
    pub fn is_amendment(&self) -> bool {
        self.after.is_some()
    }

    /// Returns the version of the resulting policies.
    pub fn version(&self) -> PolicyVersion {
        self.version
    }

    /// Returns the lowest shard version that can store the change with its options.
    pub(crate) fn min_version(&self) -> ShardVersion {
        self.options.iter().map(|(_, options)| options.min_version()).fold(ShardVersion::V3, Ord::max)
    }
}
