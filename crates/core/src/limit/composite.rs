//! Composite checks: either all limits of a check grant it, or none is charged.
//!
//! A check takes two passes. The first collects every limit's verdict and changes nothing. The second charges the
//! limits if the check is granted, and fills in each limit's resulting status. A shadow-mode policy gets a verdict but
//! cannot deny the check. A disabled policy is not evaluated.
//!
//! Invariant: a state is modified only if its answer has `charged` set.

use smallvec::SmallVec;

use super::state::State;
use super::verdict::Verdict;
use crate::answer::{Decision, LimitAnswer};
use crate::ids::Position;
use crate::policy::{Mode, Policy};
use crate::units::{Cost, Micros, Stamp};

/// One limit of a check that may be charged. The caller has merged duplicates (same policy and key).
#[derive(Debug)]
pub(crate) struct LimitToCharge<'a> {
    pub(crate) policy: &'a Policy,
    /// The key's state under `policy`.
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
    pub(crate) policy: &'a Policy,
    /// The key's state under `policy`.
    pub(crate) state: &'a State,
    pub(crate) cost: Cost,
    /// The index of the limit within the check, copied to the answer.
    pub(crate) ordinal: u16,
}

/// Decides a check and, if it is granted, charges every limit that is not skipped.
///
/// `reserve` holds a reservation's receipt and expiry; the charges can be settled until that expiry. The caller must
/// reject reservations on leaky buckets, must pass a `t` no earlier than any time the states have seen, and must fill
/// in the decision's `version` and `degraded`.
pub(crate) fn decide(
    limits: &mut [LimitToCharge<'_>],
    t: Stamp,
    max_delay: Option<Micros>,
    reserve: Option<(Position, Stamp)>,
) -> Decision {
    let mut decision = Decision::default();
    for limit in limits.iter() {
        push_verdict(&mut decision.limits, limit.policy, limit.state, limit.cost, limit.ordinal, t, max_delay);
    }
    combine_verdicts(&mut decision, limits.len());
    let mut answers = decision.limits.iter_mut();
    for limit in limits.iter_mut().filter(|limit| limit.policy.mode != Mode::Disabled) {
        let Some(answer) = answers.next() else { break };
        let is_chargeable = !limit.is_skipped && (limit.cost > Cost::ZERO || reserve.is_some());
        answer.charged = decision.allowed && answer.allowed && is_chargeable;
        if crate::planted!(ShadowChargedAlone) && answer.shadow {
            answer.charged = answer.allowed && is_chargeable;
        }
        if answer.charged {
            answer.mark = limit.state.charge(&limit.policy.algorithm, t, limit.cost, reserve);
        }
        fill_status(answer, limit.policy, limit.state, t);
    }
    decision
}

/// Evaluates a check like [`decide`], but charges nothing: `remaining` and `reset_after` describe the unchanged states.
pub(crate) fn peek(limits: &[LimitToPeek<'_>], t: Stamp, max_delay: Option<Micros>) -> Decision {
    let mut decision = Decision::default();
    for limit in limits {
        push_verdict(&mut decision.limits, limit.policy, limit.state, limit.cost, limit.ordinal, t, max_delay);
    }
    combine_verdicts(&mut decision, limits.len());
    let asked = limits.iter().filter(|limit| limit.policy.mode != Mode::Disabled);
    for (answer, limit) in decision.limits.iter_mut().zip(asked) {
        fill_status(answer, limit.policy, limit.state, t);
    }
    decision
}

/// Appends the limit's verdict to `answers`, unless its policy is disabled.
fn push_verdict(
    answers: &mut SmallVec<[LimitAnswer; 1]>,
    policy: &Policy,
    state: &State,
    cost: Cost,
    ordinal: u16,
    t: Stamp,
    max_delay: Option<Micros>,
) {
    if policy.mode == Mode::Disabled {
        return;
    }
    let Verdict { allowed, retry_after, delay } = match policy.max_cost {
        // Only shadow-mode policies get here, and they report "never granted". For an enforced policy the shard has
        // already refused the whole check.
        Some(max) if cost > max => Verdict { allowed: false, retry_after: None, delay: None },
        _ => state.verdict(&policy.algorithm, t, cost, max_delay),
    };
    let shadow = policy.mode == Mode::Shadow;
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
    let denied = |answer: &&LimitAnswer| !answer.allowed && !answer.shadow;
    decision.allowed = !decision.limits.iter().any(|answer| denied(&answer));
    if decision.allowed {
        decision.delay = decision.limits.iter().filter_map(|answer| answer.delay).max();
        decision.shadow_denied = asked == 1 && decision.limits.iter().any(|answer| !answer.allowed);
        return;
    }
    // Report the longest wait among the denying limits, or `None` if one of them would never grant the check.
    let waits = decision.limits.iter().filter(denied).map(|answer| answer.retry_after);
    decision.retry_after = waits.reduce(|longest, wait| Some(longest?.max(wait?))).flatten();
    for answer in &mut decision.limits {
        answer.delay = None;
    }
}

/// Copies the limit's status after the decision (limit, remaining, reset time) into `answer`.
fn fill_status(answer: &mut LimitAnswer, policy: &Policy, state: &State, t: Stamp) {
    let status = state.status(&policy.algorithm, t);
    answer.limit = status.limit;
    answer.remaining = status.remaining;
    answer.reset_after = status.reset_after;
}
