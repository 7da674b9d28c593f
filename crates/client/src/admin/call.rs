//! Sends one admin call to whichever node can serve it. The endpoints are tried in rounds until the deadline, and the
//! final error lists the last failure of each node.
//!
//! Endpoints are [dialed concurrently](super::dials), and a request goes only to a node that has responded on its
//! connection. A write is never sent to two nodes at once.
//!
//! A node that accepts a call and never finishes it looks the same as a busy node. Read-only calls are therefore
//! hedged: after a short delay they also go to the next node. Endpoints that did not respond are tried last in later
//! calls.

use std::collections::VecDeque;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use quorate_proto::CLUSTER;
use tokio::time::{Instant, sleep_until, timeout_at};
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use super::Admin;
use super::dials::Dials;
use super::failures::Failures;
use super::service::Service;
use crate::caps;
use crate::error::{Error, ErrorKind};
use crate::transport::dial;
use crate::transport::grpc::{self, connection_error, responsive_channel, status_message};
pub(super) use crate::transport::unary::Idempotency;
use crate::transport::wire::WireError;

impl Admin {
    /// Tries the endpoints in rounds until one succeeds, a failure is not retryable, or the deadline expires.
    /// `call` is a method of a service's client, such as `AdminClient::node_remove`.
    pub(super) async fn call<S: Service, Q: Clone, A>(
        &self,
        idempotency: Idempotency,
        request: Q,
        call: impl AsyncFn(&mut S, tonic::Request<Q>) -> Result<Response<A>, Status>,
    ) -> Result<A, Error> {
        self.run_rounds(idempotency, request, call).await.map(|(_, answer)| answer)
    }

    /// Like [`call`](Self::call), and also returns the address that responded.
    pub(super) async fn run_rounds<S: Service, Q: Clone, A>(
        &self,
        idempotency: Idempotency,
        request: Q,
        call: impl AsyncFn(&mut S, tonic::Request<Q>) -> Result<Response<A>, Status>,
    ) -> Result<(&str, A), Error> {
        let mut failures = Failures::new(idempotency, self.deadline);
        let deadline = failures.failover.deadline;
        // If a token's provider hangs, the call fails at its deadline below.
        let _ = timeout_at(deadline, self.credentials.refresh()).await;
        self.credentials.validate()?;
        let (request, call) = (&request, &call);
        let mut dials =
            Dials::new(&self.cluster, &self.credentials, dial::stagger(self.deadline, self.endpoints.len()));
        loop {
            // Another node may succeed where this one cannot: it may have left the cluster, or run an older release.
            let mut node_specific_error = None;
            let (mut asked, mut hedge_at) = (FuturesUnordered::new(), Instant::now());
            dials.start_round(self.endpoints_in_order());
            loop {
                let is_idle = asked.is_empty();
                let may_send = is_idle || (idempotency == Idempotency::ReadOnly && dials.remaining() > 0);
                // A silent endpoint must not delay the retry at a node that is only waiting for an election.
                let waits_for_all = !(is_idle && failures.any_node_responded());
                let next_dial = async {
                    if !is_idle {
                        sleep_until(hedge_at).await;
                    }
                    dials.next(waits_for_all).await
                };
                let (address, answer) = tokio::select! {
                    biased;
                    Some(answered) = asked.next() => answered,
                    () = sleep_until(deadline), if is_idle => {
                        dials.pending().for_each(|address| failures.record_silence(address));
                        let refusal = node_specific_error.filter(|_| !failures.any_node_responded());
                        return Err(refusal.unwrap_or_else(|| failures.into_error()));
                    }
                    dialed = next_dial, if may_send => match dialed {
                        None => break,
                        Some((address, Err(why))) => (address, Err(AttemptError::Unreachable(why))),
                        Some((address, Ok(channel))) => {
                            asked.push(async move { (address, self.send(address, channel, deadline, request, call).await) });
                            hedge_at = Instant::now() + hedge_delay(deadline, dials.remaining());
                            continue;
                        }
                    },
                };
                match answer {
                    Ok(answer) => return Ok((address, answer)),
                    Err(AttemptError::Unreachable(why)) => failures.record_unreachable(address, why),
                    Err(AttemptError::ConnectionLost(status)) => failures.record_lost_connection(address, status)?,
                    Err(AttemptError::Timeout) => return Err(failures.into_timeout_error(address)),
                    Err(AttemptError::Status(status)) if status.code() == Code::Unavailable => {
                        failures.record(address, ErrorKind::NoLeader, status_message(&status));
                    }
                    Err(AttemptError::Status(status))
                        if matches!(status.code(), Code::FailedPrecondition | Code::Unimplemented) =>
                    {
                        node_specific_error.get_or_insert(failures.refused(address, status));
                    }
                    Err(AttemptError::Status(status)) if status.code() == Code::Unknown => {
                        failures.record_unknown(address, status)?
                    }
                    Err(AttemptError::Status(status)) => return Err(failures.refused(address, status)),
                }
            }
            let any_node_responded = failures.any_node_responded();
            if let Some(error) = node_specific_error.filter(|_| !any_node_responded) {
                return Err(error);
            }
            if !failures.failover.next_round(any_node_responded).await {
                return Err(failures.into_error());
            }
        }
    }

    /// Returns the endpoints in the order in which to try them: those that did not respond earlier come last.
    pub(super) fn endpoints_in_order(&self) -> VecDeque<&str> {
        let unresponsive = self.cluster.unresponsive();
        let (last, first): (Vec<&str>, Vec<&str>) =
            self.endpoints.iter().map(String::as_str).partition(|address| unresponsive.contains(*address));
        first.into_iter().chain(last).collect()
    }

    /// Makes a single attempt against one node. Returns `None` if it fails.
    pub(super) async fn attempt<S: Service, Q: Clone, A>(
        &self,
        address: &str,
        deadline: Instant,
        request: &Q,
        call: &impl AsyncFn(&mut S, tonic::Request<Q>) -> Result<Response<A>, Status>,
    ) -> Option<A> {
        self.cluster.unresponsive().insert(address.to_owned());
        let channel = timeout_at(deadline, responsive_channel(address, &self.credentials)).await.ok()?.ok()?;
        self.send(address, channel, deadline, request, call).await.ok()
    }

    /// Sends the request to the node at `address`, on its open `channel`.
    async fn send<S: Service, Q: Clone, A>(
        &self,
        address: &str,
        channel: Channel,
        deadline: Instant,
        request: &Q,
        call: &impl AsyncFn(&mut S, tonic::Request<Q>) -> Result<Response<A>, Status>,
    ) -> Result<A, AttemptError> {
        let mut request = grpc::request(request.clone());
        self.credentials.authorize(&mut request).map_err(AttemptError::Unreachable)?;
        request.set_timeout(deadline.saturating_duration_since(Instant::now()));
        if let Some(cluster) = self.cluster.id().and_then(|cluster| cluster.parse().ok()) {
            request.metadata_mut().insert(CLUSTER, cluster);
        }
        let answer = match timeout_at(deadline, call(&mut S::on(channel), request)).await {
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(status)) if timed_out(&status) => return Err(AttemptError::Timeout),
            Ok(Err(status)) if connection_error(&status).is_some() => return Err(AttemptError::ConnectionLost(status)),
            Ok(Err(status)) => Err(AttemptError::Status(status)),
            Err(_) => return Err(AttemptError::Timeout),
        };
        self.cluster.unresponsive().remove(address);
        let answer = answer?;
        if let Some(cluster) = answer.metadata().get(CLUSTER).and_then(|cluster| cluster.to_str().ok()) {
            self.cluster.pin_to(cluster);
        }
        Ok(answer.into_inner())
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

/// Returns whether tonic generated `status`, on the client or on the server, because the call's deadline expired.
fn timed_out(status: &Status) -> bool {
    matches!(status.code(), Code::DeadlineExceeded | Code::Cancelled)
        && matches!(status.message(), "" | "Timeout expired")
}
