//! Refunds, settlements and resets.
//!
//! A charge is void if its key was reset, or its effective algorithm, window or rate changed, after it was made.
//! Refunding a void charge does nothing, and settling it charges only the overrun. Units that a reservation still holds
//! have not been charged yet, so they are never void. An early grant that a forfeit replaced was never charged, and
//! cannot be corrected at all.

use super::Shard;
use super::check::Loaded;
use super::eviction::KEYS_SWEPT_FIRST;
use super::resets::Reset;
use super::resolved::{ResolvedLimit, ResolvedLimits};
use super::shares::Budget;
use crate::answer::{Answer, Refusal};
use crate::codec::answer::invalid;
use crate::command::Charge;
use crate::ids::{PolicyId, Position};
use crate::key::Fingerprint;
use crate::limit::{Reservation, State, StateWithMetadata};
use crate::policy::AlgorithmDef;
use crate::table::Key;
use crate::units::{Cost, Micros, Stamp};

impl Shard {
    pub(super) fn refund(&mut self, receipt: Position, at: Stamp, charges: &[Charge], position: Position) -> Answer {
        if self.escrow.is_lost(receipt, at) {
            return Answer::Undone(0);
        }
        let (t, at) = (self.stamp, self.clamp_to_now(at));
        let mut undone = 0;
        for charge in charges {
            if !self.can_return_units(charge) {
                continue;
            }
            let changed = self.correct(charge, (receipt, at), position, |algorithm, state, is_void| {
                !is_void && state.refund(algorithm, t, receipt, at, charge)
            });
            undone += u16::from(changed);
        }
        Answer::Undone(undone)
    }

    pub(super) fn settle(
        &mut self,
        receipt: Position,
        at: Stamp,
        ttl: Micros,
        charges: &[Charge],
        actual: &[Cost],
        position: Position,
    ) -> Answer {
        if charges.len() != actual.len() {
            return Answer::Refused(Refusal::Invalid(invalid::ACTUAL));
        }
        if self.escrow.is_lost(receipt, at) {
            return Answer::Undone(0);
        }
        let (t, at) = (self.stamp, self.clamp_to_now(at));
        let expires = at.saturating_add(Micros(ttl.0.clamp(0, crate::caps::RESERVATION.0)));
        // Only overruns need capacity. Returning unused units to a stored key must succeed even if the table is full.
        let overruns = charges.iter().zip(actual).filter(|(charge, actual)| t < expires && **actual > charge.cost);
        let overruns: ResolvedLimits = overruns.filter_map(|(charge, _)| self.charged_limit(charge)).collect();
        let skipped = self.overruns_without_capacity(&overruns);
        let mut undone = 0;
        for (charge, &actual) in charges.iter().zip(actual).filter(|(charge, _)| !skipped.contains(&Key::of(charge))) {
            if actual < charge.cost && !self.can_return_units(charge) {
                continue;
            }
            let reservation = Reservation { receipt, at, expires, cost: charge.cost };
            let changed = self.correct(charge, (receipt, at), position, |algorithm, state, is_void| match is_void {
                false => state.settle(algorithm, t, reservation, actual, position),
                true => state.charge_overrun(algorithm, t, reservation, actual, position),
            });
            undone += u16::from(changed);
        }
        // An overrun without capacity does not block the other limits. It is reported only if no other limit changed.
        // After a refusal, the sender would not forward the limits that a split has moved.
        if undone == 0
            && skipped.iter().any(|key| self.is_enforced(key.policy))
            && charges.iter().all(|charge| self.owns(charge.key))
        {
            return Answer::Refused(Refusal::TableFull);
        }
        Answer::Undone(undone)
    }

    /// Discards a key's usage and lifts its block, but keeps its override. Returns whether it had either of the two.
    pub(super) fn reset(&mut self, policy: PolicyId, key: Fingerprint, position: Position) -> Result<bool, Refusal> {
        let resolved = self.resolve_key(policy, key)?;
        let key = resolved.key;
        if !self.has_capacity_for_reset(&resolved) {
            return Err(Refusal::TableFull);
        }
        let Loaded { mut state, origin } = self.load(&resolved);
        let recovered_at = state.recovered_at(&self.base(&resolved));
        let mut until = recovered_at;
        *state.usage_mut() = State::NEW;
        if let State::WithMetadata(annotated) = &mut state {
            until = until.max(std::mem::take(&mut annotated.refundable_until));
            annotated.blocked_until = Stamp(0);
        }
        self.store(&resolved, state, origin);
        if until > self.stamp {
            self.resets.put(key, Reset { at: position, until });
            self.sweep.note_reset(until);
        }
        Ok(recovered_at > self.stamp)
    }

    /// Returns whether a reset fits in the table. Its record normally takes the place of the key. But the key must be
    /// stored too if it keeps an annotation, or until the policy's default has recovered from a forfeit.
    fn has_capacity_for_reset(&mut self, resolved: &ResolvedLimit) -> bool {
        let key = resolved.key;
        let stays = |it: &StateWithMetadata| {
            it.overridden.is_some()
                || it.void.is_some()
                || it.fraction.ppm > 0
                || it.record.as_ref().is_some_and(|it| !it.ended.is_empty())
        };
        let keeps_annotation = self.table.get(key).is_some_and(|entry| entry.state.annotations().is_some_and(stays));
        if !keeps_annotation && self.droppable_at(resolved, &State::NEW, true) <= self.stamp {
            return true;
        }
        let fits = |shard: &Shard| {
            let added = u64::from(!shard.table.has(key)) + u64::from(!shard.resets.has(key));
            added == 0 || shard.table.len() + shard.resets.len() + added <= shard.max_keys()
        };
        fits(self) || {
            self.sweep_some(KEYS_SWEPT_FIRST);
            fits(self)
        }
    }

    /// Returns whether units can be returned to the key of `charge`. A key that is not in the table has units to get
    /// back only after a forfeit, and then needs capacity. From [`SHARES`](crate::ShardVersion::SHARES) on, a key with
    /// a charge that can be refunded leaves the table only by eviction.
    fn can_return_units(&self, charge: &Charge) -> bool {
        let fits = |limit: ResolvedLimit| {
            let growth = self.log_growth(&limit, false);
            self.admits_key(limit.policy_index)
                && (growth == 0 || self.admits(Budget::LogBytes, limit.policy_index, growth))
        };
        self.charged_limit(charge).is_none_or(fits) || self.table.has(Key::of(charge))
    }

    /// Clamps a client-supplied stamp so that it is not later than the shard's time.
    fn clamp_to_now(&self, at: Stamp) -> Stamp {
        Stamp(at.0.clamp(0, self.stamp.0))
    }

    /// Returns the limit that `charge` was made to, or `None` if its policy was deleted or a split has moved its key.
    fn charged_limit(&self, charge: &Charge) -> Option<ResolvedLimit> {
        Some(ResolvedLimit { cost: charge.cost, ..self.resolve_key(charge.policy, charge.key).ok()? })
    }

    /// Applies `correction` to the usage that `charge` was made to at `charged_at`, passing it the key's algorithm and
    /// whether the charge is void. `position` is that of the correction. Returns whether the state changed.
    fn correct(
        &mut self,
        charge: &Charge,
        (receipt, charged_at): (Position, Stamp),
        position: Position,
        correction: impl FnOnce(&AlgorithmDef, &mut State, bool) -> bool,
    ) -> bool {
        let Some(resolved) = self.charged_limit(charge) else { return false };
        let ResolvedLimit { policy_index: at, key, .. } = resolved;
        let Loaded { mut state, origin } = self.load(&resolved);
        let is_void = self.installed.is_void(at, self.member(&resolved), &state, (receipt, charged_at))
            || self.resets.is_void(key, receipt);
        let algorithm = self.effective(&resolved).algorithm(&state);
        let usage = state.usage_mut();
        if *usage == State::NEW {
            // A correction reports a change if the state's kind changes, so give it the algorithm's kind first.
            *usage = State::new(&algorithm);
        }
        let is_void = is_void && !usage.is_held(self.stamp, receipt);
        let changed = correction(&algorithm, usage, is_void);
        if changed && algorithm.is_first_use() && usage.is_recovered(&algorithm, self.stamp) {
            state.void_ended_window(position);
        }
        if changed {
            self.store(&resolved, state, origin);
        } else {
            self.put_back(&resolved, state, origin);
        }
        changed
    }
}
