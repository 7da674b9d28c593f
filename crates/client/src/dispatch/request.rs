//! Runs checks and reservations that have a request ID.
//!
//! A frame serves the usual case: the first use of a check's ID, with keys that no split can divide. A unary call serves all
//! others, and reaches the same record. Neither a lease nor the denial cache may answer, because a repeat must get its grant.
//!
//! The call waits for the topology, obeys the circuit breaker and falls back as one without an ID does. If it refunds late
//! grants and ends without one, it is [given up](super::give_up).

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use quorate_core::key::route;
use quorate_core::{Micros, ShardVersion};
use quorate_proto::v1;
use tokio::time::Instant;

use super::give_up::{hold_on_check, hold_on_reservation};
use super::late_answer::Late;
use super::unary::{to_reservation, to_wire};
use super::{Dispatcher, into_decision, response_timeout};
use crate::local::fallback::{Fallback, FallbackOptions};
use crate::queue::outcome::Failure;
use crate::queue::reply::{Cancellation, ReplySlot};
use crate::telemetry::observe;
use crate::time::to_duration;
use crate::transport::unary::random_key;
use crate::types::charge::StoredCharge;
use crate::types::request::{CallerKind, Ended, Origin, RequestId};
use crate::{CheckSpec, Decision, Error, ErrorKind, caps};

/// A call that owns its data, so that its give-up can outlive its caller.
pub(super) struct Request {
    dispatcher: Arc<Dispatcher>,
    /// The caller's ID, or the successor that the call has reached.
    pub(super) id: RequestId,
    pub(super) call: v1::LimitsCheckRequest,
    /// The time to live, for a reservation.
    reserve: Option<Micros>,
    /// Whether dropping the request gives its attempt up.
    gives_up: bool,
    /// The wait of a reservation whose caller has not chosen one.
    default_wait: Option<Duration>,
}

impl Request {
    /// Returns the answer to the ID, or to the first of its successors that the caller accepts.
    pub(super) async fn run(&mut self, deadline: Instant, late: Option<Late>) -> Result<Decision, Error> {
        loop {
            let timeout = deadline.saturating_duration_since(Instant::now());
            let mut unary = self.dispatcher.unary(Some(timeout)).with_id(&self.id);
            unary.late.clone_from(&late);
            unary.default_wait = self.default_wait;
            let is_needed_again = self.id.attempt.is_some() || self.id.charges_if_refunded || self.id.skips_denials;
            let call = if is_needed_again { self.call.clone() } else { std::mem::take(&mut self.call) };
            let result = match self.reserve {
                None => unary.check(call).await.map(|checked| checked.decision),
                Some(ttl) => unary.reserve(to_reservation(call, Some(to_duration(ttl)))).await.map(|it| it.decision),
            };
            if !self.moves_on(&result) {
                return result;
            }
            if quorate_core::planted!(SuccessorPerAttempt)
                && let Some(attempt) = &self.id.attempt
            {
                self.id.text = format!("{}:{}", self.id.text, attempt.number).into();
            }
            self.id.advance();
        }
    }

    /// Returns whether the call goes on with its ID's successor. Below cluster version 7, only the client can tell.
    fn moves_on(&self, result: &Result<Decision, Error>) -> bool {
        match result {
            Ok(decision) if decision.allowed => {
                self.id.charges_if_refunded && decision.ended.as_ref().is_some_and(Ended::is_refunded_in_full)
            }
            // The node knows when the rollback is complete. A client could wait in vain for a part that a split has divided.
            Ok(_) if self.id.attempt.is_some() && self.may_hold(result) => false,
            Ok(denial) => self.id.skips_denials && denial.replayed,
            Err(error) => error.kind() == ErrorKind::Superseded && self.id.caller != CallerKind::Gateway,
        }
    }

    /// Returns whether a call that has ended with `result` may have left a charge.
    fn may_hold(&self, result: &Result<Decision, Error>) -> bool {
        match result {
            Ok(decision) => decision.allowed || may_lack_rollback(self.call.limits.iter().map(|it| &it.key), decision),
            Err(error) => error.may_have_charged(),
        }
    }

    fn take_hold(&mut self) -> StoredCharge {
        let call = std::mem::take(&mut self.call);
        match self.reserve {
            None => hold_on_check(&self.id, call),
            Some(ttl) => hold_on_reservation(&self.id, to_reservation(call, Some(to_duration(ttl)))),
        }
    }
}

impl Drop for Request {
    fn drop(&mut self) {
        if self.gives_up {
            let hold = self.take_hold();
            self.dispatcher.give_up(hold);
        }
    }
}

impl Dispatcher {
    /// Decides a check with `id`, or the reservation that `options` describe, and finishes it. `timeout` is the caller's
    /// own, if any. Afterwards `id` has the call's attempt, and is the successor that the call has reached.
    pub(crate) async fn decide_request(
        self: &Arc<Self>,
        mut spec: CheckSpec<'_>,
        id: &mut RequestId,
        timeout: Option<Duration>,
        options: FallbackOptions,
    ) -> Result<Decision, Error> {
        let start = observe::start_timer();
        let has_fallback = self.may_allow(&spec, options);
        let default_timeout = if has_fallback { self.deadline } else { self.deadline.max(caps::LIMITS_TIMEOUT) };
        let deadline = Instant::now() + timeout.map_or(default_timeout, response_timeout);
        // The longer default outlasts an election, so it outwaits an open breaker too.
        let obeys_breaker = has_fallback || timeout.is_some();
        let (is_retry, caller) = (id.is_retry, id.caller);
        let finish = |mut spec: CheckSpec<'_>, result: Result<Decision, Error>| {
            if obeys_breaker && result.as_ref().is_err_and(|error| error.kind().is_unavailable()) {
                self.probe(&spec);
            }
            let result = if is_retry { result.map_err(Error::after_earlier_attempt) } else { result };
            // A unary call reports failed TLS handshakes as an outage, but a refusal must not fail open.
            let is_refused = result.is_err() && self.engine.endpoint_errors.is_refused();
            let fallback = if is_refused { Some(Fallback::FailClosed) } else { options.fallback };
            self.finish_check(&mut spec, FallbackOptions { fallback, ..options }, start, result)
        };
        let admitted = async {
            self.admit_request(&mut spec, deadline, obeys_breaker).await?;
            let guard = self.enter(deadline).await?;
            Ok((guard, to_wire(spec.clone())?, self.number_attempt(id, spec.late.is_some())?))
        };
        let (_guard, call, refunds_if_late) = match admitted.await {
            Ok(admitted) => admitted,
            Err(error) => return finish(spec, Err(error)),
        };
        let mut gives_up = refunds_if_late && id.attempt.is_some();
        if quorate_core::planted!(RefusedCallSentLater) {
            gives_up = false;
        }
        let fails_in_outage = options.reserve.is_some() && !obeys_breaker && !spec.always_waits;
        let default_wait = fails_in_outage.then_some(default_timeout);
        let mut request = Request {
            dispatcher: Arc::clone(self),
            id: id.clone(),
            call,
            reserve: options.reserve,
            gives_up,
            default_wait,
        };
        if refunds_if_late && !gives_up {
            let run = self.run_and_refund_if_late(request, id, deadline, |result| finish(spec, result));
            let mut decision = Box::pin(run).await?;
            // The charge of a replay belongs to an earlier request.
            decision.charge_taken |= caller == CallerKind::Middleware && decision.replayed;
            return Ok(decision);
        }
        let result = request.run(deadline, None).await;
        if quorate_core::planted!(GiveUpNamesFirstId) {
            request.id.clone_from(id);
        }
        id.clone_from(&request.id);
        request.gives_up &= request.may_hold(&result);
        let mut decision = finish(spec, result)?;
        // A request that a fallback serves keeps whatever the cluster still charges.
        request.gives_up &= !decision.allowed;
        if caller == CallerKind::Middleware && decision.stored.is_some() {
            match id.attempt {
                Some(_) => decision.stored = Some(Arc::new(request.take_hold())),
                None => decision.charge_taken |= decision.replayed,
            }
        }
        Ok(decision)
    }

    /// Validates the call, and waits until it may be sent.
    async fn admit_request(
        &self,
        spec: &mut CheckSpec<'_>,
        deadline: Instant,
        obeys_breaker: bool,
    ) -> Result<(), Error> {
        spec.validate()?;
        if self.engine.close.is_closed() {
            return Err(Error::closed());
        }
        self.wait_for_topology(deadline).await?;
        if spec.late.is_some() && self.takes_permit(spec) {
            return Err(Error::invalid(
                "repeats of a request ID would share one permit; check the concurrency limit separately, without an ID",
            ));
        }
        match self.breaker_error(spec) {
            Some(error) if obeys_breaker && !self.has_long_deadline(deadline) => Err(error),
            _ => Ok(()),
        }
    }

    /// Gives the call a number if it may give up or move on; any other pins its charge, which takes no memory. Returns whether
    /// this client must refund a late grant, which the caller has asked for if `is_wanted`.
    fn number_attempt(&self, id: &mut RequestId, is_wanted: bool) -> Result<bool, Error> {
        let refunds_if_late = is_wanted || id.origin == Origin::Generated;
        if !self.has_holders() || id.origin == Origin::IdempotencyKey {
            id.attempt = None;
            return Ok(refunds_if_late);
        }
        // Only a number's creator gives it up.
        if id.caller == CallerKind::Gateway && id.attempt.is_some() {
            return Ok(false);
        }
        if id.origin == Origin::Generated {
            id.text = random_key()?.into();
        }
        if id.attempt.is_none() && (refunds_if_late || id.charges_if_refunded || id.skips_denials) {
            id.number(self.attempt_number());
        }
        Ok(refunds_if_late)
    }

    /// Peeks at the limits in frames, since the circuit breakers do not see the failures of unary calls.
    fn probe(&self, spec: &CheckSpec<'_>) {
        for limit in &spec.limits {
            if let Ok(outcome) = self.submit(&mut CheckSpec::from(limit.clone()).peek(), Instant::now() + self.deadline)
            {
                self.connections.pool.runtime.spawn(outcome.map(drop));
            }
        }
    }

    /// Makes one attempt to decide a validated check in a frame. Returns `None` if no frame can carry it.
    pub(crate) async fn try_request(
        &self,
        mut spec: CheckSpec<'_>,
        request: v1::RequestId,
        deadline: Instant,
        cancellation: Option<&Arc<Cancellation>>,
    ) -> Option<Result<Decision, Error>> {
        let version = self.engine.routes.load().as_ref()?.topology.cluster_version;
        let has_one_route = has_one_route(spec.limits.iter().map(|limit| &limit.key));
        if version < ShardVersion::REQUEST_IDS.get() || spec.peek || !has_one_route || self.takes_permit(&spec) {
            return None;
        }
        if !spec.always_waits && self.breaker_error(&spec).is_some() {
            return None;
        }
        spec.request = Some(Box::new(request));
        let overdue_at = Instant::now() + self.deadline;
        let slot = |deadline| match cancellation {
            Some(cancellation) => ReplySlot::refundable(deadline, overdue_at, Arc::clone(cancellation)),
            None => ReplySlot::overdue_at(deadline, overdue_at),
        };
        let outcome = self.submit_with_slot(&mut spec, deadline, None, slot).ok()?.await;
        let decision = outcome.map_err(Failure::into_error).and_then(|answer| into_decision(&answer, &mut spec));
        // A refund by its receipt would leave the stored grant standing.
        Some(decision.map(|decision| Decision { charge_taken: true, ..decision }))
    }
}

/// Returns whether the node may not have finished the rollback of `denial`, whose limits have these `keys`. A repeat or a
/// give-up then does.
pub(crate) fn may_lack_rollback<'a>(keys: impl ExactSizeIterator<Item = &'a String>, denial: &Decision) -> bool {
    (denial.limits.len() < keys.len() || denial.limits.iter().any(|limit| limit.charged)) && !has_one_route(keys)
}

/// Returns whether no split can divide the `keys`.
fn has_one_route<'a>(keys: impl Iterator<Item = &'a String>) -> bool {
    let mut routes = keys.map(|key| route(key.as_bytes()));
    let first = routes.next();
    routes.all(|other| Some(other) == first)
}
