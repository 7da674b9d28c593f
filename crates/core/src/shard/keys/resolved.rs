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
use crate::shard::billing::member::Member;
use crate::table::Key;
use crate::units::Cost;
use crate::units::Stamp;

/// One limit of a check, with its policy looked up and duplicates merged.
#[derive(Clone, Copy, Debug)]
pub(in crate::shard) struct ResolvedLimit {
    /// The index of the limit's policy in the installed set.
    pub(in crate::shard) policy_index: usize,
    pub(in crate::shard) key: Key,
    pub(in crate::shard) cost: Cost,
    pub(in crate::shard) options: LimitOptions,
    /// The key's member, if it has one that can affect this policy.
    pub(in crate::shard) assigned: Option<Assigned>,
}

/// A reference to a [`Member`].
#[derive(Clone, Copy, Debug)]
pub(in crate::shard) struct Assigned {
    pub(super) table: u64,
    /// Whether its scheduled change was due at the time for which the limit was resolved.
    pub(super) is_due: bool,
}

impl ResolvedLimit {
    pub(super) fn member_id(&self) -> Option<Fingerprint> {
        Some(Fingerprint { table: self.assigned?.table, ring: self.key.fingerprint.ring })
    }

    pub(super) fn has_due_change(&self) -> bool {
        self.assigned.is_some_and(|assigned| assigned.is_due)
    }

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
        self.resolve_key_at(policy, fingerprint, self.stamp)
    }

    /// Like [`resolve_key`](Self::resolve_key), for a read at `t`.
    pub(in crate::shard) fn resolve_key_at(
        &self,
        policy: PolicyId,
        fingerprint: Fingerprint,
        t: Stamp,
    ) -> Result<ResolvedLimit, Refusal> {
        if !self.owns(fingerprint) {
            return Err(MOVED);
        }
        let at = self.installed.find(policy).ok_or(Refusal::UnknownPolicy(policy))?;
        Ok(self.resolved_at(at, Key { fingerprint, policy }, Cost::ZERO, t))
    }

    /// Returns the limit of `key`, whose policy has the index `at`.
    #[inline]
    pub(in crate::shard) fn resolved(&self, at: usize, key: Key, cost: Cost) -> ResolvedLimit {
        self.resolved_at(at, key, cost, self.stamp)
    }

    /// Like [`resolved`](Self::resolved), for a read at `t`.
    #[inline]
    pub(in crate::shard) fn resolved_at(&self, at: usize, key: Key, cost: Cost, t: Stamp) -> ResolvedLimit {
        ResolvedLimit { assigned: self.assigned(at, key, t), ..ResolvedLimit::new(at, key, cost) }
    }

    /// Returns [`ResolvedLimit::assigned`] for `key`.
    #[inline]
    pub(in crate::shard) fn assigned(&self, at: usize, key: Key, t: Stamp) -> Option<Assigned> {
        if self.assignments.len() == 0 { None } else { self.find_assigned(at, key, t) }
    }

    #[inline(never)]
    fn find_assigned(&self, at: usize, key: Key, t: Stamp) -> Option<Assigned> {
        let (id, member) = self.installed.is_planned(at).then(|| self.assignments.find(key)).flatten()?;
        Some(Assigned { table: id.table, is_due: member.scheduled().is_some_and(|next| next.at <= t) })
    }

    #[inline]
    pub(in crate::shard) fn member(&self, resolved: &ResolvedLimit) -> Option<&Member> {
        self.assignments.get(resolved.member_id()?)
    }

    #[inline]
    pub(in crate::shard) fn assignment(&self, resolved: &ResolvedLimit) -> Option<&Assignment> {
        let member = self.member(resolved)?;
        match member.scheduled() {
            Some(next) if resolved.has_due_change() => next.target.real(),
            _ => member.current(),
        }
    }

    /// Returns whether a limit's key has a scheduled change that is not stored yet.
    #[inline]
    pub(in crate::shard) fn has_scheduled(&self, resolved: &ResolvedLimit) -> bool {
        self.member(resolved).is_some_and(|member| member.scheduled().is_some())
    }

    /// Returns whether a limit's key has a scheduled change that is not due yet.
    pub(in crate::shard) fn awaits_change(&self, resolved: &ResolvedLimit) -> bool {
        self.has_scheduled(resolved) && !resolved.has_due_change()
    }

    pub(in crate::shard) fn is_disabled(&self, resolved: &ResolvedLimit) -> bool {
        self.installed.policy(resolved.policy_index).mode == Mode::Disabled
    }

    #[inline]
    pub(in crate::shard) fn effective(&self, resolved: &ResolvedLimit) -> EffectiveLimit<'_> {
        let ResolvedLimit { policy_index: at, options, .. } = *resolved;
        let assignment = self.assignment(resolved);
        let forfeited = self.installed.forfeited(at, self.stamp);
        EffectiveLimit { policy: self.installed.policy(at), options, forfeited, assignment, version: self.version }
    }

    /// Returns the numbers of a limit's key without its override and the caller's.
    pub(in crate::shard) fn base(&self, resolved: &ResolvedLimit) -> Cow<'_, AlgorithmDef> {
        EffectiveLimit::of(self.installed.policy(resolved.policy_index), self.assignment(resolved)).base()
    }
}
