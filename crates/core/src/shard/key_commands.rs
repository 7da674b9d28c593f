//! The execution of adjustments, renewals and overrides.

use std::sync::Arc;

use super::Shard;
use super::keys::resolved::ResolvedLimit;
use super::keys::space::Space;
use super::keys::states::Loaded;
use crate::answer::{Decision, LimitAnswer, Refusal};
use crate::command::Charge;
use crate::ids::{PolicyId, Position};
use crate::key::Fingerprint;
use crate::limit::{AdjustError, State};
use crate::policy::{AlgorithmDef, Mode, Override};
use crate::units::{Cost, Micros};
use crate::{caps, reasons};

impl Shard {
    pub(super) fn adjust(
        &mut self,
        policy: PolicyId,
        key: Fingerprint,
        units: i64,
        window: Option<Micros>,
        position: Position,
    ) -> Result<Decision, Refusal> {
        let (mut resolved, t) = (self.keys.resolve_key(policy, key)?, self.stamp());
        window.into_iter().try_for_each(|window| self.add_caller_window(&mut resolved, window))?;
        let size = Cost::new(units.unsigned_abs()).ok_or(Refusal::Invalid(reasons::ADJUSTMENT_RANGE))?;
        let state = self.keys.stored_state(&resolved, t);
        let algorithm = self.keys.effective(&resolved).algorithm(&state);
        state.usage().can_adjust(&algorithm, t, units).map_err(|error| match error {
            AdjustError::Unsupported => Refusal::Invalid(reasons::NOT_ADJUSTABLE),
            AdjustError::LogOverflow => Refusal::Invalid(reasons::LOG_OVERFLOW),
        })?;
        let has_usage = !state.usage().is_recovered(&algorithm, t);
        let fits = match units {
            1.. => self.keys.overruns_without_capacity(&[resolved]).is_empty(),
            ..=-1 if has_usage => self.keys.secure_annotation(&resolved, Space::Share),
            _ => true,
        };
        if !fits {
            return Err(Refusal::TableFull);
        }
        let Loaded { mut state, origin } = self.keys.load(&resolved);
        let limit = self.keys.effective(&resolved);
        let states_return = units < 0 && self.version().rules().stated_returns;
        let taken = states_return.then(|| limit.taken_units(&state, t));
        limit.adjust(&mut state, t, units, position);
        let given_back = taken.map(|taken| taken.saturating_sub(limit.taken_units(&state, t)).min(size.get()));
        if has_usage && algorithm.is_first_use() && state.usage().is_recovered(&algorithm, t) {
            state.void_ended_window(position);
        }
        let mut decision = self.report(&resolved, &state, size);
        if let Some(units) = given_back {
            decision.set_given_back(units);
        }
        self.keys.store(&resolved, state, origin);
        Ok(decision)
    }

    /// Returns a granted decision that charged nothing and shows the key's status.
    pub(super) fn report(&self, resolved: &ResolvedLimit, state: &State, cost: Cost) -> Decision {
        let effective = self.keys.effective(resolved);
        let mut limit = LimitAnswer {
            policy: resolved.key.policy,
            allowed: true,
            shadow: effective.policy.mode == Mode::Shadow,
            cost,
            ..LimitAnswer::default()
        };
        effective.report(&mut limit, state, self.stamp());
        Decision::single(limit, self.policy_version())
    }

    pub(super) fn renew(&mut self, receipt: Position, charge: &Charge) -> bool {
        let Ok(resolved) = self.keys.resolve_key(charge.policy, charge.key) else { return false };
        let Loaded { mut state, origin } = self.keys.load(&resolved);
        let algorithm = self.keys.effective(&resolved).algorithm(&state);
        let is_renewed = state.usage_mut().renew(&algorithm, self.stamp(), receipt);
        if is_renewed && self.version().rules().kept_boundaries {
            // A renewed permit keeps its receipt, which the plan's boundary may void.
            state.keep_void_until(state.usage().recovered_at(&algorithm));
        }
        // A state with permits is stored outside its slot, so putting it back stores the change.
        self.keys.put_back(&resolved, state, origin);
        is_renewed
    }

    pub(super) fn set_override(
        &mut self,
        policy: PolicyId,
        key: Fingerprint,
        value: &Arc<Override>,
        top_up: bool,
        position: Position,
    ) -> Result<Decision, Refusal> {
        let (resolved, t) = (self.keys.resolve_key(policy, key)?, self.stamp());
        if self.keys.installed.policy(resolved.policy_index).validate_override_up_to(value, caps::EXACT_UNITS).is_err()
        {
            return Err(Refusal::Invalid(reasons::OVERRIDE));
        }
        if self.keys.installed.policy(resolved.policy_index).excludes_override(value) {
            return Err(Refusal::Invalid(reasons::WINDOW_UNDER_CREDITS));
        }
        if value.until.is_some_and(|until| until <= t) {
            self.remove_override(policy, key, position)?;
            return Ok(self.report(&resolved, &self.keys.stored_state(&resolved, t), Cost::ZERO));
        }
        if self.keys.table().overrides() >= caps::OVERRIDES && self.keys.override_at(resolved.key, t).is_none() {
            return Err(Refusal::Invalid(reasons::TOO_MANY_OVERRIDES));
        }
        if !self.keys.secure_annotation(&resolved, Space::AllFree) {
            return Err(Refusal::TableFull);
        }
        let Loaded { mut state, origin } = self.keys.load(&resolved);
        let size_before = self.keys.effective(&resolved).algorithm(&state).size();
        self.keys.installed.set_override(
            (resolved.policy_index, self.keys.member(&resolved)),
            &mut state,
            Some(value.clone()),
            t,
            position,
        );
        let gain = match self.keys.effective(&resolved).algorithm(&state) {
            AlgorithmDef::TokenBucket { capacity, .. } if top_up => capacity.saturating_sub(size_before),
            _ => 0,
        };
        self.keys.effective(&resolved).adjust(&mut state, t, -(gain as i64), position);
        let mut decision = self.report(&resolved, &state, Cost::new(gain).unwrap_or(Cost::MAX));
        if self.keys.effective(&resolved).is_unlimited(&state) {
            decision.limits.clear();
        }
        self.keys.store(&resolved, state, origin);
        Ok(decision)
    }

    /// Removes a key's override. Returns whether it had one.
    pub(super) fn remove_override(
        &mut self,
        policy: PolicyId,
        key: Fingerprint,
        position: Position,
    ) -> Result<bool, Refusal> {
        let resolved = self.keys.resolve_key(policy, key)?;
        let Loaded { mut state, origin } = self.keys.load(&resolved);
        let has_override = state.overridden().is_some();
        if has_override {
            self.keys.installed.set_override(
                (resolved.policy_index, self.keys.member(&resolved)),
                &mut state,
                None,
                self.stamp(),
                position,
            );
        }
        self.keys.put_back(&resolved, state, origin);
        Ok(has_override)
    }
}
