//! Merges the decisions of a call's shards into one.

use quorate_core::{Decision, DenialReason, LimitAnswer, Receipt};
use smallvec::SmallVec;

use super::to_us;
use crate::convert::receipt_to_wire;
use crate::v1;

/// One shard's decision on its part of a call.
#[derive(Debug)]
pub struct PartAnswer<'a> {
    /// The limits that the shard was asked for, each with its index among the distinct limits of the call.
    pub asked: SmallVec<[(usize, &'a v1::CallerLimit); 2]>,
    /// The decision.
    pub decision: &'a Decision,
    /// The decision's receipt.
    pub receipt: Receipt,
    /// Whether the part's charges have been rolled back.
    pub is_refunded: bool,
    /// The ordinals of the limits whose recorded totals have kept a charge that was rolled back.
    pub kept: Vec<u32>,
    /// The ordinals of the limits whose permits a replayed grant no longer holds.
    pub lost_permits: Vec<u32>,
}

/// Returns the decision on the whole call, with its limits in the order of the request. A part that has failed may be left
/// out, if another has denied.
pub fn merge(parts: &[PartAnswer<'_>]) -> v1::CheckResponse {
    let is_granted = parts.iter().all(|part| part.decision.allowed);
    // A stored grant must not admit work that its permit no longer covers. No wait changes that for this call.
    let allowed = is_granted && parts.iter().all(|part| part.lost_permits.is_empty());
    let denials = parts.iter().filter(|part| !part.decision.allowed);
    let deciding = longest_denial(denials, |part| part.decision.retry_after).or(parts.first());
    let mut limits = Vec::new();
    for part in parts {
        for answer in &part.decision.limits {
            let Some(&(order, request)) = part.asked.get(usize::from(answer.ordinal)) else { continue };
            let mut wire = limit_to_wire(request, answer, &part.receipt);
            if part.kept.contains(&answer.ordinal.into()) {
                wire.charged = true;
            } else if part.is_refunded && wire.charged {
                mark_refunded(&mut wire);
            }
            if is_granted && part.lost_permits.contains(&answer.ordinal.into()) {
                (wire.allowed, wire.charged, wire.remaining) = (false, false, 0);
                wire.reason = DenialReason::Limit.name().to_owned();
            }
            if !allowed {
                wire.delay_us = None;
            }
            limits.push((order, wire));
        }
    }
    limits.sort_by_key(|(order, _)| *order);
    let limits: Vec<v1::LimitAnswer> = limits.into_iter().map(|(_, limit)| limit).collect();
    v1::CheckResponse {
        allowed,
        shadow_denied: matches!(parts, [only] if only.decision.shadow_denied),
        degraded: parts.iter().any(|part| part.decision.degraded),
        retry_after_us: deciding.and_then(|part| part.decision.retry_after).map(to_us),
        delay_us: limits.iter().filter(|limit| !limit.shadow).filter_map(|limit| limit.delay_us).max(),
        limits,
        policy_version: deciding.map_or(0, |part| part.decision.version.0),
        receipt: deciding.map(|part| receipt_to_wire(&part.receipt)),
    }
}

/// Returns the denial with the longest `wait`. One without a wait is permanent, so it counts as the longest.
pub fn longest_denial<T, W: Ord>(denials: impl Iterator<Item = T>, wait: impl Fn(&T) -> Option<W>) -> Option<T> {
    denials.max_by_key(|denial| (wait(denial).is_none(), wait(denial)))
}

/// Returns whether a charge has left no allowance. Its answer then does not tell how many credits a refund returns.
pub fn may_have_spent_credits(cost: u64, remaining: u64, balance: i64) -> bool {
    cost > 0 && remaining <= balance.max(0).unsigned_abs()
}

fn mark_refunded(limit: &mut v1::LimitAnswer) {
    limit.charged = false;
    limit.credits = limit.credits.filter(|balance| !may_have_spent_credits(limit.cost, limit.remaining, *balance));
    limit.remaining = limit.remaining.saturating_add(limit.cost).min(limit.limit);
    limit.used = limit.used.map(|used| used.saturating_sub(limit.cost));
}

fn limit_to_wire(request: &v1::CallerLimit, answer: &LimitAnswer, receipt: &Receipt) -> v1::LimitAnswer {
    v1::LimitAnswer {
        policy: request.policy.clone(),
        key: request.key.clone(),
        allowed: answer.allowed,
        charged: answer.charged,
        shadow: answer.shadow,
        limit: answer.limit,
        remaining: answer.remaining,
        reset_after_us: to_us(answer.reset_after),
        used: Some(answer.used()),
        credits: answer.credits(),
        reason: answer.reason().map_or("", DenialReason::name).to_owned(),
        retry_after_us: answer.retry_after.map(to_us),
        delay_us: answer.delay.map(to_us),
        cost: request.cost(),
        receipt: Some(receipt_to_wire(receipt)),
    }
}
