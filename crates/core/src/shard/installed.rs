//! The installed policies and their past generations.
//!
//! A policy change affects all of its keys at once, and there may be millions. States are therefore migrated lazily:
//! each key records the policy generation that its state was written under, and is migrated when it is next accessed or
//! swept. Until then, the generations that it missed are kept here, each with the time at which it was replaced. This
//! is indistinguishable from migrating eagerly, because an untouched state does not change.
//!
//! A [forfeit](super::forfeit) also affects all keys, and ends a generation in the same way.
//!
//! Invariants:
//! - A past generation is kept while any key of that or an older generation exists.
//! - The generation advances only at a forfeit, or if the algorithm, its parameters, its calendar, its plans,
//!   or the options of its recorded usage change. A new mode, description or other option affects no state.

use std::collections::{BTreeMap, VecDeque};
use std::sync;

use super::billing::member::Member;
use super::forfeit::default_state::DefaultState;
use super::forfeit::generation::{PastGeneration, catch_up};
use super::forfeit::plan_history::PlanHistory;
use super::history::PolicyHistory;
use crate::caps;
use crate::digest::Hash;
use crate::ids::{PolicyId, Position};
use crate::limit::{EffectiveLimit, ForfeitedFraction, HashedOverride, State};
use crate::policy::{AlgorithmDef, Assignment, Override, PolicyDef, PolicyDefs, Portion};
use crate::units::Stamp;
use crate::version::ShardVersion;

/// The maximum number of generations of one policy that can have keys. A key stores only 8 bits of its generation.
pub(crate) const MAX_GENERATIONS: usize = 250;
/// The maximum number of past generations across all policies, not counting those that one entry adds. The cap lets a
/// snapshot store them in one block.
pub(crate) const MAX_PAST_GENERATIONS: usize = 16 * caps::POLICIES;

/// The installed policy set, with the generation history of each policy.
#[derive(Clone, Debug)]
pub(crate) struct InstalledPolicies {
    policies: PolicyDefs,
    /// One entry for each of `policies`, in the same order.
    histories: Vec<PolicyHistory>,
    /// The highest policy ID ever installed.
    highest: PolicyId,
    /// The shard's version.
    version: ShardVersion,
    /// The indexes of the policies that were [planned](Self::is_planned) at some time since the last install.
    planned: sync::OnceLock<sync::Arc<[usize]>>,
}

impl InstalledPolicies {
    pub(crate) fn new() -> Self {
        InstalledPolicies {
            policies: PolicyDefs::default(),
            histories: Vec::new(),
            highest: PolicyId(0),
            version: ShardVersion::FIRST,
            planned: sync::OnceLock::new(),
        }
    }

    /// Rebuilds the installed policies from a snapshot. Returns `None` if the parts are inconsistent.
    pub(crate) fn restored(policies: PolicyDefs, histories: Vec<PolicyHistory>, highest: PolicyId) -> Option<Self> {
        let fits = policies.is_installable()
            && policies.iter().map(|policy| policy.id).eq(histories.iter().map(|history| history.id))
            && histories.iter().all(|history| history.id <= highest)
            && histories
                .iter()
                .all(|history| history.past.len() < MAX_GENERATIONS && history.past.len() as u64 <= history.generation)
            && histories.iter().flat_map(|history| &history.past).all(PastGeneration::is_valid);
        fits.then_some(InstalledPolicies { policies, histories, highest, ..InstalledPolicies::new() })
    }

    pub(super) fn set_version(&mut self, version: ShardVersion) {
        self.version = version;
    }

    /// Replaces the policies by the same ones with their options from a snapshot. Returns `false` if those do not fit.
    pub(crate) fn restore_options(&mut self, policies: Option<PolicyDefs>) -> bool {
        policies.filter(PolicyDefs::is_installable).map(|policies| self.policies = policies).is_some()
    }

    /// Returns the past generations of a policy, so that a snapshot can add their options.
    pub(crate) fn past_mut(&mut self, id: PolicyId) -> Option<&mut VecDeque<PastGeneration>> {
        self.find(id).map(|at| &mut self.histories[at].past)
    }

    /// Adds a policy's default state, and the units forfeited at the end of each past generation, from a snapshot.
    /// Returns `false` if they do not fit the policy.
    pub(crate) fn restore_forfeits(&mut self, id: PolicyId, default: State, forfeited: &[u64]) -> bool {
        let Some(at) = self.find(id) else { return false };
        let history = &mut self.histories[at];
        history.default.start_restore(default);
        history.past.iter_mut().zip(forfeited).for_each(|(past, units)| past.forfeited = Portion::Units(*units));
        history.past.len() == forfeited.len()
    }

    /// Adds the fractions, in parts per million, that were forfeited at the end of a policy's past generations, from a
    /// snapshot. Returns `false` if they do not fit the policy.
    pub(crate) fn restore_forfeited_fractions(&mut self, id: PolicyId, fractions: &[u32]) -> bool {
        let Some(at) = self.find(id) else { return false };
        let past = &mut self.histories[at].past;
        past.iter_mut()
            .zip(fractions)
            .filter(|(_, ppm)| **ppm > 0)
            .for_each(|(past, ppm)| past.forfeited = Portion::Ppm(*ppm));
        past.len() == fractions.len()
    }

    /// Adds a policy's forfeited fraction from a snapshot. Returns `false` if the policy is not installed.
    pub(crate) fn restore_caller_forfeits(&mut self, id: PolicyId, forfeited: ForfeitedFraction) -> bool {
        self.find(id).map(|at| self.histories[at].forfeited = forfeited).is_some()
    }

    /// Raises the [`refundable_until`](PolicyHistory::refundable_until) of the policy at index `at`.
    pub(crate) fn note_refundable_until(&mut self, at: usize, until: Stamp) {
        self.histories[at].refundable_until = self.histories[at].refundable_until.max(until);
    }

    /// Adds a policy's [past fractions](PolicyHistory::past_fractions) from a snapshot. Returns `false` if they do not fit.
    pub(crate) fn restore_past_fractions(&mut self, id: PolicyId, fractions: &[ForfeitedFraction]) -> bool {
        let Some(at) = self.find(id) else { return false };
        let PolicyHistory { past, plans, .. } = &mut self.histories[at];
        past.iter_mut().chain(&mut plans.events).zip(fractions).for_each(|(past, fraction)| past.fraction = *fraction);
        past.len() + plans.events.len() == fractions.len()
    }

    /// Adds from a snapshot which of a policy's [past events](PolicyHistory::past_events) have spared slow keys. Returns `false`
    /// if they do not fit.
    pub(crate) fn restore_sparing_forfeits(&mut self, id: PolicyId, flags: &[bool]) -> bool {
        let Some(at) = self.find(id) else { return false };
        let PolicyHistory { past, plans, .. } = &mut self.histories[at];
        past.iter_mut().chain(&mut plans.events).zip(flags).for_each(|(past, flag)| past.spares_slow_keys = *flag);
        past.len() + plans.events.len() == flags.len()
    }

    /// Adds a policy's plan history from a snapshot taken at `t`. Returns `false` if it does not fit the policy.
    pub(crate) fn restore_plans(&mut self, id: PolicyId, plans: PlanHistory, t: Stamp) -> bool {
        let is_possible =
            |first: &PastGeneration| plans.initial.is_possible_default(&first.policy.algorithm, first.until);
        let fits = plans.events.iter().all(|event| event.is_valid() && event.until <= t)
            && plans.events.is_sorted_by_key(|event| event.until)
            && plans.events.first().map_or(plans.recovered_at == Stamp(0), is_possible);
        self.find(id).filter(|_| fits).map(|at| self.histories[at].plans = plans).is_some()
    }

    /// Forgets the forfeits of the policy's assigned keys, once each has a state of its own.
    pub(crate) fn clear_plan_events(&mut self, at: usize) {
        self.histories[at].plans.clear_events();
    }

    /// Returns whether an assignment can affect the state of a key of the policy.
    pub(crate) fn is_planned(&self, at: usize) -> bool {
        self.histories[at].is_planned(self.policy(at))
    }

    /// Returns the indexes of the policies that are [planned](Self::is_planned), in ascending order.
    pub(crate) fn planned(&self) -> Vec<usize> {
        let all = || (0..self.histories.len()).filter(|at| self.is_planned(*at));
        let mut planned = self.planned.get_or_init(|| all().collect()).to_vec();
        planned.retain(|at| self.is_planned(*at));
        debug_assert!(planned.iter().copied().eq(all()), "only an install gives a policy plans");
        planned
    }

    #[inline]
    pub(crate) fn policies(&self) -> &PolicyDefs {
        &self.policies
    }

    pub(crate) fn histories(&self) -> &[PolicyHistory] {
        &self.histories
    }

    /// Returns each policy with its history.
    pub(super) fn histories_mut(&mut self) -> impl Iterator<Item = (&PolicyDef, &mut PolicyHistory)> {
        self.policies.iter().zip(&mut self.histories)
    }

    /// Returns the index of the policy in the set.
    pub(crate) fn find(&self, id: PolicyId) -> Option<usize> {
        // IDs are assigned consecutively from 1, so unless a policy was deleted, its index is its ID minus 1.
        let guess = (id.0 as usize).wrapping_sub(1);
        match self.histories.get(guess) {
            Some(history) if history.id == id => Some(guess),
            _ => self.histories.binary_search_by_key(&id, |history| history.id).ok(),
        }
    }

    pub(crate) fn policy(&self, at: usize) -> &PolicyDef {
        &self.policies.as_slice()[at]
    }

    /// Returns the state of the policy's keys that are not in the table.
    #[inline]
    pub(crate) fn default_state(&self, at: usize) -> &DefaultState {
        &self.histories[at].default
    }

    /// Returns the policy's forfeited fraction, unless it has ended by `t`.
    #[inline]
    pub(crate) fn forfeited(&self, at: usize, t: Stamp) -> Option<&ForfeitedFraction> {
        Some(&self.histories[at].forfeited).filter(|forfeited| t < forfeited.until)
    }

    /// Returns the time from which an idle key with this `state` of the current generation can be dropped, or loses
    /// an annotation. See [`DefaultState::droppable_at`].
    #[inline]
    pub(crate) fn droppable_at(&self, at: usize, state: &State, drops_equal: bool) -> Stamp {
        match state.annotations() {
            Some(annotated) => annotated.due,
            None => self.default_state(at).droppable_at(state, &self.policy(at).algorithm, drops_equal),
        }
    }

    /// Returns the state at `t` of an assigned key that is not in the table.
    pub(crate) fn assigned_default(&self, at: usize, assignment: &Assignment, t: Stamp) -> State {
        let history = &self.histories[at];
        history.plans.default_for(self.policy(at), assignment, t).unwrap_or_else(|| history.default.at(t).clone())
    }

    /// Like [`droppable_at`](Self::droppable_at), for an assigned key.
    pub(crate) fn assigned_droppable_at(&self, at: usize, state: &State, assignment: &Assignment) -> Stamp {
        if let Some(annotated) = state.annotations() {
            return annotated.due;
        }
        let (history, algorithm) = (&self.histories[at], self.policy(at).algorithm_for(assignment));
        history.default.droppable_at(state, &algorithm, false).max(history.plans.recovered_at)
    }

    /// Returns the low 8 bits of the policy's current generation, which is what a key stores.
    pub(crate) fn generation(&self, at: usize) -> u8 {
        self.histories[at].generation as u8
    }

    /// Returns the policy as of `generation`, or `None` if that generation is not kept.
    pub(crate) fn policy_in(&self, at: usize, generation: u8) -> Option<&PolicyDef> {
        let past = &self.histories[at].past;
        match self.generation(at).wrapping_sub(generation) {
            0 => Some(self.policy(at)),
            behind => Some(&past[past.len().checked_sub(behind.into())?].policy),
        }
    }

    /// Returns whether the policy has had its current algorithm ever since `generation`.
    pub(crate) fn keeps_algorithm_since(&self, at: usize, generation: u8) -> bool {
        self.histories[at].since(generation).all(|past| past.policy.algorithm.is_same_kind(&self.policy(at).algorithm))
    }

    /// Returns the log position before which a key's charges are void, unless its state has a boundary of its own.
    pub(crate) fn void_before(&self, at: usize, member: Option<&Member>) -> Position {
        let history = &self.histories[at];
        member.map_or(history.void_before, |member| history.void_before_of(self.policy(at), member))
    }

    /// Returns the limit under which a key's state changes to or from the policy's present numbers.
    pub(super) fn limit_for_change<'a>(&'a self, at: usize, assignment: Option<&'a Assignment>) -> EffectiveLimit<'a> {
        let forfeited = self.histories[at].carried_fraction(self.version);
        EffectiveLimit { forfeited, version: self.version, ..EffectiveLimit::of(self.policy(at), assignment) }
    }

    /// Sets, replaces or removes the override in a `state` of the current generation, for the command at `position`.
    pub(crate) fn set_override(
        &self,
        (at, member): (usize, Option<&Member>),
        state: &mut State,
        value: Option<sync::Arc<Override>>,
        t: Stamp,
        position: Position,
    ) {
        let limit = self.limit_for_change(at, member.and_then(Member::current));
        if self.version.rules().subscriptions {
            limit.track(state, t);
        }
        let sets_pace = value.as_ref().is_some_and(|value| value.sets_pace());
        let count = sets_pace.then(|| limit.count_to_set_aside(state, t)).flatten();
        let carried = limit.carried(state, t);
        let value = value.map(|value| HashedOverride::under(&limit, value));
        state.set_override((&limit.base(), self.version), value, t, position, self.void_before(at, member));
        limit.carry(state, carried, t);
        if let Some(count) = count {
            limit.set_count_aside(state, count, t);
        }
    }

    /// Returns whether a `state` of `generation` needs no [migration](Self::migrate) at `t`.
    #[inline]
    pub(crate) fn is_current(&self, at: usize, generation: u8, state: &State, t: Stamp) -> bool {
        generation == self.generation(at) && !state.may_have_ended(t)
    }

    /// Migrates the `state` of a key from `generation` to the current policy and to time `t`.
    pub(crate) fn migrate(
        &self,
        at: usize,
        assignment: Option<&Assignment>,
        generation: u8,
        state: State,
        t: Stamp,
    ) -> State {
        catch_up(self.histories[at].since(generation), self.limit_for_change(at, assignment), state, t)
    }

    /// Returns the time until which the charges in a `state` of `generation` can be refunded, if its
    /// [migration](Self::migrate) at `t` lowers a token bucket's capacity. The smaller bucket forgets them sooner.
    pub(crate) fn lowered_refundable_until(
        &self,
        at: usize,
        assignment: Option<&Assignment>,
        generation: u8,
        state: &State,
        t: Stamp,
    ) -> Option<Stamp> {
        let is_bucket = matches!(self.policy(at).algorithm, AlgorithmDef::TokenBucket { .. });
        if !self.version.rules().lowered_capacities || !is_bucket || !self.keeps_algorithm_since(at, generation) {
            return None;
        }
        let policies = self.histories[at].since(generation).map(|past| &past.policy).chain([self.policy(at)]);
        let mut bases = policies.map(|policy| EffectiveLimit::of(policy, assignment).base());
        let base = bases.next()?;
        let old = state.algorithm(&base);
        bases.find(|later| state.algorithm(later).size() < old.size())?;
        let until = match old.has_same_pace(&base) {
            true => state.usage().recovered_at(&old),
            // Without its override, the key would judge these charges by the other rate.
            false => t.saturating_add(base.refundable_for(old.size())),
        };
        (until > t).then_some(until)
    }

    /// Counts one more key in `generation` of the policy. Returns `false` if that generation is not kept.
    pub(crate) fn count_key(&mut self, at: usize, generation: u8) -> bool {
        let count = self.count(at, generation);
        count.map(|count| *count += 1).is_some()
    }

    /// Counts one key fewer in `generation`, and drops the oldest past generations that have no keys left. Does nothing
    /// if the policy was deleted.
    pub(crate) fn uncount_key(&mut self, policy: PolicyId, generation: u8) {
        let Some(at) = self.find(policy) else { return };
        if let Some(count) = self.count(at, generation) {
            *count = count.saturating_sub(1);
        }
        let past = &mut self.histories[at].past;
        while past.front().is_some_and(|past| past.keys == 0) {
            past.pop_front();
        }
    }

    /// Subtracts `keys` from the key count of the policy's current generation.
    pub(crate) fn uncount_current_keys(&mut self, at: usize, keys: u64) {
        let history = &mut self.histories[at];
        history.keys = history.keys.saturating_sub(keys);
    }

    /// Subtracts `keys` from the key count of one generation, and keeps that generation even if it has none left.
    pub(crate) fn subtract_keys(&mut self, policy: PolicyId, generation: u8, keys: u64) {
        if let Some(count) = self.find(policy).and_then(|at| self.count(at, generation)) {
            *count = count.saturating_sub(keys);
        }
    }

    fn count(&mut self, at: usize, generation: u8) -> Option<&mut u64> {
        let history = &mut self.histories[at];
        let behind = (history.generation as u8).wrapping_sub(generation) as usize;
        if behind == 0 {
            return Some(&mut history.keys);
        }
        let at = history.past.len().checked_sub(behind)?;
        Some(&mut history.past[at].keys)
    }

    pub(crate) fn highest(&self) -> PolicyId {
        self.highest
    }

    /// Returns whether all keys must be swept before `set` can be installed. That is the case if generations have run
    /// out, or if `set` reuses a deleted ID (which the control group never does).
    pub(crate) fn needs_sweep(&self, set: &PolicyDefs) -> bool {
        let reuses_deleted_id = |policy: &PolicyDef| policy.id <= self.highest && self.find(policy.id).is_none();
        self.is_out_of_generations() || set.iter().any(reuses_deleted_id)
    }

    /// Returns whether installing `set` changes the states under a policy that has plans, or gets some.
    pub(crate) fn changes_planned(&self, set: &PolicyDefs) -> bool {
        set.iter().any(|new| {
            self.find(new.id).is_some_and(|at| {
                (self.is_planned(at) || !new.plans.is_empty()) && !self.policy(at).has_same_states(new)
            })
        })
    }

    /// Returns whether one policy, or all together, have too many past generations to add another.
    pub(crate) fn is_out_of_generations(&self) -> bool {
        self.histories.iter().any(|history| history.past.len() + 1 >= MAX_GENERATIONS)
            || self.past() > MAX_PAST_GENERATIONS
    }

    /// Returns the number of past generations across all policies.
    fn past(&self) -> usize {
        self.histories.iter().map(|history| history.past.len()).sum()
    }

    /// Installs `set` at log position `position` and time `t`. `plans` has the number of assigned keys of each plan.
    /// Returns whether any existing key needs migrating or dropping.
    pub(crate) fn install(
        &mut self,
        set: PolicyDefs,
        plans: &BTreeMap<sync::Arc<str>, u64>,
        position: Position,
        t: Stamp,
    ) -> bool {
        let mut affects_keys = false;
        let mut histories = Vec::with_capacity(set.as_slice().len());
        let mut old = std::mem::take(&mut self.histories).into_iter().zip(&self.policies).peekable();
        for policy in &set {
            while let Some((history, _)) = old.next_if(|(history, _)| history.id < policy.id) {
                affects_keys |= history.has_keys();
            }
            let kept = old.next_if(|(history, _)| history.id == policy.id);
            histories.push(match kept {
                None => PolicyHistory::new(policy.id, position),
                Some((mut history, before)) => {
                    affects_keys |= history.change((before, policy), plans.keys(), position, t, self.version);
                    history
                }
            });
        }
        for (history, _) in old {
            affects_keys |= history.has_keys();
        }
        self.histories = histories;
        self.highest = self.highest.max(set.iter().last().map_or(PolicyId(0), |policy| policy.id));
        self.policies = set;
        self.planned.take();
        affects_keys
    }

    /// Mixes the generation histories into `hash`. The caller hashes the policy set itself from its encoding.
    pub(crate) fn hash(&self, hash: Hash) -> Hash {
        let mut hash = hash.word(self.highest.0.into());
        for history in &self.histories {
            let void_before = history.void_before;
            hash = hash.word(history.id.0.into()).word(history.generation).word(history.keys);
            hash = hash.word(void_before.index.0).word(void_before.place.into()).word(history.past.len() as u64);
            for past in &history.past {
                hash = hash.word(past.until.0 as u64).word(past.keys);
            }
        }
        hash
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::PolicyVersion;
    use crate::units::Micros;

    #[test]
    fn past_generations_never_exceed_what_a_snapshot_can_hold() {
        let set = |version: u64| {
            let algorithm = AlgorithmDef::FixedWindow { limit: version, window: Micros(1_000) };
            let policy = |id| PolicyDef::new("p", algorithm.clone()).with_id(PolicyId(id));
            PolicyDefs::new(PolicyVersion(version), (1..=caps::POLICIES as u32).map(policy))
        };
        let (mut installed, mut version) = (InstalledPolicies::new(), 1);
        while !installed.needs_sweep(&set(version)) {
            installed.install(set(version), &BTreeMap::new(), Position::default(), Stamp(1));
            for at in 0..caps::POLICIES {
                installed.count_key(at, installed.generation(at));
            }
            version += 1;
        }
        assert!(
            (MAX_PAST_GENERATIONS..=MAX_PAST_GENERATIONS + caps::POLICIES).contains(&installed.past()),
            "{}",
            installed.past()
        );
    }
}
