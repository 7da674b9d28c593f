//! Read-only views for operators: the status of one key, and the list of overrides.

use std::sync::Arc;

use super::Shard;
use super::listing::Cursor;
use crate::caps;
use crate::ids::{PolicyId, Position};
use crate::key::Fingerprint;
use crate::limit::{EffectiveLimit, ForfeitedFraction};
use crate::policy::{AlgorithmDef, Assignment, Override};
use crate::table::Key;
use crate::units::{Micros, Stamp};

/// The status of one key under one policy.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[allow(deprecated)]
pub struct KeyStatus {
    /// The policy.
    pub policy: PolicyId,
    /// The key's effective numbers: the policy's, changed by its plan and then by its override.
    pub effective: AlgorithmDef,
    #[doc(hidden)]
    #[deprecated(note = "use `effective`")]
    pub algorithm: crate::policy::Algorithm,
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
    /// The override that is in force.
    pub overridden: Option<Arc<Override>>,
    /// The key's assignment, if its plan names the policy.
    pub assignment: Option<Assignment>,
    /// Whether the key's override or plan makes it unlimited.
    pub unlimited: bool,
    /// The units that count, even past the limit, if the algorithm [reports them](AlgorithmDef::reports_used).
    pub used: Option<u64>,
    /// The effect of forfeits on the policy's keys in this shard, while it lasts.
    pub forfeit: Option<ForfeitStatus>,
}

/// The allowance that a policy's unused keys in one shard are short of because of forfeits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ForfeitStatus {
    /// The units that an unused key without an override is short of. A key that was reset since has them back.
    pub units: u64,
    /// Under a policy with `caller_limit`, the part of each check's limit that counts as used, in parts per million. A
    /// reset does not return it.
    pub fraction_ppm: u32,
    /// The part that counts for this key. It can differ if the key has, or has had, a window of its own.
    pub key_fraction_ppm: u32,
    /// The time until such a key has fully recovered.
    pub recovers_after: Micros,
    /// Whether the leader keeps the policy's escrow closed, so that checks wait for their commit.
    pub suspends_escrow: bool,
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

impl Shard {
    /// Returns the status of a key at `stamp` (or at the shard's time, if later), whatever the policy's mode. Returns
    /// `None` if the policy is not installed, or a split has moved the key.
    pub fn key_status(&self, stamp: Stamp, policy: PolicyId, key: Fingerprint) -> Option<KeyStatus> {
        let (resolved, t) = (self.resolve_key(policy, key).ok()?, self.time_at(stamp));
        let (effective, state) = (self.effective(&resolved), self.stored_state(&resolved, t));
        let (status, algorithm) = (effective.status(&state, t), effective.algorithm(&state));
        #[allow(deprecated)]
        Some(KeyStatus {
            policy,
            algorithm: (&algorithm).into(),
            has_state: !state.is_recovered(&effective.base(), t),
            limit: status.limit,
            remaining: status.remaining,
            debt: state.usage().debt(&algorithm, t),
            used: algorithm.reports_used().then(|| effective.used_units(&state, t)),
            assignment: effective.planned().cloned(),
            unlimited: effective.is_unlimited(&state),
            effective: algorithm,
            reset_after: status.reset_after,
            blocked_until: state.blocked_until(t),
            overridden: state.overridden().cloned(),
            forfeit: self.forfeit_status(resolved.policy_index, effective.fraction(&state, t), t),
        })
    }

    fn forfeit_status(&self, at: usize, of_key: ForfeitedFraction, t: Stamp) -> Option<ForfeitStatus> {
        let forfeited = self.installed.forfeited(at, t);
        let unused = EffectiveLimit { forfeited, ..EffectiveLimit::of(self.installed.policy(at), None) };
        let status = unused.status(self.installed.default_state(at).at(t), t);
        let shown = if of_key.ppm > 0 { Some(&of_key) } else { forfeited };
        (status.remaining < status.limit || shown.is_some()).then(|| ForfeitStatus {
            units: status.limit - status.remaining,
            fraction_ppm: forfeited.map_or(0, |forfeited| forfeited.ppm),
            key_fraction_ppm: of_key.ppm,
            recovers_after: shown.map_or(status.reset_after, |it| status.reset_after.max(Micros(it.until.0 - t.0))),
            suspends_escrow: self.installed.policy(at).has_escrow() && self.is_escrow_suspended(at, t),
        })
    }

    /// Returns whether a permit that the check with this `receipt` took for a key counts at `stamp` (or at the shard's
    /// time, if later). Returns `None` if the policy is not installed or is no concurrency limit, or a split has moved
    /// the key.
    pub fn permit_counts(&self, stamp: Stamp, receipt: Position, policy: PolicyId, key: Fingerprint) -> Option<bool> {
        let (resolved, t) = (self.resolve_key(policy, key).ok()?, self.time_at(stamp));
        let state = self.stored_state(&resolved, t);
        state.usage().permit_counts(&self.effective(&resolved).algorithm(&state), t, receipt)
    }

    /// Returns the [status](Self::key_status) of one key under each policy for which it has state, an override or a plan.
    /// `fingerprint` gives the key's fingerprint under a policy.
    pub fn explain(&self, stamp: Stamp, fingerprint: impl Fn(PolicyId) -> Fingerprint) -> Vec<KeyStatus> {
        let policies = self.policy_defs().iter();
        let statuses = policies.filter_map(|policy| self.key_status(stamp, policy.id, fingerprint(policy.id)));
        statuses
            .filter(|status| status.has_state || status.overridden.is_some() || status.assignment.is_some())
            .collect()
    }

    /// Lists the overrides that are in force at `stamp`, of one policy or of all, in the order of their fingerprints.
    /// Returns at most `max`, and examines at most [`caps::OVERRIDES_PER_PAGE`].
    pub fn overrides(&self, stamp: Stamp, policy: Option<PolicyId>, from: Cursor, max: usize) -> OverridePage {
        let (t, mut overrides) = (self.time_at(stamp), Vec::new());
        for (examined, key) in self.table.overridden_from(from.0).enumerate() {
            if overrides.len() >= max.max(1) || examined >= caps::OVERRIDES_PER_PAGE {
                return OverridePage { overrides, next: Some(Cursor(key)) };
            }
            if policy.is_none_or(|policy| policy == key.policy) && self.owns(key.fingerprint) {
                overrides.extend(self.override_at(key, t).map(|value| (key.policy, value)));
            }
        }
        OverridePage { overrides, next: None }
    }

    /// Returns the number of overrides, including those that are gone but have not been swept yet.
    pub fn override_count(&self) -> u64 {
        self.table.overrides()
    }

    /// Returns the override of `key` that is in force at `t`, without migrating the key's usage.
    pub(super) fn override_at(&self, key: Key, t: Stamp) -> Option<Arc<Override>> {
        let (at, entry) = (self.installed.find(key.policy)?, self.table.get(key)?);
        let value = entry.state.overridden().filter(|value| value.until.is_none_or(|until| t < until))?;
        self.installed.keeps_algorithm_since(at, entry.generation).then(|| value.clone())
    }
}
