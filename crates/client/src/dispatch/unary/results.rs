//! Converts the responses of unary calls from protobuf.

use std::time::{Duration, SystemTime};

use quorate_core::{DenialReason, LimitAnswer, Micros, PolicyId, PolicyVersion, Receipt};
use quorate_proto::convert::receipt_from_wire;
use quorate_proto::v1;

use crate::error::{Error, ErrorKind};
use crate::time::to_duration;
use crate::types::decision::{Decision, LimitDecision};
use crate::types::policies::ClusterTag;
use crate::types::request::{EndCause, Ended};
use crate::types::results::{Adjusted, Handle, Settled};

impl Handle {
    pub(crate) fn from_wire(handle: v1::Handle) -> Handle {
        Handle { text: handle.text, expires_at: SystemTime::UNIX_EPOCH + to_duration(Micros(handle.expires_us)) }
    }
}

pub(super) fn decision(wire: Option<v1::CheckResponse>) -> Result<Decision, Error> {
    let wire = wire.ok_or_else(|| malformed("decision: missing"))?;
    let mut decision = Decision {
        allowed: wire.allowed,
        retry_after: wire.retry_after_us.map(Duration::from_micros),
        delay: wire.delay_us.map(Duration::from_micros),
        shadow_denied: wire.shadow_denied,
        degraded: wire.degraded,
        policy_version: PolicyVersion(wire.policy_version),
        receipt: receipt(wire.receipt.as_ref())?,
        limits: wire.limits.into_iter().map(limit_decision).collect::<Result<_, _>>()?,
        charge_taken: true,
        ..Decision::default()
    };
    decision.summarize_limits();
    Ok(decision)
}

fn limit_decision(wire: v1::LimitAnswer) -> Result<LimitDecision, Error> {
    let mut core = LimitAnswer::default();
    if let Some(balance) = wire.credits {
        core.set_credits(balance);
    }
    // A stored answer may state no reason.
    let is_final = wire.reason.is_empty() && !wire.allowed && wire.retry_after_us.is_none();
    let reason = if is_final { Some(DenialReason::Cost) } else { DenialReason::from_name(&wire.reason) };
    Ok(LimitDecision {
        receipt: receipt(wire.receipt.as_ref())?,
        policy: wire.policy.into(),
        key: wire.key,
        allowed: wire.allowed,
        charged: wire.charged,
        shadow: wire.shadow,
        leased: false,
        cost: wire.cost,
        limit: wire.limit,
        remaining: wire.remaining,
        used: wire.used.unwrap_or(wire.limit.saturating_sub(wire.remaining)),
        retry_after: wire.retry_after_us.map(Duration::from_micros),
        reset_after: Duration::from_micros(wire.reset_after_us),
        delay: wire.delay_us.map(Duration::from_micros),
        cluster: ClusterTag::default(),
        id: PolicyId::default(),
        mark: core.mark,
        reason,
    })
}

pub(super) fn ended(wire: v1::Ended) -> Ended {
    let cause = match wire.cause() {
        v1::ended::Cause::Refunded => EndCause::Refunded,
        v1::ended::Cause::Expired => EndCause::Expired,
        // Whatever a later release calls it, the amounts are final.
        v1::ended::Cause::Settled | v1::ended::Cause::Unspecified => EndCause::Settled,
    };
    Ended { cause, charged: wire.charged }
}

pub(crate) fn adjusted(wire: &v1::LimitsAdjustResponse, replayed: bool) -> Result<Adjusted, Error> {
    Ok(Adjusted {
        replayed,
        credits: wire.credits,
        given_back: wire.given_back,
        limit: wire.limit,
        remaining: wire.remaining,
        used: wire.used.unwrap_or(wire.limit.saturating_sub(wire.remaining)),
        reset_after: Duration::from_micros(wire.reset_after_us),
        receipt: receipt(wire.receipt.as_ref())?,
    })
}

pub(super) fn settled(wire: v1::CorrectionResponse) -> Settled {
    let settled = Settled { changed: wire.changed as usize, ..Settled::default() };
    let Some(now) = wire.allowance else { return settled };
    settled.with_state(now.limit, now.remaining, now.used, Duration::from_micros(now.reset_after_us))
}

fn receipt(wire: Option<&v1::Receipt>) -> Result<Receipt, Error> {
    receipt_from_wire(wire).map_err(|problem| malformed(&problem.to_string()))
}

pub(super) fn malformed(problem: &str) -> Error {
    let text = format!("the node's response is malformed ({problem}); the call may have been executed");
    Error::new(ErrorKind::Protocol, text).charged(true)
}
