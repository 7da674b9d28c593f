//! Decides one check on states that are not in the shard's table, with the shard's own rules.

use std::borrow::Cow;

use smallvec::SmallVec;

use super::WaitReason;
use crate::answer::{Decision, LimitAnswer};
use crate::caps;
use crate::command::CheckCommand;
use crate::ids::Position;
use crate::limit::composite::{LimitToCharge, LimitToPeek, decide, peek};
use crate::limit::{Hold, State, fraction_of};
use crate::policy::AlgorithmDef;
use crate::shard::Shard;
use crate::shard::keys::resolved::{ResolvedLimit, ResolvedLimits};
use crate::units::{Micros, Stamp};

/// A valid check, with its limits resolved and the time at which the shard will execute it.
#[derive(Debug)]
pub(super) struct ResolvedCheck {
    pub(super) limits: ResolvedLimits,
    pub(super) is_peek: bool,
    /// Whether each of the check's policies has an open escrow or is disabled.
    pub(super) has_escrow: bool,
    max_delay: Option<Micros>,
    t: Stamp,
}

/// A limit's state while a check is evaluated.
pub(super) struct Loaded<'a> {
    pub(super) state: Cow<'a, State>,
    /// Whether the state was taken out of the overlay, and so must be put back.
    pub(super) was_tracked: bool,
}

/// Returns the approximate memory that a state takes outside its own value.
pub(super) fn heap_bytes(state: &State) -> usize {
    match state {
        State::SlidingLog(log) => size_of_val(&**log) + 2 * log.coded_len(),
        State::HeldBucket(bucket) => size_of_val(&**bucket) + bucket.holds.len() * size_of::<Hold>(),
        State::Permits(permits) => size_of_val(&**permits) + 128 * permits.len(),
        State::WithMetadata(annotated) => size_of_val(&**annotated) + heap_bytes(&annotated.usage),
        _ => 0,
    }
}

/// Returns the numbers of a limit's key under the overrides that the shard has applied.
pub(super) fn numbers(shard: &Shard, limit: &ResolvedLimit) -> AlgorithmDef {
    let value =
        (shard.inspect().override_count() > 0).then(|| shard.keys.override_in_force(limit, shard.stamp())).flatten();
    let base = shard.keys.effective(limit).base();
    value.map_or_else(|| base.clone().into_owned(), |value| base.overridden(&value))
}

/// Returns the escrow of a limit's key in units. With `per_key`, a fraction refers to the key's own limit. With
/// `caller_limit` it always refers to the limit in force, and is rounded down.
pub(super) fn escrow(shard: &Shard, limit: &ResolvedLimit, per_key: bool) -> u64 {
    let policy = shard.keys.installed.policy(limit.policy_index);
    let size = || numbers(shard, limit).size();
    if let Some(ppm) = policy.caller_escrow_ppm() {
        return fraction_of(size(), ppm);
    }
    let may_differ = per_key && (shard.inspect().override_count() > 0 || limit.assigned.is_some());
    policy.escrow.filter(|_| may_differ).map_or_else(|| policy.escrow_units(), |escrow| escrow.of(size()))
}

/// Resolves a check with its options, or returns `None` if the shard refuses it at `t`.
#[inline]
pub(super) fn resolve(shard: &Shard, command: CheckCommand<'_>, t: Stamp) -> Option<ResolvedLimits> {
    let mut limits = shard.resolve(command.check(), t).ok()?;
    if command.has_options() {
        shard.add_options(&mut limits, command).ok()?;
    }
    Some(limits)
}

impl ResolvedCheck {
    /// Resolves a check, or returns `None` if the shard refuses it under the overrides that it has applied.
    pub(super) fn new(shard: &Shard, command: CheckCommand<'_>, t: Stamp) -> Option<Self> {
        let check = command.check();
        let limits = resolve(shard, command, t)?;
        let is_open = |limit: &ResolvedLimit| {
            if crate::planted!(EarlyGrantOutsideOpening) {
                return shard.keys.installed.policy(limit.policy_index).has_escrow();
            }
            shard.keys.installed.policy(limit.policy_index).has_escrow() && shard.escrow.covers(limit.key.policy)
        };
        let has_escrow = limits.iter().all(|limit| is_open(limit) || shard.keys.is_disabled(limit));
        Some(ResolvedCheck { limits, is_peek: check.peek, has_escrow, max_delay: check.max_delay, t })
    }

    /// Decides the check on `loaded`, one state per limit, and charges them. `other_bytes` is the size of the overlay's
    /// other states. The caller must fill in the decision's `version`.
    ///
    /// Fails, charging nothing, for a grant that the overlay does not follow. It follows no policy without escrow,
    /// whose denials must not depend on charges that a crash can lose. Also fails for a denial that starts a
    /// block, for a key whose override has an end or whose plan is to change, which would shrink the forfeit, and for a key that
    /// no forfeit covers: one that recovers slowly, or has a window of its own under caller-supplied limits.
    pub(super) fn evaluate(
        &self,
        shard: &Shard,
        loaded: &mut [Loaded<'_>],
        other_bytes: usize,
    ) -> Result<Decision, WaitReason> {
        let is_uncovered = |(limit, loaded): (&ResolvedLimit, &Loaded<'_>)| {
            let mut is_slow =
                !shard.keys.is_disabled(limit) && shard.keys.effective(limit).recovers_slowly(&loaded.state);
            if crate::planted!(SlowKeyGrantedEarly) {
                is_slow = false;
            }
            is_slow
                || loaded.state.override_end().is_some()
                || shard.keys.has_scheduled(limit)
                || (shard.keys.installed.policy(limit.policy_index).caller_escrow_ppm().is_some()
                    && shard.keys.effective(limit).has_own_pace(&loaded.state))
        };
        if self.limits.iter().zip(&*loaded).any(is_uncovered) {
            return Err(WaitReason::NoEscrow);
        }
        let bytes: usize = loaded.iter().map(|loaded| heap_bytes(&loaded.state)).sum();
        let is_too_large = bytes > 0 && other_bytes + bytes > caps::LOOKAHEAD_LOG_BYTES;
        // Charging copies a sliding log out of the shard, which a denial does not need.
        let needs_copy = bytes > 0 && loaded.iter().any(|loaded| matches!(loaded.state, Cow::Borrowed(_)));
        if self.is_peek || !self.has_escrow || is_too_large || needs_copy {
            let peeked: SmallVec<[LimitToPeek<'_>; 4]> = (0..)
                .zip(self.limits.iter().zip(&*loaded))
                .map(|(ordinal, (limit, loaded))| LimitToPeek {
                    effective: shard.keys.effective(limit),
                    state: &loaded.state,
                    cost: limit.cost,
                    ordinal,
                })
                .collect();
            let starts_block = |answer: &LimitAnswer| {
                let limit = &peeked[usize::from(answer.ordinal)];
                limit.effective.block_after(answer, || Cow::Borrowed(limit.state), self.t).is_some()
                    && limit.state.blocked_until(self.t).is_none()
            };
            match peek(&peeked, self.t, self.max_delay) {
                decision if !self.is_peek && decision.limits.iter().any(starts_block) => {
                    return Err(WaitReason::NoEscrow);
                }
                decision if !decision.allowed => return Ok(decision),
                _ if !self.has_escrow => return Err(WaitReason::NoEscrow),
                decision if self.is_peek => return Ok(decision),
                _ if is_too_large => return Err(WaitReason::Capacity),
                _ => {}
            }
        }
        let mut asked: SmallVec<[LimitToCharge<'_>; 4]> = (0..)
            .zip(self.limits.iter().zip(loaded))
            .map(|(ordinal, (limit, loaded))| LimitToCharge {
                effective: shard.keys.effective(limit),
                state: loaded.state.to_mut(),
                cost: limit.cost,
                ordinal,
                is_skipped: false,
            })
            .collect();
        Ok(decide(&mut asked, self.t, self.max_delay, Position::default(), None))
    }
}
