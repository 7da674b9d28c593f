//! Looks up the policy and the plan of a command's key.

use std::borrow::Cow;

use smallvec::SmallVec;

use super::Keys;
use crate::answer::Refusal;
use crate::command::LimitOptions;
use crate::ids::PolicyId;
use crate::key::Fingerprint;
use crate::limit::EffectiveLimit;
use crate::policy::{AlgorithmDef, Assignment, Mode};
use crate::reasons;
use crate::shard::assignments::Member;
use crate::table::Key;
use crate::units::Cost;

/// One limit of a check, with its policy looked up and duplicates merged.
#[derive(Clone, Copy, Debug)]
pub(in crate::shard) struct ResolvedLimit {
    /// The index of the limit's policy in the installed set.
    pub(in crate::shard) policy_index: usize,
    pub(in crate::shard) key: Key,
    pub(in crate::shard) cost: Cost,
    pub(in crate::shard) options: LimitOptions,
    /// The table hash that identifies the key's assignment, if it has one that can affect this policy.
    pub(in crate::shard) assigned: Option<u64>,
}

impl ResolvedLimit {
    #[inline]
    pub(in crate::shard) fn new(policy_index: usize, key: Key, cost: Cost) -> Self {
        ResolvedLimit { policy_index, key, cost, options: LimitOptions::default(), assigned: None }
    }
}

pub(in crate::shard) type ResolvedLimits = SmallVec<[ResolvedLimit; 2]>;

/// The refusal of a command with a key that a split has moved.
pub(in crate::shard) const MOVED: Refusal = Refusal::Invalid(reasons::MOVED);

impl Keys {
    /// Returns whether no split has given `key` away.
    #[inline]
    pub(in crate::shard) fn owns(&self, key: Fingerprint) -> bool {
        self.owned.contains(key.ring)
    }

    /// Resolves a key that a command names without a cost.
    pub(in crate::shard) fn resolve_key(
        &self,
        policy: PolicyId,
        fingerprint: Fingerprint,
    ) -> Result<ResolvedLimit, Refusal> {
        if !self.owns(fingerprint) {
            return Err(MOVED);
        }
        let at = self.installed.find(policy).ok_or(Refusal::UnknownPolicy(policy))?;
        Ok(self.resolved(at, Key { fingerprint, policy }, Cost::ZERO))
    }

    /// Returns the limit of `key`, whose policy has the index `at`.
    #[inline]
    pub(in crate::shard) fn resolved(&self, at: usize, key: Key, cost: Cost) -> ResolvedLimit {
        ResolvedLimit { assigned: self.assigned(at, key), ..ResolvedLimit::new(at, key, cost) }
    }

    /// Returns [`ResolvedLimit::assigned`] for `key`.
    #[inline]
    pub(in crate::shard) fn assigned(&self, at: usize, key: Key) -> Option<u64> {
        if self.assignments.len() == 0 { None } else { self.find_assigned(at, key) }
    }

    #[inline(never)]
    fn find_assigned(&self, at: usize, key: Key) -> Option<u64> {
        self.installed.is_planned(at).then(|| self.assignments.find(key)).flatten()
    }

    #[inline]
    pub(in crate::shard) fn member(&self, resolved: &ResolvedLimit) -> Option<&Member> {
        self.assignments.get(Fingerprint { table: resolved.assigned?, ring: resolved.key.fingerprint.ring })
    }

    #[inline]
    pub(in crate::shard) fn assignment(&self, resolved: &ResolvedLimit) -> Option<&Assignment> {
        self.member(resolved).map(|member| &member.assignment)
    }

    pub(in crate::shard) fn is_disabled(&self, resolved: &ResolvedLimit) -> bool {
        self.installed.policy(resolved.policy_index).mode == Mode::Disabled
    }

    #[inline]
    pub(in crate::shard) fn effective(&self, resolved: &ResolvedLimit) -> EffectiveLimit<'_> {
        let ResolvedLimit { policy_index: at, options, .. } = *resolved;
        let (assignment, states_used) = (self.assignment(resolved), self.has_shares());
        let forfeited = self.installed.forfeited(at, self.stamp);
        EffectiveLimit { policy: self.installed.policy(at), options, forfeited, assignment, states_used }
    }

    /// Returns the numbers of a limit's key without its override and the caller's.
    pub(in crate::shard) fn base(&self, resolved: &ResolvedLimit) -> Cow<'_, AlgorithmDef> {
        EffectiveLimit::of(self.installed.policy(resolved.policy_index), self.assignment(resolved)).base()
    }
}
