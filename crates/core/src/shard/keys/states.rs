//! Reads, loads and stores the states of keys, migrating them to their policies' current generations.

use std::borrow::Cow;
use std::sync::Arc;

use smallvec::SmallVec;

use super::Keys;
use super::resolved::ResolvedLimit;
use crate::answer::Decision;
use crate::limit::composite::{LimitToPeek, peek};
use crate::limit::{HashedOverride, State};
use crate::policy::{Override, OwnPeriod};
use crate::table::{Entry, Key, Origin};
use crate::units::{Cost, Micros, Stamp};

/// A limit's state, migrated to the current policy.
pub(in crate::shard) struct Loaded {
    pub(in crate::shard) state: State,
    /// The table entry that the state was taken from, or `None` if the key was not in the table.
    pub(in crate::shard) origin: Option<Origin>,
}

impl Keys {
    /// Evaluates the limits at `t` without charging them.
    pub(in crate::shard) fn peek(&self, resolved: &[ResolvedLimit], t: Stamp, max_delay: Option<Micros>) -> Decision {
        let states: SmallVec<[Cow<'_, State>; 1]> =
            resolved.iter().map(|resolved| self.view_state(resolved, t)).collect();
        let peeked: SmallVec<[LimitToPeek<'_>; 1]> = (0..)
            .zip(resolved.iter().zip(&states))
            .map(|(ordinal, (resolved, state))| LimitToPeek {
                effective: self.effective(resolved),
                state,
                cost: resolved.cost,
                ordinal,
            })
            .collect();
        Decision { version: self.installed.policies().version(), ..peek(&peeked, t, max_delay) }
    }

    /// Returns a read-only view of the state that decides a limit at `t`.
    pub(in crate::shard) fn view_state(&self, resolved: &ResolvedLimit, t: Stamp) -> Cow<'_, State> {
        if self.is_disabled(resolved) { Cow::Owned(State::NEW) } else { self.stored_state(resolved, t) }
    }

    /// Returns a read-only view of a limit's state at `t`, after all policy changes and forfeits.
    #[inline]
    pub(in crate::shard) fn stored_state(&self, resolved: &ResolvedLimit, t: Stamp) -> Cow<'_, State> {
        match self.table.get(resolved.key) {
            None if resolved.has_due_change()
                && let Some(state) = self.state_after_due_change(resolved, t) =>
            {
                Cow::Owned(state)
            }
            None => self.default_state(resolved, self.stamp),
            Some(entry) => self.migrated(resolved, entry, t),
        }
    }

    /// Returns the state of a limit's key if it is not in the table.
    #[inline]
    pub(super) fn default_state(&self, resolved: &ResolvedLimit, t: Stamp) -> Cow<'_, State> {
        match self.assignment(resolved) {
            None => Cow::Borrowed(self.installed.default_state(resolved.policy_index).at(t)),
            Some(assignment) => Cow::Owned(self.installed.assigned_default(resolved.policy_index, assignment, t)),
        }
    }

    /// Returns the state in a limit's `entry`, migrated to the current policy and to time `t`. Copies the state only if
    /// it needs migrating.
    #[inline]
    pub(in crate::shard) fn migrated<'a>(
        &self,
        resolved: &ResolvedLimit,
        entry: Entry<'a>,
        t: Stamp,
    ) -> Cow<'a, State> {
        if resolved.has_due_change()
            && let Some(state) = self.state_after_due_change(resolved, t)
        {
            return Cow::Owned(state);
        }
        let (at, Entry { generation, state }) = (resolved.policy_index, entry);
        if self.installed.is_current(at, generation, &state, t) {
            return state;
        }
        Cow::Owned(self.installed.migrate(at, self.assignment(resolved), generation, state.into_owned(), t))
    }

    /// Returns the [whole](State::whole_override) override that `key` has at `t`.
    pub(in crate::shard) fn override_at(&self, key: Key, t: Stamp) -> Option<Arc<Override>> {
        let (at, entry) = (self.installed.find(key.policy)?, self.table.get(key)?);
        let value = entry.state.whole_override().filter(|value| value.until.is_none_or(|until| t < until))?;
        if !self.installed.keeps_algorithm_since(at, entry.generation) {
            return None;
        }
        // Only a change that is due can give it a plan, and migrating a key's usage is slow.
        let resolved = self.resolved_at(at, key, Cost::ZERO, t);
        if resolved.has_due_change() {
            self.migrated(&resolved, entry, t).whole_override().cloned()
        } else {
            Some(value.clone())
        }
    }

    /// Returns the part of a limit's override that is in force at `t`.
    pub(in crate::shard) fn override_in_force(&self, resolved: &ResolvedLimit, t: Stamp) -> Option<Arc<Override>> {
        Some(HashedOverride::under(&self.effective(resolved), self.override_at(resolved.key, t)?).value)
    }

    /// Returns the period of its own that a limit's key has at `t`.
    pub(in crate::shard) fn own_period(&self, resolved: &ResolvedLimit, t: Stamp) -> Option<Arc<OwnPeriod>> {
        self.installed.policy(resolved.policy_index).algorithm.calendar()?;
        self.stored_state(resolved, t).own_period().cloned()
    }

    /// Takes a limit's state from the table and migrates it to the current policy, or copies the policy's default. The
    /// caller must store it or put it back.
    pub(in crate::shard) fn load(&mut self, resolved: &ResolvedLimit) -> Loaded {
        if resolved.has_due_change()
            && let Some(id) = resolved.member_id()
        {
            self.advance_member(id);
        }
        self.take(resolved, self.stamp)
    }

    /// Like [`load`](Self::load), at a time `t` by which no change of the key's plan is pending.
    #[inline(always)]
    pub(super) fn take(&mut self, resolved: &ResolvedLimit, t: Stamp) -> Loaded {
        let at = resolved.policy_index;
        let Some((origin, mut state)) = self.table.take(resolved.key) else {
            return Loaded { state: self.default_state(resolved, t).into_owned(), origin: None };
        };
        if !self.installed.is_current(at, origin.generation, &state, t) {
            let totals = state.record().map_or(0, |record| record.ended.len());
            self.note_lowered_capacity(resolved, origin.generation, &mut state, t);
            state = self.installed.migrate(at, self.assignment(resolved), origin.generation, state, t);
            if let Some(record) = state.record_mut().filter(|record| record.ended.len() > totals) {
                self.make_space_for_total(at, record);
            }
        }
        Loaded { state, origin: Some(origin) }
    }

    /// Makes a boundary of void charges outlast the charges in a `state` of `generation`, if the capacity has fallen since.
    #[cold]
    fn note_lowered_capacity(&mut self, resolved: &ResolvedLimit, generation: u8, state: &mut State, t: Stamp) {
        let (at, assignment) = (resolved.policy_index, self.assignment(resolved));
        let Some(until) = self.installed.lowered_refundable_until(at, assignment, generation, state, t) else { return };
        if state.overridden().is_some_and(|value| value.sets_pace()) {
            state.keep_void_until(until);
        } else {
            // The key may be dropped before it gets a boundary.
            self.installed.note_refundable_until(at, until);
        }
    }

    /// Returns the time from which a limit's idle key can be dropped, or loses an annotation, if it has `state` in the
    /// current generation.
    #[inline]
    pub(in crate::shard) fn droppable_at(&self, resolved: &ResolvedLimit, state: &State, drops_equal: bool) -> Stamp {
        match self.assignment(resolved) {
            None => self.installed.droppable_at(resolved.policy_index, state, drops_equal),
            Some(assignment) => self.installed.assigned_droppable_at(resolved.policy_index, state, assignment),
        }
    }

    /// Stores a changed state, or drops the key if the policy's default can replace it. `origin` describes the entry that
    /// the state was loaded from.
    pub(in crate::shard) fn store(&mut self, resolved: &ResolvedLimit, mut state: State, origin: Option<Origin>) {
        if let Some(annotated) = state.annotations() {
            // A new kind of window takes the key's boundary, although its override still decides the length or anchor.
            if annotated.void.is_none()
                && annotated.value().is_some_and(Override::sets_pace)
                && self.version.rules().kept_boundaries
            {
                state.adopt_void(self.installed.void_before(resolved.policy_index, self.member(resolved)));
            }
            state.keep_void_until(self.installed.histories()[resolved.policy_index].refundable_until);
            state = state.tidy(&self.base(resolved), self.installed.policy(resolved.policy_index), self.stamp);
        }
        if let State::HeldBucket(bucket) = state.usage_mut()
            && self.version.rules().bounded_steps
        {
            bucket.holds.upgrade();
        }
        self.note_expiries(resolved, &state);
        let old_generation = origin.map(|origin| origin.generation);
        let drops_equal = origin.is_none() || !self.has_shares();
        let droppable_at = self.droppable_at(resolved, &state, drops_equal);
        if droppable_at <= self.stamp {
            if let Some(old_generation) = old_generation {
                self.table.remove(resolved.key);
                self.installed.uncount_key(resolved.key.policy, old_generation);
            }
            return;
        }
        let generation = self.installed.generation(resolved.policy_index);
        self.table.put(resolved.key, generation, state);
        if old_generation != Some(generation) {
            self.installed.count_key(resolved.policy_index, generation);
            if let Some(old_generation) = old_generation {
                self.installed.uncount_key(resolved.key.policy, old_generation);
            }
        }
        self.sweep.note(droppable_at);
    }

    /// Puts back a state that was loaded but not charged. A state that was migrated or moved out of the table must be
    /// stored again, because the original may be gone and the state may fit in its slot by now.
    pub(in crate::shard) fn put_back(&mut self, resolved: &ResolvedLimit, state: State, origin: Option<Origin>) {
        let Some(from) = origin else { return };
        if from.moved_out || from.generation != self.installed.generation(resolved.policy_index) {
            self.store(resolved, state, origin);
        }
    }

    /// Drops a key. Returns whether the table had it.
    pub(in crate::shard) fn remove(&mut self, key: Key) -> bool {
        let Some(generation) = self.table.remove(key) else { return false };
        self.installed.uncount_key(key.policy, generation);
        true
    }

    /// Adds a key from a snapshot.
    pub(in crate::shard) fn restore(&mut self, key: Key, entry: Entry<'_>) {
        if let Some(at) = self.installed.find(key.policy) {
            self.installed.count_key(at, entry.generation);
        }
        self.table.put(key, entry.generation, entry.state.into_owned());
    }
}
