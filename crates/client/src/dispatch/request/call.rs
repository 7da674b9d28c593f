//! The messages of the calls that charge.

use std::time::Duration;

use quorate_proto::v1::{self, batched_call::Method, give_up_request};

use crate::Error;
use crate::time::micros;
use crate::types::charge::StoredCharge;
use crate::types::check_spec::{CheckSpec, Limit, limit};

/// A check or a reservation, without its request ID or idempotency key.
#[derive(Clone)]
pub(crate) enum Call {
    Check(v1::LimitsCheckRequest),
    Reserve(v1::ReserveRequest),
}

impl Default for Call {
    fn default() -> Self {
        Call::Check(v1::LimitsCheckRequest::default())
    }
}

impl Call {
    /// Returns the reservation of the limits in `check`.
    pub(crate) fn reservation(check: v1::LimitsCheckRequest, ttl: Option<Duration>) -> Call {
        let v1::LimitsCheckRequest { limits, max_delay_us, .. } = check;
        Call::Reserve(v1::ReserveRequest { limits, ttl_us: ttl.map(micros), max_delay_us, ..Default::default() })
    }

    pub(super) fn limits(&self) -> &[v1::CallerLimit] {
        match self {
            Call::Check(call) => &call.limits,
            Call::Reserve(call) => &call.limits,
        }
    }

    pub(crate) fn into_method(self, request: Option<v1::RequestId>, idempotency_key: String) -> Method {
        // A node that would ignore these members lacks the service `Requests`, so it refuses the call.
        let mut options = self.limits().iter().map(v1::CallerLimit::options);
        let needs_requests = request.is_some() || options.any(|options| options.is_fixed || !options.floor.is_none());
        match self {
            Call::Check(call) => match (v1::LimitsCheckRequest { idempotency_key, ..call }) {
                call if needs_requests => Method::CheckWithId(v1::CheckWithId { request, call: Some(call) }),
                call => Method::Check(call),
            },
            Call::Reserve(call) => match (v1::ReserveRequest { idempotency_key, ..call }) {
                call if needs_requests => Method::ReserveWithId(v1::ReserveWithId { request, call: Some(call) }),
                call => Method::Reserve(call),
            },
        }
    }

    /// Returns the hold that the attempt of `request` has on this call's grant.
    pub(crate) fn into_hold(self, request: v1::RequestId) -> StoredCharge {
        let request = Some(request);
        let call = match self {
            Call::Check(call) => give_up_request::Call::Check(v1::CheckWithId { request, call: Some(call) }),
            Call::Reserve(call) => give_up_request::Call::Reserve(v1::ReserveWithId { request, call: Some(call) }),
        };
        StoredCharge::Hold(v1::GiveUpRequest { call: Some(call) })
    }
}

pub(super) fn adjustment(limit: &Limit<'_>, units: i64) -> v1::LimitsAdjustRequest {
    let (policy, key) = (limit.policy.into(), limit.key.clone());
    let window_us = limit.options.window.map(|window| window.0.unsigned_abs());
    v1::LimitsAdjustRequest { policy, key, units, window_us, ..Default::default() }
}

pub(super) fn adjust_method(call: &v1::LimitsAdjustRequest, request: Option<v1::RequestId>, key: String) -> Method {
    match request {
        Some(_) => Method::AdjustWithId(v1::AdjustWithId { request, call: Some(call.clone()) }),
        None => Method::Adjust(v1::LimitsAdjustRequest { idempotency_key: key, ..call.clone() }),
    }
}

/// Validates `spec`, and returns its message.
pub(crate) fn to_wire(spec: &mut CheckSpec<'_>) -> Result<v1::LimitsCheckRequest, Error> {
    spec.validate()?;
    let limit = |one: &Limit<'_>| v1::CallerLimit::new(one.policy.into(), one.key.clone(), Some(one.cost), one.options);
    let (limits, max_delay_us) = (spec.limits.iter().map(limit).collect(), spec.max_delay.map(micros));
    Ok(v1::LimitsCheckRequest { limits, peek: spec.peek, max_delay_us, ..Default::default() })
}

/// Reverses [`to_wire`], for a call that is no peek.
pub(crate) fn to_spec(limits: &[v1::CallerLimit], max_delay: Option<Duration>) -> CheckSpec<'_> {
    let limits =
        limits.iter().map(|one| limit(&one.policy, &one.key).cost(one.cost.unwrap_or(1)).with_options(one.options()));
    CheckSpec { max_delay, ..limits.collect() }
}
