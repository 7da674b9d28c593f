//! The part of the [idempotent calls](super::idempotent) that is specific to request IDs: the options of each attempt,
//! and the attempts that travel in a client's frames.

use std::time::Duration;

use quorate_client::{CheckSpec, Client, Decision, LimitDecision, limit};
use quorate_proto::convert::receipt_to_wire;
use quorate_proto::v1;
use rand::RngExt as _;
use rand::rngs::SmallRng;
use tonic::Code;

use super::idempotent::{Attempt, Call, Identity, Method, Reply, Request};

/// The shortest time for which an answer can be kept, in microseconds. It ends within a run.
pub const SHORT_TTL_US: u64 = 10_000_000;
/// The times that outlast a run, in microseconds.
const LONG_TTLS_US: [Option<u64>; 3] = [None, Some(3_600_000_000), Some(86_400_000_000)];

impl Request {
    /// Draws an attempt to send the request. Each asks for a time of its own, which is not part of the content.
    pub(super) fn draw_send(&self, random: &mut SmallRng, retry: bool) -> Call {
        let ttl_us = match self.identity {
            Identity::Key => return Call::Send(self.clone(), None),
            Identity::ExpiringId if random.random() => Some(SHORT_TTL_US),
            _ => LONG_TTLS_US[random.random_range(0..LONG_TTLS_US.len())],
        };
        Call::Send(self.clone(), Some(v1::RequestId { id: self.key.clone(), ttl_us, retry, attempt: None }))
    }
}

impl Attempt {
    /// Returns the request ID that the attempt sent.
    pub fn request_id(&self) -> Option<&v1::RequestId> {
        if let Call::Send(_, id) = &self.call { id.as_ref() } else { None }
    }

    /// Returns whether the answer need not be stored: a new denial on one shard, of a request ID without `retry`.
    pub fn is_unstored_denial(&self) -> bool {
        let (Call::Send(request, Some(id)), Some(Reply::Decided(decision, _))) = (&self.call, &self.reply) else {
            return false;
        };
        let is_on_denying_shard =
            |tag: &str| decision.limits.iter().any(|limit| limit.key == tag && limit.receipt == decision.receipt);
        !id.retry && !decision.allowed && !self.is_replayed && request.tags().all(is_on_denying_shard)
    }

    /// Returns whether the attempt got an answer that every later repeat must get too.
    pub fn has_stored_answer(&self) -> bool {
        !matches!(self.reply, None | Some(Reply::Failed { .. })) && !self.is_unstored_denial()
    }
}

/// An attempt that travels in a frame.
pub struct Framed {
    limits: Vec<v1::CallerLimit>,
    id: v1::RequestId,
}

impl Framed {
    /// Returns `call` as an attempt in a frame, if a frame can carry it.
    pub fn of(call: &Call) -> Option<Framed> {
        let Call::Send(Request { method: Method::PlainCheck, limits, .. }, Some(id)) = call else { return None };
        Some(Framed { limits: limits.clone(), id: id.clone() })
    }

    /// Makes the attempt through `client`.
    pub async fn make(self, client: &Client, timeout: Duration) -> Reply {
        let spec: CheckSpec<'_> =
            self.limits.iter().map(|one| limit(one.policy.as_str(), one.key.as_str()).cost(one.cost())).collect();
        let may_have_charged = match client.try_request(spec, self.id, timeout).await {
            Some(Ok(decision)) => return Reply::Decided(to_wire(&decision), None),
            Some(Err(error)) => error.may_have_charged(),
            None => false,
        };
        Reply::Failed { code: Code::Unknown, reason: String::new(), may_have_charged }
    }
}

/// Returns the response that `Requests` must give to a repeat of the call that got `decision`.
fn to_wire(decision: &Decision) -> v1::CheckResponse {
    let us = |duration: Duration| duration.as_micros() as u64;
    let limit = |limit: &LimitDecision| v1::LimitAnswer {
        policy: limit.policy.to_string(),
        key: limit.key.clone(),
        allowed: limit.allowed,
        charged: limit.charged,
        shadow: limit.shadow,
        cost: limit.cost,
        limit: limit.limit,
        remaining: limit.remaining,
        used: Some(limit.used),
        retry_after_us: limit.retry_after.map(us),
        reset_after_us: us(limit.reset_after),
        delay_us: limit.delay.map(us),
        credits: limit.credits(),
        reason: limit.reason().map_or("", |reason| reason.name()).to_owned(),
        receipt: Some(receipt_to_wire(&limit.receipt)),
    };
    v1::CheckResponse {
        allowed: decision.allowed,
        shadow_denied: decision.shadow_denied,
        degraded: decision.degraded,
        retry_after_us: decision.retry_after.map(us),
        delay_us: decision.delay.map(us),
        limits: decision.limits.iter().map(limit).collect(),
        policy_version: decision.policy_version.0,
        receipt: Some(receipt_to_wire(&decision.receipt)),
    }
}
