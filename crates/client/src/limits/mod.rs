//! Calls with request IDs, idempotency keys and handles, for services that limit on behalf of others.
//!
//! [`Limits`] wraps the `quorate.v1.Limits` gRPC service, and says when to prefer it to a [`Client`].

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quorate_proto::v1;
use quorate_proto::v1::batched_call::Method;

use self::batch::Batcher;
use self::call::Caller;
use self::charge::Identity;
pub use self::principal::{Action, Principal};
pub use self::results::{Checked, Handle, Renewed, Reserved};
use self::results::{adjusted, decision, settled};
use crate::calls::adjust::Adjusted;
use crate::calls::block::block_length;
use crate::calls::reservation::Settled;
use crate::error::{Error, ErrorKind};
use crate::time::to_micros;
use crate::transport::pool::Pool;
use crate::transport::token::Token;
use crate::transport::unary::Idempotency;
use crate::types::check_spec::{CheckSpec, Limit, limit};
use crate::{Client, caps};

mod batch;
mod call;
mod charge;
mod principal;
mod results;
mod status;

/// A client for calls that another process may repeat, with a [request ID](Self::request_id), or correct, with a [`Handle`].
///
/// Prefer it to a [`Client`] if a retried job must be charged only once, if one process reserves and
/// another settles, or if each call acts under its own caller's token. Otherwise use a `Client`: here each call waits
/// for a commit and may take one more hop, and there are no leases, cached denials or fallbacks.
///
/// [`ClientBuilder::limits`](crate::ClientBuilder::limits) creates one. Clones share their connections and batches,
/// so clone it to change the token, the request ID or the deadline for one call.
///
/// A call fails over between the endpoints until its deadline, and is executed only once. For that, a check, reservation
/// or adjustment without a request ID or an idempotency key gets a generated one, unless you
/// [opt out](Self::without_generated_keys).
///
/// ```no_run
/// # async fn f() -> Result<(), quorate_client::Error> {
/// use quorate_client::{Client, limit};
/// let limits = Client::builder().endpoints(["127.0.0.1:7600"]).limits()?;
/// let reserved = limits.clone().request_id("job-17").reserve(limit("tokens", "acme").cost(4_000), None).await?;
/// if let Some(handle) = reserved.handle {
///     limits.settle(&handle.text, &[2_500]).await?;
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
    pool: Arc<Pool>,
    batcher: Batcher,
    caller: Caller,
    idempotency_key: Option<Arc<str>>,
    request_id: Option<Arc<str>>,
    request_ttl: Option<Duration>,
    is_retry: bool,
    /// `None` keeps the denials of generated request IDs, while there is memory for them.
    keeps_denials: Option<bool>,
    /// A client of the same principal, whose frames carry the checks that have a request ID.
    client: Option<Client>,
    /// Whether a response has shown that the cluster has request IDs.
    has_request_ids: Arc<AtomicBool>,
    /// Whether the latest answer was replayed.
    replayed: Arc<AtomicBool>,
    generates_keys: bool,
    deadline: Duration,
}

#[allow(clippy::missing_errors_doc, reason = "the type's documentation lists the errors of all calls")]
impl Limits {
    pub(crate) fn new(pool: Pool) -> Limits {
        let deadline = caps::LIMITS_TIMEOUT;
        Limits {
            pool: Arc::new(pool),
            batcher: Batcher::default(),
            caller: Caller::Builder,
            idempotency_key: None,
            request_id: None,
            request_ttl: None,
            is_retry: false,
            keeps_denials: None,
            client: None,
            has_request_ids: Arc::default(),
            replayed: Arc::default(),
            generates_keys: true,
            deadline,
        }
    }

    /// Acts under `token`, instead of the builder's token and certificate.
    #[must_use]
    pub fn with_token(self, token: impl Into<Token>) -> Self {
        Limits { caller: Caller::Token(token.into()), client: None, ..self }
    }

    /// Acts without credentials, even if the builder has a token or a certificate.
    #[must_use]
    pub fn anonymous(self) -> Self {
        Limits { caller: Caller::Anonymous, client: None, ..self }
    }

    /// Sets the request ID of a check, permit, reservation or adjustment: 1 to 255 bytes that identify one call of this
    /// principal for the key of its first limit, or for that key's `{tag}`. A repeat gets the first answer and changes
    /// nothing, but after a denial it may be decided anew. Other calls ignore it. It needs cluster version 5.
    #[must_use]
    pub fn request_id(self, id: impl Into<String>) -> Self {
        Limits { request_id: Some(id.into().into()), replayed: Arc::default(), ..self }
    }

    /// Sets the time for which the answer to a request ID is kept: from 10 seconds to 24 hours. The default is 10 minutes.
    /// A call's deadline is at most half of it.
    #[must_use]
    pub fn request_ttl(self, ttl: Duration) -> Self {
        Limits { request_ttl: Some(ttl), ..self }
    }

    /// Sets whether an earlier call with the request ID may still arrive, as it may after [`Error::may_have_charged`]. A
    /// denial is then stored, so that the late call is not charged. The attempts of one call set this by themselves.
    ///
    /// An error then has [`Error::may_have_charged`], unless the cluster has found no grant under the ID.
    #[must_use]
    pub fn retry(self, is_retry: bool) -> Self {
        Limits { is_retry, ..self }
    }

    /// Sets whether the denial of a request ID is stored even without [`retry`](Self::retry), so that a copy from a proxy
    /// that resends is never charged later. By default that holds only for generated IDs, and only until stored denials
    /// fill their quota. Without such a proxy, `false` saves their memory.
    #[must_use]
    pub fn keep_denials(self, keeps_denials: bool) -> Self {
        Limits { keeps_denials: Some(keeps_denials), ..self }
    }

    /// Sends checks with a request ID in the frames of `client`, which must have the same principal. Not part of the
    /// stable API.
    #[doc(hidden)]
    #[must_use]
    pub fn through(self, client: &Client) -> Self {
        Limits { client: Some(client.clone()), ..self }
    }

    /// Sets the idempotency key: 1 to 255 bytes that identify one request of this principal. For 10 minutes, a repeat
    /// of the request gets the first answer and changes nothing.
    #[must_use]
    pub fn idempotency_key(self, key: impl Into<String>) -> Self {
        Limits { idempotency_key: Some(key.into().into()), replayed: Arc::default(), ..self }
    }

    /// Sends no request ID or idempotency key unless one is set. A generated one takes ten minutes of the principal's
    /// memory for keys. In exchange, a call that charges now fails with
    /// [`Error::may_have_charged`] if the outcome of an attempt is unknown.
    #[must_use]
    pub fn without_generated_keys(self) -> Self {
        Limits { generates_keys: false, replayed: Arc::default(), ..self }
    }

    /// Returns whether the latest answer was a replay: the cluster had stored it, under the request ID, the key or the
    /// handle, for an earlier call or an earlier attempt of this one. Nodes of release 0.2.0 never report a replay.
    ///
    /// Clones share the result. [`request_id`](Self::request_id), [`idempotency_key`](Self::idempotency_key) and
    /// [`without_generated_keys`](Self::without_generated_keys) return a value that has its own.
    pub fn was_replayed(&self) -> bool {
        self.replayed.load(Ordering::Relaxed)
    }

    /// Sets the time limit for each call, including its retries. The default is 5 s and the maximum is five minutes.
    #[must_use]
    pub fn deadline(self, deadline: Duration) -> Self {
        Limits { deadline: deadline.min(caps::LIMITS_TIMEOUT_MAX), ..self }
    }

    /// Checks one or several limits, all or nothing. A grant of a concurrency limit comes with [`Checked::permit`].
    pub async fn check(&self, spec: impl Into<CheckSpec<'_>>) -> Result<Checked, Error> {
        self.run_check(spec.into(), v1::LimitsCheckRequest::default()).await
    }

    /// Like [`check`](Self::check), and a grant also comes with [`Checked::refund`].
    pub async fn check_refundable(&self, spec: impl Into<CheckSpec<'_>>) -> Result<Checked, Error> {
        self.run_check(spec.into(), v1::LimitsCheckRequest { refundable: true, ..Default::default() }).await
    }

    /// Like [`check`](Self::check), but fails as invalid unless one of the policies is a concurrency limit.
    pub async fn permit(&self, spec: impl Into<CheckSpec<'_>>) -> Result<Checked, Error> {
        self.run_check(spec.into(), v1::LimitsCheckRequest { require_permit: true, ..Default::default() }).await
    }

    /// Charges an estimate that can be settled for `ttl`: one minute by default, and at most one hour.
    pub async fn reserve(&self, spec: impl Into<CheckSpec<'_>>, ttl: Option<Duration>) -> Result<Reserved, Error> {
        let mut spec = spec.into();
        if spec.peek || spec.max_delay.is_some() {
            return Err(Error::invalid("a reservation cannot be a peek or have a max_delay"));
        }
        let call =
            v1::ReserveRequest { limits: limits_to_wire(&mut spec)?, ttl_us: ttl.map(micros), ..Default::default() };
        let method = |identity: Identity| {
            let (request, idempotency_key) = identity.into_wire();
            let call = v1::ReserveRequest { idempotency_key, ..call.clone() };
            match needs_requests(request.as_ref(), &call.limits) {
                true => Method::ReserveWithId(v1::ReserveWithId { request, call: Some(call) }),
                false => Method::Reserve(call),
            }
        };
        let response: v1::ReserveResponse = self.charge()?.send(method).await?;
        Ok(Reserved { decision: decision(response.decision)?, handle: response.handle.map(Handle::from_wire) })
    }

    /// Undoes a refundable check or a reservation. Returns the number of limits that changed.
    pub async fn refund(&self, handle: &str) -> Result<usize, Error> {
        let request = self.handle_request(handle)?;
        let response: v1::CorrectionResponse = self.call(Method::Refund(request)).await?;
        Ok(response.changed as usize)
    }

    /// Corrects a reservation to the units that were used: one amount for each of its limits, as for
    /// [`Reservation::settle_each`](crate::Reservation::settle_each). Returns the number of limits that changed.
    ///
    /// The amounts of all [fixed](Limit::fixed) limits may be left out. A single amount applies to all others. If it is not
    /// 0 and their reserved costs differ, the call fails as invalid, and the handle stays usable.
    pub async fn settle(&self, handle: &str, actual: &[u64]) -> Result<usize, Error> {
        Ok(self.settle_and_report(handle, actual).await?.changed)
    }

    /// Like [`settle`](Self::settle), and also returns what remains now.
    pub async fn settle_and_report(&self, handle: &str, actual: &[u64]) -> Result<Settled, Error> {
        let v1::HandleRequest { handle, idempotency_key } = self.handle_request(handle)?;
        let request = v1::SettleRequest { handle, actual: actual.to_vec(), idempotency_key, named: Vec::new() };
        Ok(settled(self.call(Method::Settle(request)).await?))
    }

    /// Like [`settle_and_report`](Self::settle_and_report), with an amount for each policy whose limit is not fixed.
    /// Nodes of releases up to 0.4.0 refuse it as invalid.
    pub async fn settle_named(&self, handle: &str, actual: &[(&str, u64)]) -> Result<Settled, Error> {
        let v1::HandleRequest { handle, idempotency_key } = self.handle_request(handle)?;
        let named =
            actual.iter().map(|&(policy, units)| v1::NamedAmount { policy: policy.to_owned(), units }).collect();
        let request = v1::SettleRequest { handle, actual: Vec::new(), idempotency_key, named };
        Ok(settled(self.call(Method::Settle(request)).await?))
    }

    /// Blocks a key as [`Client::block`] does, and returns the time until its block ends.
    pub async fn block(&self, policy: &str, key: &str, duration: Duration) -> Result<Duration, Error> {
        CheckSpec::from(limit(policy, key)).validate()?;
        let duration_us = block_length(duration)?.0.unsigned_abs();
        let request = v1::BlockRequest { policy: policy.into(), key: key.into(), duration_us };
        Ok(Duration::from_micros(self.call::<v1::BlockResponse>(Method::Block(request)).await?.blocked_for_us))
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
        CheckSpec::from(window.into_iter().fold(limit(policy, key), Limit::window)).validate()?;
        let call = v1::LimitsAdjustRequest {
            policy: policy.into(),
            key: key.into(),
            units,
            window_us: window.map(micros),
            ..Default::default()
        };
        let method = |identity| match identity {
            Identity::Request(request) => {
                Method::AdjustWithId(v1::AdjustWithId { request: Some(request), call: Some(call.clone()) })
            }
            Identity::Key(idempotency_key) => {
                Method::Adjust(v1::LimitsAdjustRequest { idempotency_key, ..call.clone() })
            }
        };
        adjusted(&self.charge()?.send(method).await?)
    }

    /// Restarts the `ttl` of a handle's permits.
    pub async fn renew(&self, handle: &str) -> Result<Renewed, Error> {
        let request = self.handle_request(handle)?;
        let response: v1::RenewResponse = self.call(Method::Renew(request)).await?;
        Ok(Renewed { held: response.held, handle: response.handle.map(Handle::from_wire) })
    }

    /// Releases a handle's permits. Returns whether any of them was still held.
    pub async fn release(&self, handle: &str) -> Result<bool, Error> {
        let request = self.handle_request(handle)?;
        Ok(self.call::<v1::ReleaseResponse>(Method::Release(request)).await?.released)
    }

    /// Verifies the credentials, and returns the caller's rights. One node answers alone, so this works while the
    /// cluster has no leader.
    pub async fn authenticate(&self) -> Result<Principal, Error> {
        let response = self.call_with(Idempotency::Idempotent, self.deadline, None).await;
        response.map(Principal::from_wire).map_err(|error| error.charged(false))
    }

    async fn run_check(&self, mut spec: CheckSpec<'_>, options: v1::LimitsCheckRequest) -> Result<Checked, Error> {
        let mut charge = (!spec.peek).then(|| self.charge()).transpose()?;
        let needs_handle = options.refundable || options.require_permit;
        if let Some(charge) = &mut charge
            && !needs_handle
            && let Some(decision) = charge.try_frame(&spec).await
        {
            return Ok(Checked { decision, refund: None, permit: None });
        }
        let (limits, peek, max_delay_us) = (limits_to_wire(&mut spec)?, spec.peek, spec.max_delay.map(micros));
        let call = v1::LimitsCheckRequest { limits, peek, max_delay_us, ..options };
        let method = |identity: Identity| {
            let (request, idempotency_key) = identity.into_wire();
            let call = v1::LimitsCheckRequest { idempotency_key, ..call.clone() };
            match needs_requests(request.as_ref(), &call.limits) {
                true => Method::CheckWithId(v1::CheckWithId { request, call: Some(call) }),
                false => Method::Check(call),
            }
        };
        let response: v1::LimitsCheckResponse = match charge {
            Some(charge) => charge.send(method).await?,
            None => self.call(method(Identity::Key(self.key()?))).await.map_err(|error| error.charged(false))?,
        };
        Ok(Checked {
            decision: decision(response.decision)?,
            refund: response.refund_handle.map(Handle::from_wire),
            permit: response.permit_handle.map(Handle::from_wire),
        })
    }

    /// Returns the request for a call that its handle makes safe to repeat.
    fn handle_request(&self, handle: &str) -> Result<v1::HandleRequest, Error> {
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

// As released. A panic leaves the client usable, because it ignores the poisoning of its locks.
impl std::panic::UnwindSafe for Limits {}
impl std::panic::RefUnwindSafe for Limits {}

impl fmt::Debug for Limits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Limits").field("deadline", &self.deadline).finish_non_exhaustive()
    }
}

/// Validates `spec`, and moves its limits out.
fn limits_to_wire(spec: &mut CheckSpec<'_>) -> Result<Vec<v1::CallerLimit>, Error> {
    spec.validate()?;
    let limits = spec
        .limits
        .drain(..)
        .map(|one| v1::CallerLimit::new(one.policy.to_owned(), one.key, Some(one.cost), one.options));
    Ok(limits.collect())
}

/// Returns whether a call must go to the service `Requests`, which the nodes that would ignore its members lack.
fn needs_requests(request: Option<&v1::RequestId>, limits: &[v1::CallerLimit]) -> bool {
    request.is_some() || limits.iter().any(|limit| limit.options().needs_version_5())
}

fn micros(duration: Duration) -> u64 {
    to_micros(duration).0.unsigned_abs()
}
