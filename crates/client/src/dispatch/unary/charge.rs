//! Gives a check, reservation or adjustment its request ID or idempotency key, and sends it.
//!
//! A generated identity is a request ID once a response has shown that the cluster has them, and a key until then. Like a
//! key, it has its denial stored, because a proxy may deliver another copy later.
//!
//! Invariant: all attempts of a call that may have been executed have the same kind of identity.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use prost::Message;
use quorate_proto::v1::{self, batched_call::Method};
use tokio::time::Instant;

use super::{Unary, micros, to_spec};
use crate::dispatch::Dispatcher;
use crate::transport::unary::Idempotency;
use crate::transport::unary::random_key;
use crate::{CheckSpec, Decision, Error, ErrorKind};

/// The way in which the repeats of a call are recognized.
#[derive(Clone)]
pub(super) enum Identity {
    Request(v1::RequestId),
    /// An idempotency key. Without one it is empty, and the call is not safe to repeat.
    Key(String),
}

impl Identity {
    /// Returns the request ID, and the idempotency key or an empty one.
    pub(super) fn into_wire(self) -> (Option<v1::RequestId>, String) {
        match self {
            Identity::Request(request) => (Some(request), String::new()),
            Identity::Key(key) => (None, key),
        }
    }
}

/// The state of one call that charges.
pub(super) struct Charge<'a> {
    unary: &'a Unary,
    identity: Identity,
    started: Instant,
    deadline: Instant,
    /// The kind of error of an attempt in a frame that may have been executed.
    lost: Option<ErrorKind>,
    /// Whether a frame has been refused as a repeat. The attempt may then hold the grant.
    may_hold: bool,
}

impl Unary {
    /// Starts a call that charges.
    pub(super) fn charge(&self) -> Result<Charge<'_>, Error> {
        let retry = self.is_retry || self.keeps_denials.unwrap_or(self.request_id.is_none());
        let ttl_us = self.request_ttl.map(micros);
        let request = |id| Identity::Request(v1::RequestId { id, ttl_us, retry, attempt: self.attempt });
        let identity = match (self.request_id.as_ref().or(self.generated_id.as_ref()), &self.idempotency_key) {
            (Some(_), Some(_)) => {
                return Err(Error::invalid("the call has both a request ID and an idempotency key; send one of them"));
            }
            (Some(id), None) => request(id.to_string()),
            (None, None) if self.generates_keys && self.connections.has_request_ids.load(Ordering::Relaxed) => {
                request(random_key()?)
            }
            (None, None) if self.generates_keys => Identity::Key(random_key()?),
            (None, _) => Identity::Key(self.key()?),
        };
        let mut timeout = self.deadline;
        if let Identity::Request(request) = &identity {
            request.retention().map_err(|problem| Error::invalid(problem.to_string()))?;
            // A resend after the record has expired would be charged again.
            timeout = self.request_ttl.map_or(timeout, |ttl| timeout.min(ttl / 2));
        }
        let started = Instant::now();
        Ok(Charge { unary: self, identity, started, deadline: started + timeout, lost: None, may_hold: false })
    }
}

impl Charge<'_> {
    /// Returns the request ID with which the call was sent, if any.
    pub(super) fn into_request(self) -> Option<v1::RequestId> {
        self.identity.into_wire().0
    }

    /// Returns the client that prechecks a call of this many `limits`. A node cannot precheck a call with a generated ID,
    /// because only its sender knows that it is no repeat.
    fn prechecker(&self, limits: usize) -> Option<&Arc<Dispatcher>> {
        let Unary { request_id, idempotency_key, generates_keys, is_retry, dispatcher, .. } = self.unary;
        let is_new = *generates_keys && request_id.is_none() && idempotency_key.is_none() && !is_retry;
        if is_new && limits > 1 { dispatcher.as_ref() } else { None }
    }

    fn caller_deadline(&self) -> Instant {
        self.unary.late.as_ref().map_or(self.deadline, |late| late.abandoned_at)
    }

    /// Returns the denial of a call with these `limits`, if a precheck gets one.
    pub(super) async fn try_precheck(&self, limits: &[v1::CallerLimit], max_delay_us: Option<u64>) -> Option<Decision> {
        let dispatcher = self.prechecker(limits.len())?;
        let deadline = self.caller_deadline();
        if !dispatcher.should_precheck(limits.iter().map(|it| (&*it.policy, &*it.key)), self.started, deadline) {
            return None;
        }
        let denial = Box::pin(dispatcher.precheck(&to_spec(limits, max_delay_us), deadline)).await?;
        self.unary.replayed.store(false, Ordering::Relaxed);
        self.remember_denials(&denial);
        Some(denial)
    }

    /// Remembers the keys that deny in the call's `decision`, for later prechecks.
    pub(super) fn remember_denials(&self, decision: &Decision) {
        if let Some(dispatcher) = self.prechecker(decision.limits.len()) {
            dispatcher.remember_denied_keys(decision, self.started, self.caller_deadline());
        }
    }

    /// Returns the decision on `call`, if a frame of the caller's client gets one.
    pub(super) async fn try_frame(&mut self, call: &v1::LimitsCheckRequest) -> Option<Decision> {
        let Identity::Request(request) = &mut self.identity else { return None };
        // A frame carries neither a handle nor a replay.
        if call.refundable || call.require_permit || self.unary.is_retry {
            return None;
        }
        let dispatcher = self.unary.dispatcher.as_ref()?;
        // Only the frame's session can tell a late grant from that of an earlier call, so it gets the whole deadline.
        let cancellation = self.unary.late.as_ref().map(|late| &late.cancellation);
        let spec = CheckSpec { always_waits: cancellation.is_some(), ..to_spec(&call.limits, call.max_delay_us) };
        let mut deadline = self.deadline;
        if !spec.always_waits {
            // The endpoints may be reachable where the leader is not, so they keep half of a long deadline.
            deadline = deadline.min(Instant::now() + dispatcher.deadline.max(self.unary.deadline / 2));
        }
        match dispatcher.try_request(spec, request.clone(), deadline, cancellation).await? {
            Ok(decision) => {
                self.unary.replayed.store(false, Ordering::Relaxed);
                return Some(decision);
            }
            // The engine drops a canceled command that it has not sent.
            Err(error) if error.kind() == ErrorKind::Closed && cancellation.is_some_and(|it| it.is_canceled()) => {}
            Err(error) if error.may_have_charged() => (request.retry, self.lost) = (true, Some(error.kind())),
            Err(error) => self.may_hold = request.attempt.is_some() && error.kind() == ErrorKind::Invalid,
        }
        None
    }

    /// Sends the call that `method` makes of an identity. Also returns whether the response is a replay.
    pub(super) async fn send<A: Message + Default>(
        &mut self,
        method: impl Fn(Identity) -> Method,
    ) -> Result<(A, bool), Error> {
        let is_retry = self.unary.is_retry;
        let result = self.send_attempts(method).await;
        if is_retry || self.may_hold { result.map_err(Error::after_earlier_attempt) } else { result }
    }

    async fn send_attempts<A: Message + Default>(
        &mut self,
        method: impl Fn(Identity) -> Method,
    ) -> Result<(A, bool), Error> {
        let Charge { unary, ref mut identity, deadline, lost, .. } = *self;
        // A call that may have been executed needs its answer, even if its caller has gone.
        let uncancelable = (lost.is_some() && unary.late.is_some()).then(|| Unary { late: None, ..unary.clone() });
        let unary = uncancelable.as_ref().unwrap_or(unary);
        let mut may_skip_denial = !unary.is_retry && unary.keeps_denials.is_none();
        loop {
            let is_generated = unary.request_id.is_none() && matches!(identity, Identity::Request(_));
            let idempotency = match &identity {
                Identity::Key(key) if key.is_empty() => Idempotency::NonIdempotent,
                _ => Idempotency::Idempotent,
            };
            let timeout = deadline.saturating_duration_since(Instant::now());
            match (unary.call_with(idempotency, timeout, Some(method(identity.clone()))).await, &lost) {
                (Err(error), Some(lost)) if error.kind().is_unavailable() => {
                    let advice = "it may have been executed; repeat it with the same request ID as a retry";
                    return Err(
                        Error::new(*lost, format!("no node completed the call in time; {advice}")).charged(true)
                    );
                }
                (Err(error), Some(_)) => return Err(error.charged(true)),
                // The endpoints now lead to an older cluster, which forbids unknown calls if it authenticates.
                (Err(error), None)
                    if is_generated
                        && !error.may_have_charged()
                        && matches!(error.kind(), ErrorKind::Unsupported | ErrorKind::Forbidden) =>
                {
                    unary.connections.has_request_ids.store(false, Ordering::Relaxed);
                    *identity = Identity::Key(random_key()?);
                }
                // The quota of stored denials may be full. This error is not stored either, so it is no safer than a
                // denial without a record.
                (Err(error), None)
                    if is_generated
                        && may_skip_denial
                        && !error.may_have_charged()
                        && error.kind() == ErrorKind::IdempotencyFull =>
                {
                    may_skip_denial = false;
                    if let Identity::Request(request) = identity {
                        request.retry = false;
                    }
                }
                (result, _) => return result,
            }
        }
    }
}
