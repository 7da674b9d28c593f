//! The results of the calls of [`Limits`](super::Limits), and their conversion from protobuf.

use std::time::{Duration, SystemTime};

use quorate_core::{Micros, PolicyId, PolicyVersion, Receipt};
use quorate_proto::convert::receipt_from_wire;
use quorate_proto::v1;

use crate::calls::adjust::Adjusted;
use crate::calls::reservation::Settled;
use crate::error::{Error, ErrorKind};
use crate::time::to_duration;
use crate::types::decision::{Decision, LimitDecision};
use crate::types::policies::ClusterTag;

/// The right to correct one grant. Only the principal that got it can use it, from any process.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Handle {
    /// Opaque text of at most 4,096 characters: letters, digits, `-` and `_`.
    pub text: String,
    /// The time, by the cluster's clock, from which the handle is refused.
    pub expires_at: SystemTime,
}

/// The result of a check.
#[derive(Debug)]
#[must_use = "the check may have been denied: look at `decision.allowed`"]
#[non_exhaustive]
pub struct Checked {
    /// The decision. Its charge can be refunded only through a handle.
    pub decision: Decision,
    /// The handle for a refund, if the check was refundable and is allowed. It expires after 10 minutes.
    pub refund: Option<Handle>,
    /// The handle of the permits, if the check has a concurrency limit and is allowed. It expires 24 hours after the
    /// permits would without a renewal.
    pub permit: Option<Handle>,
}

/// The result of a reservation.
#[derive(Debug)]
#[must_use = "a reservation that is neither settled nor refunded stays charged"]
#[non_exhaustive]
pub struct Reserved {
    /// The decision.
    pub decision: Decision,
    /// The handle for one settlement or refund, if the reservation is allowed. It expires with the reservation.
    pub handle: Option<Handle>,
}

/// The result of renewing permits.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Renewed {
    /// Whether all permits of the handle were still held.
    pub held: bool,
    /// If they were, a handle for the same permits that expires later. The previous one stays valid.
    pub handle: Option<Handle>,
}

impl Handle {
    pub(super) fn from_wire(handle: v1::Handle) -> Handle {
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
        mark: None,
    })
}

pub(super) fn adjusted(wire: &v1::LimitsAdjustResponse) -> Result<Adjusted, Error> {
    Ok(Adjusted {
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
