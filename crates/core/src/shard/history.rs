//! The generations of one installed policy. [`installed`](super::installed) explains how keys use them.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use super::billing::member::Member;
use super::billing::plan_codec::put_plan_history;
use super::forfeit::default_state::DefaultState;
use super::forfeit::generation::{NO_FORFEIT, PastGeneration};
use super::forfeit::plan_history::{PlanHistory, anchored, anchored_at};
use crate::codec::options::put_past_options;
use crate::codec::state::put_state;
use crate::digest::{Hash, Part};
use crate::ids::{PolicyId, Position};
use crate::limit::{ForfeitedFraction, State};
use crate::policy::{Anchor, Assignment, Calendar, PolicyDef, Portion};
use crate::units::Stamp;
use crate::version::ShardVersion;

/// The generation history and key counts of one installed policy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PolicyHistory {
    pub(crate) id: PolicyId,
    /// The current generation: the number of forfeits and of changes that affect states.
    pub(crate) generation: u64,
    /// The number of keys whose state belongs to the current generation.
    pub(crate) keys: u64,
    /// The past generations, oldest first. The last one was replaced by the current policy.
    pub(crate) past: VecDeque<PastGeneration>,
    /// Charges before this log position are void (not refundable), because the algorithm, window or rate changed here.
    pub(crate) void_before: Position,
    /// The time until which a charge from before a lowering of the capacity can be refunded, or 0. Its key may no longer show it.
    pub(crate) refundable_until: Stamp,
    /// The state of the keys that are not in the table.
    pub(crate) default: DefaultState,
    pub(crate) plans: PlanHistory,
    pub(crate) forfeited: ForfeitedFraction,
}

impl PolicyHistory {
    /// Creates the history of a policy that is installed at `position`.
    pub(crate) fn new(id: PolicyId, position: Position) -> Self {
        let (past, default) = (VecDeque::new(), DefaultState::NEW);
        PolicyHistory {
            id,
            generation: 0,
            keys: 0,
            past,
            void_before: position,
            refundable_until: Stamp(0),
            default,
            plans: PlanHistory::NEW,
            forfeited: ForfeitedFraction::default(),
        }
    }

    /// Returns whether any generation has keys.
    pub(super) fn has_keys(&self) -> bool {
        self.keys > 0 || self.past.iter().any(|past| past.keys > 0)
    }

    /// Returns the number of keys in all generations.
    pub(super) fn all_keys(&self) -> u64 {
        self.keys + self.past.iter().map(|past| past.keys).sum::<u64>()
    }

    pub(crate) fn has_past_options(&self) -> bool {
        self.past.iter().any(|past| past.policy != past.policy.basic())
    }

    /// Returns the past generations that a key of `generation` has missed, oldest first.
    pub(super) fn since(&self, generation: u8) -> impl Iterator<Item = &PastGeneration> + Clone {
        let behind = (self.generation as u8).wrapping_sub(generation);
        self.past.range(self.past.len().saturating_sub(behind.into())..)
    }

    /// Returns the hashes of the parts that release 0.1.0 does not know: forfeits, and the options of past generations.
    pub(super) fn extra_hashes(&self) -> impl Iterator<Item = u128> {
        let forfeits = self.has_forfeits().then(|| {
            let mut default = Vec::new();
            put_state(&mut default, self.default.stored().unwrap_or(&State::NEW));
            let hash = Hash::of(Part::Forfeits).word(self.id.0.into()).bytes(&default);
            let add = |hash: Hash, past: &PastGeneration| match past.forfeited {
                Portion::Units(units) => hash.word(units),
                Portion::Ppm(ppm) => hash.word(0).word(ppm.into()),
            };
            self.past.iter().fold(hash, add).end()
        });
        let options = self.has_past_options().then(|| {
            let mut bytes = Vec::new();
            self.past.iter().for_each(|past| put_past_options(&mut bytes, &past.policy));
            Hash::of(Part::PastOptions).word(self.id.0.into()).bytes(&bytes).end()
        });
        let plans = (!self.plans.is_empty()).then(|| {
            let mut bytes = Vec::new();
            put_plan_history(&mut bytes, &self.plans);
            Hash::of(Part::Plans).word(self.id.0.into()).bytes(&bytes).end()
        });
        let ForfeitedFraction { ppm, until } = self.forfeited;
        let fraction = (ppm > 0).then(|| {
            Hash::of(Part::ForfeitedFraction).word(self.id.0.into()).word(ppm.into()).word(until.0 as u64).end()
        });
        let past_fractions = self.has_past_fractions().then(|| {
            let add = |hash: Hash, it: ForfeitedFraction| hash.word(it.ppm.into()).word(it.until.0 as u64);
            self.past_fractions().fold(Hash::of(Part::ForfeitedFraction).word(0).word(self.id.0.into()), add).end()
        });
        let lowered = (self.refundable_until > Stamp(0))
            .then(|| Hash::of(Part::LoweredCapacity).word(self.id.0.into()).word(self.refundable_until.0 as u64).end());
        let sparing = self.has_sparing_forfeits().then(|| {
            let hash = Hash::of(Part::SparingForfeits).word(self.id.0.into());
            self.past_events().fold(hash, |hash, past| hash.word(past.spares_slow_keys.into())).end()
        });
        sparing
            .into_iter()
            .chain(forfeits)
            .chain(options)
            .chain(plans)
            .chain(fraction)
            .chain(past_fractions)
            .chain(lowered)
    }

    /// Returns each past generation, and then each event in the plan history.
    pub(crate) fn past_events(&self) -> impl Iterator<Item = &PastGeneration> {
        self.past.iter().chain(&self.plans.events)
    }

    /// Returns the fraction of each of the [past events](Self::past_events).
    pub(crate) fn past_fractions(&self) -> impl Iterator<Item = ForfeitedFraction> {
        self.past_events().map(|past| past.fraction)
    }

    pub(crate) fn has_sparing_forfeits(&self) -> bool {
        self.past_events().any(|past| past.spares_slow_keys)
    }

    pub(crate) fn has_past_fractions(&self) -> bool {
        self.past_fractions().any(|fraction| fraction.ppm > 0)
    }

    /// Returns the policy's fraction, if it has one that follows a key out of the policy's window at `version`.
    pub(super) fn carried_fraction(&self, version: ShardVersion) -> Option<&ForfeitedFraction> {
        (version.rules().key_forfeits && self.forfeited.ppm > 0).then_some(&self.forfeited)
    }

    /// Returns whether an assignment can affect the state of a key, if `policy` is the current one.
    pub(super) fn is_planned(&self, policy: &PolicyDef) -> bool {
        !policy.plans.is_empty() || !self.plans.is_empty() || self.past.iter().any(|past| !past.policy.plans.is_empty())
    }

    /// Returns the log position before which the charges of a key with an assignment are void, if `policy` is the current one.
    pub(super) fn void_before_of(&self, policy: &PolicyDef, member: &Member) -> Position {
        let of_plan = self.void_before_for(policy, &member.assignment);
        match self.plans.planned_since {
            Some(since) if member.void_before <= since => of_plan,
            _ => of_plan.max(member.void_before),
        }
    }

    /// Returns the log position before which the charges of the keys with this plan and anchor are void.
    fn void_before_for(&self, policy: &PolicyDef, key: &Assignment) -> Position {
        let boundaries = &self.plans.void_before;
        let of_plan = boundaries.get(&key.plan).copied().unwrap_or(self.void_before);
        if key.anchor.is_none() || boundaries.is_empty() {
            return of_plan;
        }
        let local = policy.algorithm.clone().anchored(key.anchor).calendar().and_then(Calendar::anchor);
        let of_anchor = local.and_then(|anchor| boundaries.get(&*anchored_at(&key.plan, anchor)));
        of_anchor.or_else(|| boundaries.get(&*anchored(&key.plan))).copied().unwrap_or(of_plan)
    }

    /// Replaces the policy `before` by `after`, at `position` and time `t`. `plans` are those that have keys. Returns
    /// whether any key needs migrating.
    pub(super) fn change<'a>(
        &mut self,
        (before, after): (&PolicyDef, &PolicyDef),
        plans: impl Iterator<Item = &'a Arc<str>>,
        position: Position,
        t: Stamp,
        version: ShardVersion,
    ) -> bool {
        let (old, new) = (&before.algorithm, &after.algorithm);
        if before.has_same_states(after) {
            return false;
        }
        let affects_keys = self.has_keys();
        let gains_plans = version.rules().kept_boundaries && !self.is_planned(before) && !after.plans.is_empty();
        let planned_since = gains_plans.then_some(position).or(self.plans.planned_since);
        self.end_generation((before, after), t, (NO_FORFEIT, false), version);
        self.default = DefaultState::new(self.default.at(t).clone().migrate(old, new, t), new);
        self.forfeited.migrate(new, t);
        if crate::planted!(RefundSurvivesRateChange) {
            return affects_keys;
        }
        let of_policy = if old.has_same_pace(new) { self.void_before } else { position };
        let mut plans = plans.peekable();
        self.plans.planned_since = if affects_keys && plans.peek().is_some() { planned_since } else { None };
        let has_same_pace = |key: &Assignment| before.algorithm_for(key).has_same_pace(&after.algorithm_for(key));
        let boundary = |key: &Assignment| if has_same_pace(key) { self.void_before_for(before, key) } else { position };
        let mut boundaries = BTreeMap::new();
        for plan in plans {
            let key = Assignment::new("", Arc::clone(plan));
            let of_plan = boundary(&key);
            if of_plan != of_policy {
                boundaries.insert(Arc::clone(plan), of_plan);
            }

            // A key's anchor applies only while its plan names the policy.
            let moves_anchors = after.algorithm_for(&key).calendar().is_some()
                && before.plan(plan).is_some() != after.plan(plan).is_some();
            let name: Arc<str> = anchored(plan).into();
            if moves_anchors && version.rules().subscriptions {
                boundaries.insert(name, position);
                // A key keeps its windows if its anchor is the one that it has without its plan.
                let unplanned = if before.plan(plan).is_some() { new } else { old };
                if version.rules().equal_anchors
                    && let Some(anchor) = unplanned.calendar().and_then(Calendar::anchor)
                {
                    boundaries.insert(anchored_at(plan, anchor).into(), boundary(&key.with_anchor(Some(anchor))));
                }
            } else if version.rules().anchored_refunds {
                // A key's anchor replaces that of its plan and policy, so any anchor shows whether such keys are affected.
                let of_anchored = if has_same_pace(&key.with_anchor(Anchor::new(0, false))) {
                    boundaries.extend(self.plans.void_before_by_anchor(plan));
                    let earlier = &self.plans.void_before;
                    earlier.get(&name).or(earlier.get(plan)).copied().unwrap_or(self.void_before)
                } else {
                    position
                };
                if of_anchored != of_plan {
                    boundaries.insert(name, of_anchored);
                }
            } else if let Some(earlier) = self.plans.void_before.get(&name).filter(|_| has_same_pace(&key)) {
                boundaries.insert(name, *earlier);
            }
        }
        (self.void_before, self.plans.void_before) = (of_policy, boundaries);
        affects_keys
    }

    /// Returns whether a forfeit has left anything here.
    pub(crate) fn has_forfeits(&self) -> bool {
        self.default.stored().is_some() || self.past.iter().any(|past| !past.forfeited.is_zero())
    }

    /// Ends the current generation, that of `policy`, at `t`, with a forfeit and whether that spares slow keys. Call this
    /// before the default state changes.
    pub(super) fn end_generation(
        &mut self,
        (policy, next): (&PolicyDef, &PolicyDef),
        t: Stamp,
        forfeit: (Portion, bool),
        version: ShardVersion,
    ) {
        let past = self.retire(policy, t, forfeit, version);
        // These events apply only to keys without a usage record.
        let past = PastGeneration { policy: past.policy.at_version(ShardVersion::V4), ..past };
        self.plans.record(past, next, self.default.at(t), version);
    }

    /// Adds `ppm` to the policy's forfeited fraction at `t`. Returns whether any key needs migrating.
    pub(super) fn forfeit_fraction(&mut self, policy: &PolicyDef, t: Stamp, ppm: u32, version: ShardVersion) -> bool {
        // An override ends lazily, and then needs the fraction of that moment. So each generation has only one.
        let affects_keys = version.rules().key_forfeits && self.has_keys();
        if affects_keys {
            self.retire(policy, t, (NO_FORFEIT, false), version);
        }
        self.forfeited.add(&policy.algorithm, t, ppm);
        affects_keys
    }

    /// Starts the next generation for the stored keys, and returns the one that ends.
    fn retire(
        &mut self,
        policy: &PolicyDef,
        t: Stamp,
        (forfeited, spares_slow_keys): (Portion, bool),
        version: ShardVersion,
    ) -> PastGeneration {
        let PolicyDef { algorithm, block_for, record_usage, final_after, credits, keep_usage, plans, .. } =
            policy.clone();
        let description = String::new();
        let policy =
            PolicyDef { algorithm, block_for, record_usage, final_after, plans, description, ..policy.basic() };
        let fraction = self.carried_fraction(version).copied().unwrap_or_default();
        let past = PastGeneration { forfeited, spares_slow_keys, fraction, ..PastGeneration::new(policy, t) };
        // If the policy has no keys, nothing needs migrating, so the generation advances without a past record.
        if self.has_keys() {
            // Only stored keys have totals.
            let policy = PolicyDef { credits, keep_usage, ..past.policy.clone() };
            self.past.push_back(PastGeneration { policy, keys: self.keys, ..past });
        }
        self.generation += 1;
        self.keys = 0;
        past
    }
}

impl PolicyDef {
    /// Returns whether replacing this policy by `other` leaves all states as they are.
    pub(super) fn has_same_states(&self, other: &PolicyDef) -> bool {
        self.algorithm == other.algorithm
            && self.plans == other.plans
            && self.record_usage == other.record_usage
            && self.final_after == other.final_after
            && self.credits == other.credits
            && self.keep_usage == other.keep_usage
    }
}
