//! Sends one admin call to whichever node can serve it. The endpoints are tried in rounds until the deadline, and the
//! final error lists the last failure of each node.
//!
//! Endpoints are [dialed concurrently](super::dials), and a request goes only to a node that has responded on its
//! connection. A write is never sent to two nodes at once.
//!
//! A node that accepts a call and never finishes it looks the same as a busy node. Read-only calls are therefore
//! hedged: after a short delay they also go to the next node. Endpoints that did not respond are tried last in later
//! calls.
//!
//! A node that cannot catch up with the cluster labels its answer to a read as stale. The first such answer is returned
//! only if no other node gives a current one in time.

use std::collections::VecDeque;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt as _};
use prost::Message;
use prost::bytes::Bytes;
use quorate_proto::codec::Shaped;
use quorate_proto::rpc::Method;
use quorate_proto::{CLUSTER, trailers};
use tokio::time::{Instant, sleep_until, timeout_at};
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code, Extensions, Request, Status, Streaming};

use super::Admin;
use super::dials::{Dials, Link};
use super::failures::{Failures, refused};
use crate::caps;
use crate::error::{Error, ErrorKind};
use crate::transport::dial;
use crate::transport::grpc::{self, connection_error, status_message};
use crate::transport::rpc::{self, Encoded};
pub(super) use crate::transport::unary::Idempotency;
use crate::transport::unary::{Attempts, Failover, Step, fail_over, random_key};
use crate::transport::wire::WireError;

/// The path of the one call that has a stream of responses.
pub(super) const SNAPSHOT_SAVE: &str = "/quorate.v1.Admin/SnapshotSave";

/// The response of the node at `address`.
pub(super) struct Answer<'a> {
    pub(super) address: &'a str,
    message: Bytes,
    is_stale: bool,
    /// The responses to [`SNAPSHOT_SAVE`].
    pub(super) stream: Option<Box<Streaming<Bytes>>>,
}

impl Answer<'_> {
    pub(super) fn decode<A: Message + Default>(self) -> Result<A, Error> {
        rpc::decode(self.message).map_err(|status| refused(status, self.address))
    }
}

impl Admin {
    /// Tries the endpoints in rounds until one succeeds, a failure is not retryable, or the deadline expires.
    pub(super) async fn call<Q: Message, A: Message + Default + Shaped>(
        &self,
        idempotency: Idempotency,
        request: Q,
        method: Method<Q, A>,
    ) -> Result<A, Error> {
        self.run_rounds(idempotency, grpc::request(rpc::encode(method, &request))).await?.decode()
    }

    /// Does the work of [`call`](Self::call). The box keeps it from being compiled for each caller.
    #[inline(never)]
    pub(super) fn run_rounds(
        &self,
        idempotency: Idempotency,
        call: Request<Encoded>,
    ) -> BoxFuture<'_, Result<Answer<'_>, Error>> {
        let (mut headers, _, call) = call.into_parts();
        Box::pin(async move {
            if let Some(message) = self.fake.0.as_ref().and_then(|fake| fake.answer_at_once(call.path, &call.message)) {
                return Ok(Answer { address: "the fake cluster", message: message?, is_stale: false, stream: None });
            }
            let failures = Failures::new(idempotency, self.deadline);
            // If a token's provider hangs, the call fails at its deadline below.
            let _ = timeout_at(failures.failover.deadline, self.credentials.refresh()).await;
            self.credentials.validate()?;
            let stagger = dial::stagger(self.deadline, self.endpoints.len());
            let dials = Dials::new(self, stagger);
            let asked = FuturesUnordered::new();
            if idempotency == Idempotency::Idempotent {
                let id = self.change_id.clone().map_or_else(random_key, Ok)?;
                headers.insert(
                    trailers::CHANGE_ID,
                    id.parse().map_err(|_| Error::invalid("the ID of a change must be visible ASCII"))?,
                );
            }
            if self.change_id.is_some() {
                mark_resend(&mut headers);
            }
            let mut attempts = AdminAttempts {
                admin: self,
                call,
                headers,
                failures,
                dials,
                asked,
                hedge_at: None,
                node_specific_error: None,
                stale: None,
            };
            let outcome = fail_over(&mut attempts).await;
            match attempts.stale {
                Some(stale) if outcome.is_err() && !stale.is_superseded => {
                    self.cluster.record_stale_read();
                    stale.outcome
                }
                _ => outcome,
            }
        })
    }

    /// Returns the endpoints in the order in which to try them: those that did not respond earlier come last.
    pub(super) fn endpoints_in_order(&self) -> VecDeque<&str> {
        let unresponsive = self.cluster.unresponsive();
        let (last, first): (Vec<&str>, Vec<&str>) =
            self.endpoints.iter().map(String::as_str).partition(|address| unresponsive.contains(*address));
        first.into_iter().chain(last).collect()
    }

    /// Makes a single attempt against one node. Returns `None` if it fails.
    #[inline(never)]
    pub(super) fn attempt<'a>(
        &'a self,
        address: &'a str,
        connected_by: Instant,
        deadline: Instant,
        request: Request<Encoded>,
    ) -> BoxFuture<'a, Option<Answer<'a>>> {
        Box::pin(async move {
            let link = timeout_at(connected_by, self.dial(address)).await.ok()?.ok()?;
            self.send(address, link, deadline, request).await.ok()
        })
    }

    /// Sends the request to the node at `address`.
    async fn send<'a>(
        &self,
        address: &'a str,
        link: Link<'_>,
        deadline: Instant,
        mut request: Request<Encoded>,
    ) -> Result<Answer<'a>, AttemptError> {
        self.credentials.authorize(&mut request).map_err(AttemptError::Unreachable)?;
        request.set_timeout(deadline.saturating_duration_since(Instant::now()));
        if let Some(cluster) = self.cluster.id().and_then(|cluster| cluster.parse().ok()) {
            request.metadata_mut().insert(CLUSTER, cluster);
        }
        let path = request.get_ref().path;
        let exchange = async {
            let response = match link {
                Link::Grpc(channel) if path == SNAPSHOT_SAVE => {
                    let response = rpc::streaming(channel, request).await?;
                    return Ok(response.map(|it| Answer {
                        address,
                        message: Bytes::new(),
                        is_stale: false,
                        stream: Some(Box::new(it)),
                    }));
                }
                Link::Grpc(channel) => rpc::unary(channel, request).await,
                Link::Fake(nodes) => nodes.exchange(path, request.map(|call| call.message)).await,
            };
            let response = response?;
            let is_stale = is_stale(response.metadata());
            Ok::<_, Status>(response.map(|message| Answer { address, message, is_stale, stream: None }))
        };
        let answer = match timeout_at(deadline, exchange).await {
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(status)) if timed_out(&status) => return Err(AttemptError::Timeout),
            Ok(Err(status)) if connection_error(&status).is_some() => return Err(AttemptError::ConnectionLost(status)),
            Ok(Err(status)) => Err(AttemptError::Status(status)),
            Err(_) => return Err(AttemptError::Timeout),
        };
        // Later calls try a stale node last, like a silent one.
        if !answer.as_ref().map_or_else(AttemptError::is_stale, |answer| answer.get_ref().is_stale) {
            self.cluster.unresponsive().remove(address);
        }
        let answer = answer?;
        if let Some(cluster) = answer.metadata().get(CLUSTER).and_then(|cluster| cluster.to_str().ok()) {
            self.cluster.pin_to(cluster);
        }
        Ok(answer.into_inner())
    }
}

/// The attempts of one admin call.
struct AdminAttempts<'a> {
    admin: &'a Admin,
    call: Encoded,
    failures: Failures,
    /// The next attempt's headers, which keep a delayed attempt from undoing a later change.
    headers: MetadataMap,
    dials: Dials<'a>,
    asked: FuturesUnordered<BoxFuture<'a, (&'a str, Result<Answer<'a>, AttemptError>)>>,
    /// The time at which a read-only call also goes to the next node, or `None` before a round.
    hedge_at: Option<Instant>,
    /// A refusal in this round that another node may not share: this one may have left the cluster, or run an older
    /// release.
    node_specific_error: Option<Error>,
    stale: Option<StaleRead<'a>>,
}

/// The first outcome of a read that its node has labeled as stale.
struct StaleRead<'a> {
    outcome: Result<Answer<'a>, Error>,
    /// The end of the wait for a current node.
    until: Instant,
    /// Whether a current node has refused the read.
    is_superseded: bool,
}

impl<'a> Attempts for AdminAttempts<'a> {
    type Answer = Answer<'a>;

    fn failover(&mut self) -> &mut Failover {
        &mut self.failures.failover
    }

    async fn step(&mut self) -> Result<Step<Self::Answer>, Error> {
        let Failover { idempotency, deadline, .. } = self.failures.failover;
        let admin = self.admin;
        if self.hedge_at.is_none() {
            self.dials.start_round(admin.endpoints_in_order());
            self.hedge_at = Some(Instant::now());
        }
        loop {
            let is_idle = self.asked.is_empty();
            let may_send = is_idle || (idempotency == Idempotency::ReadOnly && self.dials.remaining() > 0);
            let any_node_responded = self.failures.any_node_responded();
            let next_dial = async {
                if !is_idle && let Some(hedge_at) = self.hedge_at {
                    sleep_until(hedge_at).await;
                }
                // A silent endpoint must not delay the retry at a node that is only waiting for an election.
                self.dials.next(!(is_idle && any_node_responded)).await
            };
            let stale_until = self.stale.as_ref().map(|stale| stale.until);
            let dialed = tokio::select! {
                biased;
                Some((address, answer)) = self.asked.next() => return self.record(address, answer),
                () = sleep_until(stale_until.unwrap_or(deadline)), if stale_until.is_some() => return Err(self.error()),
                () = sleep_until(deadline), if is_idle => {
                    self.dials.pending().for_each(|address| self.failures.record_silence(address));
                    None
                }
                dialed = next_dial, if may_send => dialed,
            };
            match dialed {
                Some((address, Ok(link))) => {
                    let request = Request::from_parts(self.headers.clone(), Extensions::new(), self.call.clone());
                    mark_resend(&mut self.headers);
                    self.asked
                        .push(Box::pin(async move { (address, admin.send(address, link, deadline, request).await) }));
                    self.hedge_at = Some(Instant::now() + hedge_delay(deadline, self.dials.remaining()));
                }
                Some((address, Err(why))) => return self.record(address, Err(AttemptError::Unreachable(why))),
                None if self.stale.is_some() => return Err(self.error()),
                None => {
                    self.hedge_at = None;
                    return match self.node_specific_error.take() {
                        Some(error) if !any_node_responded => Err(error),
                        _ => Ok(Step::RoundEnded { is_worth_waiting: any_node_responded }),
                    };
                }
            }
        }
    }

    fn error(&self) -> Error {
        self.failures.error()
    }
}

impl<'a> AdminAttempts<'a> {
    fn record(&mut self, address: &str, answer: Result<Answer<'a>, AttemptError>) -> Result<Step<Answer<'a>>, Error> {
        let is_read = self.failures.failover.idempotency == Idempotency::ReadOnly;
        let failures = &mut self.failures;
        match answer {
            Ok(answer) if is_read && answer.is_stale => self.keep_stale(address, Ok(answer)),
            Ok(answer) => return Ok(Step::Answered(answer)),
            Err(AttemptError::Unreachable(why)) => failures.record_unreachable(address, why),
            Err(AttemptError::ConnectionLost(status)) => failures.record_lost_connection(address, status)?,
            Err(AttemptError::Timeout) => return Err(failures.timeout_error(address)),
            Err(AttemptError::Status(status)) => match status.code() {
                Code::Unavailable => failures.record(address, ErrorKind::NoLeader, status_message(&status)),
                Code::FailedPrecondition | Code::Unimplemented if !is_harmful(&status) => {
                    self.node_specific_error.get_or_insert(failures.refused(address, status));
                }
                Code::Unknown => failures.record_unknown(address, status)?,
                _ if is_read && is_stale(status.metadata()) => self.keep_stale(address, Err(refused(status, address))),
                _ => {
                    self.stale.iter_mut().for_each(|stale| stale.is_superseded = true);
                    return Err(failures.refused(address, status));
                }
            },
        }
        Ok(Step::Failed)
    }

    fn keep_stale(&mut self, address: &str, outcome: Result<Answer<'a>, Error>) {
        self.failures.record(address, ErrorKind::NoLeader, "its answer may be stale".to_owned());
        let until = Instant::now() + caps::ADMIN_STALE_TIMEOUT;
        self.stale.get_or_insert(StaleRead { outcome, until, is_superseded: false });
    }
}

/// Returns how long a read-only call waits for one node before it also tries the next, given that `more` endpoints may
/// still have to be tried before the deadline.
pub(super) fn hedge_delay(deadline: Instant, more: usize) -> Duration {
    caps::ADMIN_HEDGE_DELAY.min(deadline.saturating_duration_since(Instant::now()) / (more as u32 + 1))
}

/// The reason why a single attempt failed.
enum AttemptError {
    /// The connection failed, so the request was not sent.
    Unreachable(WireError),
    /// The connection broke after the request was sent.
    ConnectionLost(Status),
    /// The deadline expired after the request was sent.
    Timeout,
    /// The node returned an error status.
    Status(Status),
}

impl AttemptError {
    fn is_stale(&self) -> bool {
        matches!(self, AttemptError::Status(status) if is_stale(status.metadata()))
    }
}

fn is_harmful(status: &Status) -> bool {
    status.metadata().get(trailers::REASON).is_some_and(|reason| reason == trailers::HARMFUL)
}

fn is_stale(metadata: &MetadataMap) -> bool {
    metadata.contains_key(trailers::STALE)
}

/// Returns whether tonic generated `status`, on the client or on the server, because the call's deadline expired.
fn timed_out(status: &Status) -> bool {
    matches!(status.code(), Code::DeadlineExceeded | Code::Cancelled)
        && matches!(status.message(), "" | "Timeout expired")
}

fn mark_resend(headers: &mut MetadataMap) {
    headers.insert(trailers::RESEND, MetadataValue::from_static("true"));
}
