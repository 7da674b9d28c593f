//! Sends one call of the `Limits` service to the leader of its shard, or to whichever node answers it.
//!
//! Any failure that is not final leads to the next node, in rounds, until the deadline. A call that charges and has
//! no idempotency key is not safe to repeat, so it also ends with the first attempt that may have been executed.
//!
//! The call of a client waits for its nodes as long as a frame does, and stays with the same cluster.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::TryFutureExt as _;
use futures::future::BoxFuture;
use prost::Message;
use prost::bytes::Bytes;
use quorate_proto::rpc::{limits, requests};
use quorate_proto::v1::batched_call::Method;
use quorate_proto::{trailers, v1};
use tokio::task::coop::consume_budget;
use tokio::time::{Instant, timeout_at};
use tonic::metadata::{AsciiMetadataValue, MetadataValue};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use super::Unary;
use super::batch::{Destination, or_status, request};
use super::results::malformed;
use super::route::Route;
use super::status::{classify, is_unsent};
use crate::caps;
use crate::error::{Error, ErrorKind, group_by_error};
use crate::time::micros;
use crate::transport::grpc::{connection_error, status_message};
use crate::transport::pool::Peer;
use crate::transport::rpc::{self, Encoded};
use crate::transport::token::Token;
use crate::transport::unary::{Attempts, Failover, Idempotency, Step, fail_over, random_backoff};

/// The result of one attempt.
pub(super) type Answer = Result<v1::BatchedResult, Status>;

/// The credentials under which a call acts.
#[derive(Clone)]
pub(crate) enum Caller {
    /// The builder's token or certificate.
    Builder,
    Token(Token),
    Anonymous,
}

/// The failed attempts of one call.
struct Failures {
    failover: Failover,
    /// The latest error of each endpoint.
    errors: BTreeMap<String, String>,
    /// The kind of the latest error of a node that could serve the call.
    transient: Option<ErrorKind>,
    /// Whether a node lacks the service.
    is_unsupported: bool,
}

impl Failures {
    /// Records the status of an attempt, and returns its text. Fails if the status is final.
    fn record(&mut self, status: &Status) -> Result<String, Error> {
        let failure = classify(status);
        if failure.may_have_charged {
            self.failover.record_unknown_outcome();
        }
        match failure.kind {
            kind if failure.is_final => {
                return Err(Error::new(kind, status_message(status)).charged(self.failover.may_have_run));
            }
            ErrorKind::Unsupported => self.is_unsupported = true,
            _ if is_unsent(status) => {}
            kind => self.transient = Some(kind),
        }
        Ok(status_message(status))
    }

    fn error(&self) -> Error {
        let unserved = if self.is_unsupported { ErrorKind::Unsupported } else { ErrorKind::Unavailable };
        let kind = self.transient.unwrap_or(unserved);
        let errors = group_by_error(self.errors.iter());
        let errors = if errors.is_empty() { "the deadline has passed" } else { &errors };
        let may_have_run = self.failover.may_have_run;
        let advice = match (kind, may_have_run) {
            (ErrorKind::Unsupported, _) => {
                "upgrade the nodes, which lack the service quorate.v1.Limits or quorate.v1.Requests"
            }
            (_, true) if !self.failover.may_retry() => {
                "it may have been executed, so a repeat may charge again; send a request ID or an idempotency key to retry safely"
            }
            (_, true) => {
                "it may have been executed; repeat it with the same idempotency key or handle, or the same request ID as a retry"
            }
            (_, false) => "nothing was changed",
        };
        Error::new(kind, format!("no node completed the call ({errors}); {advice}")).charged(may_have_run)
    }
}

/// The attempts of one call, one at a time, on the connections of a pool.
struct PooledAttempts<'a> {
    unary: &'a Unary,
    route: Option<Route<'a>>,
    /// The next attempt's message, or `None` for `Authenticate`.
    method: Option<Method>,
    authorization: Option<AsciiMetadataValue>,
    attempt_timeout: Duration,
    /// The nodes that are left in this round, or `None` before a round.
    round: Option<std::vec::IntoIter<Arc<Peer>>>,
    failures: Failures,
}

impl PooledAttempts<'_> {
    fn next_peer(&mut self) -> Option<Arc<Peer>> {
        let pool = &self.unary.connections.pool;
        let order = || self.route.as_ref().map_or_else(|| pool.round(None), |route| route.round(pool)).into_iter();
        self.round.get_or_insert_with(order).next()
    }

    /// Connects to `peer` and sends the call. The inner error describes a failure that is not final.
    async fn attempt(&mut self, peer: &Peer) -> Result<Result<v1::BatchedResult, String>, Error> {
        let connections = &self.unary.connections;
        if let Some(fake) = &connections.fake {
            let answer = match &self.method {
                Some(method) => fake.call(method.clone()),
                None => Box::pin(fake.exchange(limits::AUTHENTICATE.path, Request::new(Bytes::new())).map_ok(batched)),
            };
            let answer = self.bounded(peer, self.attempt_deadline(), answer).await;
            return self.conclude(answer);
        }
        if let Some(wire) = &connections.wire {
            let deadline = self.attempt_deadline();
            let timeout_us = micros(deadline.saturating_duration_since(Instant::now()));
            if let Some(answer) = wire.call(&peer.address, v1::BatchedCall { timeout_us, method: self.method.clone() })
            {
                let answer = self.bounded(peer, deadline, answer).await.and_then(or_status);
                return self.conclude(answer);
            }
        }
        let dial = connections.pool.connect(peer);
        let dial_timeout = if peer.is_worth_waiting_for() { caps::LIMITS_DIAL_TIMEOUT } else { Duration::ZERO };
        let channel =
            match timeout_at(self.failures.failover.deadline.min(Instant::now() + dial_timeout), dial.clone()).await {
                Ok(Ok(channel)) => channel,
                Ok(Err(why)) => return Ok(Err(why.to_string())),
                Err(_) => return Ok(Err("no response to the connection attempt".to_owned())),
            };
        let authorization = self.authorization.clone();
        let cluster = self.route.as_ref().map_or_else(|| peer.cluster.clone(), Route::cluster);
        let to = Destination { address: peer.address.clone(), cluster, authorization };
        let deadline = self.attempt_deadline();
        let answer = self.bounded(peer, deadline, self.send(&to, &channel, deadline)).await;
        match &answer {
            Ok(_) if self.route.is_none() => connections.discover_if_due(&to, channel),
            Err(status) if connection_error(status).is_some() => peer.discard(&dial),
            _ => {}
        }
        self.conclude(answer)
    }

    /// Returns whether the call should go on until its deadline.
    fn is_worth_waiting(&self) -> bool {
        if quorate_core::planted!(UnaryCallQuitsEarly) {
            return false;
        }
        let awaits_nodes = self.unary.dispatcher.as_ref().is_some_and(|dispatcher| dispatcher.awaits_nodes());
        self.failures.transient.is_some() || (awaits_nodes && !self.failures.is_unsupported)
    }

    fn attempt_deadline(&self) -> Instant {
        self.failures.failover.deadline.min(Instant::now() + self.attempt_timeout)
    }

    async fn send(&self, to: &Destination, channel: &Channel, deadline: Instant) -> Answer {
        if let Some(method) = self.method.clone()
            && let Some(answer) = self.unary.connections.batcher.call((to.clone(), channel), method, deadline).await
        {
            return answer;
        }
        rpc::unary(channel.clone(), request(encode(self.method.as_ref()), to, deadline)).await.map(batched)
    }

    /// Waits for `answer` until `deadline`, or until the call should be repeated at another leader than `peer`.
    async fn bounded(&self, peer: &Peer, deadline: Instant, answer: impl Future<Output = Answer>) -> Answer {
        let is_superseded = async {
            let Some(route) = &self.route else { return false };
            route.is_superseded(peer).await && self.failures.failover.idempotency != Idempotency::NonIdempotent
        };
        let silent = || Err(Status::deadline_exceeded("no response in time"));
        tokio::select! {
            biased;
            answer = timeout_at(deadline, answer) => answer.unwrap_or_else(|_| silent()),
            true = is_superseded => silent(),
        }
    }

    fn conclude(&mut self, answer: Answer) -> Result<Result<v1::BatchedResult, String>, Error> {
        if let Some(request) = self.method.as_mut().and_then(request_id) {
            request.retry = true;
        }
        match answer {
            Ok(answer) => Ok(Ok(answer)),
            Err(status) => self.failures.record(&status).map(Err),
        }
    }
}

impl Attempts for PooledAttempts<'_> {
    type Answer = v1::BatchedResult;

    fn failover(&mut self) -> &mut Failover {
        &mut self.failures.failover
    }

    async fn step(&mut self) -> Result<Step<v1::BatchedResult>, Error> {
        let peer = match self.next_peer() {
            Some(peer) if Instant::now() < self.failures.failover.deadline => peer,
            _ => {
                self.round = None;
                return Ok(Step::RoundEnded { is_worth_waiting: self.is_worth_waiting() });
            }
        };
        match self.attempt(&peer).await? {
            Ok(answer) => {
                peer.record_answer();
                Ok(Step::Answered(answer))
            }
            Err(error) => {
                self.failures.errors.insert(peer.address.clone(), error);
                let connections = &self.unary.connections;
                // The pool would dial a node that has failed.
                if connections.fake.is_none() && connections.wire.is_none() {
                    connections.pool.avoid(&peer);
                }
                Ok(Step::Failed)
            }
        }
    }

    fn error(&self) -> Error {
        self.failures.error()
    }

    fn backoff(&self, failures: u32) -> Duration {
        self.unary
            .dispatcher
            .as_ref()
            .map_or_else(|| random_backoff(failures), |dispatcher| dispatcher.backoff(failures))
    }
}

impl Unary {
    /// Sends a call that is safe to repeat.
    pub(crate) async fn call<A: Message + Default>(&self, method: Method) -> Result<A, Error> {
        Ok(self.call_with(Idempotency::Idempotent, self.deadline, Some(method)).await?.0)
    }

    /// Tries the nodes until one succeeds, an error is final, `idempotency` forbids it, or `timeout` passes. Without a
    /// `method`, the call is `Authenticate`. Also returns whether the response is a replay.
    pub(crate) async fn call_with<A: Message + Default>(
        &self,
        idempotency: Idempotency,
        timeout: Duration,
        method: Option<Method>,
    ) -> Result<(A, bool), Error> {
        let result = self.exchange(idempotency, timeout, method).await?;
        Ok((A::decode(result.response).map_err(|problem| malformed(&problem.to_string()))?, result.replayed))
    }

    /// The box keeps this large future out of the checks that a frame decides, and out of other crates.
    #[inline(never)]
    pub(super) fn exchange(
        &self,
        idempotency: Idempotency,
        timeout: Duration,
        method: Option<Method>,
    ) -> BoxFuture<'_, Result<v1::BatchedResult, Error>> {
        Box::pin(async move {
            // A call can fail without waiting, and a loop that repeats it must still let other tasks run.
            consume_budget().await;
            let failover = Failover::new(idempotency, timeout);
            let late = |_| Error::new(ErrorKind::Deadline, "the token could not be read in time; nothing was changed");
            let authorization = timeout_at(failover.deadline, self.authorization()).await.map_err(late)??;
            let attempt_timeout = match idempotency {
                Idempotency::NonIdempotent => self.deadline,
                // A node that hangs must leave time for the others.
                _ => (self.deadline / 2).max(caps::LIMITS_ATTEMPT_TIMEOUT_MIN),
            };
            let route = self.dispatcher.as_deref().map(|dispatcher| Route::new(dispatcher, method.as_ref()));
            if let (Some(route), Some(method)) = (&route, &method)
                && let Some(error) = self.fail_in_outage(route, method)
            {
                return Err(error);
            }
            let watch = self.watch(method.as_ref());
            let failures = Failures { failover, errors: BTreeMap::new(), transient: None, is_unsupported: false };
            let mut attempts =
                PooledAttempts { unary: self, route, method, authorization, attempt_timeout, round: None, failures };
            let result = tokio::select! {
                biased;
                result = fail_over(&mut attempts) => result,
                never = watch => never,
            };
            let result = result.map_err(|error| self.continue_correction(attempts.method.as_ref(), error))?;
            if let Some(route) = &attempts.route {
                route.record_answer();
            }
            self.replayed.store(result.replayed, Ordering::Relaxed);
            Ok(result)
        })
    }

    /// Returns the value of the `authorization` header, if the call needs one.
    async fn authorization(&self) -> Result<Option<AsciiMetadataValue>, Error> {
        let credentials = &self.connections.pool.credentials;
        credentials.refresh_if_due().await;
        let token = match (&self.caller, &credentials.token) {
            (Caller::Anonymous, _) => return Ok(Some(MetadataValue::from_static(quorate_proto::ANONYMOUS))),
            (Caller::Builder, None) => return Ok(None),
            (Caller::Builder, Some(token)) if token.header().is_ok_and(|header| header.is_some()) => token,
            (Caller::Token(token), _) | (Caller::Builder, Some(token)) => {
                token.refresh().await;
                token
            }
        };
        if !credentials.may_send_token() {
            let text = "the token was not sent, because the connection to the cluster is not encrypted; leave the \
                        token out, configure TLS, or allow plaintext tokens";
            return Err(Error::new(ErrorKind::Unauthenticated, text));
        }
        token.header().map_err(|problem| Error::new(ErrorKind::Unauthenticated, problem.to_string()))
    }
}

fn request_id(method: &mut Method) -> Option<&mut v1::RequestId> {
    match method {
        Method::CheckWithId(call) => call.request.as_mut(),
        Method::ReserveWithId(call) => call.request.as_mut(),
        Method::AdjustWithId(call) => call.request.as_mut(),
        _ => None,
    }
}

/// Encodes a call that goes outside any batch.
fn encode(method: Option<&Method>) -> Encoded {
    match method {
        Some(Method::Check(call)) => rpc::encode(limits::CHECK, call),
        Some(Method::Reserve(call)) => rpc::encode(limits::RESERVE, call),
        Some(Method::Refund(call)) => rpc::encode(limits::REFUND, call),
        Some(Method::Settle(call)) => rpc::encode(limits::SETTLE, call),
        Some(Method::Adjust(call)) => rpc::encode(limits::ADJUST, call),
        Some(Method::Renew(call)) => rpc::encode(limits::RENEW, call),
        Some(Method::Release(call)) => rpc::encode(limits::RELEASE, call),
        Some(Method::CheckWithId(call)) => rpc::encode(requests::CHECK, call),
        Some(Method::ReserveWithId(call)) => rpc::encode(requests::RESERVE, call),
        Some(Method::AdjustWithId(call)) => rpc::encode(requests::ADJUST, call),
        Some(Method::Block(call)) => rpc::encode(requests::BLOCK, call),
        Some(Method::RefundCheck(call)) => rpc::encode(requests::REFUND_CHECK, call),
        Some(Method::GiveUp(call)) => rpc::encode(requests::GIVE_UP, call),
        None => rpc::encode(limits::AUTHENTICATE, &v1::AuthenticateRequest {}),
    }
}

/// Returns `response` in the form that a batch would.
fn batched(response: Response<Bytes>) -> v1::BatchedResult {
    v1::BatchedResult {
        replayed: response.metadata().contains_key(trailers::REPLAYED),
        response: response.into_inner(),
        ..Default::default()
    }
}
