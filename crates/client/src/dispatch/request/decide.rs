//! Decides a client's check or reservation that has a request ID.
//!
//! The call waits for the topology, obeys the circuit breaker and falls back as one without an ID does. Neither a lease nor the
//! denial cache may answer, because a repeat must get its grant.

use std::sync::{Arc, PoisonError};
use std::time::Duration;

use futures::FutureExt as _;
use tokio::time::Instant;

use super::life_cycle::{Ending, Event};
use super::terms::Terms;
use super::{Call, Request, to_spec, to_wire};
use crate::dispatch::{Dispatcher, response_timeout};
use crate::local::fallback::{Fallback, FallbackOptions};
use crate::telemetry::observe;
use crate::time::to_duration;
use crate::types::request::RequestId;
use crate::{CheckSpec, Decision, Error, caps};

impl Dispatcher {
    pub(crate) fn request(self: &Arc<Self>, id: RequestId) -> Request {
        Request::new(self.unary(None), id)
    }

    /// Decides a check, or the reservation that `options` describe, and finishes it. `timeout` is the caller's own, if any.
    pub(crate) async fn decide_request(
        self: &Arc<Self>,
        request: &mut Request,
        mut spec: CheckSpec<'_>,
        timeout: Option<Duration>,
        options: FallbackOptions,
    ) -> Result<Decision, Error> {
        let start = observe::start_timer();
        let has_fallback = self.may_allow(&spec, options);
        let least =
            if options.reserve.is_some() { caps::LIMITS_TIMEOUT } else { response_timeout(caps::FAIL_CLOSED_DEADLINE) };
        let default_timeout = if has_fallback { self.deadline } else { self.deadline.max(least) };
        let deadline = Instant::now() + timeout.map_or(default_timeout, response_timeout);
        // The longer default outlasts an election, so it outwaits an open breaker until that has become an outage.
        let obeys_breaker = has_fallback || timeout.is_some();
        request.unary.default_wait = (!obeys_breaker).then_some(default_timeout);
        let result = async {
            self.admit_request(&mut spec, deadline, obeys_breaker).await?;
            let _guard = self.enter(deadline).await?;
            request.call = match (to_wire(&mut spec)?, options.reserve) {
                (check, None) => Call::Check(check),
                (check, Some(ttl)) => Call::reservation(check, Some(to_duration(ttl))),
            };
            let terms = Terms::of(&request.id, spec.late.is_some());
            self.number_attempt(request, terms);
            let checked = request.run(&mut spec, terms, deadline).await?;
            Ok(request.with_charge(checked).decision)
        };
        let result = result.await.map_err(|error| request.life.earlier().cover(error));
        if obeys_breaker && result.as_ref().is_err_and(|error| error.kind().is_unavailable()) {
            // The circuit breakers do not see the failures of unary calls.
            spec.limits.iter().for_each(|limit| self.peek_in_background(limit.clone(), Instant::now() + self.deadline));
        }
        if quorate_core::planted!(RefusedCallSentLater)
            && result.as_ref().is_err_and(|error| !error.may_have_charged())
            && let Ok(check) = to_wire(&mut spec)
        {
            let copy = Request::new(self.unary(Some(caps::GIVE_UP_TIMEOUT)), RequestId::new(&*request.text));
            let send = async move { copy.check(Call::Check(check.clone()), to_spec(&check.limits, None)).await };
            self.background_refunds.spawn(send.map(drop).boxed());
        }
        // A unary call reports failed TLS handshakes as an outage, but a refusal must not fail open.
        let is_refused = result.is_err() && self.engine.endpoint_errors.is_refused();
        let fallback = if is_refused { Some(Fallback::FailClosed) } else { options.fallback };
        let result = self.finish_check(&mut spec, FallbackOptions { fallback, ..options }, start, result);
        let ending = match &result {
            Ok(decision) if decision.allowed => Ending::Served,
            Ok(_) => Ending::Denied,
            Err(error) => Ending::Failed { may_have_charged: error.may_have_charged() },
        };
        request.conclude(Event::Finish(ending));
        result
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

    /// Gives the call its attempt number, if its `terms` need one. All attempts of a waiting call share it.
    fn number_attempt(&self, request: &mut Request, terms: Terms) {
        let id = &request.id;
        let number = || {
            if quorate_core::planted!(AttemptsShareNumber)
                && id.identity.is_supplied_id()
                && terms.gives_up_late_grants()
            {
                return id.text.bytes().fold(1, |hash: u64, byte| hash.wrapping_mul(31).wrapping_add(byte.into()));
            }
            self.attempt_numbers.lock().unwrap_or_else(PoisonError::into_inner).seed()
        };
        if request.attempt.is_none() {
            request.attempt = terms.own_attempt(id, number);
        }
    }
}
