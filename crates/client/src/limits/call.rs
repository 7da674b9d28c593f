//! Sends one call of the `Limits` service to whichever endpoint answers it.
//!
//! Any failure that is not final leads to the next endpoint, in rounds, until the deadline. A call that charges and has
//! no idempotency key is not safe to repeat, so it also ends with the first attempt that may have been executed.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use prost::Message;
use quorate_proto::trailers;
use quorate_proto::v1::batched_call::Method;
use quorate_proto::v1::limits_client::LimitsClient;
use rand::TryRng as _;
use rand::rngs::SysRng;
use tokio::time::{Instant, timeout_at};
use tonic::metadata::{AsciiMetadataValue, MetadataValue};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use super::Limits;
use super::batch::request;
use super::status::{classify, is_unsent};
use crate::caps;
use crate::error::{Error, ErrorKind, group_by_error};
use crate::transport::grpc::{connection_error, status_message};
use crate::transport::token::Token;
use crate::transport::unary::{Failover, Idempotency};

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

    fn into_error(self) -> Error {
        let unserved = if self.is_unsupported { ErrorKind::Unsupported } else { ErrorKind::Unavailable };
        let kind = self.transient.unwrap_or(unserved);
        let errors = group_by_error(self.errors.iter().map(|(address, error)| (*address, error)));
        let errors = if errors.is_empty() { "the deadline has passed" } else { &errors };
        let may_have_run = self.failover.may_have_run;
        let advice = match (kind, may_have_run) {
            (ErrorKind::Unsupported, _) => "upgrade the nodes, which lack the service quorate.v1.Limits",
            (_, true) if !self.failover.may_retry() => {
                "it may have been executed, so a repeat may charge again; send an idempotency key to retry safely"
            }
            (_, true) => "it may have been executed; repeat it with the same idempotency key or handle",
            (_, false) => "nothing was changed",
        };
        Error::new(kind, format!("no node completed the call ({errors}); {advice}")).charged(may_have_run)
    }
}

impl Limits {
    /// Sends a call that is safe to repeat.
    pub(super) async fn call<Q: Clone, A: Message + Default, F: Future<Output = Result<Response<A>, Status>>>(
        &self,
        message: Q,
        batched: Option<fn(Q) -> Method>,
        send: impl Fn(LimitsClient<Channel>, Request<Q>) -> F,
    ) -> Result<A, Error> {
        self.call_with(Idempotency::Idempotent, message, batched, send).await
    }

    /// Tries the endpoints until one succeeds, an error is final, `idempotency` forbids it, or the deadline passes.
    /// `batched` makes the message a part of a batch, and `send` sends it by itself.
    pub(super) async fn call_with<Q: Clone, A: Message + Default, F: Future<Output = Result<Response<A>, Status>>>(
        &self,
        idempotency: Idempotency,
        message: Q,
        batched: Option<fn(Q) -> Method>,
        send: impl Fn(LimitsClient<Channel>, Request<Q>) -> F,
    ) -> Result<A, Error> {
        let failover = Failover::new(idempotency, self.deadline);
        let deadline = failover.deadline;
        let late = |_| Error::new(ErrorKind::Deadline, "the token could not be read in time; nothing was changed");
        let authorization = timeout_at(deadline, self.authorization()).await.map_err(late)??;
        let share = match idempotency {
            Idempotency::NonIdempotent => self.deadline,
            // A node that hangs must leave time for the others.
            _ => (self.deadline / 2).max(caps::LIMITS_ATTEMPT_TIMEOUT_MIN),
        };
        let mut failures = Failures { failover, errors: BTreeMap::new(), transient: None, is_unsupported: false };
        loop {
            for (index, address) in self.pool.round().take_while(|_| Instant::now() < deadline) {
                let dial = self.pool.connect(index);
                let dial_deadline = deadline.min(Instant::now() + caps::LIMITS_DIAL_TIMEOUT);
                let error = match timeout_at(dial_deadline, dial.clone()).await {
                    Err(_) => "no response to the connection attempt".to_owned(),
                    Ok(Err(why)) => why.to_string(),
                    Ok(Ok(channel)) => {
                        let attempt_deadline = deadline.min(Instant::now() + share);
                        let (message, authorization, send) = (message.clone(), authorization.clone(), &send);
                        let attempt = async move {
                            if let Some(method) = batched.map(|batched| batched(message.clone())) {
                                let to = ((index, authorization.clone()), &channel);
                                if let Some(result) = self.batcher.call(to, method, attempt_deadline).await {
                                    return result;
                                }
                            }
                            let request = request(message, authorization, attempt_deadline);
                            // Only a call that goes by itself needs this large future.
                            let response = Box::pin(send(LimitsClient::new(channel), request)).await?;
                            let is_replayed = response.metadata().contains_key(trailers::REPLAYED);
                            Ok((response.into_inner(), is_replayed))
                        };
                        let status = match timeout_at(attempt_deadline, attempt).await {
                            Ok(Ok((answer, is_replayed))) => {
                                self.replayed.store(is_replayed, Ordering::Relaxed);
                                return Ok(answer);
                            }
                            Ok(Err(status)) => status,
                            Err(_) => Status::deadline_exceeded("no response in time"),
                        };
                        if connection_error(&status).is_some() {
                            self.pool.discard(index, &dial);
                        }
                        failures.record(&status)?
                    }
                };
                failures.errors.insert(address, error);
                self.pool.avoid(index);
                if !failures.failover.may_retry() {
                    return Err(failures.into_error());
                }
            }
            if !failures.failover.next_round(failures.transient.is_some()).await {
                return Err(failures.into_error());
            }
        }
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

/// Returns an idempotency key that no other call has.
pub(super) fn random_key() -> Result<String, Error> {
    let mut bytes = [0; 16];
    SysRng.try_fill_bytes(&mut bytes).map_err(|why| {
        Error::invalid(format!("cannot generate an idempotency key ({why}); nothing was changed; pass a key"))
    })?;
    Ok(format!("{:032x}", u128::from_le_bytes(bytes)))
}
