//! Everything that decides one limit of a check: the policy, a caller-supplied limit, and the key's override and block.
//!
//! Most limits have only a policy. Each method tests for that first, and then calls the algorithm directly.

use super::state::State;
use super::verdict::{LimitStatus, Verdict};
use crate::answer::LimitAnswer;
use crate::ids::Position;
use crate::policy::{AlgorithmDef, Mode, PolicyDef};
use crate::units::{Cost, Micros, Stamp};

/// The policy of one limit, with what the check adds to it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EffectiveLimit<'a> {
    pub(crate) policy: &'a PolicyDef,
    pub(crate) caller_limit: Option<u64>,
}

impl EffectiveLimit<'_> {
    #[inline]
    fn is_plain(&self, state: &State) -> bool {
        self.caller_limit.is_none() && state.annotations().is_none()
    }

    /// Returns whether the limit is neither evaluated nor reported for the key.
    #[inline]
    pub(crate) fn is_disabled(&self, state: &State) -> bool {
        self.policy.mode == Mode::Disabled || state.is_unlimited()
    }

    /// Returns the key's effective algorithm. An override's limit wins over the caller's.
    pub(crate) fn algorithm(&self, state: &State) -> AlgorithmDef {
        let Some(limit) = self.caller_limit else { return state.algorithm(&self.policy.algorithm) };
        state.algorithm(&self.policy.algorithm.clone().with_units(limit))
    }

    #[inline]
    pub(super) fn verdict(&self, state: &State, t: Stamp, cost: Cost, max_delay: Option<Micros>) -> Verdict {
        if self.is_plain(state) {
            return state.verdict(&self.policy.algorithm, t, cost, max_delay);
        }
        self.general_verdict(state, t, cost, max_delay)
    }

    #[inline(never)]
    fn general_verdict(&self, state: &State, t: Stamp, cost: Cost, max_delay: Option<Micros>) -> Verdict {
        let usual = state.usage().verdict(&self.algorithm(state), t, cost, max_delay);
        let Some(until) = state.blocked_until(t).filter(|_| cost > Cost::ZERO) else { return usual };
        let usual_wait = if usual.allowed { Some(Micros(0)) } else { usual.retry_after };
        Verdict::denied(usual_wait.map(|wait| wait.max(Micros(until.0 - t.0))))
    }

    #[inline]
    pub(crate) fn status(&self, state: &State, t: Stamp) -> LimitStatus {
        if self.is_plain(state) {
            return state.status(&self.policy.algorithm, t);
        }
        self.general_status(state, t)
    }

    #[inline(never)]
    fn general_status(&self, state: &State, t: Stamp) -> LimitStatus {
        let usual = state.usage().status(&self.algorithm(state), t);
        let Some(until) = state.blocked_until(t) else { return usual };
        LimitStatus { remaining: 0, reset_after: usual.reset_after.max(Micros(until.0 - t.0)), ..usual }
    }

    /// Charges `cost` for the check at `position`, which is a reservation if it `expires`. Returns the mark of a leaky
    /// bucket's charge.
    #[inline]
    pub(super) fn charge(
        &self,
        state: &mut State,
        t: Stamp,
        cost: Cost,
        position: Position,
        expires: Option<Stamp>,
    ) -> Option<i128> {
        if self.is_plain(state) {
            return state.charge(&self.policy.algorithm, t, cost, position, expires);
        }
        let algorithm = self.algorithm(state);
        state.usage_mut().charge(&algorithm, t, cost, position, expires)
    }

    /// Returns the length of the block that `answer` starts, unless it answers a peek or the key is already blocked.
    #[inline]
    pub(crate) fn block_after(&self, answer: &LimitAnswer) -> Option<Micros> {
        self.policy.block_for.filter(|_| !answer.allowed && !answer.shadow && answer.retry_after.is_some())
    }
}
