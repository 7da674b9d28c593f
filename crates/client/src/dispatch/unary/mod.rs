//! The calls that frames cannot carry: those with a handle or an idempotency key, and most of those with a request ID.
//!
//! A node stores their answers in the shards, so any node can serve a repeat. `route` finds a call's leader, `call`
//! fails over unless there is a long `outage`, and `batch` shares requests between calls. A call that charges comes from a
//! [`Request`](super::request::Request).

mod batch;
mod call;
mod connections;
mod outage;
mod results;
mod route;
mod status;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use quorate_core::Amounts;
use quorate_proto::v1::{self, batched_call::Method};

pub(crate) use self::call::Caller;
pub(crate) use self::connections::{Connections, Fake, FakeNodes};
pub(super) use self::results::adjusted;
pub(super) use self::route::KnownHandles;
use super::Dispatcher;
use crate::caps;
use crate::error::{Error, ErrorKind};
use crate::types::charge::StoredCharge;
use crate::types::decision::Decision;
use crate::types::results::{Checked, Handle, Settled};

/// The settings of a unary call.
#[derive(Clone)]
pub(crate) struct Unary {
    pub(super) connections: Arc<Connections>,
    /// A client of the same principal, whose topology, frames and denial cache the call uses.
    pub(crate) dispatcher: Option<Arc<Dispatcher>>,
    pub(crate) caller: Caller,
    /// The key of a peek, or of a call with a handle.
    pub(crate) idempotency_key: Option<Arc<str>>,
    /// Whether the latest answer was replayed.
    pub(crate) replayed: Arc<AtomicBool>,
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
            replayed: Arc::default(),
            deadline: caps::LIMITS_TIMEOUT,
            default_wait: None,
        }
    }

    /// Sends the `method` of a peek.
    pub(crate) async fn peek(&self, method: Method) -> Result<Checked, Error> {
        self.checked(&[], self.call(method).await.map_err(|error| error.charged(false))?, false)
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

    /// Runs a correction to its end, even if the returned future is dropped.
    pub(crate) async fn complete<T: Send + 'static>(&self, correction: impl Future<Output = T> + Send + 'static) -> T {
        match &self.dispatcher {
            Some(dispatcher) => dispatcher.background_refunds.complete(Box::pin(correction)).await,
            None => self.connections.background.on_current_runtime().complete(Box::pin(correction)).await,
        }
    }

    pub(crate) async fn correct(&self, method: Method) -> Result<usize, Error> {
        Ok(self.call::<v1::CorrectionResponse>(method).await?.changed as usize)
    }

    /// Converts the response to a call with these `limits`.
    pub(super) fn checked(
        &self,
        limits: &[v1::CallerLimit],
        response: v1::LimitsCheckResponse,
        replayed: bool,
    ) -> Result<Checked, Error> {
        let ended = response.ended.map(results::ended);
        let mut decision = Decision { replayed, ended, ..results::decision(response.decision)? };
        if let Some(dispatcher) = &self.dispatcher {
            for limit in &mut decision.limits {
                limit.id = dispatcher.with_policy(&limit.policy, |policy| policy.id).unwrap_or_default();
            }
        }
        let refund = self.handle(response.refund_handle, limits);
        Ok(Checked { decision, refund, permit: self.handle(response.permit_handle, limits) })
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
    pub(crate) fn key(&self) -> Result<String, Error> {
        let Some(key) = &self.idempotency_key else { return Ok(String::new()) };
        validate_key(key).map(|()| key.to_string())
    }
}

pub(super) fn validate_key(key: &str) -> Result<(), Error> {
    let max = quorate_proto::IDEMPOTENCY_KEY_BYTES;
    if (1..=max).contains(&key.len()) {
        return Ok(());
    }
    Err(Error::invalid(format!("the idempotency key has {} bytes; it must have 1 to {max}", key.len())))
}
