//! The difference between two policy sets.
//!
//! A set can hold thousands of policies, and every shard logs every policy change, so the leader proposes only the
//! difference. Applying it yields a complete set, which is validated and installed exactly as if the whole set had been
//! in the log.

use std::collections::BTreeSet;

use crate::ids::{PolicyId, PolicyVersion};
use crate::policy::{Policy, PolicySet};

/// The changes that turn one policy set into a newer one.
///
/// ```
/// use quorate_core::{Algorithm, Amendment, Policy, PolicyId, PolicySet, PolicyVersion, Micros};
/// let policy = |id, limit| {
///     let algorithm = Algorithm::FixedWindow { limit, window: Micros(1_000_000) };
///     Policy { id: PolicyId(id), ..Policy::new(format!("policy-{id}"), algorithm) }
/// };
/// let old = PolicySet { version: PolicyVersion(1), policies: vec![policy(1, 5), policy(2, 5), policy(3, 5)] };
/// let new = PolicySet { version: PolicyVersion(2), policies: vec![policy(1, 5), policy(3, 9)] };
/// let amendment = Amendment::between(&old, &new).unwrap();
/// assert_eq!(amendment.gone, [PolicyId(2)]);
/// assert_eq!(amendment.policies, [policy(3, 9)]);
/// ```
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
        let changed: Vec<&Policy> = new.policies.iter().filter(|policy| old.get(policy.id) != Some(*policy)).collect();
        let gone: Vec<PolicyId> =
            old.policies.iter().map(|policy| policy.id).filter(|id| new.get(*id).is_none()).collect();
        // An encoded policy is more than twice as long as an encoded ID.
        let is_smaller = gone.len() < 2 * (new.policies.len() - changed.len());
        is_smaller.then(|| {
            let mut policies: Vec<Policy> = changed.into_iter().cloned().collect();
            if crate::planted!(AmendmentMissesMode) {
                policies.retain(|policy| old.get(policy.id).is_none_or(|before| before.algorithm != policy.algorithm));
            }
            Amendment { after: old.version, version: new.version, gone, policies }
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Algorithm, Answer, Batch, Command, CommandGroup, HashRange, Index, Micros, Shard, ShardId, Stamp, Term, caps,
    };

    fn policy(id: u32, window: i64) -> Policy {
        let algorithm = Algorithm::FixedWindow { limit: 5, window: Micros(window) };
        Policy { id: PolicyId(id), ..Policy::new("p", algorithm) }
    }

    fn set(version: u64, ids: impl Iterator<Item = u32>) -> PolicySet {
        PolicySet { version: PolicyVersion(version), policies: ids.map(|id| policy(id, 1_000)).collect() }
    }

    fn encoded(command: Command) -> Vec<u8> {
        let mut bytes = Vec::new();
        let groups = vec![CommandGroup { frame: None, commands: vec![(0, command)] }];
        Batch { stamp: Stamp(1), groups }.encode(&mut bytes);
        bytes
    }

    #[test]
    fn amendment_is_smaller_than_the_full_set() {
        // Worst case for an amendment: the shortest policies with the longest IDs.
        for all in 1..20 {
            let first = u32::MAX - all;
            for stay in 0..=all {
                let (old, new) = (set(1, first..first + all), set(2, first..first + stay));
                match Amendment::between(&old, &new) {
                    Some(amendment) => {
                        assert_eq!(amendment.amend(&old), new);
                        assert!(encoded(Command::Amend(amendment)).len() < encoded(Command::Install(new)).len());
                    }
                    None => assert!(all >= 3 * stay, "no amendment although {stay} of {all} policies are unchanged"),
                }
            }
        }
    }

    #[test]
    fn amendment_that_yields_an_invalid_set_is_refused() {
        let mut shard = Shard::new(ShardId(1), HashRange::WHOLE);
        let mut apply = |command| shard.apply_one(Term(1), Index(1), Stamp(1), &command).answer;
        assert_eq!(apply(Command::Install(set(1, 1..3))), Answer::Done);
        let twice = set(2, [3, 3].into_iter());
        let refused = apply(Command::Install(twice.clone()));
        assert!(matches!(refused, Answer::Refused(_)), "{refused:?}");

        let too_many = set(2, 3..caps::POLICIES as u32 + 2);
        for policies in [twice.policies, too_many.policies, vec![policy(3, 1)]] {
            let (after, version) = (PolicyVersion(1), PolicyVersion(2));
            assert_eq!(apply(Command::Amend(Amendment { after, version, gone: Vec::new(), policies })), refused);
        }
        assert_eq!(**shard.policies(), set(1, 1..3));
    }

    #[test]
    fn amendment_removing_more_than_the_policy_cap_fails_to_decode() {
        for (gone, fits) in [(caps::POLICIES, true), (caps::POLICIES + 1, false)] {
            let (after, version) = (PolicyVersion(1), PolicyVersion(2));
            let gone = (0..gone as u32).map(PolicyId).collect();
            let command = Command::Amend(Amendment { after, version, gone, policies: Vec::new() });
            assert_eq!(Batch::decode(&encoded(command)).is_ok(), fits);
        }
    }
}
