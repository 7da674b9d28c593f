//! The times in a call, the lifetimes of its handles, and the responses to adjustments and blocks.

use quorate_core::{Decision, LimitAnswer, Micros, Receipt, caps};
use tonic::Status;

use crate::convert::receipt_to_wire;
use crate::v1;

/// Default time to live of a reservation.
pub const RESERVATION_TTL: Micros = Micros(60_000_000);
/// Lifetime of a check's handle. It is short, because a shard remembers a spent handle until it expires.
pub const REFUND_HANDLE_TTL: Micros = Micros(600_000_000);
/// The time by which a handle outlives its permits' `ttl`.
pub const PERMIT_HANDLE_GRACE: Micros = Micros(24 * 3_600_000_000);

/// Converts a span to microseconds. A negative one becomes 0.
pub fn to_us(span: Micros) -> u64 {
    span.0.max(0).unsigned_abs()
}

/// Converts microseconds to a span, of at most the longest that a shard accepts.
pub fn from_us(us: u64) -> Micros {
    Micros(us.min(caps::LONGEST_US.unsigned_abs()) as i64)
}

/// Validates and returns the time to live of `call`. Fills in the default, which is part of the call's content.
pub fn reservation_ttl(call: &mut v1::ReserveRequest) -> Result<Micros, Status> {
    let ttl_us = *call.ttl_us.get_or_insert(to_us(RESERVATION_TTL));
    if !(1..=to_us(caps::RESERVATION)).contains(&ttl_us) {
        let problem =
            format!("the reservation's ttl is {ttl_us} microseconds; it must be from 1 microsecond to one hour");
        return Err(Status::invalid_argument(problem));
    }
    Ok(from_us(ttl_us))
}

/// Fails if `call` asks for a permit, but names no concurrency limit.
pub fn check_permits(call: &v1::LimitsCheckRequest, has_permits: bool) -> Result<(), Status> {
    if call.require_permit && !has_permits {
        let problem = "no policy of the check is a concurrency limit, so it has no permits; nothing was charged";
        return Err(Status::invalid_argument(problem));
    }
    Ok(())
}

/// Returns the lifetime of a handle for `permits`. A key that has just granted a permit recovers after the permit's `ttl`.
pub fn permit_lifetime<'a>(permits: impl Iterator<Item = &'a LimitAnswer>) -> Micros {
    let ttl = permits.map(|answer| answer.reset_after.0).max().unwrap_or_default();
    Micros(ttl.saturating_add(PERMIT_HANDLE_GRACE.0))
}

/// Returns the response to an adjustment. The decision of a disabled policy has no limit.
pub fn adjusted(decision: &Decision, receipt: &Receipt) -> v1::LimitsAdjustResponse {
    let after = decision.limits.first();
    v1::LimitsAdjustResponse {
        limit: after.map_or(u64::MAX, |after| after.limit),
        remaining: after.map_or(u64::MAX, |after| after.remaining),
        reset_after_us: after.map_or(0, |after| to_us(after.reset_after)),
        used: Some(after.map_or(0, LimitAnswer::used)),
        credits: after.and_then(LimitAnswer::credits),
        given_back: decision.given_back(),
        receipt: Some(receipt_to_wire(receipt)),
    }
}

/// Returns the response to a block.
pub fn blocked(decision: &Decision) -> v1::BlockResponse {
    let rest = decision.limits.first().and_then(|limit| limit.retry_after);
    v1::BlockResponse { blocked_for_us: rest.map_or(0, to_us) }
}
