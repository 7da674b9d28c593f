//! Read-only views for operators: the status of one key, the list of overrides, and the use of memory.

use std::sync::Arc;

use super::Shard;
use super::billing::listing::Cursor;
use super::forfeit::shortfall::ForfeitStatus;
use super::idempotency::Pool;
use super::keys::shares::{Budget, BudgetUse, MemoryShare, Owner};
use crate::caps;
use crate::ids::{PolicyId, Position};
use crate::key::Fingerprint;
use crate::policy::{AlgorithmDef, Assignment, Override};
use crate::units::{Micros, Stamp};

/// The status of one key under one policy.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyStatus {
    /// The policy.
    pub policy: PolicyId,
    /// The key's effective numbers: the policy's, changed by its plan and then by its override.
    pub effective: AlgorithmDef,
    /// Whether the key has usage that still counts, or is blocked.
    pub has_state: bool,
    /// The maximum number of unit-cost requests that the key could be granted at once if it were idle.
    pub limit: u64,
    /// The number of unit-cost requests that would be granted now.
    pub remaining: u64,
    /// The units by which the usage exceeds the limit, as after an adjustment or a lowered limit. Always 0 for a leaky
    /// bucket.
    pub debt: u64,
    /// The time until the key has fully recovered, if no further requests arrive.
    pub reset_after: Micros,
    /// The end of the block that is in force.
    pub blocked_until: Option<Stamp>,
    /// The key's override.
    pub overridden: Option<Arc<Override>>,
    /// The part of it that [applies](Override::in_force) under the key's plan.
    pub in_force: Option<Arc<Override>>,
    /// The end of the key's period, if a change of its plan or anchor has given it one that its calendar lacks.
    pub period_end: Option<Stamp>,
    /// The key's assignment, if its plan names the policy.
    pub assignment: Option<Assignment>,
    /// Whether the key's override or plan makes it unlimited.
    pub unlimited: bool,
    /// The units that count, even past the limit, if the algorithm [reports them](AlgorithmDef::reports_used).
    pub used: Option<u64>,
    /// The effect of forfeits on the policy's keys in this shard, while it lasts.
    pub forfeit: Option<ForfeitStatus>,
    /// The key's balance, if the policy has `credits`.
    pub credits: Option<i64>,
}

/// One page of a shard's overrides.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct OverridePage {
    /// The overrides with their policies. There may be few or none even if more pages follow.
    pub overrides: Vec<(PolicyId, Arc<Override>)>,
    /// The start of the next page, or `None` if this is the last.
    pub next: Option<Cursor>,
}

/// Read access to the status of a shard's keys, and to its use of memory.
#[derive(Clone, Copy, Debug)]
pub struct Inspection<'a> {
    pub(in crate::shard) shard: &'a Shard,
}

impl Shard {
    /// Returns read access to the status of the keys, and to the use of memory.
    pub fn inspect(&self) -> Inspection<'_> {
        Inspection { shard: self }
    }
}

impl Inspection<'_> {
    /// Returns how many totals this replica has dropped before their `keep_usage` had passed, because their policy had no
    /// memory for newer ones, and the time of the last. It is not replicated state, so a replica forgets it when it restarts.
    pub fn dropped_totals(self) -> (u64, Stamp) {
        self.shard.keys.dropped_totals
    }

    /// Returns the status of a key at `stamp` (or at the shard's time, if later), whatever the policy's mode. Returns
    /// `None` if the policy is not installed, or a split has moved the key.
    pub fn key_status(self, stamp: Stamp, policy: PolicyId, key: Fingerprint) -> Option<KeyStatus> {
        let t = self.shard.time_at(stamp);
        let resolved = self.shard.keys.resolve_key_at(policy, key, t).ok()?;
        let (effective, state) = (self.shard.keys.effective(&resolved), self.shard.keys.stored_state(&resolved, t));
        let (status, algorithm) = (effective.status(&state, t), effective.algorithm(&state));
        Some(KeyStatus {
            policy,
            has_state: !state.is_recovered(&effective.base(), t),
            limit: status.limit,
            remaining: status.remaining,
            debt: state.usage().debt(&algorithm, t).saturating_sub(state.spent_credits()),
            credits: effective.policy.credits.then(|| state.balance(t)),
            used: algorithm.reports_used().then(|| effective.used_units(&state, t)),
            assignment: effective.planned().cloned(),
            unlimited: effective.is_unlimited(&state),
            effective: algorithm,
            reset_after: status.reset_after,
            blocked_until: state.blocked_until(t),
            overridden: state.whole_override().cloned(),
            in_force: state.overridden().cloned(),
            period_end: state.own_period().and_then(|_| effective.own(&state).next_reset(t)),
            forfeit: self.shard.forfeit_status(resolved.policy_index, effective.fraction(&state, t), t),
        })
    }

    /// Returns whether a permit that the check with this `receipt` took for a key counts at `stamp` (or at the shard's
    /// time, if later). Returns `None` if the policy is not installed or is no concurrency limit, or a split has moved
    /// the key.
    pub fn permit_counts(self, stamp: Stamp, receipt: Position, policy: PolicyId, key: Fingerprint) -> Option<bool> {
        let t = self.shard.time_at(stamp);
        let resolved = self.shard.keys.resolve_key_at(policy, key, t).ok()?;
        let state = self.shard.keys.stored_state(&resolved, t);
        state.usage().permit_counts(&self.shard.keys.effective(&resolved).algorithm(&state), t, receipt)
    }

    /// Returns the [status](Self::key_status) of one key under each policy for which it has state, an override, a plan or a balance.
    /// `fingerprint` gives the key's fingerprint under a policy.
    pub fn explain(self, stamp: Stamp, fingerprint: impl Fn(PolicyId) -> Fingerprint) -> Vec<KeyStatus> {
        let policies = self.shard.policy_defs().iter();
        let statuses = policies.filter_map(|policy| self.key_status(stamp, policy.id, fingerprint(policy.id)));
        statuses
            .filter(|status| {
                status.has_state
                    || status.overridden.is_some()
                    || status.assignment.is_some()
                    || status.credits.is_some_and(|balance| balance != 0)
            })
            .collect()
    }

    /// Lists the overrides that are in force at `stamp`, of one policy or of all, in the order of their fingerprints.
    /// Returns at most `max`, and examines at most [`caps::OVERRIDES_PER_PAGE`].
    pub fn overrides(self, stamp: Stamp, policy: Option<PolicyId>, from: Cursor, max: usize) -> OverridePage {
        let (t, mut overrides) = (self.shard.time_at(stamp), Vec::new());
        for (examined, key) in self.shard.keys.table().overridden_from(from.0).enumerate() {
            if overrides.len() >= max.max(1) || examined >= caps::OVERRIDES_PER_PAGE {
                return OverridePage { overrides, next: Some(Cursor(key)) };
            }
            if policy.is_none_or(|policy| policy == key.policy) && self.shard.keys.owns(key.fingerprint) {
                overrides.extend(self.shard.keys.override_at(key, t).map(|value| (key.policy, value)));
            }
        }
        OverridePage { overrides, next: None }
    }

    /// Returns each owner's use of each budget that it uses or was refused, ordered by budget and owner. The cost does
    /// not depend on the number of keys.
    pub fn memory_shares(self) -> Vec<MemoryShare> {
        let mut shares = Vec::new();
        let mut add = |budget, owner: Owner, share: BudgetUse| {
            let refused_at = self.shard.keys.refusals.0.get(&(budget, owner.clone())).copied();
            let free = share.bound.saturating_sub(share.used);
            let most = if self.shard.keys.has_shares() { share.most() } else { share.held.saturating_add(free) };
            if share.held > 0 || refused_at.is_some() {
                shares.push(MemoryShare { budget, owner, held: share.held, most, refused_at });
            }
        };
        for budget in [Budget::Keys, Budget::LogBytes] {
            for (at, policy) in self.shard.policy_defs().iter().enumerate() {
                add(budget, Owner::Policy(policy.id), self.shard.keys.policy_share(budget, at));
            }
        }
        for pool in [Pool::Keys, Pool::Handles] {
            let refused = self.shard.keys.refusals.0.keys().filter_map(|(budget, owner)| match owner {
                Owner::Principal(name) if *budget == pool.budget() => Some(name),
                _ => None,
            });
            let mut owners: Vec<&Arc<str>> = self.shard.records.owners(pool).chain(refused).collect();
            owners.sort_unstable();
            owners.dedup();
            for owner in owners {
                let share = self.shard.record_share(pool, owner);
                add(pool.budget(), Owner::Principal(Arc::clone(owner)), share);
            }
        }
        shares
    }

    /// Returns the number of overrides, including those that are gone but have not been swept yet.
    pub fn override_count(self) -> u64 {
        self.shard.keys.table().overrides()
    }
}
