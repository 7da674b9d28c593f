//! Sends one call of the `Limits` service to whichever endpoint answers it.
//!
//! Any failure that is not final leads to the next endpoint, in rounds, until the deadline. A call that charges and has
//! no idempotency key is not safe to repeat, so it also ends with the first attempt that may have been executed.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use prost::Message;
use quorate_proto::v1::batched_call::Method;
use quorate_proto::v1::limits_client::LimitsClient;
use quorate_proto::v1::requests_client::RequestsClient;
use quorate_proto::{trailers, v1};
use tokio::task::coop::consume_budget;
use tokio::time::{Instant, timeout_at};
use tonic::metadata::{AsciiMetadataValue, MetadataValue};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use super::Limits;
use super::batch::request;
use super::results::malformed;
use super::status::{classify, is_unsent};
use crate::caps;
use crate::error::{Error, ErrorKind, group_by_error};
use crate::transport::grpc::{connection_error, status_message};
use crate::transport::pool::Pool;
use crate::transport::token::Token;
use crate::transport::unary::{Attempts, Failover, Idempotency, Step, fail_over};

/// The credentials under which a call acts.
#[derive(Clone)]
pub(super) enum Caller {
    /// The builder's token or certificate.
    Builder,
    Token(Token),
    Anonymous,
}

/// The failed attempts of one call.
struct Failures<'a> {
    failover: Failover,
    /// The latest error of each endpoint.
    errors: BTreeMap<&'a String, String>,
    /// The kind of the latest error of a node that could serve the call.
    transient: Option<ErrorKind>,
    /// Whether a node lacks the service.
    is_unsupported: bool,
}

impl Failures<'_> {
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
        let errors = group_by_error(self.errors.iter().map(|(address, error)| (*address, error)));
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
struct PooledAttempts<'a, S> {
    pool: &'a Pool,
    /// Sends the call to the endpoint with this index, on its connection and with a deadline.
    attempt: S,
    attempt_timeout: Duration,
    /// The endpoints that are left in this round, or `None` before a round.
    round: Option<Range<usize>>,
    failures: Failures<'a>,
}

impl<A: Send, F, S> Attempts for PooledAttempts<'_, S>
where
    S: Fn(usize, Channel, Instant) -> F + Send,
    F: Future<Output = Result<A, Status>> + Send,
{
    type Answer = A;

    fn failover(&mut self) -> &mut Failover {
        &mut self.failures.failover
    }

    async fn step(&mut self) -> Result<Step<A>, Error> {
        let (pool, deadline) = (self.pool, self.failures.failover.deadline);
        let (index, address) = match self.round.get_or_insert_with(|| pool.round()).next() {
            Some(turn) if Instant::now() < deadline => pool.endpoint(turn),
            _ => {
                self.round = None;
                return Ok(Step::RoundEnded { any_node_responded: self.failures.transient.is_some() });
            }
        };
        let dial = pool.connect(index);
        let error = match timeout_at(deadline.min(Instant::now() + caps::LIMITS_DIAL_TIMEOUT), dial.clone()).await {
            Err(_) => "no response to the connection attempt".to_owned(),
            Ok(Err(why)) => why.to_string(),
            Ok(Ok(channel)) => {
                let deadline = deadline.min(Instant::now() + self.attempt_timeout);
                let status = match timeout_at(deadline, (self.attempt)(index, channel, deadline)).await {
                    Ok(Ok(answer)) => return Ok(Step::Answered(answer)),
                    Ok(Err(status)) => status,
                    Err(_) => Status::deadline_exceeded("no response in time"),
                };
                if connection_error(&status).is_some() {
                    pool.discard(index, &dial);
                }
                self.failures.record(&status)?
            }
        };
        self.failures.errors.insert(address, error);
        pool.avoid(index);
        Ok(Step::Failed)
    }

    fn error(&self) -> Error {
        self.failures.error()
    }
}

impl Limits {
    /// Sends a call that is safe to repeat.
    pub(super) async fn call<A: Message + Default>(&self, method: Method) -> Result<A, Error> {
        self.call_with(Idempotency::Idempotent, self.deadline, Some(method)).await
    }

    /// Tries the endpoints until one succeeds, an error is final, `idempotency` forbids it, or `timeout` passes. Without a
    /// `method`, the call is `Authenticate`.
    pub(super) async fn call_with<A: Message + Default>(
        &self,
        idempotency: Idempotency,
        timeout: Duration,
        method: Option<Method>,
    ) -> Result<A, Error> {
        // A check that a frame decides does not need this large future.
        let result = Box::pin(self.exchange(idempotency, timeout, method)).await?;
        self.replayed.store(result.replayed, Ordering::Relaxed);
        self.has_request_ids.fetch_or(result.request_ids, Ordering::Relaxed);
        A::decode(result.response).map_err(|problem| malformed(&problem.to_string()))
    }

    async fn exchange(
        &self,
        idempotency: Idempotency,
        timeout: Duration,
        method: Option<Method>,
    ) -> Result<v1::BatchedResult, Error> {
        // A call can fail without waiting, and a loop that repeats it must still let other tasks run.
        consume_budget().await;
        let failover = Failover::new(idempotency, timeout);
        let deadline = failover.deadline;
        let late = |_| Error::new(ErrorKind::Deadline, "the token could not be read in time; nothing was changed");
        let authorization = timeout_at(deadline, self.authorization()).await.map_err(late)??;
        let was_sent = AtomicBool::new(false);
        let attempt = |index, channel: Channel, deadline| {
            let (mut method, authorization) = (method.clone(), authorization.clone());
            if let Some(request) = method.as_mut().and_then(request_id) {
                request.retry |= was_sent.swap(true, Ordering::Relaxed);
            }
            async move {
                if let Some(method) = method.clone() {
                    let to = ((index, authorization.clone()), &channel);
                    if let Some(result) = self.batcher.call(to, method, deadline).await {
                        return result;
                    }
                }
                // Only a call that goes by itself needs this large future.
                Box::pin(send_alone(channel, request(method, authorization, deadline))).await
            }
        };
        let attempt_timeout = match idempotency {
            Idempotency::NonIdempotent => self.deadline,
            // A node that hangs must leave time for the others.
            _ => (self.deadline / 2).max(caps::LIMITS_ATTEMPT_TIMEOUT_MIN),
        };
        let failures = Failures { failover, errors: BTreeMap::new(), transient: None, is_unsupported: false };
        let mut attempts = PooledAttempts { pool: &self.pool, attempt, attempt_timeout, round: None, failures };
        fail_over(&mut attempts).await
    }

    /// Returns the value of the `authorization` header, if the call needs one.
    async fn authorization(&self) -> Result<Option<AsciiMetadataValue>, Error> {
        let credentials = &self.pool.credentials;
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

/// Sends a call outside any batch. Returns its response in the form that a batch would.
async fn send_alone(channel: Channel, request: Request<Option<Method>>) -> Result<v1::BatchedResult, Status> {
    fn result(response: Response<impl Message>) -> v1::BatchedResult {
        v1::BatchedResult {
            replayed: response.metadata().contains_key(trailers::REPLAYED),
            request_ids: response.metadata().contains_key(trailers::REQUEST_IDS),
            response: response.get_ref().encode_to_vec().into(),
            ..Default::default()
        }
    }
    let (metadata, extensions, method) = request.into_parts();
    let head = Request::from_parts(metadata, extensions, ());
    let (mut limits, mut requests) = (LimitsClient::new(channel.clone()), RequestsClient::new(channel));
    match method {
        Some(Method::Check(call)) => limits.check(head.map(|()| call)).await.map(result),
        Some(Method::Reserve(call)) => limits.reserve(head.map(|()| call)).await.map(result),
        Some(Method::Refund(call)) => limits.refund(head.map(|()| call)).await.map(result),
        Some(Method::Settle(call)) => limits.settle(head.map(|()| call)).await.map(result),
        Some(Method::Adjust(call)) => limits.adjust(head.map(|()| call)).await.map(result),
        Some(Method::Renew(call)) => limits.renew(head.map(|()| call)).await.map(result),
        Some(Method::Release(call)) => limits.release(head.map(|()| call)).await.map(result),
        Some(Method::CheckWithId(call)) => requests.check(head.map(|()| call)).await.map(result),
        Some(Method::ReserveWithId(call)) => requests.reserve(head.map(|()| call)).await.map(result),
        Some(Method::AdjustWithId(call)) => requests.adjust(head.map(|()| call)).await.map(result),
        Some(Method::Block(call)) => requests.block(head.map(|()| call)).await.map(result),
        None => limits.authenticate(head.map(|()| v1::AuthenticateRequest {})).await.map(result),
    }
}
