//! Refunds, settlements and resets. [`void`](super::void) decides which charges can no longer be corrected.

use super::Shard;
use super::keys::resets::Reset;
use super::keys::resolved::{ResolvedLimit, ResolvedLimits};
use super::keys::states::Loaded;
use crate::answer::mark::may_have_taken_credits;
use crate::answer::{Answer, Receipt, Refusal};
use crate::answer::{Decision, LimitAnswer};
use crate::codec::answer::invalid;
use crate::command::{Charge, Rollback, ShardCommand};
use crate::ids::{PolicyId, Position};
use crate::key::Fingerprint;
use crate::limit::billing::lots::Moment;
use crate::limit::{Reservation, State};
use crate::policy::AlgorithmDef;
use crate::reasons;
use crate::table::Key;
use crate::units::{Cost, Micros, Stamp};

impl Shard {
    /// Executes `command`, a refund or a rollback that has the receipt `own`. With [`lists_kept`](crate::RecordOptions::is_rollback),
    /// the answer lists the charges that stay in a total.
    ///
    /// Calls `unchanged` with the index of each charge that still counts in full: for lack of memory, or because its
    /// recorded total can no longer be lowered.
    pub(super) fn refund(
        &mut self,
        command: &ShardCommand,
        own: &Receipt,
        lists_kept: bool,
        mut unchanged: impl FnMut(usize),
    ) -> Answer {
        let (receipt, at, charges) = command.as_refund().expect("the caller has matched a refund or a rollback");
        if self.is_lost(receipt, at) {
            return Answer::Undone(0);
        }
        let (t, at) = (self.stamp(), self.clamp_to_now(at));
        let mut undone = 0;
        let mut kept = Decision { allowed: true, version: self.policy_version(), ..Decision::default() };
        for (ordinal, charge @ &Charge { policy, key, cost, .. }) in (0..).zip(charges) {
            let has_memory = self.keys.can_return_units(charge);
            let taken =
                command.rollback().map_or(Rollback::UNKNOWN, |it| it.taken_since(usize::from(ordinal), own.term));
            let changed = has_memory
                && self.correct(charge, Cost::ZERO, (receipt, at), own.position(), |algorithm, state, is_void| {
                    !is_void && state.roll_back(algorithm, t, (receipt, at), charge, taken)
                });
            undone += u16::from(changed);
            let is_kept = !changed && self.records_usage(policy);
            if is_kept || !has_memory {
                unchanged(ordinal.into());
            }
            if lists_kept && is_kept && cost > Cost::ZERO && self.keys.owns(key) {
                kept.limits.push(LimitAnswer {
                    policy,
                    ordinal,
                    cost,
                    allowed: true,
                    charged: true,
                    ..LimitAnswer::default()
                });
            }
        }
        if kept.limits.is_empty() { Answer::Undone(undone) } else { Answer::Decision(kept) }
    }

    fn records_usage(&self, policy: PolicyId) -> bool {
        self.policy_defs().get(policy).is_some_and(|policy| policy.record_usage)
    }

    /// Settles `charges`, and calls `unchanged` as [`refund`](Self::refund) does.
    pub(super) fn settle(
        &mut self,
        (receipt, at): (Position, Stamp),
        ttl: Micros,
        charges: &[Charge],
        actual: &[Cost],
        position: Position,
        mut unchanged: impl FnMut(usize),
    ) -> Answer {
        if charges.len() != actual.len() {
            return Answer::Refused(Refusal::Invalid(invalid::ACTUAL));
        }
        if self.is_lost(receipt, at) {
            return Answer::Undone(0);
        }
        let (t, at) = (self.stamp(), self.clamp_to_now(at));
        let expires = at.saturating_add(Micros(ttl.0.clamp(0, crate::caps::RESERVATION.0)));
        // Only overruns need capacity. Returning unused units to a stored key must succeed even if the table is full.
        let overruns = charges.iter().zip(actual).filter(|(charge, actual)| t < expires && **actual > charge.cost);
        let overruns = overruns.filter(|(charge, _)| !self.keys.resets().has_erased_charge(Key::of(charge), receipt));
        let overruns: ResolvedLimits = overruns.filter_map(|(charge, _)| self.keys.charged_limit(charge)).collect();
        let skipped = self.keys.overruns_without_capacity(&overruns);
        let mut undone = 0;
        for (index, (charge, &actual)) in charges.iter().zip(actual).enumerate() {
            if skipped.contains(&Key::of(charge)) || (actual < charge.cost && !self.keys.can_return_units(charge)) {
                unchanged(index);
                continue;
            }
            let reservation = Reservation { receipt, at, expires, cost: charge.cost };
            let counted = if t < expires { actual } else { charge.cost };
            let changed =
                self.correct(charge, counted, (receipt, at), position, |algorithm, state, is_void| match is_void {
                    false => state.settle(algorithm, t, reservation, actual, position),
                    true => state.charge_overrun(algorithm, t, reservation, actual, position),
                });
            undone += u16::from(changed);
            if !changed && self.records_usage(charge.policy) {
                unchanged(index);
            }
        }
        // An overrun without capacity does not block the other limits. It is reported only if no other limit changed.
        // After a refusal, the sender would not forward the limits that a split has moved.
        if undone == 0
            && skipped.iter().any(|key| self.keys.is_enforced(key.policy))
            && charges.iter().all(|charge| self.keys.owns(charge.key))
        {
            return Answer::Refused(Refusal::TableFull);
        }
        Answer::Undone(undone)
    }

    /// Resets a key, and answers as [`ShardCommand::Clear`] describes.
    pub(super) fn clear(
        &mut self,
        policy: PolicyId,
        key: Fingerprint,
        force: bool,
        position: Position,
    ) -> Result<Answer, Refusal> {
        let cleared = self.recorded_units(&self.keys.resolve_key(policy, key)?);
        let had_state = self.reset(policy, key, force, position)?;
        if cleared == 0 {
            return Ok(Answer::Undone(had_state.into()));
        }
        let answer = LimitAnswer { policy, allowed: true, limit: cleared, ..LimitAnswer::default() };
        Ok(Answer::Decision(Decision::single(answer, self.policy_version())))
    }

    /// Returns the units of a key's running total, or 0 if its policy records none.
    fn recorded_units(&self, resolved: &ResolvedLimit) -> u64 {
        let effective = self.keys.effective(resolved);
        let total = || effective.window_at(&self.keys.stored_state(resolved, self.stamp()), self.stamp());
        effective.policy.record_usage.then(total).flatten().map_or(0, |window| window.used)
    }

    /// Discards a key's usage and lifts its block, but keeps its override. Returns whether it had either of the two.
    pub(super) fn reset(
        &mut self,
        policy: PolicyId,
        key: Fingerprint,
        mut force: bool,
        position: Position,
    ) -> Result<bool, Refusal> {
        let resolved = self.keys.resolve_key(policy, key)?;
        let key = resolved.key;
        force |= !self.version().rules().guarded_resets;
        if crate::planted!(TemporaryOverrideUnguardsReset) {
            force |= self.keys.stored_state(&resolved, self.stamp()).override_end().is_some();
        }
        if !force && self.recorded_units(&resolved) > 0 {
            return Err(Refusal::Invalid(reasons::RESET_NEEDS_FORCE));
        }
        if !self.keys.has_capacity_for_reset(&resolved) {
            return Err(Refusal::TableFull);
        }
        let Loaded { mut state, origin } = self.keys.load(&resolved);
        let recovered_at = state.recovered_at(&self.keys.base(&resolved));
        let mut until = recovered_at;
        self.keys.effective(&resolved).close_credits(&mut state, self.stamp());
        state.clear();
        if let State::WithMetadata(annotated) = &mut state {
            until = until.max(annotated.refundable_until);
            // This keeps the record, which an open reservation needs for its overrun.
            if annotated.record.is_none() || !self.keys.tracks_totals() {
                annotated.refundable_until = Stamp(0);
            }
            if crate::planted!(ResetDropsRecord) {
                annotated.refundable_until = Stamp(0);
            }
            annotated.blocked_until = Stamp(0);
        }
        self.keys.store(&resolved, state, origin);
        if until > self.stamp() {
            self.keys.record_reset(key, Reset { at: position, until });
        }
        Ok(recovered_at > self.stamp())
    }

    /// Clamps a client-supplied stamp so that it is not later than the shard's time.
    fn clamp_to_now(&self, at: Stamp) -> Stamp {
        Stamp(at.0.clamp(0, self.stamp().0))
    }

    /// Applies `correction` to the usage that `charge` was made to at `charged_at`, passing it the key's algorithm and
    /// whether the charge is void. The correction, at `position`, makes the cost `actual`. Returns whether the state
    /// changed.
    fn correct(
        &mut self,
        charge: &Charge,
        actual: Cost,
        (receipt, charged_at): (Position, Stamp),
        position: Position,
        correction: impl FnOnce(&AlgorithmDef, &mut State, bool) -> bool,
    ) -> bool {
        let Some(resolved) = self.keys.charged_limit(charge) else { return false };
        if self.keys.resets().has_erased_charge(resolved.key, receipt) {
            return false;
        }
        let Loaded { mut state, origin } = self.keys.load(&resolved);
        let is_void = self.is_void(&resolved, &state, receipt, charged_at);
        let algorithm = self.keys.effective(&resolved).algorithm(&state);
        let usage = state.usage_mut();
        if *usage == State::NEW {
            // A correction reports a change if the state's kind changes, so give it the algorithm's kind first.
            *usage = State::new(&algorithm);
        }
        let is_void = is_void && !usage.is_held(self.stamp(), receipt);
        let units = actual.get() as i64 - charge.cost.get() as i64;
        let usual = |usage: &mut State| correction(&algorithm, usage, is_void);
        let paid_at = may_have_taken_credits(charge.mark).then_some(charged_at);
        let now = Moment { time: self.stamp(), position };
        let changed = self.keys.effective(&resolved).correct(&mut state, now, (receipt, paid_at), units, usual);
        if changed && algorithm.is_first_use() && state.usage().is_recovered(&algorithm, self.stamp()) {
            state.void_ended_window(position);
        }
        if changed {
            self.keys.store(&resolved, state, origin);
        } else {
            self.keys.put_back(&resolved, state, origin);
        }
        changed
    }
}
