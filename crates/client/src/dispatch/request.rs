//! Runs checks and reservations that have a request ID.
//!
//! A frame serves the usual case: the first use of a check's ID, with keys that no split can divide. A unary call serves all
//! others, and reaches the same record. Neither a lease nor the denial cache may answer, because a repeat must get its grant.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use quorate_core::key::route;
use quorate_core::{Micros, ShardVersion};
use quorate_proto::v1;
use tokio::time::{Instant, timeout_at};

use super::background::Detachable;
use super::unary::to_wire;
use super::{Dispatcher, into_decision, response_timeout};
use crate::local::fallback::{Fallback, FallbackOptions};
use crate::queue::outcome::Failure;
use crate::queue::reply::ReplySlot;
use crate::telemetry::observe;
use crate::time::to_duration;
use crate::types::request::{Ended, Origin, RequestId};
use crate::{CheckSpec, Decision, Error, ErrorKind, caps};

/// A call that owns its data, so that it can outlive its caller.
struct Request {
    dispatcher: Arc<Dispatcher>,
    id: RequestId,
    call: v1::LimitsCheckRequest,
    /// The time to live, for a reservation.
    reserve: Option<Micros>,
    /// The caller's deadline, if the call outlasts it.
    abandoned_at: Option<Instant>,
}

impl Request {
    /// Returns the answer to the ID, or to the first of its successors that the caller accepts, and the ID that has it.
    async fn run(mut self, deadline: Instant) -> Result<(Decision, RequestId), Error> {
        let may_advance = self.id.charges_if_refunded || self.id.skips_denials;
        loop {
            let mut unary =
                self.dispatcher.unary(Some(deadline.saturating_duration_since(Instant::now()))).with_id(&self.id);
            unary.abandoned_at = self.abandoned_at;
            let call = if may_advance { self.call.clone() } else { std::mem::take(&mut self.call) };
            let decision = match self.reserve {
                None => unary.check(call).await?.decision,
                Some(ttl) => unary.reserve(call.limits, Some(to_duration(ttl))).await?.decision,
            };
            let is_refunded = decision.ended.as_ref().is_some_and(Ended::is_refunded_in_full);
            let is_stored_denial = decision.replayed && !decision.allowed;
            if !(is_refunded && self.id.charges_if_refunded || is_stored_denial && self.id.skips_denials) {
                return Ok((decision, self.id));
            }
            self.id.advance();
        }
    }
}

impl Dispatcher {
    /// Decides a check with `id`, or the reservation that `options` describe, and finishes it. `timeout` is the caller's
    /// own, if any. Afterwards `id` is the successor that has the answer, if the call needed one.
    pub(crate) async fn decide_request(
        self: &Arc<Self>,
        mut spec: CheckSpec<'_>,
        id: &mut RequestId,
        timeout: Option<Duration>,
        options: FallbackOptions,
    ) -> Result<Decision, Error> {
        let start = observe::start_timer();
        let is_retry = id.is_retry;
        let finish = |mut spec: CheckSpec<'_>, result: Result<Decision, Error>| {
            let result = if is_retry { result.map_err(Error::after_earlier_attempt) } else { result };
            // A unary call reports failed TLS handshakes as an outage, but a refusal must not fail open.
            let is_refused = result.is_err() && self.engine.endpoint_errors.is_refused();
            let fallback = if is_refused { Some(Fallback::FailClosed) } else { options.fallback };
            self.finish_check(&mut spec, FallbackOptions { fallback, ..options }, start, result)
        };
        let has_fallback = self.may_allow(&spec, options);
        let default_timeout = if has_fallback { self.deadline } else { self.deadline.max(caps::LIMITS_TIMEOUT) };
        let deadline = Instant::now() + timeout.map_or(default_timeout, response_timeout);
        let admitted = async {
            let shared = self.admit_request(&mut spec, id, deadline, has_fallback).await?;
            Ok((self.enter(deadline).await?, to_wire(spec.clone())?, shared))
        };
        let (_guard, call, shared) = match admitted.await {
            Ok(admitted) => admitted,
            Err(error) => return finish(spec, Err(error)),
        };
        let refunds_if_late = spec.late.is_some() || id.origin == Origin::Generated;
        let abandoned_at = refunds_if_late.then_some(deadline);
        let request =
            Request { dispatcher: Arc::clone(self), id: id.clone(), call, reserve: options.reserve, abandoned_at };
        let mut late = None;
        let result = if refunds_if_late {
            let run = request.run(deadline + caps::BACKGROUND_REFUND_TIMEOUT).boxed();
            let run = late.insert(Detachable::new(run, move |rest| self.refund_late_grant(shared, rest)));
            timeout_at(deadline, run).await.unwrap_or_else(|_| Err(no_response()))
        } else {
            request.run(deadline).await
        };
        let result = result.map(|(decision, answered)| {
            *id = answered;
            decision
        });
        if has_fallback && result.as_ref().is_err_and(|error| error.kind().is_unavailable()) {
            self.probe(&spec);
        }
        let result = finish(spec, result);
        if let (Some(late), Ok(Decision { allowed: true, .. })) = (late, &result) {
            late.cancel();
        }
        result
    }

    /// Validates the call, and waits until it may be sent. A call without a fallback waits out an open circuit breaker.
    /// Returns its [`shared_name`].
    async fn admit_request(
        &self,
        spec: &mut CheckSpec<'_>,
        id: &RequestId,
        deadline: Instant,
        has_fallback: bool,
    ) -> Result<Option<Box<[u8]>>, Error> {
        spec.validate()?;
        if self.engine.close.is_closed() {
            return Err(Error::closed());
        }
        if spec.late.is_some() && self.takes_permit(spec) {
            return Err(Error::invalid(
                "repeats of a request ID would share one permit; check the concurrency limit separately, without an ID",
            ));
        }
        if has_fallback
            && !self.has_long_deadline(deadline)
            && let Some(error) = self.breaker_error(spec)
        {
            return Err(error);
        }
        let shared = shared_name(spec, id);
        // A repeat must not be served on a grant that this client is about to refund.
        if let Some(mut refund) = shared.as_ref().and_then(|name| self.late_requests.latest(name)) {
            drop(timeout_at(deadline, refund.changed()).await.map_err(|_| no_response())?);
        }
        Ok(shared)
    }

    /// Waits in the background for the answer to a call whose caller has gone, and refunds a grant.
    fn refund_late_grant(
        self: &Arc<Self>,
        shared: Option<Box<[u8]>>,
        answer: impl Future<Output = Result<(Decision, RequestId), Error>> + Send + 'static,
    ) {
        let is_shared = shared.is_some();
        let earlier = shared.as_ref().and_then(|name| self.late_requests.latest(name));
        let pending = shared.map(|name| self.late_requests.start(vec![name]));
        let dispatcher = Arc::clone(self);
        self.background_refunds.spawn(Box::pin(async move {
            // A replay may be the grant of another call, which has been served.
            if let Ok((Decision { stored: Some(stored), replayed, .. }, _)) = answer.await
                && !(replayed && is_shared)
            {
                dispatcher.refund_unused(stored).await;
            }
            // Repeats wait only for the latest call, but an overlapping one may be the one that refunds.
            if let Some(mut earlier) = earlier {
                drop(earlier.changed().await);
            }
            drop(pending);
        }));
    }

    /// Peeks at the limits in frames, since the circuit breakers do not see the failures of unary calls.
    fn probe(&self, spec: &CheckSpec<'_>) {
        for limit in &spec.limits {
            if let Ok(outcome) = self.submit(&mut CheckSpec::from(limit.clone()).peek(), Instant::now() + self.deadline)
            {
                crate::task::spawn(outcome.map(drop));
            }
        }
    }

    /// Makes one attempt to decide a validated check in a frame. Returns `None` if no frame can carry it.
    pub(crate) async fn try_request(
        &self,
        mut spec: CheckSpec<'_>,
        request: v1::RequestId,
        deadline: Instant,
    ) -> Option<Result<Decision, Error>> {
        let version = self.engine.routes.load().as_ref()?.topology.cluster_version;
        let has_one_route =
            spec.limits.windows(2).all(|two| route(two[0].key.as_bytes()) == route(two[1].key.as_bytes()));
        if version < ShardVersion::REQUEST_IDS.get() || spec.peek || !has_one_route || self.takes_permit(&spec) {
            return None;
        }
        if !spec.always_waits && self.breaker_error(&spec).is_some() {
            return None;
        }
        spec.request = Some(Box::new(request));
        let slot = |deadline| ReplySlot::overdue_at(deadline, Instant::now() + self.deadline);
        let outcome = self.submit_with_slot(&mut spec, deadline, None, slot).ok()?.await;
        let decision = outcome.map_err(Failure::into_error).and_then(|answer| into_decision(&answer, &mut spec));
        // A refund by its receipt would leave the stored grant standing.
        Some(decision.map(|decision| Decision { charge_taken: true, ..decision }))
    }
}

/// Returns what the repeats of a validated call have in common, or `None` if the client has generated its ID.
fn shared_name(spec: &CheckSpec<'_>, id: &RequestId) -> Option<Box<[u8]>> {
    let route = route(spec.limits[0].key.as_bytes());
    (id.origin != Origin::Generated).then(|| [&route.len().to_le_bytes(), route, id.text.as_bytes()].concat().into())
}

fn no_response() -> Error {
    let text = "the cluster did not respond in time; the call may have been charged";
    Error::new(ErrorKind::Deadline, text).charged(true)
}
