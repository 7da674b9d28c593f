//! [`Executor`]: sends a decoded call to the cluster as its caller, and turns the result into a response.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use quorate_client::layer::Responder;
use quorate_client::limits::{Action, GivenUp, Limits};
use quorate_client::{CheckSpec, Decision, Error, ErrorKind, Handle, ResetOutcome};
use serde::Serialize;
use serde_json::json;
use tokio::sync::{OnceCell, Semaphore};
use tokio::time::timeout;

use super::billing::BillingCall;
use super::call::{Call, Check, Kind};
use super::callers::{Caller, Callers};
use super::cluster::Cluster;
use super::host::Host;
use super::options::Options;
use super::problem::{Code, Problem};
use super::remote_callers::RemoteCallers;
use super::request::{Headers, RequestId, is_attempt_only};
use super::response::{
    self, AdjustedView, DecisionView, HandleView, RenewedView, ResetView, Response, SettledView, StateView,
};
use super::{attempt, caps, policy_header};
use crate::caps::REMOTE_REFUSAL_LOG_INTERVAL;
use crate::metrics::Responses;
use crate::throttle::Throttle;
use crate::unserved::{NotServed, Reason};

/// Marks an answer that the cluster had stored for an earlier request with the same request ID or `Idempotency-Key`.
const REPLAYED: HeaderName = HeaderName::from_static("idempotent-replayed");

/// Drops the cached denials of a policy and key.
type ForgetDenials = Box<dyn Fn(&str, &str) + Send + Sync>;

/// The values that all calls of one request share, so that a batch computes them once.
pub(super) struct RequestContext {
    headers: Result<Headers, Problem>,
    /// Applies to an error in `headers` too.
    is_attempt_only: bool,
    /// The result of [`Executor::caller`].
    caller: OnceCell<Result<Option<Arc<Caller>>, Problem>>,
    /// If set, the answer to every well-formed call.
    pub(super) refusal: Option<Problem>,
}

impl RequestContext {
    pub(super) fn headers(&self) -> Result<&Headers, Problem> {
        self.headers.as_ref().map_err(Problem::clone)
    }
}

pub(super) struct Executor {
    cluster: Arc<dyn Cluster>,
    callers: Callers,
    /// For callers without a client.
    responder: Responder,
    deadline: Option<Duration>,
    /// One permit for each of [`caps::TEMPORARY_CLIENTS`].
    temporary_clients: Semaphore,
    /// One permit for each of [`caps::BATCHED_CALLS`].
    pub(super) batched_calls: Arc<Semaphore>,
    /// Counts each call of a batch as a request of its own route.
    pub(super) batched_responses: Responses,
    /// Reaches the caches of the process's other clients.
    pub(super) on_stale_denials: OnceLock<ForgetDenials>,
    host: Option<Arc<dyn Host>>,
    /// Whether the cluster can tell its callers from others.
    has_tls: bool,
    remote_callers: RemoteCallers,
    refusal_log: Throttle,
}

impl Executor {
    pub(super) fn new(cluster: Arc<dyn Cluster>, options: &Options) -> Executor {
        let responder = Responder::new(options.dialects.iter().copied());
        let callers = Callers::new(Arc::clone(&cluster), responder.clone());
        let temporary_clients = Semaphore::new(caps::TEMPORARY_CLIENTS);
        Executor {
            cluster,
            callers,
            responder,
            deadline: options.deadline,
            temporary_clients,
            batched_calls: Arc::new(Semaphore::new(caps::BATCHED_CALLS)),
            batched_responses: Responses::default(),
            on_stale_denials: OnceLock::new(),
            host: options.host.clone(),
            has_tls: options.trust.is_some(),
            remote_callers: options.remote_callers,
            refusal_log: Throttle::default(),
        }
    }

    /// Reads the head of a request. Every call needs the result, so none can pass the check of its caller's address.
    pub(super) fn context(&self, request: &Parts) -> RequestContext {
        let headers = match self.remote_callers.refuse(request) {
            Some((from, problem)) => {
                if self.refusal_log.admits_every(REMOTE_REFUSAL_LOG_INTERVAL) {
                    tracing::warn!(%from, "refused a caller on another machine: {problem}");
                }
                Err(problem)
            }
            None => Headers::read(request),
        };
        RequestContext { headers, is_attempt_only: is_attempt_only(request), caller: OnceCell::new(), refusal: None }
    }

    fn is_stale(&self) -> bool {
        self.host.as_ref().is_some_and(|host| !host.is_up_to_date())
    }

    pub(super) fn name_leader(&self, headers: &mut HeaderMap) {
        if let Some(leader) = self.host.as_ref().and_then(|host| host.leader()) {
            leader.add_to(headers);
        }
    }

    /// Returns the response to a call that has failed.
    #[cold]
    pub(super) fn refuse(&self, context: &RequestContext, problem: Problem) -> Response {
        let code = problem.code;
        if matches!(code, Code::UnknownPolicy | Code::UnknownPlan) && self.is_stale() {
            return problem.unconfirmed().encode();
        }
        let mut response = problem.encode();
        let is_known = || context.headers().is_ok_and(|headers| self.callers.get(headers.token.as_deref()).is_some());
        let is_invalid = matches!(code, Code::Malformed | Code::BodyTooLarge | Code::UnsupportedMediaType);
        if is_invalid && (!self.has_tls || is_known()) {
            NotServed::mark(&mut response, Reason::Invalid, "");
        }
        response
    }

    /// Executes a call, unless it is malformed or its request is refused.
    pub(super) async fn serve(
        &self,
        context: &RequestContext,
        decoded: Result<(Call, Option<RequestId>), Problem>,
    ) -> Result<Response, Problem> {
        let (call, request_id) = match decoded {
            Ok((call, request_id)) => (call, request_id.map(|id| id.attempt_only(context.is_attempt_only))),
            Err(problem) => return Err(context.headers().err().unwrap_or(problem)),
        };
        let is_retry = request_id.as_ref().is_some_and(RequestId::covers_earlier_attempts);
        let cover = |problem: Problem| if is_retry { problem.after_earlier_attempt() } else { problem };
        let headers = Headers { request_id, ..context.headers.clone().map_err(cover)? };
        if headers.request_id.is_some() && headers.idempotency_key.is_some() {
            return Err(Problem::malformed(
                "the call has both a `request_id` and an Idempotency-Key; send one of them",
            ));
        }
        if let Some(problem) = &context.refusal {
            return Err(cover(problem.clone()));
        }
        self.execute(context, &headers, call).await.map_err(cover)
    }

    /// Returns the caller of a request, or `None` if the cache of clients is full. Only the first call looks it up.
    pub(super) async fn caller<'a>(&self, context: &'a RequestContext) -> Result<Option<&'a Caller>, Problem> {
        let token = context.headers()?.token.as_deref();
        match context.caller.get_or_init(|| self.callers.admit(token)).await {
            Ok(caller) => Ok(caller.as_deref()),
            Err(problem) => Err(problem.clone()),
        }
    }

    async fn execute(&self, context: &RequestContext, headers: &Headers, call: Call) -> Result<Response, Problem> {
        let result = match call {
            // Most calls are these. Every request moves its future several times, so the others have theirs in a box.
            Call::Decide(check) => self.decide(context, headers, &check).await,
            other => Box::pin(self.dispatch(context, headers, other)).await,
        };
        result.map_err(|problem| match problem.code {
            // The node's own advice is meant for users of the CLI.
            Code::Unauthenticated if headers.token.is_none() => Problem::no_token(),
            _ => problem,
        })
    }

    pub(super) async fn close(&self) {
        self.callers.close().await;
    }

    async fn dispatch(&self, context: &RequestContext, headers: &Headers, call: Call) -> Result<Response, Problem> {
        let limits = || async { self.limits(headers, self.caller(context).await?) };
        match call {
            Call::Decide(check) => self.decide(context, headers, &check).await,
            Call::Refund(handle) => {
                let limits = limits().await?;
                Ok(stored(&json!({ "changed": limits.refund(&handle).await? }), &limits))
            }
            Call::RefundCheck(refund) => {
                let (check, request) = *refund;
                let limits = limits().await?.with_id(&request.identity());
                Ok(stored(&json!({ "changed": limits.refund_check(check.spec()).await? }), &limits))
            }
            Call::GiveUp(give_up) => {
                let (check, id) = *give_up;
                let call = match check.kind {
                    Kind::Reserve { ttl } => GivenUp::Reservation { ttl },
                    kind => GivenUp::Check { refundable: kind == Kind::Refundable },
                };
                Ok(ok(&json!({ "changed": limits().await?.give_up(&id, check.spec(), call).await? })))
            }
            Call::Settle { handle, actual } => {
                let limits = limits().await?;
                Ok(stored(&SettledView::new(limits.settle(&handle, actual).await?), &limits))
            }
            Call::Block { policy, key, duration } => {
                // The caller's own client also ends its lease, and forgets denials whose waits are now too short.
                let rest = match self.callers.get(headers.token.as_deref()) {
                    Some(caller) => caller.client.block(&policy, key, duration).await?,
                    None => self.limits(headers, None)?.block(&policy, &key, duration).await?,
                };
                Ok(ok(&json!({ "blocked_for_ms": response::millis(rest) })))
            }
            Call::Adjust { policy, key, units, window } => {
                let limits = limits().await?;
                let after = limits.adjust_in_window(&policy, &key, units, window).await?;
                let state = StateView::new(after.limit, after.remaining, after.used, after.reset_after);
                Ok(stored(&AdjustedView { state, credits: after.credits, given_back: after.given_back }, &limits))
            }
            Call::Reset { policy, key, force } => {
                let ResetOutcome { had_state, cleared, .. } =
                    Box::pin(self.reset(context, &policy, key, force)).await?;
                Ok(ok(&ResetView { had_state, cleared }))
            }
            Call::Renew(handle) => {
                let limits = limits().await?;
                let renewed = limits.renew(&handle).await?;
                Ok(stored(
                    &RenewedView { held: renewed.held, handle: renewed.handle.as_ref().map(HandleView::new) },
                    &limits,
                ))
            }
            Call::Release(handle) => {
                let limits = limits().await?;
                Ok(stored(&json!({ "released": limits.release(&handle).await? }), &limits))
            }
            // The list has no place for a warning.
            Call::Billing(call) if matches!(*call, BillingCall::Plans) && self.is_stale() => {
                Err(Problem::new(Code::Unavailable, "the plans may have changed").unconfirmed())
            }
            Call::Billing(call) => Ok(ok(&Box::pin(self.billing(headers, *call)).await?)),
        }
    }

    /// Resets a key through a client, whose session makes it happen once despite a failover. The caller's own client
    /// also forgets the key's cached denials and leases.
    async fn reset(
        &self,
        context: &RequestContext,
        policy: &str,
        key: String,
        force: bool,
    ) -> Result<ResetOutcome, Problem> {
        if let Some(caller) = self.caller(context).await? {
            return Ok(caller.client.reset(policy, key).force(force).outcome().await?);
        }
        let token = context.headers()?.token.as_deref();
        // A bad token must cost no connection.
        drop(self.cluster.verify(token).await?);
        let Ok(_permit) = self.temporary_clients.try_acquire() else {
            return Err(Problem::new(Code::Overloaded, "too many resets are in progress; retry shortly"));
        };
        let client = self.cluster.connect(token)?;
        let outcome = client.reset(policy, key).force(force).outcome().await;
        client.close().await;
        Ok(outcome?)
    }

    async fn billing(&self, headers: &Headers, call: BillingCall) -> Result<serde_json::Value, Problem> {
        let token = headers.token.as_deref();
        // A bad token must cost no connection.
        drop(self.cluster.verify(token).await?);
        let Ok(Ok(_permit)) = timeout(caps::BILLING_QUEUE_TIMEOUT, self.temporary_clients.acquire()).await else {
            return Err(Problem::new(Code::Overloaded, "too many such calls are in progress; retry shortly"));
        };
        let mut admin = self.cluster.admin(token)?;
        if let Some(key) = &headers.idempotency_key {
            // The quotes keep spaces from the ends of a header's value, where HTTP/2 forbids them.
            admin = admin.change_id(format!("\"{key}\""));
        }
        let forget = |policy: &str, key: &str| {
            self.callers.forget_denials(policy, key);
            if let Some(forget) = self.on_stale_denials.get() {
                forget(policy, key);
            }
        };
        call.execute(&admin, &forget).await
    }

    /// Returns the unary calls of the caller's client. Callers beyond the cache's size share connections instead.
    fn limits(&self, headers: &Headers, caller: Option<&Caller>) -> Result<Limits, Problem> {
        let limits = match caller {
            Some(caller) => caller.client.limits(),
            None => self.cluster.limits(headers.token.as_deref())?,
        };
        // Generated keys would let a flood of denied requests fill the caller's memory for idempotency keys.
        let limits = limits.without_generated_keys();
        Ok(match headers.identity() {
            Some(id) => limits.with_id(&id),
            None => limits,
        })
    }

    async fn decide(&self, context: &RequestContext, headers: &Headers, check: &Check) -> Result<Response, Problem> {
        let caller = self.caller(context).await?;
        // The other kinds promise a handle, which only the cluster can issue.
        let may_fall_back = matches!(check.kind, Kind::Check | Kind::Peek);
        let checked = match caller {
            Some(caller) if may_fall_back => self.check(caller, check, headers).await,
            _ => None,
        };
        let result = match checked {
            Some(result) => result.map(|decision| (decision, None)),
            None => Box::pin(unary(self.limits(headers, caller)?, check, headers)).await,
        };
        let responder = caller.map_or(&self.responder, |caller| &caller.responder);
        match result {
            Ok((decision, handle)) => {
                let mut response = decided(responder, check, &decision, handle.as_ref());
                attempt::confirm(headers, caller, &mut response);
                if let Some(caller) = caller {
                    policy_header::add(&caller.client, check.policies(), &mut response);
                }
                if decision.degraded {
                    NotServed::mark(&mut response, Reason::Unavailable, "");
                }
                Ok(mark_replay(response, decision.replayed))
            }
            Err(error) if error.kind() == ErrorKind::CostAboveMax => {
                let response = responder.failed(&check.policies().collect::<Vec<_>>(), &error);
                Ok(response::extend(response, &Problem::from(error).cause()))
            }
            Err(error) if error.kind() == ErrorKind::Forbidden && error.may_have_charged() => {
                Err(Box::pin(self.callers.explain(headers.token.as_deref(), error.into())).await)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Decides `check` through the caller's client. Returns `None`, with nothing charged, if the caller is refused: a
    /// unary call then tells a bad token from missing rights.
    async fn check(&self, caller: &Caller, check: &Check, headers: &Headers) -> Option<Result<Decision, Error>> {
        let action = if check.kind == Kind::Peek { Action::Peek } else { Action::Check };
        // In an outage the client's fallback would answer, and it knows nothing about rights.
        if !check.policies().all(|policy| (caller.rights)(action, policy)) {
            return None;
        }
        let is_connecting = caller.client.topology().shards.is_empty();
        let deadline = if is_connecting { self.deadline.max(Some(caps::CONNECT_TIMEOUT)) } else { self.deadline };
        match check.send(&caller.client, headers, deadline).await? {
            Err(error) if error.kind() == ErrorKind::Forbidden && !error.may_have_charged() => None,
            result => Some(result),
        }
    }
}

async fn unary(limits: Limits, check: &Check, headers: &Headers) -> Result<(Decision, Option<Handle>), Error> {
    let spec = check.spec();
    match check.kind {
        Kind::Check | Kind::Peek => limits.check(spec).await.map(|checked| (checked.decision, None)),
        Kind::Refundable => limits.check_refundable(spec).await.map(|checked| (checked.decision, checked.refund)),
        Kind::Permit => limits.permit(spec).await.map(|checked| (checked.decision, checked.permit)),
        Kind::Reserve { ttl } => {
            let spec = headers.max_delay.into_iter().fold(spec, CheckSpec::max_delay);
            limits.reserve(spec, ttl).await.map(|reserved| (reserved.decision, reserved.handle))
        }
    }
}

fn decided(responder: &Responder, check: &Check, decision: &Decision, handle: Option<&Handle>) -> Response {
    let view = DecisionView::new(decision, handle);
    if !decision.allowed && check.kind != Kind::Peek {
        return response::extend(responder.denied(decision), &view);
    }
    let mut response = ok(&view);
    responder.add_headers(decision, &mut response);
    response
}

/// Returns the response to the latest call of `limits`.
fn stored(body: &impl Serialize, limits: &Limits) -> Response {
    mark_replay(ok(body), limits.was_replayed())
}

fn mark_replay(mut response: Response, is_replay: bool) -> Response {
    if is_replay {
        response.headers_mut().insert(REPLAYED, HeaderValue::from_static("true"));
    }
    response
}

fn ok(body: &impl Serialize) -> Response {
    response::json(StatusCode::OK, body)
}
