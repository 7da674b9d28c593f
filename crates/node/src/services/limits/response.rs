//! Merges the decisions of a check's parts into one.

use quorate_core::{DenialReason, LimitAnswer, Micros};
use quorate_proto::convert::receipt_to_wire;
use quorate_proto::v1;

use super::multi_shard::Outcome;
use super::sharded::{Decided, RoutedLimit, ShardedCheck};

/// Returns the decision for the whole check, with its limits in the order of the request. It leaves out the parts that
/// failed, of which there can be some only if another part has denied.
pub(super) fn merge(check: &ShardedCheck, outcomes: &[Outcome]) -> v1::CheckResponse {
    let parts = || outcomes.iter().filter_map(Outcome::decided);
    let is_granted = parts().all(|part| part.answer.allowed);
    // A stored grant must not admit work that its permit no longer covers. No wait changes that for this call.
    let allowed = is_granted && parts().all(|part| part.lost_permits.is_empty());
    // A denial without `retry_after` is permanent, so it counts as the longest wait.
    let wait = |part: &&Decided| (part.answer.retry_after.is_none(), part.answer.retry_after);
    let deciding = parts().filter(|part| !part.answer.allowed).max_by_key(wait).or_else(|| parts().next());
    let mut limits = Vec::new();
    for (part, outcome) in check.parts.iter().zip(outcomes) {
        let Some(decided) = outcome.decided() else { continue };
        for (limit, answer) in part.answers(decided) {
            let mut wire = limit_to_wire(limit, answer, decided);
            if limit.is_kept {
                wire.charged = true;
            } else if matches!(outcome, Outcome::Refunded(..)) && std::mem::take(&mut wire.charged) {
                // If the charge has left no allowance, its answer does not tell how many credits the refund has returned.
                wire.credits = wire.credits.filter(|it| wire.cost == 0 || wire.remaining > (*it).max(0).unsigned_abs());
                wire.remaining = wire.remaining.saturating_add(wire.cost).min(wire.limit);
                wire.used = wire.used.map(|used| used.saturating_sub(wire.cost));
            }
            if is_granted && decided.lost_permits.contains(&answer.ordinal.into()) {
                (wire.allowed, wire.charged, wire.remaining) = (false, false, 0);
                wire.reason = DenialReason::Limit.name().to_owned();
            }
            wire.delay_us = wire.delay_us.filter(|_| allowed);
            limits.push((limit.order, wire));
        }
    }
    limits.sort_by_key(|(order, _)| *order);
    let limits: Vec<v1::LimitAnswer> = limits.into_iter().map(|(_, limit)| limit).collect();
    v1::CheckResponse {
        allowed,
        shadow_denied: outcomes.len() == 1 && parts().any(|part| part.answer.shadow_denied),
        degraded: parts().any(|part| part.answer.degraded),
        retry_after_us: deciding.and_then(|part| part.answer.retry_after).map(us),
        delay_us: limits.iter().filter(|limit| !limit.shadow).filter_map(|limit| limit.delay_us).max(),
        limits,
        policy_version: deciding.map_or(0, |part| part.answer.version.0),
        receipt: deciding.map(|part| receipt_to_wire(&part.receipt)),
    }
}

/// Returns whether the decision on every part was stored by an earlier call.
pub(super) fn is_replayed(outcomes: &[Outcome]) -> bool {
    outcomes.iter().filter_map(Outcome::decided).all(|part| part.replayed)
}

fn limit_to_wire(limit: &RoutedLimit, answer: &LimitAnswer, decided: &Decided) -> v1::LimitAnswer {
    v1::LimitAnswer {
        policy: limit.request.policy.clone(),
        key: limit.request.key.clone(),
        allowed: answer.allowed,
        charged: answer.charged,
        shadow: answer.shadow,
        limit: answer.limit,
        remaining: answer.remaining,
        reset_after_us: us(answer.reset_after),
        used: Some(answer.used()),
        credits: answer.credits(),
        reason: answer.reason().map_or_else(String::new, |reason| reason.name().to_owned()),
        retry_after_us: answer.retry_after.map(us),
        delay_us: answer.delay.map(us),
        permit: None,
        cost: limit.request.cost(),
        receipt: Some(receipt_to_wire(&decided.receipt)),
    }
}

pub(super) fn us(span: Micros) -> u64 {
    span.0.max(0) as u64
}
