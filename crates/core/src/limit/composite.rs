//! Composite checks: either all limits of a check grant it, or none is charged.
//!
//! A check takes two passes. The first collects every limit's verdict and changes nothing. The second charges the
//! limits if the check is granted, and fills in each limit's resulting status. A shadow-mode policy gets a verdict but
//! cannot deny the check. A disabled policy is not evaluated, and neither is an unlimited key, unless it is blocked.
//!
//! A policy that records usage counts every granted check: also if it would have denied it in shadow mode, and also for
//! an unlimited key, which it reports like a shadow-mode limit of `u64::MAX` that allows.
//!
//! Invariant: a state is modified only if its answer has `charged` set.

use smallvec::SmallVec;

use super::effective::EffectiveLimit;
use super::state::State;
use super::verdict::Verdict;
use crate::answer::{Decision, LimitAnswer};
use crate::ids::Position;
use crate::policy::Mode;
use crate::units::{Cost, Micros, Stamp};

/// One limit of a check that may be charged. The caller has merged duplicates (same policy and key).
#[derive(Debug)]
pub(crate) struct LimitToCharge<'a> {
    pub(crate) effective: EffectiveLimit<'a>,
    /// The key's state under the policy.
    pub(crate) state: &'a mut State,
    pub(crate) cost: Cost,
    /// The index of the limit within the check, copied to the answer.
    pub(crate) ordinal: u16,
    /// If set, the limit is evaluated but never charged, even if the other limits are.
    pub(crate) is_skipped: bool,
}

/// One limit of a read-only check.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LimitToPeek<'a> {
    pub(crate) effective: EffectiveLimit<'a>,
    /// The key's state under the policy.
    pub(crate) state: &'a State,
    pub(crate) cost: Cost,
    /// The index of the limit within the check, copied to the answer.
    pub(crate) ordinal: u16,
}

/// Decides a check and, if it is granted, charges every limit that is not skipped.
///
/// `position` is the check's receipt, and a reservation has the time at which it `expires`. The caller must reject
/// reservations that would hold a leaky bucket, must pass a `t` no earlier than any time the states have seen, must start
/// the blocks that a denial earns, and must fill in the decision's `version` and `degraded`.
pub(crate) fn decide(
    limits: &mut [LimitToCharge<'_>],
    t: Stamp,
    max_delay: Option<Micros>,
    position: Position,
    expires: Option<Stamp>,
) -> Decision {
    let mut decision = Decision::default();
    for limit in limits.iter() {
        push_verdict(&mut decision.limits, &limit.effective, limit.state, limit.cost, limit.ordinal, t, max_delay);
    }
    combine_verdicts(&mut decision, limits.len());
    let mut answers = decision.limits.iter_mut();
    for limit in limits.iter_mut().filter(|limit| !limit.effective.is_left_out(limit.state, limit.cost, t)) {
        let Some(answer) = answers.next() else { break };
        let expires = expires.filter(|_| !limit.effective.options.is_fixed);
        let is_chargeable = !limit.is_skipped && (limit.cost > Cost::ZERO || expires.is_some());
        answer.charged = decision.allowed && (answer.allowed || limit.effective.policy.record_usage) && is_chargeable;
        if crate::planted!(ShadowChargedAlone) && answer.shadow {
            answer.charged = answer.allowed && is_chargeable;
        }
        let mut reason = None;
        if answer.charged {
            // A recorded limit in shadow mode is charged although it denies, which would hide the reason.
            if !answer.allowed {
                reason = limit.effective.stated_reason(limit.state, limit.cost, t);
            }
            answer.mark = limit.effective.charge(limit.state, t, limit.cost, position, expires);
        }
        limit.effective.report(answer, limit.state, t);
        if reason.is_some() {
            answer.set_stated_reason(reason);
        }
    }
    decision
}

/// Evaluates a check like [`decide`], but charges nothing: `remaining` and `reset_after` describe the unchanged states.
pub(crate) fn peek(limits: &[LimitToPeek<'_>], t: Stamp, max_delay: Option<Micros>) -> Decision {
    let mut decision = Decision::default();
    for limit in limits {
        push_verdict(&mut decision.limits, &limit.effective, limit.state, limit.cost, limit.ordinal, t, max_delay);
    }
    combine_verdicts(&mut decision, limits.len());
    let asked = limits.iter().filter(|limit| !limit.effective.is_left_out(limit.state, limit.cost, t));
    for (answer, limit) in decision.limits.iter_mut().zip(asked) {
        limit.effective.report(answer, limit.state, t);
    }
    decision
}

/// Appends the limit's verdict to `answers`, unless its policy is disabled.
fn push_verdict(
    answers: &mut SmallVec<[LimitAnswer; 1]>,
    effective: &EffectiveLimit<'_>,
    state: &State,
    cost: Cost,
    ordinal: u16,
    t: Stamp,
    max_delay: Option<Micros>,
) {
    if effective.is_left_out(state, cost, t) {
        return;
    }
    let policy = effective.policy;
    let is_unlimited = effective.is_unlimited(state);
    let Verdict { allowed, retry_after, delay } = match policy.max_cost {
        _ if is_unlimited => effective.unlimited_verdict(state, cost, t),
        // Only shadow-mode policies get here, and they report "never granted". For an enforced policy the shard has
        // already refused the whole check.
        Some(max) if cost > max => Verdict { allowed: false, retry_after: None, delay: None },
        _ => effective.verdict(state, t, cost, max_delay),
    };
    let shadow = policy.mode == Mode::Shadow || (is_unlimited && allowed);
    answers.push(LimitAnswer {
        policy: policy.id,
        ordinal,
        allowed,
        shadow,
        retry_after,
        delay,
        cost,
        ..Default::default()
    });
}

/// Derives the overall decision from the per-limit verdicts. `asked` is the number of limits, including disabled ones.
fn combine_verdicts(decision: &mut Decision, asked: usize) {
    decision.allowed = !decision.limits.iter().any(denies);
    if decision.allowed {
        decision.delay = decision.limits.iter().filter_map(|answer| answer.delay).max();
        decision.shadow_denied = asked == 1 && decision.limits.iter().any(|answer| !answer.allowed);
        return;
    }
    decision.retry_after = longest_wait(&decision.limits);
    for answer in &mut decision.limits {
        answer.delay = None;
    }
}

fn denies(answer: &LimitAnswer) -> bool {
    !answer.allowed && !answer.shadow
}

/// Returns the longest wait among the limits that deny, or `None` if one of them would never grant the check.
#[inline]
pub(crate) fn longest_wait(answers: &[LimitAnswer]) -> Option<Micros> {
    let waits = answers.iter().filter(|answer| denies(answer)).map(|answer| answer.retry_after);
    waits.reduce(|longest, wait| Some(longest?.max(wait?))).flatten()
}
