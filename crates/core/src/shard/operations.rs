//! The execution of [operations](Operation): adjustments, renewals, overrides, and the checks that they extend.

use std::sync::Arc;

use super::Shard;
use super::check::{Loaded, answer};
use super::eviction::KEYS_SWEPT_FIRST;
use super::resolved::ResolvedLimit;
use super::shares::{Budget, Owner};
use crate::answer::{Answer, Decision, LimitAnswer, Receipt, Refusal};
use crate::command::{Charge, Check};
use crate::ids::{PolicyId, Position};
use crate::key::Fingerprint;
use crate::limit::{AdjustError, State};
use crate::operation::Operation;
use crate::policy::{Algorithm, Mode, Override};
use crate::table::Key;
use crate::units::{Cost, Micros};
use crate::{caps, reasons};

/// The bytes that the first annotation adds to a key, besides an override.
const ANNOTATION_BYTES: u64 = 256;

/// The memory that a command may use.
#[derive(Clone, Copy)]
pub(super) enum Space {
    /// The share of the key's policy.
    Share,
    /// All that is free, so that an operator can ban a key during a flood.
    AllFree,
}

impl Shard {
    /// Executes an operation at `receipt`. Returns its answer, with `receipt` or, for a repeat, the original receipt.
    pub(super) fn operate(&mut self, operation: &Operation, receipt: &Receipt) -> (Receipt, Answer) {
        let position = receipt.position();
        let answer = match operation {
            Operation::Idempotent(operation) => return self.execute_once(operation, receipt),
            Operation::Check { check, limits, ttl } => answer(self.check_with_limits(check, limits, *ttl, position)),
            Operation::Lease { check, ttl } => self.lease(check, *ttl, position),
            Operation::Adjust { policy, key, units } => answer(self.adjust(*policy, *key, *units)),
            Operation::Renew { receipt, charges } => Answer::Undone(
                charges.iter().fold(0, |sum, charge| sum.saturating_add(self.renew(*receipt, charge).into())),
            ),
            Operation::Reset { policy, key } => count(self.reset(*policy, *key, position)),
            Operation::SetOverride { policy, key, value, top_up } => {
                answer(self.set_override(*policy, *key, value, *top_up, position))
            }
            Operation::RemoveOverride { policy, key } => count(self.remove_override(*policy, *key, position)),
        };
        (*receipt, answer)
    }

    /// Resolves a key that a command names without a cost.
    pub(super) fn resolve_key(&self, policy: PolicyId, fingerprint: Fingerprint) -> Result<ResolvedLimit, Refusal> {
        let at = self.installed.find(policy).ok_or(Refusal::UnknownPolicy(policy))?;
        Ok(ResolvedLimit::new(at, Key { fingerprint, policy }, Cost::ZERO))
    }

    fn lease(&mut self, check: &Check, ttl: Micros, position: Position) -> Answer {
        let mut limits = check.limits.iter().filter_map(|limit| self.resolve_key(limit.policy, limit.key).ok());
        if limits.any(|limit| self.override_at(limit.key, self.stamp).is_some()) {
            return Answer::Refused(Refusal::Invalid(reasons::LEASE_OVERRIDDEN));
        }
        self.reserve(check, ttl, position)
    }

    fn adjust(&mut self, policy: PolicyId, key: Fingerprint, units: i64) -> Result<Decision, Refusal> {
        let (resolved, t) = (self.resolve_key(policy, key)?, self.stamp);
        let size = Cost::new(units.unsigned_abs()).ok_or(Refusal::Invalid(reasons::ADJUSTMENT_RANGE))?;
        let state = self.stored_state(&resolved, t);
        let rule = self.terms(&resolved).rule(&state);
        rule.can_adjust(state.usage(), t, units).map_err(|error| match error {
            AdjustError::Unsupported => Refusal::Invalid(reasons::NOT_ADJUSTABLE),
            AdjustError::LogOverflow => Refusal::Invalid(reasons::LOG_OVERFLOW),
        })?;
        let has_usage = !state.usage().is_recovered(&rule.algorithm, t);
        let fits = match units {
            1.. => self.overruns_without_capacity(&[resolved]).is_empty(),
            ..=-1 if has_usage => self.secure_annotation(&resolved, Space::Share),
            _ => true,
        };
        if !fits {
            return Err(Refusal::TableFull);
        }
        let Loaded { mut state, origin } = self.load(&resolved);
        self.adjust_state(&resolved, &mut state, units);
        let decision = self.report(&resolved, &state, size);
        self.store(&resolved, state, origin);
        Ok(decision)
    }

    fn adjust_state(&self, resolved: &ResolvedLimit, state: &mut State, units: i64) {
        let rule = self.terms(resolved).rule(state);
        let before = state.usage().recovered_at(&rule.algorithm);
        rule.adjust(state.usage_mut(), self.stamp, units);
        if state.usage().recovered_at(&rule.algorithm).max(self.stamp) < before {
            let annotated = state.annotate();
            annotated.refundable_until = annotated.refundable_until.max(before);
        }
    }

    /// Returns a granted decision that charged nothing and shows the key's status.
    fn report(&self, resolved: &ResolvedLimit, state: &State, cost: Cost) -> Decision {
        let terms = self.terms(resolved);
        let status = terms.status(state, self.stamp);
        let limit = LimitAnswer {
            policy: resolved.key.policy,
            allowed: true,
            shadow: terms.policy.mode == Mode::Shadow,
            limit: status.limit,
            remaining: status.remaining,
            reset_after: status.reset_after,
            cost,
            ..LimitAnswer::default()
        };
        Decision::single(limit, self.policies().version)
    }

    fn renew(&mut self, receipt: Position, charge: &Charge) -> bool {
        let Ok(resolved) = self.resolve_key(charge.policy, charge.key) else { return false };
        let Loaded { mut state, origin } = self.load(&resolved);
        let is_renewed = self.terms(&resolved).rule(&state).renew(state.usage_mut(), self.stamp, receipt);
        // A state with permits is stored outside its slot, so putting it back stores the change.
        self.put_back(&resolved, state, origin);
        is_renewed
    }

    fn set_override(
        &mut self,
        policy: PolicyId,
        key: Fingerprint,
        value: &Arc<Override>,
        top_up: bool,
        position: Position,
    ) -> Result<Decision, Refusal> {
        let (resolved, t) = (self.resolve_key(policy, key)?, self.stamp);
        let (definition, options) = (self.installed.policy(resolved.policy_index), self.catalog().options(policy));
        if value.validate_up_to(definition, options, caps::EXACT_UNITS).is_err() {
            return Err(Refusal::Invalid(reasons::OVERRIDE));
        }
        if value.until.is_some_and(|until| until <= t) {
            self.remove_override(policy, key, position)?;
            return Ok(self.report(&resolved, &self.stored_state(&resolved, t), Cost::ZERO));
        }
        if self.table.overrides() >= caps::OVERRIDES && self.override_at(resolved.key, t).is_none() {
            return Err(Refusal::Invalid(reasons::TOO_MANY_OVERRIDES));
        }
        if !self.secure_annotation(&resolved, Space::AllFree) {
            return Err(Refusal::TableFull);
        }
        let Loaded { mut state, origin } = self.load(&resolved);
        let size_before = self.terms(&resolved).rule(&state).size();
        self.installed.set_override(resolved.policy_index, &mut state, Some(value.clone()), t, position);
        let gain = match self.terms(&resolved).rule(&state).algorithm {
            Algorithm::TokenBucket { capacity, .. } if top_up => capacity.saturating_sub(size_before),
            _ => 0,
        };
        self.adjust_state(&resolved, &mut state, -(gain as i64));
        let mut decision = self.report(&resolved, &state, Cost::new(gain).unwrap_or(Cost::MAX));
        if value.unlimited {
            decision.limits.clear();
        }
        self.store(&resolved, state, origin);
        Ok(decision)
    }

    /// Removes a key's override. Returns whether it had one.
    fn remove_override(&mut self, policy: PolicyId, key: Fingerprint, position: Position) -> Result<bool, Refusal> {
        let resolved = self.resolve_key(policy, key)?;
        let Loaded { mut state, origin } = self.load(&resolved);
        let has_override = state.overridden().is_some();
        if has_override {
            self.installed.set_override(resolved.policy_index, &mut state, None, self.stamp, position);
        }
        self.put_back(&resolved, state, origin);
        Ok(has_override)
    }

    /// Returns whether `space` has capacity to annotate a key, after a short sweep if necessary. Evicts nothing.
    pub(super) fn secure_annotation(&mut self, resolved: &ResolvedLimit, space: Space) -> bool {
        let ResolvedLimit { policy_index: at, key, .. } = *resolved;
        let fits = |shard: &Shard, budget, more| match space {
            Space::Share if shard.has_shares() => shard.admits(budget, at, more),
            _ => shard.policy_share(budget, at).has_free_space(),
        };
        let lacking = |shard: &Shard| match shard.table.get(key) {
            Some(entry) if entry.state.annotations().is_some() => None,
            None if !fits(shard, Budget::Keys, 1) => Some(Budget::Keys),
            _ => (!fits(shard, Budget::LogBytes, ANNOTATION_BYTES)).then_some(Budget::LogBytes),
        };
        if lacking(self).is_none() {
            return true;
        }
        self.sweep_some(KEYS_SWEPT_FIRST);
        let Some(budget) = lacking(self) else { return true };
        self.note_refusal(budget, Owner::Policy(key.policy));
        false
    }
}

fn count(changed: Result<bool, Refusal>) -> Answer {
    changed.map_or_else(Answer::Refused, |changed| Answer::Undone(changed.into()))
}
