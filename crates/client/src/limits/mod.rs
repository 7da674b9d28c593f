//! Calls for gateways and proxies, which act under the tokens of their own callers.
//!
//! [`Limits`] wraps the `quorate.v1.Limits` gRPC service, and says when to prefer it to a [`Client`].

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::BoxFuture;
use quorate_core::Amounts;
use quorate_proto::v1;
use quorate_proto::v1::batched_call::Method;

pub use self::principal::{Action, Principal};
use crate::calls::block::block_length;
use crate::dispatch::request::{Call, Request, to_wire};
use crate::dispatch::unary::{Caller, Unary};
use crate::error::Error;
use crate::transport::token::Token;
use crate::transport::unary::Idempotency;
use crate::types::check_spec::{CheckSpec, Limit, limit};
pub use crate::types::request::ForwardedAttempt;
use crate::types::request::Identity;
use crate::types::results::{Adjusted, Handle, Settled};
pub use crate::types::results::{Checked, Renewed, Reserved};
#[cfg(doc)]
use crate::{Client, ErrorKind};
use crate::{RequestId, caps};

mod principal;

/// The kind of call whose attempt is given up.
#[derive(Clone, Copy, Debug)]
pub enum GivenUp {
    Check { refundable: bool },
    Reservation { ttl: Option<Duration> },
}

/// The calls of the gRPC API, one method for each.
///
/// Prefer a [`Client`], which has [request IDs](crate::RequestId) and handles too, and can also wait and fall back. Use this
/// type if each call acts under its own caller's token, or if one process takes a permit and another releases it.
///
/// [`Client::limits`] returns one that sends each call to its leader. [`ClientBuilder::limits`](crate::ClientBuilder::limits)
/// creates one that needs no client: it calls its endpoints, and the cluster's other nodes if those fail. Clones share their
/// connections and batches, so clone it to change the token, the request ID or the deadline for one call.
///
/// A call fails over between the nodes until its deadline, and is executed only once. For that, a check, reservation
/// or adjustment without a request ID or an idempotency key gets a generated one, unless you
/// [opt out](Self::without_generated_keys).
///
/// ```no_run
/// # async fn f() -> Result<(), quorate_client::Error> {
/// use quorate_client::{Amounts, Client, limit};
/// let limits = Client::builder().endpoints(["127.0.0.1:7600"]).limits()?;
/// let reserved = limits.clone().request_id("job-17").reserve(limit("tokens", "acme").cost(4_000), None).await?;
/// if let Some(handle) = reserved.handle {
///     limits.settle(&handle.text, Amounts::same(2_500)).await?;
/// }
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// Besides the errors of a `Client`, calls fail with [`Unauthenticated`](ErrorKind::Unauthenticated),
/// [`KeyReused`](ErrorKind::KeyReused), [`IdempotencyFull`](ErrorKind::IdempotencyFull) and
/// [`Unsupported`](ErrorKind::Unsupported). Those that take a handle also fail with
/// [`InvalidHandle`](ErrorKind::InvalidHandle), [`HandleExpired`](ErrorKind::HandleExpired) and
/// [`HandleSpent`](ErrorKind::HandleSpent).
#[derive(Clone)]
pub struct Limits {
    pub(crate) unary: Unary,
    /// The request ID, if any, and its settings. The idempotency key is in `unary`.
    id: RequestId,
}

#[allow(clippy::missing_errors_doc, reason = "the type's documentation lists the errors of all calls")]
impl Limits {
    pub(crate) fn new(unary: Unary) -> Limits {
        Limits { unary, id: RequestId::without_text(Identity::ForResends { may_be_proxied: true }) }
    }

    /// Acts under `token`, instead of the builder's token and certificate.
    #[must_use]
    pub fn with_token(mut self, token: impl Into<Token>) -> Self {
        self.unary.caller = Caller::Token(token.into());
        self.unary.dispatcher = None;
        self
    }

    /// Acts without credentials, even if the builder has a token or a certificate.
    #[must_use]
    pub fn anonymous(mut self) -> Self {
        self.unary.caller = Caller::Anonymous;
        self.unary.dispatcher = None;
        self
    }

    /// Sets the request ID of a check, permit, reservation or adjustment: 1 to 255 bytes that identify one call of this
    /// principal for the key of its first limit, or for that key's `{tag}`. A repeat gets the first answer and changes
    /// nothing, but after a denial it may be decided anew. Other calls ignore it.
    #[must_use]
    pub fn request_id(mut self, id: impl Into<String>) -> Self {
        self.id.text = id.into().into();
        self.id.identity = Identity::Gateway(None);
        self.unary.replayed = Arc::default();
        self
    }

    /// Sets the request ID or idempotency key, [`request_ttl`](Self::request_ttl), [`retry`](RequestId::retry)
    /// and [`keep_denials`](Self::keep_denials) from `id`.
    #[must_use]
    pub fn with_id(mut self, id: &RequestId) -> Self {
        let RequestId { ttl, is_retry, keeps_denial, .. } = *id;
        self.id = RequestId { ttl, is_retry, keeps_denial, ..self.id };
        if id.identity == Identity::Key {
            return self.idempotency_key(&*id.text);
        }
        self = self.request_id(&*id.text);
        self.id.identity = Identity::Gateway(id.identity.forwarded_attempt());
        self
    }

    /// Sets the time for which the answer to a request ID is kept: from 10 seconds to 24 hours. The default is 10 minutes.
    /// A call's deadline is at most half of it.
    #[must_use]
    pub fn request_ttl(mut self, ttl: Duration) -> Self {
        self.id.ttl = Some(ttl);
        self
    }

    /// Sets whether the denial of a request ID is stored even without [`retry`](RequestId::retry), so that a copy from
    /// a proxy that resends is never charged later. By default that holds only for generated IDs, and only until stored
    /// denials fill their quota. Without such a proxy, `false` saves their memory.
    #[must_use]
    pub fn keep_denials(mut self, keeps_denials: bool) -> Self {
        self.id.keeps_denial = keeps_denials;
        if let Identity::ForResends { may_be_proxied } = &mut self.id.identity {
            *may_be_proxied = keeps_denials;
        }
        self
    }

    /// Sets the idempotency key: 1 to 255 bytes that identify one request of this principal. For 10 minutes, a repeat
    /// of the request gets the first answer and changes nothing.
    #[must_use]
    pub fn idempotency_key(mut self, key: impl Into<String>) -> Self {
        self.unary.idempotency_key = Some(key.into().into());
        self.unary.replayed = Arc::default();
        self
    }

    /// Sends no request ID or idempotency key unless one is set. A generated one takes ten minutes of the principal's
    /// memory for keys. In exchange, a call that charges now fails with
    /// [`Error::may_have_charged`] if the outcome of an attempt is unknown.
    #[must_use]
    pub fn without_generated_keys(mut self) -> Self {
        if self.id.identity.is_generated() {
            self.id.identity = Identity::Unnamed;
        }
        self.unary.replayed = Arc::default();
        self
    }

    /// Returns whether the latest answer was a replay: the cluster had stored it, under the request ID, the key or the
    /// handle, for an earlier call or an earlier attempt of this one.
    ///
    /// Clones share the result. [`request_id`](Self::request_id), [`idempotency_key`](Self::idempotency_key) and
    /// [`without_generated_keys`](Self::without_generated_keys) return a value that has its own.
    pub fn was_replayed(&self) -> bool {
        self.unary.replayed.load(Ordering::Relaxed)
    }

    /// Sets the time limit for each call, including its retries. The default is 5 s and the maximum is five minutes.
    #[must_use]
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.unary.deadline = deadline.min(caps::LIMITS_TIMEOUT_MAX);
        self.unary.default_wait = None;
        self
    }

    /// Checks one or several limits, all or nothing. A grant of a concurrency limit comes with [`Checked::permit`].
    pub async fn check(&self, spec: impl Into<CheckSpec<'_>>) -> Result<Checked, Error> {
        let mut spec = spec.into();
        self.decide(Call::Check(to_wire(&mut spec)?), spec).await
    }

    /// Like [`check`](Self::check), and a grant also comes with [`Checked::refund`].
    pub async fn check_refundable(&self, spec: impl Into<CheckSpec<'_>>) -> Result<Checked, Error> {
        let mut spec = spec.into();
        self.decide(Call::Check(v1::LimitsCheckRequest { refundable: true, ..to_wire(&mut spec)? }), spec).await
    }

    /// Like [`check`](Self::check), but fails as invalid unless one of the policies is a concurrency limit.
    pub async fn permit(&self, spec: impl Into<CheckSpec<'_>>) -> Result<Checked, Error> {
        let mut spec = spec.into();
        self.decide(Call::Check(v1::LimitsCheckRequest { require_permit: true, ..to_wire(&mut spec)? }), spec).await
    }

    /// Charges an estimate that can be settled for `ttl`: one minute by default, and at most one hour.
    pub async fn reserve(&self, spec: impl Into<CheckSpec<'_>>, ttl: Option<Duration>) -> Result<Reserved, Error> {
        let mut spec = spec.into();
        if spec.peek {
            return Err(Error::invalid("a reservation cannot be a peek"));
        }
        let Checked { decision, refund, .. } = self.decide(Call::reservation(to_wire(&mut spec)?, ttl), spec).await?;
        Ok(Reserved { decision, handle: refund })
    }

    /// Gives up the [forwarded](RequestId::on_behalf) attempt of a check. Returns the number of limits that changed.
    pub async fn give_up(&self, id: &RequestId, mut spec: CheckSpec<'_>, call: GivenUp) -> Result<usize, Error> {
        let check = to_wire(&mut spec)?;
        let call = match call {
            GivenUp::Check { refundable } => Call::Check(v1::LimitsCheckRequest { refundable, ..check }),
            GivenUp::Reservation { ttl } => Call::reservation(check, ttl),
        };
        let (unary, hold) = (self.unary.clone(), call.into_hold(id.to_wire(&id.text, false)));
        self.unary.complete(async move { unary.refund(&hold).await }).await
    }

    /// Undoes a refundable check or a reservation. Returns the number of limits that changed.
    pub async fn refund(&self, handle: &str) -> Result<usize, Error> {
        let (unary, handle) = (self.unary.clone(), handle.to_owned());
        self.unary.complete(async move { unary.refund_handle(&handle).await }).await
    }

    /// Undoes the [`check`](Self::check) of `spec` that had this value's [request ID](Self::request_id), once. Returns the
    /// number of limits that changed. If the cluster has no answer under the ID, it fails with
    /// [`HandleExpired`](ErrorKind::HandleExpired), and the check is not charged if it still arrives.
    pub async fn refund_check(&self, spec: impl Into<CheckSpec<'_>>) -> Result<usize, Error> {
        let call = Some(to_wire(&mut spec.into())?);
        if !self.id.identity.is_supplied_id() {
            return Err(Error::invalid("the refund of a check needs the request ID of that check"));
        }
        let id = self.name()?;
        let request = id.to_wire(&id.text, id.is_retry || id.keeps_denial);
        request.retention().map_err(|problem| Error::invalid(problem.to_string()))?;
        let (unary, method) =
            (self.unary.clone(), Method::RefundCheck(v1::CheckWithId { request: Some(request), call }));
        self.unary.complete(async move { unary.correct(method).await }).await
    }

    /// Corrects a reservation to the units that were used, as [`Client::settle`] does.
    pub async fn settle(&self, handle: &str, actual: Amounts) -> Result<Settled, Error> {
        let (unary, handle) = (self.unary.clone(), handle.to_owned());
        self.unary.complete(async move { unary.settle(&handle, &actual).await }).await
    }

    /// Blocks a key as [`Client::block`] does, and returns the time until its block ends.
    pub async fn block(&self, policy: &str, key: &str, duration: Duration) -> Result<Duration, Error> {
        CheckSpec::from(limit(policy, key)).validate()?;
        let duration_us = block_length(duration)?.0.unsigned_abs();
        let request = v1::BlockRequest { policy: policy.into(), key: key.into(), duration_us };
        Ok(Duration::from_micros(self.unary.call::<v1::BlockResponse>(Method::Block(request)).await?.blocked_for_us))
    }

    /// Records `units` of usage without a check, or gives them back if negative.
    pub async fn adjust(&self, policy: &str, key: &str, units: i64) -> Result<Adjusted, Error> {
        self.adjust_in_window(policy, key, units, None).await
    }

    /// Like [`adjust`](Self::adjust), with the caller's window, if any. See [`Limit::window`](crate::Limit::window).
    pub async fn adjust_in_window(
        &self,
        policy: &str,
        key: &str,
        units: i64,
        window: Option<Duration>,
    ) -> Result<Adjusted, Error> {
        Request::new(self.unary.clone(), self.name()?)
            .adjust(window.into_iter().fold(limit(policy, key), Limit::window), units)
            .await
    }

    /// Restarts the `ttl` of a handle's permits.
    pub async fn renew(&self, handle: &str) -> Result<Renewed, Error> {
        let request = self.unary.handle_request(handle)?;
        let response: v1::RenewResponse = self.unary.call(Method::Renew(request)).await?;
        Ok(Renewed { held: response.held, handle: response.handle.map(Handle::from_wire) })
    }

    /// Releases a handle's permits. Returns whether any of them was still held.
    pub async fn release(&self, handle: &str) -> Result<bool, Error> {
        let request = self.unary.handle_request(handle)?;
        Ok(self.unary.call::<v1::ReleaseResponse>(Method::Release(request)).await?.released)
    }

    /// Verifies the credentials, and returns the caller's rights. One node answers alone, so this works while the
    /// cluster has no leader.
    pub async fn authenticate(&self) -> Result<Principal, Error> {
        let response = self.unary.call_with(Idempotency::ReadOnly, self.unary.deadline, None).await;
        response.map(|(principal, _)| Principal::from_wire(principal)).map_err(|error| error.charged(false))
    }

    /// Keeps the check from being compiled in each crate that awaits it.
    #[inline(never)]
    fn decide<'a, 's: 'a>(&'a self, call: Call, spec: CheckSpec<'s>) -> BoxFuture<'a, Result<Checked, Error>> {
        Box::pin(async move {
            if spec.peek {
                return self.unary.peek(call.into_method(None, self.unary.key()?)).await;
            }
            Request::new(self.unary.clone(), self.name()?).check(call, spec).await
        })
    }

    /// Returns the request ID or the idempotency key of a call that charges.
    fn name(&self) -> Result<RequestId, Error> {
        match &self.unary.idempotency_key {
            Some(_) if self.id.identity.is_supplied_id() => {
                Err(Error::invalid("the call has both a request ID and an idempotency key; send one of them"))
            }
            Some(key) => Ok(RequestId { text: Arc::clone(key), identity: Identity::Key, ..self.id.clone() }),
            None => Ok(self.id.clone()),
        }
    }
}

impl fmt::Debug for Limits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Limits").field("deadline", &self.unary.deadline).finish_non_exhaustive()
    }
}
