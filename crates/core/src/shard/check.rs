//! The general path for checks, peeks and reservations: resolves the limits, loads their states, decides, and stores
//! the result.

use std::borrow::Cow;

use smallvec::SmallVec;

use super::Shard;
use super::eviction::Capacity;
use super::resolved::{ResolvedLimit, ResolvedLimits};
use super::split::MOVED;
use super::supplied::Supplied;
use crate::answer::{Answer, Decision, Refusal};
use crate::codec::answer::invalid;
use crate::command::Check;
use crate::ids::Position;
use crate::key::Fingerprint;
use crate::limit::composite::{LimitToCharge, LimitToPeek, decide, peek};
use crate::limit::{EffectiveLimit, State};
use crate::policy::{AlgorithmDef, Mode};
use crate::table::{Entry, Key, Origin};
use crate::units::{Cost, Micros, Stamp};
use crate::{caps, reasons};

/// A limit's state, migrated to the current policy.
pub(super) struct Loaded {
    pub(super) state: State,
    /// The table entry that the state was taken from, or `None` if the key was not in the table.
    pub(super) origin: Option<Origin>,
}

/// The reason why a check is evaluated.
#[derive(Clone, Copy)]
enum Purpose {
    Check,
    EarlyGrant,
    Reservation { expires: Stamp },
}

impl Shard {
    pub(super) fn check(&mut self, check: &Check, position: Position) -> Answer {
        match self.check_fast_path(check) {
            Some(limit) => Answer::Decision(Decision::single(limit, self.policy_version())),
            None => answer(self.try_check(check, Supplied::NONE, position, Purpose::Check)),
        }
    }

    /// Charges a check that the leader has already granted. The leader made sure of the capacity, as far as it could
    /// foresee, and the grant cannot be taken back, so the shard's bounds do not apply.
    pub(super) fn check_granted_early(&mut self, check: &Check, limits: &[Option<u64>], position: Position) -> Answer {
        match limits.is_empty().then(|| self.check_fast_path(check)).flatten() {
            Some(limit) => Answer::Decision(Decision::single(limit, self.policy_version())),
            None => answer(self.try_check(check, Supplied::limits(limits), position, Purpose::EarlyGrant)),
        }
    }

    pub(super) fn reserve(&mut self, check: &Check, ttl: Micros, position: Position) -> Answer {
        answer(self.try_reserve(check, Supplied::NONE, ttl, position))
    }

    /// Decides a check, or a reservation if it has a `ttl`, with caller-supplied limits.
    pub(super) fn check_with_limits(
        &mut self,
        check: &Check,
        supplied: Supplied<'_>,
        ttl: Option<Micros>,
        position: Position,
    ) -> Result<Decision, Refusal> {
        let count = check.limits.len();
        match ttl {
            _ if supplied.limits.len() != count || ![0, count].contains(&supplied.windows.len()) => {
                Err(Refusal::Invalid(reasons::CALLER_LIMIT_COUNT))
            }
            Some(ttl) => self.try_reserve(check, supplied, ttl, position),
            None => self.try_check(check, supplied, position, Purpose::Check),
        }
    }

    /// Evaluates a check as a peek at `stamp` (or at the shard's time, if later), without logging or changing anything.
    ///
    /// Time only restores allowance, so a denial holds for any check at that time unless a command that returns
    /// allowance is in flight ahead of it.
    pub fn evaluate(&self, stamp: Stamp, check: &Check) -> Answer {
        let t = self.time_at(stamp);
        answer(self.resolve(check, t).map(|resolved| self.peek(&resolved, t, check.max_delay)))
    }

    fn try_reserve(
        &mut self,
        check: &Check,
        supplied: Supplied<'_>,
        ttl: Micros,
        position: Position,
    ) -> Result<Decision, Refusal> {
        if check.peek {
            return Err(Refusal::Invalid(invalid::PEEK));
        }
        if ttl.0 <= 0 || ttl > caps::RESERVATION {
            return Err(Refusal::Invalid(invalid::TTL));
        }
        self.try_check(check, supplied, position, Purpose::Reservation { expires: self.stamp.saturating_add(ttl) })
    }

    fn try_check(
        &mut self,
        check: &Check,
        supplied: Supplied<'_>,
        position: Position,
        purpose: Purpose,
    ) -> Result<Decision, Refusal> {
        let (expires, is_bounded) = match purpose {
            Purpose::Check => (None, true),
            Purpose::EarlyGrant => (None, false),
            Purpose::Reservation { expires } => (Some(expires), true),
        };
        let mut resolved = self.resolve(check, self.stamp)?;
        if !supplied.limits.is_empty() {
            self.add_supplied(&mut resolved, check, supplied)?;
        }
        let cannot_hold = if expires.is_some() { self.check_reservable(&resolved)? } else { 0 };
        if check.peek {
            return Ok(self.peek(&resolved, self.stamp, check.max_delay));
        }
        let capacity = if is_bounded && self.may_exceed_bounds(&resolved, expires.is_some()) {
            self.secure_capacity(&resolved, check.max_delay, expires.is_some(), cannot_hold, position)?
        } else {
            Capacity::Enough
        };
        if let Capacity::NotNeeded(mut denied) = capacity {
            self.start_blocks(&resolved, &mut denied);
            return Ok(denied);
        }
        let is_skipped = |ordinal: usize| capacity.skips(ordinal) || cannot_hold & 1 << ordinal != 0;
        let mut loaded: SmallVec<[Loaded; 2]> = SmallVec::new();
        for (ordinal, resolved) in resolved.iter().enumerate() {
            // A skipped or disabled limit gets a copy of its state, which is never stored.
            loaded.push(match is_skipped(ordinal) || self.is_disabled(resolved) {
                true => Loaded { state: self.view_state(resolved, self.stamp).into_owned(), origin: None },
                false => self.load(resolved),
            });
        }
        let mut asked: SmallVec<[LimitToCharge<'_>; 2]> = SmallVec::new();
        for (ordinal, (resolved, loaded)) in resolved.iter().zip(&mut loaded).enumerate() {
            asked.push(LimitToCharge {
                effective: self.effective(resolved),
                state: &mut loaded.state,
                cost: resolved.cost,
                ordinal: ordinal as u16,
                is_skipped: is_skipped(ordinal),
            });
        }
        let mut decision = decide(&mut asked, self.stamp, check.max_delay, position, expires);
        drop(asked);
        decision.version = self.policy_version();
        if crate::planted!(StalePolicyVersionReported) {
            decision.version.0 -= 1;
        }
        let mut answers = decision.limits.iter().peekable();
        for (ordinal, (resolved, loaded)) in resolved.iter().zip(loaded).enumerate() {
            let answer = answers.next_if(|answer| usize::from(answer.ordinal) == ordinal);
            match answer {
                Some(answer) if answer.charged => self.store(resolved, loaded.state, loaded.origin),
                _ => self.put_back(resolved, loaded.state, loaded.origin),
            }
        }
        decision.degraded = capacity.is_degraded() || cannot_hold != 0;
        if !decision.allowed {
            self.start_blocks(&resolved, &mut decision);
        }
        Ok(decision)
    }

    /// Validates a check at `t` and resolves its limits, merging duplicates by adding their costs.
    #[inline(always)]
    pub(super) fn resolve(&self, check: &Check, t: Stamp) -> Result<ResolvedLimits, Refusal> {
        if check.limits.is_empty() {
            return Err(Refusal::Invalid(invalid::NO_LIMITS));
        }
        if check.limits.len() > caps::LIMITS_PER_CHECK {
            return Err(Refusal::Invalid(invalid::TOO_MANY_LIMITS));
        }
        let mut resolved = ResolvedLimits::new();
        for limit in &check.limits {
            if !self.may_decide(limit.key) {
                return Err(MOVED);
            }
            let at = self.installed.find(limit.policy).ok_or(Refusal::UnknownPolicy(limit.policy))?;
            let key = Key { fingerprint: limit.key, policy: limit.policy };
            match resolved.iter_mut().find(|resolved| resolved.key == key) {
                None => resolved.push(self.resolved(at, key, limit.cost)),
                Some(resolved) => {
                    resolved.cost = Cost::new(resolved.cost.get() + limit.cost.get()).ok_or(Refusal::CostTooLarge)?;
                }
            }
        }
        for resolved in &resolved {
            let policy = self.installed.policy(resolved.policy_index);
            match policy.max_cost {
                Some(max) if resolved.cost > max && policy.mode == Mode::Enforce && !self.is_unlimited(resolved, t) => {
                    return Err(Refusal::CostAboveMax { cost: resolved.cost, max });
                }
                _ => {}
            }
        }
        Ok(resolved)
    }

    #[inline]
    fn may_decide(&self, key: Fingerprint) -> bool {
        if crate::planted!(ParentDecidesMovedKey) {
            return true;
        }
        self.owns(key)
    }

    /// Refuses a reservation that one of its enforced limits cannot hold. Shadow-mode limits never refuse: those that
    /// cannot hold it are returned as a bitmask of limit indexes to skip.
    fn check_reservable(&self, resolved: &[ResolvedLimit]) -> Result<u32, Refusal> {
        let held = |key| self.table.get(key).map_or(0, |entry| entry.state.holds(self.stamp));
        let mut skip_mask = 0;
        for (ordinal, resolved) in resolved.iter().enumerate().filter(|(_, resolved)| !self.is_disabled(resolved)) {
            let policy = self.installed.policy(resolved.policy_index);
            let refusal = match policy.algorithm {
                AlgorithmDef::LeakyBucket { .. } => Refusal::NotReservable,
                AlgorithmDef::TokenBucket { .. } if held(resolved.key) >= caps::HOLDS_PER_KEY => {
                    Refusal::Invalid(invalid::HOLDS)
                }
                _ => continue,
            };
            if self.is_unlimited(resolved, self.stamp) {
                continue;
            }
            if policy.mode != Mode::Shadow {
                return Err(refusal);
            }
            skip_mask |= 1 << ordinal;
        }
        Ok(skip_mask)
    }

    pub(super) fn is_disabled(&self, resolved: &ResolvedLimit) -> bool {
        self.installed.policy(resolved.policy_index).mode == Mode::Disabled
    }

    #[cold]
    fn is_unlimited(&self, resolved: &ResolvedLimit, t: Stamp) -> bool {
        self.effective(resolved).is_unlimited_with(self.override_at(resolved.key, t).as_deref())
    }

    #[inline]
    pub(super) fn effective(&self, resolved: &ResolvedLimit) -> EffectiveLimit<'_> {
        let ResolvedLimit { policy_index: at, caller_limit, caller_window, .. } = *resolved;
        let (assignment, states_used) = (self.assignment(resolved), self.has_shares());
        let forfeited = self.installed.forfeited(at, self.stamp);
        EffectiveLimit {
            policy: self.installed.policy(at),
            caller_limit,
            caller_window,
            forfeited,
            assignment,
            states_used,
        }
    }

    /// Returns the numbers of a limit's key without its override and the caller's.
    pub(super) fn base(&self, resolved: &ResolvedLimit) -> Cow<'_, AlgorithmDef> {
        EffectiveLimit::of(self.installed.policy(resolved.policy_index), self.assignment(resolved)).base()
    }

    /// Evaluates the limits at `t` without charging them.
    pub(super) fn peek(&self, resolved: &[ResolvedLimit], t: Stamp, max_delay: Option<Micros>) -> Decision {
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
        Decision { version: self.policy_version(), ..peek(&peeked, t, max_delay) }
    }

    /// Returns a read-only view of the state that decides a limit at `t`.
    pub(super) fn view_state(&self, resolved: &ResolvedLimit, t: Stamp) -> Cow<'_, State> {
        if self.is_disabled(resolved) { Cow::Owned(State::NEW) } else { self.stored_state(resolved, t) }
    }

    /// Returns a read-only view of a limit's state at `t`, after all policy changes and forfeits.
    #[inline]
    pub(super) fn stored_state(&self, resolved: &ResolvedLimit, t: Stamp) -> Cow<'_, State> {
        match self.table.get(resolved.key) {
            None => self.default_state(resolved),
            Some(entry) => self.migrated(resolved, entry, t),
        }
    }

    /// Returns the state of a limit's key if it is not in the table.
    #[inline]
    fn default_state(&self, resolved: &ResolvedLimit) -> Cow<'_, State> {
        match self.assignment(resolved) {
            None => Cow::Borrowed(self.installed.default_state(resolved.policy_index).at(self.stamp)),
            Some(assignment) => {
                Cow::Owned(self.installed.assigned_default(resolved.policy_index, assignment, self.stamp))
            }
        }
    }

    /// Returns the state in a limit's `entry`, migrated to the current policy and to time `t`. Copies the state only if
    /// it needs migrating.
    #[inline]
    pub(super) fn migrated<'a>(&self, resolved: &ResolvedLimit, entry: Entry<'a>, t: Stamp) -> Cow<'a, State> {
        let (at, Entry { generation, state }) = (resolved.policy_index, entry);
        if self.installed.is_current(at, generation, &state, t) {
            return state;
        }
        Cow::Owned(self.installed.migrate(at, self.assignment(resolved), generation, state.into_owned(), t))
    }

    /// Takes a limit's state from the table and migrates it to the current policy, or copies the policy's default. The
    /// caller must store it or put it back.
    pub(super) fn load(&mut self, resolved: &ResolvedLimit) -> Loaded {
        let (at, t) = (resolved.policy_index, self.stamp);
        let Some((origin, mut state)) = self.table.take(resolved.key) else {
            return Loaded { state: self.default_state(resolved).into_owned(), origin: None };
        };
        if !self.installed.is_current(at, origin.generation, &state, t) {
            state = self.installed.migrate(at, self.assignment(resolved), origin.generation, state, t);
        }
        Loaded { state, origin: Some(origin) }
    }

    /// Returns the time from which a limit's idle key can be dropped, or loses an annotation, if it has `state` in the
    /// current generation.
    #[inline]
    pub(super) fn droppable_at(&self, resolved: &ResolvedLimit, state: &State, drops_equal: bool) -> Stamp {
        match self.assignment(resolved) {
            None => self.installed.droppable_at(resolved.policy_index, state, drops_equal),
            Some(assignment) => self.installed.assigned_droppable_at(resolved.policy_index, state, assignment),
        }
    }

    /// Stores a changed state, or drops the key if the policy's default can replace it. `origin` describes the entry that
    /// the state was loaded from.
    pub(super) fn store(&mut self, resolved: &ResolvedLimit, mut state: State, origin: Option<Origin>) {
        if state.annotations().is_some() {
            state = state.tidy(&self.base(resolved), self.stamp);
        }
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
    pub(super) fn put_back(&mut self, resolved: &ResolvedLimit, state: State, origin: Option<Origin>) {
        let Some(from) = origin else { return };
        if from.moved_out || from.generation != self.installed.generation(resolved.policy_index) {
            self.store(resolved, state, origin);
        }
    }
}

pub(super) fn answer(decided: Result<Decision, Refusal>) -> Answer {
    match decided {
        Ok(decision) => Answer::Decision(decision),
        Err(refusal) => Answer::Refused(refusal),
    }
}
