//! The general path for checks, peeks and reservations: resolves the limits, loads their states, decides, and stores
//! the result.

use smallvec::SmallVec;

use super::Shard;
use super::keys::eviction::Capacity;
use super::keys::resolved::MOVED;
use super::keys::resolved::{ResolvedLimit, ResolvedLimits};
use super::keys::states::Loaded;
use crate::answer::{Answer, Decision, Refusal};
use crate::codec::answer::invalid;
use crate::command::{Check, CheckCommand, CheckKind};
use crate::ids::Position;
use crate::key::Fingerprint;
use crate::limit::composite::{LimitToCharge, decide};
use crate::policy::{AlgorithmDef, Mode};
use crate::table::Key;
use crate::units::{Cost, Stamp};
use crate::{caps, reasons};

/// Whether the shard's bounds apply to a check.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Admission {
    Bounded,
    /// The leader has granted the check already. It made sure of the capacity, as far as it could foresee, and the grant
    /// cannot be taken back.
    GrantedEarly,
}

impl Shard {
    /// Decides a check, peek, reservation or lease.
    #[inline]
    pub(super) fn check(&mut self, command: CheckCommand<'_>, position: Position, admission: Admission) -> Answer {
        if command.kind() == CheckKind::Check
            && !command.has_options()
            && let Some(limit) = self.keys.check_fast_path(command.check())
        {
            return Answer::Decision(Decision::single(limit, self.policy_version()));
        }
        answer(self.try_check(command, position, admission))
    }

    /// Evaluates a check as a peek at `stamp` (or at the shard's time, if later), without logging or changing anything.
    ///
    /// Time only restores allowance, so a denial holds for any check at that time unless a command that returns
    /// allowance is in flight ahead of it.
    pub fn evaluate(&self, stamp: Stamp, check: &Check) -> Answer {
        let t = self.time_at(stamp);
        answer(self.resolve(check, t).map(|resolved| self.keys.peek(&resolved, t, check.max_delay)))
    }

    /// Like [`evaluate`](Self::evaluate), with the command's options.
    #[doc(hidden)]
    pub fn peek(&self, stamp: Stamp, command: CheckCommand<'_>) -> Answer {
        let t = self.time_at(stamp);
        answer(self.validate(command).and_then(|_| {
            let mut resolved = self.resolve(command.check(), t)?;
            self.add_options(&mut resolved, command)?;
            Ok(self.keys.peek(&resolved, t, command.check().max_delay))
        }))
    }

    /// Applies the rules of the command's kind, and returns the expiry of a reservation.
    fn validate(&self, command: CheckCommand<'_>) -> Result<Option<Stamp>, Refusal> {
        let Some(ttl) = command.kind().ttl() else { return Ok(None) };
        if matches!(command.kind(), CheckKind::Lease(_)) && self.has_own_numbers(command.check()) {
            return Err(Refusal::Invalid(reasons::LEASE_OVERRIDDEN));
        }
        if command.check().peek {
            return Err(Refusal::Invalid(invalid::PEEK));
        }
        if ttl.0 <= 0 || ttl > caps::RESERVATION {
            return Err(Refusal::Invalid(invalid::TTL));
        }
        Ok(Some(self.stamp().saturating_add(ttl)))
    }

    /// Returns whether a key of the check has an override, a plan, a scheduled change or a period of its own.
    fn has_own_numbers(&self, check: &Check) -> bool {
        let mut limits = check.limits.iter().filter_map(|limit| self.keys.resolve_key(limit.policy, limit.key).ok());
        limits.any(|limit| {
            self.keys.override_at(limit.key, self.stamp()).is_some()
                || self.keys.effective(&limit).planned().is_some()
                || self.keys.awaits_change(&limit)
                || self.keys.own_period(&limit, self.stamp()).is_some()
        })
    }

    fn try_check(
        &mut self,
        command: CheckCommand<'_>,
        position: Position,
        admission: Admission,
    ) -> Result<Decision, Refusal> {
        let check = command.check();
        let expires = self.validate(command)?;
        let mut resolved = self.resolve(check, self.stamp())?;
        if command.has_options() {
            self.add_options(&mut resolved, command)?;
        }
        let cannot_hold = if expires.is_some() { self.check_reservable(&resolved)? } else { 0 };
        if check.peek {
            return Ok(self.keys.peek(&resolved, self.stamp(), check.max_delay));
        }
        let capacity = if admission == Admission::Bounded && self.keys.may_exceed_bounds(&resolved, expires.is_some()) {
            self.keys.secure_capacity(&resolved, check.max_delay, expires.is_some(), cannot_hold, position)?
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
            loaded.push(match is_skipped(ordinal) || self.keys.is_disabled(resolved) {
                true => Loaded { state: self.keys.view_state(resolved, self.stamp()).into_owned(), origin: None },
                false => self.keys.load(resolved),
            });
        }
        let mut asked: SmallVec<[LimitToCharge<'_>; 2]> = SmallVec::new();
        for (ordinal, (resolved, loaded)) in resolved.iter().zip(&mut loaded).enumerate() {
            asked.push(LimitToCharge {
                effective: self.keys.effective(resolved),
                state: &mut loaded.state,
                cost: resolved.cost,
                ordinal: ordinal as u16,
                is_skipped: is_skipped(ordinal),
            });
        }
        let mut decision = decide(&mut asked, self.stamp(), check.max_delay, position, expires);
        drop(asked);
        decision.version = self.policy_version();
        if crate::planted!(StalePolicyVersionReported) {
            decision.version.0 -= 1;
        }
        let mut answers = decision.limits.iter().peekable();
        for (ordinal, (resolved, loaded)) in resolved.iter().zip(loaded).enumerate() {
            let answer = answers.next_if(|answer| usize::from(answer.ordinal) == ordinal);
            match answer {
                Some(answer) if answer.charged => self.keys.store(resolved, loaded.state, loaded.origin),
                _ => self.keys.put_back(resolved, loaded.state, loaded.origin),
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
            let at = self.keys.installed.find(limit.policy).ok_or(Refusal::UnknownPolicy(limit.policy))?;
            let key = Key { fingerprint: limit.key, policy: limit.policy };
            match resolved.iter_mut().find(|resolved| resolved.key == key) {
                None => resolved.push(self.keys.resolved_at(at, key, limit.cost, t)),
                Some(resolved) => {
                    resolved.cost = Cost::new(resolved.cost.get() + limit.cost.get()).ok_or(Refusal::CostTooLarge)?;
                }
            }
        }
        for resolved in &resolved {
            let policy = self.keys.installed.policy(resolved.policy_index);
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
        self.keys.owns(key)
    }

    /// Refuses a reservation that one of its enforced limits cannot hold. Shadow-mode limits never refuse: those that
    /// cannot hold it are returned as a bitmask of limit indexes to skip.
    fn check_reservable(&self, resolved: &[ResolvedLimit]) -> Result<u32, Refusal> {
        let held = |key| self.keys.table().get(key).map_or(0, |entry| entry.state.holds(self.stamp()));
        let mut skip_mask = 0;
        let holds = |resolved: &ResolvedLimit| !resolved.options.is_fixed && !self.keys.is_disabled(resolved);
        for (ordinal, resolved) in resolved.iter().enumerate().filter(|(_, resolved)| holds(resolved)) {
            let policy = self.keys.installed.policy(resolved.policy_index);
            let refusal = match policy.algorithm {
                AlgorithmDef::LeakyBucket { .. } => Refusal::NotReservable,
                AlgorithmDef::TokenBucket { .. } if held(resolved.key) >= caps::HOLDS_PER_KEY => {
                    Refusal::Invalid(invalid::HOLDS)
                }
                _ => continue,
            };
            if self.is_unlimited(resolved, self.stamp()) {
                continue;
            }
            if policy.mode != Mode::Shadow {
                return Err(refusal);
            }
            skip_mask |= 1 << ordinal;
        }
        Ok(skip_mask)
    }

    #[cold]
    fn is_unlimited(&self, resolved: &ResolvedLimit, t: Stamp) -> bool {
        self.keys.effective(resolved).is_unlimited(&self.keys.stored_state(resolved, t))
    }
}

pub(super) fn answer(decided: Result<Decision, Refusal>) -> Answer {
    match decided {
        Ok(decision) => Answer::Decision(decision),
        Err(refusal) => Answer::Refused(refusal),
    }
}
