//! The facts about one key besides its usage: an override, a block, a period of its own, a usage record, a forfeited
//! fraction, and which of its charges can be refunded.
//!
//! They wrap the key's usage in the table. A key without them therefore pays nothing for them, and they are migrated,
//! swept, bounded and copied on write like any state.
//!
//! An override ends lazily, as a policy changes: the first read of the key applies the end at its exact time.

use std::sync::Arc;

use super::billing::record::{UsageRecord, earlier};
use super::effective::EffectiveLimit;
use super::forfeited::ForfeitedFraction;
use super::state::State;
use crate::caps;
use crate::digest::{Hash, Part};
use crate::ids::Position;
use crate::policy::{AlgorithmDef, Override, OwnPeriod, PolicyDef};
use crate::units::{Micros, Stamp};
use crate::version::ShardVersion;

/// A key's usage with its annotations.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StateWithMetadata {
    /// The usage under the key's effective numbers. Never annotated itself.
    pub(crate) usage: State,
    pub(crate) overridden: Option<HashedOverride>,
    /// The end of the key's block, or 0.
    pub(crate) blocked_until: Stamp,
    /// The key's own boundary of void charges, which replaces the policy's.
    pub(crate) void: Option<VoidBefore>,
    /// The time until which charges can be refunded although the usage no longer shows them, or 0. A reset must be
    /// recorded that long.
    pub(crate) refundable_until: Stamp,
    pub(crate) record: Option<UsageRecord>,
    /// The key's own forfeited fraction.
    pub(crate) fraction: ForfeitedFraction,
    /// The key's windows after a change of its plan or anchor, as far as they differ from its calendar's.
    pub(crate) period: Option<Arc<OwnPeriod>>,
    /// The usage in the key's own window, while an override gives it another. A record has [its own](super::aside).
    pub(crate) aside: Option<Box<State>>,
    /// The time from which [`State::tidy`] has something to drop, as of its last call.
    pub(crate) due: Stamp,
}

/// An override with its hash, so that a charge need not hash its text again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HashedOverride {
    /// The part that is [in force](Override::in_force).
    pub(crate) value: Arc<Override>,
    /// The whole override, if it names the plan that it belongs to.
    pub(crate) planned: Option<Arc<Override>>,
    pub(crate) hash: u128,
}

/// The point at which a key's effective window or rate last changed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct VoidBefore {
    /// Charges before this log position are void.
    pub(crate) position: Position,
    /// Charges before this time are void. The end of an override has no log position.
    pub(crate) stamp: Stamp,
    /// The time after which no earlier charge can be refunded anyway. Applies once the key has no override.
    pub(crate) keep_until: Stamp,
}

impl VoidBefore {
    pub(crate) fn at(position: Position) -> Self {
        VoidBefore { position, ..VoidBefore::default() }
    }
}

fn hash_override(hash: Hash, value: &Override) -> Hash {
    let Override { key, limit, window, anchor, capacity, refill, queue, rate, unlimited, until, reason, plan } = value;
    let rates = [refill, rate]
        .into_iter()
        .flat_map(|rate| [rate.map(|rate| rate.units), rate.map(|rate| rate.period.0 as u64)]);
    let times = [window.map(|window| window.0 as u64), until.map(|until| until.0 as u64)];
    let numbers = [*limit, *capacity, *queue].into_iter().chain(times).chain(rates);
    let hash = hash.bytes(key.as_bytes()).bytes(reason.as_bytes()).word((*unlimited).into());
    let hash = anchor.map_or(hash, |anchor| hash.word(anchor.seconds() as u64).word(anchor.is_instant().into()));
    let hash = plan.as_ref().map_or(hash, |plan| hash.bytes(plan.as_bytes()));
    numbers.fold(hash, |hash, number| hash.word(number.unwrap_or(u64::MAX)))
}

impl HashedOverride {
    pub(crate) fn new(value: Arc<Override>, planned: Option<Arc<Override>>) -> Self {
        let hash =
            planned.iter().fold(hash_override(Hash::of(Part::Override), &value), |hash, it| hash_override(hash, it));
        HashedOverride { value, planned, hash: hash.end() }
    }

    /// Returns `whole` as it applies to the key of `limit`.
    pub(crate) fn under(limit: &EffectiveLimit<'_>, whole: Arc<Override>) -> Self {
        if whole.plan.is_none() {
            return HashedOverride::new(whole, None);
        }
        let plan = limit.assignment.and_then(|it| it.real()).map(|it| &*it.plan);
        HashedOverride::new(Arc::new(whole.in_force(limit.policy, plan)), Some(whole))
    }

    /// Returns the override as it was set, with its plan if it has got one since.
    pub(crate) fn whole(&self) -> &Arc<Override> {
        self.planned.as_ref().unwrap_or(&self.value)
    }

    /// Returns the accounted size.
    pub(crate) fn bytes(&self) -> u64 {
        let bytes = |it: &Arc<Override>| 224 + it.key.len() + it.reason.len() + it.plan.as_ref().map_or(0, String::len);
        (bytes(&self.value) + self.planned.as_ref().map_or(0, bytes)) as u64
    }
}

impl StateWithMetadata {
    pub(crate) fn value(&self) -> Option<&Override> {
        self.overridden.as_ref().map(|overridden| &*overridden.value)
    }

    /// Returns the key's effective numbers under a policy with `algorithm`.
    pub(super) fn algorithm(&self, algorithm: &AlgorithmDef) -> AlgorithmDef {
        let own = algorithm.clone().with_own_period(self.period.as_ref());
        match self.value() {
            Some(value) => own.overridden(value),
            None => own,
        }
    }

    /// Puts in force the part of the override that applies under the policy and the plan of `limit`.
    pub(crate) fn reapply_override(&mut self, limit: &EffectiveLimit<'_>) {
        if let Some(whole) = self.overridden.as_ref().and_then(|it| it.planned.clone()) {
            self.overridden = Some(HashedOverride::under(limit, whole));
        }
    }

    /// Replaces the override at `t` for a key whose other numbers are `base`.
    fn change_override(
        &mut self,
        (base, version): (&AlgorithmDef, ShardVersion),
        value: Option<HashedOverride>,
        t: Stamp,
        void: VoidBefore,
    ) {
        let old = self.algorithm(base);
        self.overridden = value;
        let keep_for = (version.rules().kept_boundaries).then(|| base.refundable_for(old.size()));
        self.change_numbers((&old, &self.algorithm(base)), t, void, keep_for);
    }

    /// Returns the latest time until which the annotations expect a refund of an earlier charge.
    fn noted_until(&self) -> Stamp {
        self.void.unwrap_or_default().keep_until.max(self.refundable_until)
    }

    /// Migrates the usage from the key's `old` numbers to its `new` ones at `t`. If its window or rate changes, the
    /// charges before `void` become void.
    ///
    /// A token bucket's charge from under a larger capacity outlasts those that the new numbers allow. With `keep_for`, its
    /// boundary therefore stays at least that long, and as long as the annotations expected a refund before.
    pub(crate) fn change_numbers(
        &mut self,
        (old, new): (&AlgorithmDef, &AlgorithmDef),
        t: Stamp,
        void: VoidBefore,
        keep_for: Option<Micros>,
    ) {
        let noted_until = self.noted_until();
        let mut void = Some(void);
        if crate::planted!(OverrideKeepsRefunds) {
            void = self.void;
        }
        if old.has_same_pace(new) {
            // A lower capacity makes a bucket forget charges.
            if new.size() < old.size() && matches!(new, AlgorithmDef::TokenBucket { .. }) {
                self.refundable_until = self.refundable_until.max(self.usage.recovered_at(old));
            }
        } else {
            self.void = void;
        }
        self.usage = std::mem::replace(&mut self.usage, State::NEW).migrate(old, new, t);
        // A leaky bucket's queue keeps its time, which can be longer than any charge under the new numbers.
        let recovered_at = self.usage.recovered_at(new);
        if let Some(void) = &mut self.void {
            let span = new.refundable_for(old.size().max(new.size())).max(caps::RESERVATION);
            let unrefundable_at = Stamp(t.0.saturating_add(span.0).min(caps::LONGEST_US + 1));
            void.keep_until = void.keep_until.max(unrefundable_at).max(recovered_at);
            if let (AlgorithmDef::TokenBucket { .. }, Some(span)) = (new, keep_for) {
                void.keep_until = void.keep_until.max(t.saturating_add(span)).max(noted_until);
            }
        }
    }
}

impl State {
    #[inline]
    pub(crate) fn annotations(&self) -> Option<&StateWithMetadata> {
        match self {
            State::WithMetadata(annotated) => Some(annotated),
            _ => None,
        }
    }

    /// Returns the annotations, adding empty ones if there are none.
    pub(crate) fn annotate(&mut self) -> &mut StateWithMetadata {
        if self.annotations().is_none() {
            let (usage, none) = (std::mem::replace(self, State::NEW), Stamp(0));
            *self = State::WithMetadata(Box::new(StateWithMetadata {
                usage,
                overridden: None,
                blocked_until: none,
                void: None,
                refundable_until: none,
                record: None,
                fraction: ForfeitedFraction::NONE,
                period: None,
                aside: None,
                due: none,
            }));
        }
        match self {
            State::WithMetadata(annotated) => annotated,
            _ => unreachable!("the state was just annotated"),
        }
    }

    /// Returns the state without its annotations.
    #[inline]
    pub(crate) fn usage(&self) -> &State {
        self.annotations().map_or(self, |annotated| &annotated.usage)
    }

    #[inline]
    pub(crate) fn usage_mut(&mut self) -> &mut State {
        match self {
            State::WithMetadata(annotated) => &mut annotated.usage,
            state => state,
        }
    }

    /// Returns the part of the key's override that is in force.
    #[inline]
    pub(crate) fn overridden(&self) -> Option<&Arc<Override>> {
        Some(&self.annotations()?.overridden.as_ref()?.value)
    }

    /// Returns the key's [whole](HashedOverride::whole) override.
    pub(crate) fn whole_override(&self) -> Option<&Arc<Override>> {
        Some(self.annotations()?.overridden.as_ref()?.whole())
    }

    #[inline]
    pub(crate) fn own_period(&self) -> Option<&Arc<OwnPeriod>> {
        self.annotations()?.period.as_ref()
    }

    /// Returns whether the key's override, own period or recorded window may have ended by `t`.
    #[inline]
    pub(crate) fn may_have_ended(&self, t: Stamp) -> bool {
        self.annotations().is_some_and(|annotated| {
            ((annotated.record.is_some() || annotated.period.is_some()) && annotated.due <= t)
                || self.override_end().is_some_and(|end| end <= t)
        })
    }

    /// Returns whether the state needs shard version 4.
    pub(crate) fn needs_version_4(&self) -> bool {
        self.record().is_some()
            || self.overridden().is_some_and(|value| value.anchor.is_some())
            || matches!(self.usage(), State::FirstUse { .. })
    }

    /// Returns whether the state needs shard version 5.
    pub(crate) fn needs_version_5(&self) -> bool {
        self.own_fraction().ppm > 0
            || self.record().is_some_and(UsageRecord::needs_version_5)
            || matches!(self.usage(), State::SlidingLog(log) if log.window().is_some())
    }

    /// Returns whether the state needs shard version 6.
    pub(crate) fn needs_version_6(&self) -> bool {
        self.record().is_some_and(UsageRecord::needs_version_6) || self.needs_version_7()
    }

    /// Returns whether the state needs shard version 7.
    pub(crate) fn needs_version_7(&self) -> bool {
        self.record().is_some_and(UsageRecord::needs_version_7)
            || matches!(self.usage(), State::HeldBucket(bucket) if bucket.holds.is_summed())
    }

    /// Returns whether the state needs shard version 9.
    pub(crate) fn needs_version_9(&self) -> bool {
        self.annotations().is_some_and(|it| it.period.is_some() || it.aside.is_some())
            || self.whole_override().is_some_and(|value| value.plan.is_some())
            || self.running().is_some_and(|running| running.cover.is_some())
    }

    /// Voids the charges before `position`, where the key's first-use window has lost its last unit. The next window may
    /// start at the same time, so times cannot tell their charges apart. Only an adjustment leaves charges that can still
    /// be refunded then, and it annotates the key.
    pub(crate) fn void_ended_window(&mut self, position: Position) {
        if let State::WithMetadata(annotated) = self {
            annotated.void = Some(VoidBefore { position, stamp: Stamp(0), keep_until: annotated.noted_until() });
        }
    }

    /// Returns the time until which a correction of a charge from before `t` could change the key, also if it loses its
    /// override and has the numbers `base`.
    pub(crate) fn correctable_until(&self, base: &AlgorithmDef, t: Stamp) -> Stamp {
        let span = base.refundable_for(base.size().max(self.algorithm(base).size())).max(caps::RESERVATION);
        let noted = self.annotations().map(StateWithMetadata::noted_until);
        t.saturating_add(span).max(self.recovered_at(base)).max(noted.unwrap_or_default()).min(Stamp(caps::LONGEST_US))
    }

    /// Returns the end of the key's override, if it has one that ends.
    #[inline]
    pub(crate) fn override_end(&self) -> Option<Stamp> {
        self.overridden()?.until
    }

    /// Returns the end of the key's block, if one is in force at `t`.
    pub(crate) fn blocked_until(&self, t: Stamp) -> Option<Stamp> {
        self.annotations().map(|annotated| annotated.blocked_until).filter(|until| *until > t)
    }

    /// Returns the key's effective numbers under a policy with the algorithm `base`.
    pub(crate) fn algorithm(&self, base: &AlgorithmDef) -> AlgorithmDef {
        self.annotations().map_or_else(|| base.clone(), |annotated| annotated.algorithm(base))
    }

    /// Sets, replaces or removes the key's override, for the command at `position`. `policy_void` is the policy's
    /// boundary of void charges.
    pub(crate) fn set_override(
        &mut self,
        base: (&AlgorithmDef, ShardVersion),
        value: Option<HashedOverride>,
        t: Stamp,
        position: Position,
        policy_void: Position,
    ) {
        if value.as_ref().is_some_and(|it| it.value.sets_pace()) {
            self.adopt_void(policy_void);
        }
        self.annotate().change_override(base, value, t, VoidBefore::at(position));
    }

    /// Makes the boundary of void charges at `position` the key's own, unless it has one. It then stays when that of the
    /// policy or plan moves.
    pub(crate) fn adopt_void(&mut self, position: Position) {
        self.annotate().void.get_or_insert(VoidBefore::at(position));
    }

    /// Keeps the key's own boundary of void charges, if it has one, at least until that time.
    pub(crate) fn keep_void_until(&mut self, until: Stamp) {
        if let State::WithMetadata(annotated) = self
            && let Some(void) = &mut annotated.void
        {
            void.keep_until = void.keep_until.max(until);
        }
    }

    /// Removes the key's override if it has ended by `t`.
    pub(crate) fn end_override(&mut self, base: (&AlgorithmDef, ShardVersion), t: Stamp) {
        if crate::planted!(OverrideOutlivesEnd) {
            return;
        }
        if let Some(end) = self.override_end().filter(|end| *end <= t) {
            self.annotate().change_override(base, None, end, VoidBefore { stamp: end, ..VoidBefore::default() });
        }
    }

    /// Converts the state from one generation of its policy to the `next`, which takes effect at `t`.
    pub(crate) fn change_policy(self, before: &EffectiveLimit<'_>, next: &EffectiveLimit<'_>, t: Stamp) -> State {
        let (old_base, new_base) = (before.base(), next.base());
        let State::WithMetadata(mut annotated) = self else { return self.migrate(&old_base, &new_base, t) };
        if !old_base.is_same_kind(&new_base) {
            return State::NEW;
        }
        let old = annotated.algorithm(&old_base);
        let keeps_base_pace = old_base.has_same_pace(&new_base);
        annotated.period.take_if(|_| !keeps_base_pace);
        annotated.reapply_override(next);
        let new = annotated.algorithm(&new_base);
        if !old.has_same_pace(&new) {
            // The policy has no new boundary if it is only another part of the override that applies.
            let void = annotated.void.unwrap_or_default();
            let keep_until = void.keep_until.max(t.saturating_add(new.refundable_for(old.size().max(new.size()))));
            annotated.void = keeps_base_pace.then_some(VoidBefore { stamp: t, keep_until, ..void });
        }
        annotated.usage = annotated.usage.migrate(&old, &new, t);
        State::WithMetadata(annotated)
    }

    /// Drops the annotations that have run out by `t`, and returns the bare usage if none is left. An override, an own
    /// period or a recorded window that has ended must already be removed.
    #[inline]
    pub(crate) fn tidy(self, algorithm: &AlgorithmDef, policy: &PolicyDef, t: Stamp) -> State {
        let State::WithMetadata(mut annotated) = self else { return self };
        let has_override = annotated.overridden.is_some();
        annotated.void.take_if(|void| !has_override && void.keep_until <= t);
        let void_until = annotated.void.filter(|_| !has_override).map(|void| void.keep_until);
        let mut due = void_until.into_iter().chain(annotated.value().and_then(|value| value.until)).min();
        if let Some(period) = &annotated.period {
            due = earlier(due, period.expires);
        }
        annotated.fraction.ppm = annotated.fraction.ppm_at(t);
        for until in [&mut annotated.blocked_until, &mut annotated.refundable_until, &mut annotated.fraction.until] {
            if *until <= t {
                *until = Stamp(0);
            } else {
                due = earlier(due, *until);
            }
        }
        let recovered_at = annotated.usage.recovered_at(&annotated.algorithm(algorithm));
        if let Some(record) = &mut annotated.record {
            let end = record.aside().map_or(recovered_at, |aside| aside.recovered_at(algorithm));
            if end > t {
                due = earlier(due, end);
            }
            if let Some(at) = record.tidy(policy, t) {
                due = earlier(due, at);
            }
        }
        if due.is_none() && !has_override {
            return annotated.usage;
        }
        annotated.due = due.unwrap_or(Stamp(i64::MAX));
        match recovered_at {
            recovered_at if recovered_at <= t => annotated.usage = State::NEW,
            recovered_at if annotated.usage.is_boxed() => annotated.due = annotated.due.min(recovered_at),
            _ => {}
        }
        State::WithMetadata(annotated)
    }
}
