//! The calls that frames cannot carry: those with a handle or an idempotency key, and most of those with a request ID.
//!
//! A node stores their answers in the shards, so any node can serve a repeat. `charge` gives a call its identity, `route`
//! finds its leader, `call` fails over unless there is a long `outage`, and `batch` shares requests between calls.

mod batch;
mod call;
mod charge;
mod connections;
mod outage;
mod results;
mod route;
mod status;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use futures::future::BoxFuture;
use quorate_core::Amounts;
use quorate_proto::v1::{self, batched_call::Method};

pub(crate) use self::call::Caller;
use self::charge::Identity;
pub(crate) use self::connections::{Connections, Fake, FakeNodes};
pub(super) use self::route::KnownHandles;
use super::Dispatcher;
use super::late_answer::Late;
use crate::caps;
use crate::error::{Error, ErrorKind};
use crate::time::to_micros;
use crate::types::charge::StoredCharge;
use crate::types::check_spec::{CheckSpec, Limit, limit};
use crate::types::decision::Decision;
use crate::types::request::{Origin, RequestId};
use crate::types::results::{Adjusted, Checked, Handle, Reserved, Settled};

/// The settings of a unary call.
#[derive(Clone)]
pub(crate) struct Unary {
    connections: Arc<Connections>,
    /// A client of the same principal, whose topology, frames and denial cache the call uses.
    pub(crate) dispatcher: Option<Arc<Dispatcher>>,
    pub(crate) caller: Caller,
    pub(crate) idempotency_key: Option<Arc<str>>,
    pub(crate) request_id: Option<Arc<str>>,
    pub(crate) request_ttl: Option<Duration>,
    pub(crate) is_retry: bool,
    /// `None` keeps the denials of generated request IDs, while there is memory for them.
    pub(crate) keeps_denials: Option<bool>,
    /// Whether the latest answer was replayed.
    pub(crate) replayed: Arc<AtomicBool>,
    pub(crate) generates_keys: bool,
    /// The text of the generated request ID, if the caller has chosen it in order to give it up.
    generated_id: Option<Arc<str>>,
    attempt: Option<v1::Attempt>,
    /// Set if the call goes on without its caller, so that a late grant can be refunded.
    pub(super) late: Option<Late>,
    pub(crate) deadline: Duration,
    /// The call's whole wait, if the caller has not chosen it. The call then fails at once in a longer outage.
    pub(crate) default_wait: Option<Duration>,
}

impl Dispatcher {
    /// Returns a unary call of this client. The default `timeout` outlasts the election of a leader.
    pub(crate) fn unary(self: &Arc<Self>, timeout: Option<Duration>) -> Unary {
        let deadline = timeout.unwrap_or(self.deadline.max(caps::LIMITS_TIMEOUT)).min(caps::LIMITS_TIMEOUT_MAX);
        let default_wait = timeout.is_none().then_some(deadline);
        Unary {
            dispatcher: Some(Arc::clone(self)),
            deadline,
            default_wait,
            ..Unary::new(Arc::clone(&self.connections))
        }
    }
}

impl Unary {
    pub(crate) fn new(connections: Arc<Connections>) -> Unary {
        Unary {
            connections,
            dispatcher: None,
            caller: Caller::Builder,
            idempotency_key: None,
            request_id: None,
            request_ttl: None,
            is_retry: false,
            keeps_denials: None,
            replayed: Arc::default(),
            generates_keys: true,
            generated_id: None,
            attempt: None,
            late: None,
            deadline: caps::LIMITS_TIMEOUT,
            default_wait: None,
        }
    }

    pub(crate) fn with_id(mut self, id: &RequestId) -> Unary {
        match id.origin {
            Origin::Caller => self.request_id = Some(Arc::clone(&id.text)),
            Origin::IdempotencyKey => self.idempotency_key = Some(Arc::clone(&id.text)),
            Origin::Generated => self.generated_id = id.attempt.map(|_| Arc::clone(&id.text)),
        }
        let keeps_denials = Some(id.keeps_denial);
        Unary { request_ttl: id.ttl, is_retry: id.is_retry, keeps_denials, attempt: id.attempt, ..self }
    }

    pub(crate) async fn check(&self, call: v1::LimitsCheckRequest) -> Result<Checked, Error> {
        let method = |identity: Identity| {
            let (request, idempotency_key) = identity.into_wire();
            let call = v1::LimitsCheckRequest { idempotency_key, ..call.clone() };
            match needs_requests(request.as_ref(), &call.limits) {
                true => Method::CheckWithId(v1::CheckWithId { request, call: Some(call) }),
                false => Method::Check(call),
            }
        };
        // The unary calls are boxed, so that a check in a frame keeps a small future.
        if call.peek {
            let peek = Box::pin(self.call::<v1::LimitsCheckResponse>(method(Identity::Key(self.key()?))));
            let response = peek.await.map_err(|error| error.charged(false))?;
            return self.checked(&call, (response, false));
        }
        let mut charge = self.charge()?;
        if let Some(decision) = charge.try_precheck(&call.limits, call.max_delay_us).await {
            return Ok(Checked { decision, refund: None, permit: None });
        }
        let checked = match charge.try_frame(&call).await {
            Some(decision) => Checked { decision, refund: None, permit: None },
            None => self.checked(&call, Box::pin(charge.send::<v1::LimitsCheckResponse>(method)).await?)?,
        };
        charge.remember_denials(&checked.decision);
        let stored = match (&checked.refund, charge.into_request()) {
            (Some(handle), _) => StoredCharge::Handle(handle.clone()),
            (None, None) => StoredCharge::Unrefundable,
            (None, request) => StoredCharge::Check(v1::CheckWithId { request, call: Some(call) }),
        };
        Ok(Checked { decision: checked.decision.stored_as(stored), ..checked })
    }

    /// The box keeps this future out of checks, and out of other crates.
    #[inline(never)]
    pub(crate) fn reserve(&self, call: v1::ReserveRequest) -> BoxFuture<'_, Result<Reserved, Error>> {
        Box::pin(async move {
            let method = |identity: Identity| {
                let (request, idempotency_key) = identity.into_wire();
                let call = v1::ReserveRequest { idempotency_key, ..call.clone() };
                match needs_requests(request.as_ref(), &call.limits) {
                    true => Method::ReserveWithId(v1::ReserveWithId { request, call: Some(call) }),
                    false => Method::Reserve(call),
                }
            };
            let mut charge = self.charge()?;
            if let Some(decision) = charge.try_precheck(&call.limits, call.max_delay_us).await {
                return Ok(Reserved { decision, handle: None });
            }
            let (response, replayed) = charge.send::<v1::ReserveResponse>(method).await?;
            let handle = self.handle(response.handle, &call.limits);
            let stored = handle.clone().map_or(StoredCharge::Unrefundable, StoredCharge::Handle);
            let decision = self.decision(response.decision, replayed, response.ended)?;
            charge.remember_denials(&decision);
            Ok(Reserved { decision: decision.stored_as(stored), handle })
        })
    }

    pub(crate) async fn adjust(&self, limit: Limit<'_>, units: i64) -> Result<Adjusted, Error> {
        let call = v1::LimitsAdjustRequest {
            policy: limit.policy.into(),
            key: limit.key.clone(),
            units,
            window_us: limit.options.window.map(|window| window.0.unsigned_abs()),
            ..Default::default()
        };
        let mut spec = CheckSpec::from(limit);
        spec.validate()?;
        let method = |identity| match identity {
            Identity::Request(request) => {
                Method::AdjustWithId(v1::AdjustWithId { request: Some(request), call: Some(call.clone()) })
            }
            Identity::Key(idempotency_key) => {
                Method::Adjust(v1::LimitsAdjustRequest { idempotency_key, ..call.clone() })
            }
        };
        let result = self.charge()?.send(method).await;
        if let Some(dispatcher) = &self.dispatcher {
            dispatcher.end_leases(&spec);
        }
        let (response, replayed) = result?;
        results::adjusted(&response, replayed)
    }

    pub(crate) async fn settle(&self, handle: &str, actual: &Amounts) -> Result<Settled, Error> {
        let v1::HandleRequest { handle, idempotency_key } = self.handle_request(handle)?;
        let named = actual.by_name().iter().cloned().map(|(policy, units)| v1::NamedAmount { policy, units }).collect();
        let request = v1::SettleRequest { handle, actual: actual.by_position().to_vec(), idempotency_key, named };
        Ok(results::settled(self.call(Method::Settle(request)).await?))
    }

    /// Returns the number of limits that changed.
    pub(crate) async fn refund(&self, charge: &StoredCharge) -> Result<usize, Error> {
        match charge {
            StoredCharge::Handle(handle) => self.refund_handle(&handle.text).await,
            StoredCharge::Check(check) => self.correct(Method::RefundCheck(check.clone())).await,
            StoredCharge::Hold(give_up) => self.correct(Method::GiveUp(give_up.clone())).await,
            StoredCharge::Unrefundable => Err(Error::invalid(
                "cannot refund this check, so it stays charged; give it a request ID, or use check_refundable",
            )),
        }
    }

    pub(crate) async fn refund_handle(&self, handle: &str) -> Result<usize, Error> {
        self.correct(Method::Refund(self.handle_request(handle)?)).await
    }

    /// Refunds the check that has this call's request ID.
    pub(crate) async fn refund_check(&self, call: v1::LimitsCheckRequest) -> Result<usize, Error> {
        if self.request_id.is_none() {
            return Err(Error::invalid("the refund of a check needs the request ID of that check"));
        }
        let request = self.charge()?.into_request();
        self.correct(Method::RefundCheck(v1::CheckWithId { request, call: Some(call) })).await
    }

    /// Runs a correction to its end, even if the returned future is dropped.
    pub(crate) async fn complete<T: Send + 'static>(&self, correction: impl Future<Output = T> + Send + 'static) -> T {
        match &self.dispatcher {
            Some(dispatcher) => dispatcher.background_refunds.complete(Box::pin(correction)).await,
            None => self.connections.background.on_current_runtime().complete(Box::pin(correction)).await,
        }
    }

    async fn correct(&self, method: Method) -> Result<usize, Error> {
        Ok(self.call::<v1::CorrectionResponse>(method).await?.changed as usize)
    }

    fn checked(
        &self,
        call: &v1::LimitsCheckRequest,
        (response, replayed): (v1::LimitsCheckResponse, bool),
    ) -> Result<Checked, Error> {
        Ok(Checked {
            decision: self.decision(response.decision, replayed, response.ended)?,
            refund: self.handle(response.refund_handle, &call.limits),
            permit: self.handle(response.permit_handle, &call.limits),
        })
    }

    fn decision(
        &self,
        wire: Option<v1::CheckResponse>,
        replayed: bool,
        ended: Option<v1::Ended>,
    ) -> Result<Decision, Error> {
        let mut decision = Decision { replayed, ended: ended.map(results::ended), ..results::decision(wire)? };
        if let Some(dispatcher) = &self.dispatcher {
            for limit in &mut decision.limits {
                limit.id = dispatcher.with_policy(&limit.policy, |policy| policy.id).unwrap_or_default();
            }
        }
        Ok(decision)
    }

    /// Converts the handle of a grant of `limits`, and remembers its keys.
    fn handle(&self, wire: Option<v1::Handle>, limits: &[v1::CallerLimit]) -> Option<Handle> {
        let handle = Handle::from_wire(wire?);
        if let Some(dispatcher) = &self.dispatcher {
            dispatcher.known_handles.insert(&handle.text, limits);
        }
        Some(handle)
    }

    /// Returns the request for a call that its handle makes safe to repeat.
    pub(crate) fn handle_request(&self, handle: &str) -> Result<v1::HandleRequest, Error> {
        let (length, max) = (handle.len(), quorate_proto::HANDLE_BYTES);
        if length > max {
            let text = format!("invalid handle: it has {length} bytes, and no handle has more than {max}");
            return Err(Error::new(ErrorKind::InvalidHandle, text));
        }
        Ok(v1::HandleRequest { handle: handle.to_owned(), idempotency_key: self.key()? })
    }

    /// Returns the caller's idempotency key, or an empty one.
    fn key(&self) -> Result<String, Error> {
        let max = quorate_proto::IDEMPOTENCY_KEY_BYTES;
        match self.idempotency_key.as_deref() {
            Some(key) if !(1..=max).contains(&key.len()) => {
                Err(Error::invalid(format!("the idempotency key has {} bytes; it must have 1 to {max}", key.len())))
            }
            key => Ok(key.unwrap_or_default().to_owned()),
        }
    }
}

/// Validates `spec`, and returns its message.
pub(crate) fn to_wire(mut spec: CheckSpec<'_>) -> Result<v1::LimitsCheckRequest, Error> {
    spec.validate()?;
    let limit = |one: Limit<'_>| v1::CallerLimit::new(one.policy.to_owned(), one.key, Some(one.cost), one.options);
    let limits = spec.limits.into_iter().map(limit).collect();
    Ok(v1::LimitsCheckRequest {
        limits,
        peek: spec.peek,
        max_delay_us: spec.max_delay.map(micros),
        ..Default::default()
    })
}

/// Returns the reservation of the limits in `call`.
pub(crate) fn to_reservation(call: v1::LimitsCheckRequest, ttl: Option<Duration>) -> v1::ReserveRequest {
    v1::ReserveRequest {
        limits: call.limits,
        ttl_us: ttl.map(micros),
        max_delay_us: call.max_delay_us,
        ..Default::default()
    }
}

/// Reverses [`to_wire`], for a call that is no peek.
pub(crate) fn to_spec(limits: &[v1::CallerLimit], max_delay_us: Option<u64>) -> CheckSpec<'_> {
    let limits =
        limits.iter().map(|one| limit(&one.policy, &one.key).cost(one.cost.unwrap_or(1)).with_options(one.options()));
    CheckSpec { max_delay: max_delay_us.map(Duration::from_micros), ..limits.collect() }
}

/// Returns whether a call must go to the service `Requests`, which the nodes that would ignore its members lack.
fn needs_requests(request: Option<&v1::RequestId>, limits: &[v1::CallerLimit]) -> bool {
    request.is_some() || limits.iter().any(|limit| limit.options().needs_version_5())
}

pub(super) fn micros(duration: Duration) -> u64 {
    to_micros(duration).0.unsigned_abs()
}
