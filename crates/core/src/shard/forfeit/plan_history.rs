//! The part of a policy's history that only assigned keys need.
//!
//! A forfeit also charges the keys that have no state, by a fraction of their own limits and in their own windows. One
//! [default state](super::default_state) cannot stand for assigned keys, since each may have its own anchor. So the
//! forfeits, and the changes after them, are kept until every such key has recovered, and replayed for a key on demand.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use super::generation::{PastGeneration, catch_up};
use crate::ids::Position;
use crate::limit::{EffectiveLimit, State};
use crate::policy::{AlgorithmDef, Anchor, Assignment, PolicyDef};
use crate::units::Stamp;
use crate::version::ShardVersion;

/// The maximum number of events. Before one more, the shard stores a state for every assigned key.
pub(crate) const MAX_EVENTS: usize = 32;
/// The most by which a change of a zone's offset makes a calendar window longer than its nominal length.
const MAX_OFFSET_CHANGE_US: i64 = 2 * 24 * 3_600 * 1_000_000;

/// Returns the name of those keys of `plan` that have an anchor. No plan has it, because it contains a space.
pub(in crate::shard) fn anchored(plan: &str) -> String {
    format!("{plan} anchored")
}

/// Returns the name of those keys of `plan` whose anchor is the local time `anchor`. It begins with the [`anchored`] name.
pub(in crate::shard) fn anchored_at(plan: &str, anchor: Anchor) -> String {
    format!("{} {}", anchored(plan), anchor.seconds())
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PlanHistory {
    /// The plans whose keys have another boundary of void charges than the policy's own. The keys with an anchor
    /// may have yet another, under the plan's [`anchored`] name, and those with one particular anchor under its
    /// [`anchored_at`] name.
    pub(crate) void_before: BTreeMap<Arc<str>, Position>,
    /// The position at which the policy got its first plan. A member's earlier boundary concerns only other policies.
    pub(crate) planned_since: Option<Position>,
    /// The policy's default state before the first event.
    pub(crate) initial: State,
    /// Forfeits and changes, oldest first.
    pub(crate) events: Vec<PastGeneration>,
    /// The time by which every key has recovered from the events.
    pub(crate) recovered_at: Stamp,
}

impl PlanHistory {
    pub(crate) const NEW: PlanHistory = PlanHistory {
        void_before: BTreeMap::new(),
        planned_since: None,
        initial: State::NEW,
        events: Vec::new(),
        recovered_at: Stamp(0),
    };

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.void_before.is_empty() && self.planned_since.is_none() && self.events.is_empty()
    }

    /// Returns the boundary under an [`anchored_at`] name of `plan`, with that name. A plan has at most one.
    pub(in crate::shard) fn void_before_by_anchor(&self, plan: &str) -> Option<(Arc<str>, Position)> {
        let name = anchored(plan);
        let (next, position) = self.void_before.range::<str, _>((Bound::Excluded(&*name), Bound::Unbounded)).next()?;
        next.starts_with(&name).then(|| (Arc::clone(next), *position))
    }

    /// Returns whether there is no space for an event at `t`.
    pub(in crate::shard) fn is_full(&self, t: Stamp) -> bool {
        self.events.len() >= MAX_EVENTS && t < self.recovered_at
    }

    /// Returns the state at `t` of a key with `assignment` that is not in the table, or `None` if it is the policy's
    /// default.
    pub(in crate::shard) fn default_for(&self, policy: &PolicyDef, assignment: &Assignment, t: Stamp) -> Option<State> {
        (t < self.recovered_at).then(|| self.replay(policy, assignment, t))
    }

    /// Returns the state at `t` of a key with `assignment` that only the events have charged.
    fn replay(&self, policy: &PolicyDef, assignment: &Assignment, t: Stamp) -> State {
        // `initial` is in the policy's own numbers. A key that had others has recovered by then, or has a stored state.
        let shares_default = |first: &PastGeneration| first.policy.algorithm_for(assignment) == first.policy.algorithm;
        let initial = if self.events.first().is_some_and(shares_default) { self.initial.clone() } else { State::NEW };
        catch_up(self.events.iter(), EffectiveLimit::of(policy, Some(assignment)), initial, t)
    }

    pub(in crate::shard) fn clear_events(&mut self) {
        (self.initial, self.events, self.recovered_at) = (State::NEW, Vec::new(), Stamp(0));
    }

    /// Records the end of a generation, after which `next` is in force. `default` is the policy's default state before it.
    pub(in crate::shard) fn record(
        &mut self,
        event: PastGeneration,
        next: &PolicyDef,
        default: &State,
        version: ShardVersion,
    ) {
        let t = event.until;
        let fraction = event.fraction;
        if t >= self.recovered_at {
            self.clear_events();
            let has_charges = !event.forfeited.is_zero() || *default != State::NEW || fraction.ppm_at(t) > 0;
            if !has_charges || next.plans.is_empty() {
                return;
            }
            self.initial = default.clone();
        }
        self.events.push(event);
        // A key whose plan never named the policy has the policy's numbers.
        let plans = self.events.iter().flat_map(|event| &event.policy.plans).chain(&next.plans);
        let mut keys: Vec<Assignment> =
            plans.map(|limit| &*limit.plan).chain([""]).map(|plan| Assignment::new("", plan)).collect();
        keys.sort_unstable_by(|one, other| one.plan.cmp(&other.plan));
        keys.dedup();
        let recovered_at = keys.iter().map(|key| self.recovery_of(next, key, t, version)).max();
        self.recovered_at = self.recovered_at.max(recovered_at.unwrap_or_default()).max(fraction.until);
    }

    /// Returns a time by which the keys of the plan of `key` have recovered from the last event, whatever their anchors.
    fn recovery_of(&self, policy: &PolicyDef, key: &Assignment, t: Stamp, version: ShardVersion) -> Stamp {
        let algorithm = policy.algorithm_for(key);
        let keeps_windows = |last: &PastGeneration| {
            // A key's anchor applies only while its plan names the policy.
            let keeps_anchors = last.policy.plan(&key.plan).is_some() == policy.plan(&key.plan).is_some();
            last.forfeited.is_zero()
                && last.fraction.ppm_at(t) == 0
                && last.policy.algorithm_for(key).has_same_pace(&algorithm)
                && (keeps_anchors || !version.rules().key_forfeits)
        };
        match algorithm {
            AlgorithmDef::FixedWindow { .. } | AlgorithmDef::CalendarWindow { .. }
                if self.events.len() > 1 && self.events.last().is_some_and(keeps_windows) =>
            {
                Stamp(0)
            }
            AlgorithmDef::FixedWindow { window, .. } => Stamp(t.0 + window.0),
            AlgorithmDef::CalendarWindow { calendar, .. } => {
                Stamp(t.0 + calendar.period().nominal_window().0 + MAX_OFFSET_CHANGE_US)
            }
            _ => self.replay(policy, key, t).recovered_at(&algorithm),
        }
    }
}
