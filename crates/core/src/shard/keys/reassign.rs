//! Applies a change of a key's assignment to all of its states at once.
//!
//! A scheduled change needs no timer. Once it is due, a read computes its effect, and the first write or the sweep stores
//! that, as of the scheduled instant.
//!
//! Invariants:
//! - A state of a past generation has had its key's stored assignment ever since.
//! - While a change is due, nothing that it affects is younger than it: neither a state of its key, nor a generation of a
//!   policy with plans.

use std::sync::Arc;

use super::Keys;
use super::resolved::{Assigned, ResolvedLimit};
use super::states::Loaded;
use crate::ids::Position;
use crate::key::Fingerprint;
use crate::limit::{EffectiveLimit, HashedOverride, PeriodChange, State, UsageRecord, VoidBefore};
use crate::policy::{AlgorithmDef, Assignment, Override, PolicyDef};
use crate::shard::billing::member::{Member, Transition};
use crate::table::Key;
use crate::units::{Cost, Micros, Stamp};

/// Returns whether `policy` is a token bucket that refills more slowly for `next` than it did `before`.
fn slows_bucket(policy: &PolicyDef, before: &Member, next: &Member) -> bool {
    match [before, next].map(|member| policy.algorithm_for(&member.assignment)) {
        [AlgorithmDef::TokenBucket { refill: old, .. }, AlgorithmDef::TokenBucket { refill: new, .. }] => {
            new.is_slower_than(old)
        }
        _ => false,
    }
}

impl Keys {
    /// Stores what time alone has changed about the member `id`.
    #[cold]
    pub(in crate::shard) fn advance_member(&mut self, id: Fingerprint) {
        let is_due = |member: &&Member| member.due().is_some_and(|due| due <= self.stamp);
        let Some(member) = self.assignments.get(id).filter(is_due) else { return };
        if crate::planted!(ScheduledChangeAppliedLate)
            && let Some(transition) = member.scheduled().cloned()
        {
            let (next, late) = (member.clone().at(self.stamp), Transition { at: self.stamp, ..transition });
            return self.reassign(id, next, &late);
        }
        match member.scheduled().cloned() {
            Some(transition) => self.reassign(id, member.clone().at(self.stamp), &transition),
            None => self.assignments.remove(id),
        }
    }

    /// Replaces the member `id` by `next`. If that has another assignment, `transition` has led to it.
    pub(in crate::shard) fn reassign(&mut self, id: Fingerprint, mut next: Member, transition: &Transition) {
        if let Some(due) = next.due() {
            self.sweep.members.note(due);
        }
        let before = self.assignments.get(id).cloned().unwrap_or_else(|| Member::absent(&next.assignment.key));
        if before.assignment == next.assignment {
            return self.assignments.put(id, next);
        }
        debug_assert_eq!(next.assignment, transition.target);

        let states = self.load_planned(id, &before.assignment.key, transition.at);
        let is_idle = next.current().is_some() && states.iter().all(|(_, loaded)| loaded.origin.is_none());
        // A state drops its own boundary in time, but at a slower rate, a bucket's charge of any age may count again.
        let voids_for_good = self.version.rules().kept_boundaries
            && !is_idle
            && next.current().is_some()
            && states.iter().any(|(it, _)| slows_bucket(self.installed.policy(it.policy_index), &before, &next));
        if is_idle || voids_for_good {
            let boundaries = states.iter().map(|(resolved, _)| {
                let policy = self.installed.policy(resolved.policy_index);
                match policy.algorithm_for(&before.assignment).has_same_pace(&policy.algorithm_for(&next.assignment)) {
                    true => self.installed.void_before(resolved.policy_index, Some(&before)),
                    false => self.position,
                }
            });
            next.void_before = boundaries.fold(before.void_before, Ord::max);
        } else if next.current().is_none() {
            next.void_before = Position::default();
        }
        self.assignments.put(id, next);

        for (resolved, Loaded { mut state, origin }) in states {
            let at = resolved.policy_index;
            let boundary = self.installed.void_before(at, Some(&before));
            let needs_boundary = if voids_for_good { origin.is_some() } else { !is_idle };
            if needs_boundary && boundary != self.installed.void_before(at, self.member(&resolved)) {
                state.adopt_void(boundary);
            }
            let position = (!is_idle).then_some(self.position);
            let state = self.transit(at, before.current(), transition, state, position, self.stamp);
            self.store(&resolved, state, origin);
        }
    }

    /// Loads the state at `t` of the key with `id` and `text` under each policy with plans.
    fn load_planned(&mut self, id: Fingerprint, text: &str, t: Stamp) -> Vec<(ResolvedLimit, Loaded)> {
        let secret = self.assignments.secret.expect("a shard with members has their secret");
        let mut states = Vec::new();
        for at in self.installed.planned() {
            let policy = self.installed.policy(at).id;
            let key = Key { fingerprint: Fingerprint { table: secret.hash(policy, text.as_bytes()), ..id }, policy };
            let assigned = Some(Assigned { table: id.table, is_due: false });
            let resolved = ResolvedLimit { assigned, ..ResolvedLimit::new(at, key, Cost::ZERO) };
            states.push((resolved, self.take(&resolved, t)));
        }
        states
    }

    /// Returns the state at `t` of a limit whose key has a change that is due but not stored, or `None` if it has none.
    #[cold]
    pub(super) fn state_after_due_change(&self, resolved: &ResolvedLimit, t: Stamp) -> Option<State> {
        let member = self.member(resolved)?;
        let transition = member.scheduled().filter(|next| next.at <= t)?;
        let earlier =
            ResolvedLimit { assigned: resolved.assigned.map(|it| Assigned { is_due: false, ..it }), ..*resolved };
        let state = match self.table.get(resolved.key) {
            Some(entry) => self.migrated(&earlier, entry, transition.at),
            None => self.default_state(&earlier, transition.at),
        };
        Some(self.transit(resolved.policy_index, member.current(), transition, state.into_owned(), None, t))
    }

    /// Takes a `state` under the policy at index `at` through `transition`, and on to `now`. With a `position`, the state
    /// itself records that earlier charges are void.
    fn transit(
        &self,
        at: usize,
        before: Option<&Assignment>,
        transition: &Transition,
        mut state: State,
        position: Option<Position>,
        now: Stamp,
    ) -> State {
        let t = transition.at;
        let [old, new] = [before, transition.target.real()].map(|it| self.installed.limit_for_change(at, it));
        let (from, rules) = (old.algorithm(&state), self.version.rules());
        let (PeriodChange { ends: ends_period, period }, overridden) = self.foresee([&old, &new], transition, &state);

        // Only a record can tell that a window has started later than its calendar says.
        if ends_period
            && period.is_none()
            && old.policy.record_usage
            && let Some((_, end)) = new.base().window_at(t).filter(|(start, _)| *start < t)
            && (state.record().is_some() || self.has_free_space())
        {
            let annotated = state.annotate();
            annotated.record.get_or_insert_with(|| UsageRecord::new(transition.target.key.as_bytes().into()));
            annotated.refundable_until = annotated.refundable_until.max(end);
        }
        if self.tracks_totals() {
            old.track(&mut state, t);
        }
        if ends_period {
            old.end_period(&mut state, t);
        }
        if rules.covering_plans && old.planned().map(|it| &it.plan) != new.planned().map(|it| &it.plan) {
            old.remember_cover(&mut state, t);
        }

        let carried = old.carried(&state, t);
        // A suspended window may apply again.
        let may_resume = overridden.is_some() && !old.has_overridden_pace(&state);
        let count = may_resume.then(|| Some((old.count_to_set_aside(&state, t)?, old.own(&state)))).flatten();
        if period.is_some() || state.annotations().is_some() {
            let annotated = state.annotate();
            (annotated.period, annotated.overridden) = (period, overridden);
        }
        let to = new.algorithm(&state);
        if let Some(position) = position {
            let annotated = state.annotate();
            if ends_period {
                annotated.void = Some(VoidBefore::at(position));
            }
            let keep_for = match rules.kept_boundaries {
                // The key has no override by the time that the boundary is dropped.
                true => Some(new.base().refundable_for(from.size().max(old.base().size()))),
                false => self.tracks_totals().then_some(Micros(0)),
            };
            annotated.change_numbers((&from, &to), t, VoidBefore::at(position), keep_for);
        } else {
            let usage = state.usage_mut();
            *usage = std::mem::replace(usage, State::NEW).migrate(&from, &to, t);
        }
        new.carry(&mut state, carried, t);
        if let Some((count, own)) = count {
            let count = count.migrate(&own, &new.own(&state), t);
            new.set_count_aside(&mut state, count, t);
        }
        if transition.top_up && matches!(to, AlgorithmDef::TokenBucket { .. }) {
            new.adjust(&mut state, t, -(to.size().saturating_sub(from.size()) as i64), self.position);
        }
        new.advance(&mut state, now);
        state
    }

    /// Returns whether `transition` would end the running period of a limit's key, which has the assignment `before`. A key
    /// with neither a plan nor usage has none.
    pub(in crate::shard) fn would_end_period(
        &self,
        resolved: &ResolvedLimit,
        before: Option<&Assignment>,
        transition: &Transition,
    ) -> bool {
        let at = resolved.policy_index;
        let [old, new] = [before, transition.target.real()].map(|it| self.installed.limit_for_change(at, it));
        let state = self.stored_state(resolved, transition.at);
        (before.is_some() || old.has_count(&state, transition.at))
            && self.foresee([&old, &new], transition, &state).0.ends
    }

    /// Returns whether the override of `key` is to end with the period that runs at `t`.
    pub(in crate::shard) fn has_override_of_period(&self, key: Key, t: Stamp) -> bool {
        let Ok(resolved) = self.resolve_key_at(key.policy, key.fingerprint, t) else { return false };
        let state = self.stored_state(&resolved, t);
        let end = self.effective(&resolved).own(&state).next_reset(t);
        state.whole_override().is_some_and(|whole| whole.lasts_for_period(end))
    }

    /// Returns what `transition` from the limit `old` to `new` makes of the period and the override in `state`.
    fn foresee(
        &self,
        [old, new]: [&EffectiveLimit<'_>; 2],
        transition: &Transition,
        state: &State,
    ) -> (PeriodChange, Option<HashedOverride>) {
        let (t, before, rules) = (transition.at, old.assignment, self.version.rules());
        let mut whole = state.whole_override().map(|whole| Override::clone(whole));
        if let Some(whole) = whole.as_mut().filter(|_| rules.planned_overrides) {
            whole.leave_plan(old.policy, [old, new].map(|limit| limit.assignment.map_or("", |it| &it.plan)));
        }
        let under_new = |whole: Override| HashedOverride::under(new, Arc::new(whole));
        if !rules.lasting_periods {
            let ends = transition.ends_period(old.policy, before, state.overridden().map(|value| &**value));
            return (PeriodChange { ends, period: None }, whole.map(under_new));
        }

        let must_end = !transition.is_synced && transition.ends_period(old.policy, before, None);
        // The key's own period runs on beside an override that sets its count aside.
        let sets_aside = |it: &Override| it.until.is_some() || (it.window.is_some() && !old.policy.record_usage);
        let follows_plan = whole.clone().map(under_new).is_none_or(|it| sets_aside(&it.value) || !it.value.sets_pace());
        let change = old.change_period(new, state, (must_end, follows_plan), t, || self.latest_end(before, t));

        let old_end = || old.policy.algorithm.calendar().and(old.own(state).next_reset(t));
        if let Some(of_period) = whole.as_mut().filter(|whole| whole.lasts_for_period(old_end())) {
            if change.ends {
                return (change, None);
            }
            let new_end = new.base().into_owned().with_own_period(change.period.as_ref()).next_reset(t);
            of_period.until = new_end.or(of_period.until);
        }
        (change, whole.map(under_new))
    }

    /// Returns the first time from `t` on by which a key with `assignment` has reached a boundary under each calendar of its plan.
    fn latest_end(&self, assignment: Option<&Assignment>, t: Stamp) -> Stamp {
        let Some(assignment) = assignment else { return t };
        let algorithms = self.installed.policies().plan(&assignment.plan).map(|(it, _)| it.algorithm_for(assignment));
        algorithms.filter_map(|it| Some(it.calendar()?.boundary_from(t))).fold(t, Ord::max)
    }
}
