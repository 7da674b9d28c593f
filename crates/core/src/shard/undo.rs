//! Refunds, settlements and resets.
//!
//! A charge is void if its key was reset, or its policy's algorithm, window or rate changed, after it was made.
//! Refunding a void charge does nothing, and settling it charges only the overrun. Units that a reservation still holds
//! have not been charged yet, so they are never void.

use super::Shard;
use super::resets::Reset;
use super::resolved::{ResolvedLimit, ResolvedLimits};
use crate::answer::{Answer, Refusal};
use crate::codec::answer::invalid;
use crate::command::Charge;
use crate::ids::{PolicyId, Position};
use crate::key::Fingerprint;
use crate::limit::{self, State};
use crate::policy::Policy;
use crate::table::{Key, Origin};
use crate::units::{Cost, Micros, Stamp};

impl Shard {
    pub(super) fn refund(&mut self, receipt: Position, at: Stamp, charges: &[Charge]) -> Answer {
        let (t, at) = (self.stamp, self.clamp_to_now(at));
        let mut undone = 0;
        for charge in charges {
            let changed = self.correct(charge, receipt, |policy, state, is_void| {
                !is_void && limit::refund(policy, state, t, receipt, at, charge.cost, charge.mark)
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
    ) -> Answer {
        if charges.len() != actual.len() {
            return Answer::Refused(Refusal::Invalid(invalid::ACTUAL));
        }
        let (t, at) = (self.stamp, self.clamp_to_now(at));
        let expires = at.saturating_add(Micros(ttl.0.clamp(0, crate::caps::RESERVATION.0)));
        // Only overruns need capacity. Returning unused units must succeed even if the table is full.
        let overruns = charges.iter().zip(actual).filter(|(charge, actual)| t < expires && **actual > charge.cost);
        let overruns: ResolvedLimits = overruns.filter_map(|(charge, _)| self.charged_limit(charge)).collect();
        let skipped = self.overruns_without_capacity(&overruns);
        let mut undone = 0;
        for (charge, &actual) in charges.iter().zip(actual).filter(|(charge, _)| !skipped.contains(&Key::of(charge))) {
            let changed = self.correct(charge, receipt, |policy, state, is_void| match is_void {
                false => limit::settle(policy, state, t, receipt, at, expires, charge.cost, actual),
                true => limit::charge_overrun(policy, state, t, expires, charge.cost, actual),
            });
            undone += u16::from(changed);
        }
        // An overrun without capacity does not block the other limits. It is reported only if no other limit changed.
        if undone == 0 && skipped.iter().any(|key| self.is_enforced(key.policy)) {
            return Answer::Refused(Refusal::TableFull);
        }
        Answer::Undone(undone)
    }

    pub(super) fn reset(&mut self, policy: PolicyId, fingerprint: Fingerprint, position: Position) -> Answer {
        let Some(at) = self.installed.find(policy) else {
            return Answer::Refused(Refusal::UnknownPolicy(policy));
        };
        let key = Key { fingerprint, policy };
        let Some((Origin { generation, .. }, state)) = self.table.take(key) else { return Answer::Done };
        self.table.remove(key);
        // Migrate before updating the key count: removing a generation's last key drops the record that the migration
        // needs.
        let state = self.installed.migrate_owned(at, generation, state);
        self.installed.uncount_key(policy, generation);
        let until = state.recovered_at(&self.installed.policy(at).algorithm);
        if until > self.stamp {
            self.resets.put(key, Reset { at: position, until });
            self.sweep.note_reset(until);
        }
        Answer::Done
    }

    /// Clamps a client-supplied stamp so that it is not later than the shard's time.
    fn clamp_to_now(&self, at: Stamp) -> Stamp {
        Stamp(at.0.clamp(0, self.stamp.0))
    }

    /// Returns the limit that `charge` was made to, or `None` if its policy was deleted.
    fn charged_limit(&self, charge: &Charge) -> Option<ResolvedLimit> {
        Some(ResolvedLimit {
            policy_index: self.installed.find(charge.policy)?,
            key: Key::of(charge),
            cost: charge.cost,
        })
    }

    /// Applies `correction` to the state that `charge` was made to, passing it whether the charge is void. Returns
    /// whether the state changed.
    fn correct(
        &mut self,
        charge: &Charge,
        receipt: Position,
        correction: impl FnOnce(&Policy, &mut State, bool) -> bool,
    ) -> bool {
        let Some(resolved) = self.charged_limit(charge) else { return false };
        let ResolvedLimit { policy_index: at, key, .. } = resolved;
        let is_void = self.installed.is_void(at, receipt) || self.resets.is_void(key, receipt);
        let (mut state, origin) = match self.table.take(key) {
            Some((origin, state)) => (self.installed.migrate_owned(at, origin.generation, state), Some(origin)),
            None => (State::new(&self.installed.policy(at).algorithm), None),
        };
        let is_void = is_void && !limit::is_held(&state, self.stamp, receipt);
        let changed = correction(self.installed.policy(at), &mut state, is_void);
        if changed {
            self.store(&resolved, state, origin);
        } else {
            self.put_back(&resolved, state, origin);
        }
        changed
    }
}
