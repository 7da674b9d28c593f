//! The shares of a shard's memory budgets, which keep one policy or principal from crowding out the others.
//!
//! From version 4 on, an owner may take more of a budget only while it would then hold at most 8 times
//! what stays free. One owner alone stops at 8/9 of the budget, the next at 8/9 of the rest, and a small one nearly
//! always finds space. This is the dynamic threshold rule of shared switch buffers. Below that version, an owner may
//! take whatever is free.
//!
//! While all owners together are below 8/9, each of them passes, so an ordinary check looks at no owner's share.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::Keys;
use crate::caps;
use crate::ids::PolicyId;
use crate::units::Stamp;
use crate::version::ShardVersion;

/// The most that an owner may hold, as a multiple of the free space. It is part of how commands decide.
const HELD_PER_FREE: u64 = 8;
/// The maximum number of owners and budgets whose latest refusal is remembered.
const MAX_REFUSALS: usize = 1024;

/// One of a shard's memory budgets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Budget {
    /// The number of keys: [`Bounds::keys`](crate::Bounds::keys).
    Keys,
    /// The bytes of sliding logs, holds, permits, overrides, blocks, assignments and usage records:
    /// [`Bounds::log_bytes`](crate::Bounds::log_bytes).
    LogBytes,
    /// The bytes of the records of idempotency keys.
    IdempotencyKeys,
    /// The bytes of the records of handles.
    Handles,
}

impl Budget {
    /// The budgets, in the order of their discriminants.
    #[doc(hidden)]
    pub const ALL: [Budget; 4] = [Budget::Keys, Budget::LogBytes, Budget::IdempotencyKeys, Budget::Handles];

    /// Returns the most that one owner may hold under `bound`.
    #[doc(hidden)]
    pub fn one_owner(bound: u64) -> u64 {
        threshold(bound)
    }

    /// Returns the smallest bound under which one owner may hold `held`.
    #[doc(hidden)]
    pub fn bound_for(held: u64) -> u64 {
        held + held.div_ceil(HELD_PER_FREE)
    }

    /// Returns the most that one shard at `version` may hold, however much memory its nodes have.
    pub fn cap_at(self, version: ShardVersion) -> u64 {
        match self {
            Budget::Keys => caps::KEYS,
            _ if version.rules().large_budgets => caps::BUDGET_BYTES,
            Budget::LogBytes => caps::LOG_BYTES,
            Budget::IdempotencyKeys | Budget::Handles => caps::SESSION_BYTES,
        }
    }
}

/// The holder of a share.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Owner {
    /// A policy, which owns its keys and their bytes.
    Policy(PolicyId),
    /// A principal, which owns its idempotency records. The name is empty for records that were stored without one.
    Principal(Arc<str>),
}

/// One owner's use of one budget of a shard.
///
/// ```
/// use quorate_core::{HashRange, Shard, ShardId};
/// assert!(Shard::new(ShardId(1), HashRange::WHOLE).inspect().memory_shares().is_empty());
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemoryShare {
    /// The budget.
    pub budget: Budget,
    /// The owner.
    pub owner: Owner,
    /// The owner's keys for [`Budget::Keys`], and otherwise its bytes.
    pub held: u64,
    /// The most that the owner could hold while the others hold what they do now. It may be below `held`.
    pub most: u64,
    /// The last time at which the owner got no more: a command was refused, a key was evicted, or a charge or block was
    /// skipped. It is not replicated state, so a replica forgets it when it restarts.
    pub refused_at: Option<Stamp>,
}

/// The use of one budget, as one owner sees it.
#[derive(Clone, Copy, Debug)]
pub(in crate::shard) struct BudgetUse {
    pub(in crate::shard) held: u64,
    /// The use by all owners. It may exceed the bound.
    pub(in crate::shard) used: u64,
    pub(in crate::shard) bound: u64,
}

impl BudgetUse {
    /// Returns the most that the owner may hold.
    pub(in crate::shard) fn most(self) -> u64 {
        threshold(self.bound.saturating_sub(self.used.saturating_sub(self.held)))
    }

    pub(in crate::shard) fn has_free_space(self) -> bool {
        self.used < self.bound
    }

    /// Returns whether the owner may take `more`.
    pub(in crate::shard) fn admits(self, more: u64) -> bool {
        self.held.saturating_add(more) <= self.most()
    }
}

/// Returns the most that one owner may hold of `space`, which no other owner uses.
#[inline]
fn threshold(space: u64) -> u64 {
    if crate::planted!(OwnerTakesAllMemory) {
        return space;
    }
    space - space.div_ceil(HELD_PER_FREE + 1)
}

/// The latest refusal of each owner and budget.
#[derive(Clone, Debug, Default)]
pub(in crate::shard) struct Refusals(pub(in crate::shard) BTreeMap<(Budget, Owner), Stamp>);

impl Keys {
    /// Returns whether the shard's version divides its memory into shares.
    #[inline]
    pub(in crate::shard) fn has_shares(&self) -> bool {
        self.version.rules().shares
    }

    /// Returns the use and the bound of the budget of keys, or else of log bytes.
    #[inline]
    pub(in crate::shard) fn table_use(&self, budget: Budget) -> (u64, u64) {
        match budget {
            Budget::Keys => (self.table.len() + self.resets.len(), self.max_keys()),
            _ => (self.table.log_bytes() + self.assignments.bytes(), self.bounds.log_bytes),
        }
    }

    /// Returns the share of keys, or else of log bytes, of the policy at index `at`.
    pub(in crate::shard) fn policy_share(&self, budget: Budget, at: usize) -> BudgetUse {
        let (used, bound) = self.table_use(budget);
        let history = &self.installed.histories()[at];
        if crate::planted!(ShareOmitsOldGenerations) && budget == Budget::Keys {
            return BudgetUse { held: history.keys, used, bound };
        }
        let held = if budget == Budget::Keys { history.all_keys() } else { self.table.policy_log_bytes(history.id) };
        BudgetUse { held, used, bound }
    }

    /// Returns whether every policy may take `more` keys or log bytes.
    #[inline]
    pub(in crate::shard) fn admits_all(&self, budget: Budget, more: u64) -> bool {
        let (used, bound) = self.table_use(budget);
        used + more <= if self.has_shares() { threshold(bound) } else { bound }
    }

    /// Returns whether the policy at index `at` may take `more` keys or log bytes.
    #[inline]
    pub(in crate::shard) fn admits(&self, budget: Budget, at: usize, more: u64) -> bool {
        self.admits_all(budget, more) || self.is_within_share(budget, at, more)
    }

    #[cold]
    fn is_within_share(&self, budget: Budget, at: usize, more: u64) -> bool {
        self.has_shares() && self.policy_share(budget, at).admits(more)
    }

    /// Records that `owner` got no more of `budget`.
    pub(in crate::shard) fn note_refusal(&mut self, budget: Budget, owner: Owner) {
        let refusals = &mut self.refusals.0;
        refusals.insert((budget, owner), self.stamp);
        if refusals.len() > MAX_REFUSALS
            && let Some(oldest) = refusals.iter().min_by_key(|(_, at)| **at).map(|(key, _)| key.clone())
        {
            refusals.remove(&oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn owner_may_hold_eight_times_what_stays_free(held in 0..99_u64, others in 0..99_u64, bound in 0..200_u64, more in 1..9_u64) {
            let stays_free = i128::from(bound) - i128::from(held + others + more);
            let is_allowed = i128::from(held + more) <= 8 * stays_free;
            prop_assert_eq!(BudgetUse { held, used: held + others, bound }.admits(more), is_allowed);
        }
    }

    #[test]
    fn largest_bound_does_not_overflow() {
        assert!(BudgetUse { held: 1 << 60, used: 1 << 61, bound: u64::MAX }.admits(1 << 20));
    }
}
