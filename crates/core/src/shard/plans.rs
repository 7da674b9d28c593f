//! Assigning keys to plans, and finding the plan of a limit's key.
//!
//! Invariant: when a key's assignment changes, all its states are migrated at once. So a state of a past generation has
//! had its key's present assignment ever since.

use super::Shard;
use super::assignments::Member;
use super::keys::resolved::ResolvedLimit;
use super::keys::shares::Budget;
use super::keys::states::Loaded;
use crate::answer::Refusal;
use crate::command::Assign;
use crate::ids::Position;
use crate::key::Fingerprint;
use crate::limit::{EffectiveLimit, ForfeitedFraction, VoidBefore};
use crate::policy::{AlgorithmDef, Assignment};
use crate::table::Key;
use crate::units::Cost;
use crate::{caps, reasons};

/// A key's state under one policy while its assignment changes.
struct Reassigned {
    resolved: ResolvedLimit,
    loaded: Loaded,
    old: AlgorithmDef,
    new: AlgorithmDef,
    old_boundary: Position,
    old_fraction: ForfeitedFraction,
}

impl Shard {
    /// Returns the assignment that `change` would replace. A key that a split has moved has none.
    pub fn assignment_before(&self, change: &Assign) -> Option<&Assignment> {
        let id = Some(change.fingerprint()).filter(|id| self.keys.owns(*id))?;
        self.keys.assignments.get(id).map(|member| &member.assignment)
    }

    /// Changes a key's assignment, for the command at `position`. Returns whether it was another before.
    pub(super) fn assign(&mut self, change: &Assign, position: Position) -> Result<bool, Refusal> {
        let (id, assignment) = (change.fingerprint(), change.assignment());
        if change.key.len() > caps::KEY_BYTES
            || self.keys.assignments.secret.is_some_and(|secret| secret != change.secret)
        {
            return Err(Refusal::Invalid(reasons::ASSIGNMENT));
        }
        let previous = self.keys.assignments.get(id);
        if previous.map(|member| &member.assignment) == assignment.as_ref() {
            return Ok(false);
        }
        let mut void_before = previous.map(|member| member.void_before).unwrap_or_default();
        if let Some(assignment) = &assignment {
            self.admit_assignment(id, assignment)?;
        }
        let states = self.load_planned(change, assignment.as_ref());
        let is_idle = assignment.is_some() && states.iter().all(|state| state.loaded.origin.is_none());
        if is_idle {
            let boundary =
                |state: &Reassigned| if state.old.has_same_pace(&state.new) { state.old_boundary } else { position };
            void_before = states.iter().map(boundary).fold(void_before, Ord::max);
        }
        self.keys.assignments.secret = Some(change.secret);
        match assignment {
            Some(assignment) => self.keys.assignments.put(id, Member { assignment, void_before }),
            None => self.keys.assignments.remove(id),
        }
        for mut state in states {
            state.resolved.assigned = change.plan.as_ref().map(|_| id.table);
            self.store_reassigned(state, (!is_idle).then_some(position), change.top_up);
        }
        Ok(true)
    }

    fn admit_assignment(&self, id: Fingerprint, assignment: &Assignment) -> Result<(), Refusal> {
        if self.policy_defs().plan(&assignment.plan).next().is_none() {
            return Err(Refusal::Invalid(reasons::UNKNOWN_PLAN));
        }
        // A change of plan must work on a full shard, so that a customer can be upgraded.
        if self.keys.assignments.get(id).is_some() {
            return Ok(());
        }
        if self.keys.assignments.with_ring(id.ring).count() >= caps::ASSIGNMENTS_PER_TAG {
            return Err(Refusal::Invalid(reasons::TOO_MANY_ASSIGNMENTS));
        }
        let has_free_space = |budget| self.keys.operator_may_take(budget, 1);
        if has_free_space(Budget::Keys) && has_free_space(Budget::LogBytes) { Ok(()) } else { Err(Refusal::TableFull) }
    }

    /// Loads the key's state under each policy with plans.
    fn load_planned(&mut self, change: &Assign, next: Option<&Assignment>) -> Vec<Reassigned> {
        let mut states = Vec::new();
        for at in 0..self.policy_defs().as_slice().len() {
            if !self.keys.installed.is_planned(at) {
                continue;
            }
            let policy = self.keys.installed.policy(at).id;
            let resolved =
                self.keys.resolved(at, Key { fingerprint: change.fingerprint_under(policy), policy }, Cost::ZERO);
            let loaded = self.keys.load(&resolved);
            states.push(Reassigned {
                old: self.keys.effective(&resolved).algorithm(&loaded.state),
                new: EffectiveLimit::of(self.keys.installed.policy(at), next).algorithm(&loaded.state),
                old_boundary: self.keys.installed.void_before(at, self.keys.member(&resolved)),
                old_fraction: self
                    .keys
                    .installed
                    .limit_for_change(at, self.keys.assignment(&resolved))
                    .fraction(&loaded.state, self.stamp()),
                resolved,
                loaded,
            });
        }
        states
    }

    /// Migrates and stores a state after its key's assignment has changed. With the `position` of that change, the
    /// state itself records which charges are void.
    fn store_reassigned(&mut self, reassigned: Reassigned, position: Option<Position>, top_up: bool) {
        let Reassigned { resolved, loaded: Loaded { mut state, origin }, old, new, old_boundary, old_fraction } =
            reassigned;
        let void = |position| VoidBefore { position, ..VoidBefore::default() };
        if let Some(position) = position {
            let annotated = state.annotate();
            if old_boundary != self.keys.installed.void_before(resolved.policy_index, self.keys.member(&resolved)) {
                annotated.void.get_or_insert(void(old_boundary));
            }
            annotated.change_numbers(&old, &new, self.stamp(), void(position));
        } else {
            state = state.change_policy(&old, &new, self.stamp());
        }
        let limit = self.keys.installed.limit_for_change(resolved.policy_index, self.keys.assignment(&resolved));
        limit.carry_fraction(&mut state, old_fraction, self.stamp());
        if top_up && matches!(new, AlgorithmDef::TokenBucket { .. }) {
            self.adjust_state(&resolved, &mut state, -(new.size().saturating_sub(old.size()) as i64));
        }
        self.keys.store(&resolved, state, origin);
    }
}
