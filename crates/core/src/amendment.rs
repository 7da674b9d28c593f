//! What is different between two policy sets.
//!
//! There can be thousands of policies, and each shard logs every change of them. So its leader brings in only what is
//! different. What comes of that is a whole set again: it has to pass as one, and comes into force as if all of it had
//! been in the log.

use std::collections::BTreeSet;

use crate::ids::{PolicyId, PolicyVersion};
use crate::policy::{Policy, PolicySet};

/// What turns a policy set into a newer one.
///
/// ```
/// use quorate_core::{Algorithm, Amendment, Policy, PolicyId, PolicySet, PolicyVersion, Span};
/// let policy = |id, limit| {
///     let algorithm = Algorithm::FixedWindow { limit, window: Span(1_000_000) };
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
    /// The version of the set that it is made for: it changes no other.
    pub after: PolicyVersion,
    /// The version of the set that it makes.
    pub version: PolicyVersion,
    /// The policies that are taken away.
    pub gone: Vec<PolicyId>,
    /// The policies that are new, or other than they were.
    pub policies: Vec<Policy>,
}

impl Amendment {
    /// What turns `old` into `new`; none where that may take as many bytes as all of `new`.
    pub fn between(old: &PolicySet, new: &PolicySet) -> Option<Amendment> {
        let changed: Vec<&Policy> = new.policies.iter().filter(|policy| old.get(policy.id) != Some(*policy)).collect();
        let gone: Vec<PolicyId> =
            old.policies.iter().map(|policy| policy.id).filter(|id| new.get(*id).is_none()).collect();
        // A policy takes more than twice the bytes of an id.
        let is_smaller = gone.len() < 2 * (new.policies.len() - changed.len());
        is_smaller.then(|| {
            let is_missed = |policy: &Policy| {
                crate::planted!(AmendmentMissesMode)
                    && old.get(policy.id).is_some_and(|was| was.algorithm == policy.algorithm)
            };
            let policies = changed.into_iter().filter(|policy| !is_missed(policy)).cloned().collect();
            Amendment { after: old.version, version: new.version, gone, policies }
        })
    }

    /// The whole set that it makes of the one that it is made for.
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
    use crate::{Algorithm, Answer, Arc, Batch, Command, Group, Index, Shard, ShardId, Span, Stamp, Term, caps};

    fn policy(id: u32, window: i64) -> Policy {
        let algorithm = Algorithm::FixedWindow { limit: 5, window: Span(window) };
        Policy { id: PolicyId(id), ..Policy::new("p", algorithm) }
    }

    fn set(version: u64, ids: impl Iterator<Item = u32>) -> PolicySet {
        PolicySet { version: PolicyVersion(version), policies: ids.map(|id| policy(id, 1_000)).collect() }
    }

    fn encoded(command: Command) -> Vec<u8> {
        let mut bytes = Vec::new();
        let groups = vec![Group { frame: None, commands: vec![(0, command)] }];
        Batch { stamp: Stamp(1), groups }.encode(&mut bytes);
        bytes
    }

    #[test]
    fn an_amendment_is_smaller_than_the_whole_set() {
        // The shortest policies under the longest ids.
        for all in 1..20 {
            let first = u32::MAX - all;
            for stay in 0..=all {
                let (old, new) = (set(1, first..first + all), set(2, first..first + stay));
                match Amendment::between(&old, &new) {
                    Some(amendment) => {
                        assert_eq!(amendment.amend(&old), new);
                        assert!(encoded(Command::Amend(amendment)).len() < encoded(Command::Install(new)).len());
                    }
                    None => assert!(all >= 3 * stay, "{stay} of {all} stay"),
                }
            }
        }
    }

    #[test]
    fn what_no_set_may_have_comes_with_no_amendment() {
        let mut shard = Shard::new(ShardId(1), Arc::WHOLE);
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
    fn no_more_policies_are_gone_than_a_set_can_have() {
        for (gone, fits) in [(caps::POLICIES, true), (caps::POLICIES + 1, false)] {
            let (after, version) = (PolicyVersion(1), PolicyVersion(2));
            let gone = (0..gone as u32).map(PolicyId).collect();
            let command = Command::Amend(Amendment { after, version, gone, policies: Vec::new() });
            assert_eq!(Batch::decode(&encoded(command)).is_ok(), fits);
        }
    }
}
