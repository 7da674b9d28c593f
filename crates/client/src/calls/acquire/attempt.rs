//! One attempt of a waiting call.

use std::sync::Arc;

use tokio::time::{Instant, sleep};

use super::Acquire;
use crate::caps;
use crate::dispatch::request::Request;
use crate::error::{Error, ErrorKind};
use crate::local::fallback::FallbackOptions;
use crate::telemetry::observe::{self, StartTime};
use crate::types::check_spec::CheckSpec;
use crate::types::decision::Decision;
use crate::types::policies::Property;

impl<'a> Acquire<'a> {
    /// Asks a lease or the cluster once, and charges the limits if they allow the request.
    pub(super) async fn decide(
        &mut self,
        until: Instant,
        has_waited: bool,
        request: Option<&mut Request>,
    ) -> Result<Decision, Error> {
        let (dispatcher, options, start) = (self.dispatcher, self.options(), observe::start_timer());
        if self.reserve.is_none()
            && self.request.is_none()
            && let Some(granted) = dispatcher.leased_decision(&mut self.spec, Instant::now())
        {
            return dispatcher.finish_check(&mut self.spec, options, start, Ok(granted));
        }
        if self.peeks_first(has_waited) {
            let peeked = self.attempt(until, true).await?;
            if !peeked.allowed {
                return Ok(peeked);
            }
        }
        let Some(request) = request else { return self.attempt(until, false).await };
        let decision = loop {
            let left = until.saturating_duration_since(Instant::now());
            // All attempts and repeats of a check must have the same content. A reservation's delay is no part of that.
            let max_delay = Some(if self.reserve.is_some() { left } else { self.deadline });
            let spec = CheckSpec { max_delay, ..self.spec.clone() };
            let timeout = (left > caps::LIMITS_TIMEOUT && !dispatcher.may_allow(&spec, options)).then_some(left);
            let error = match Box::pin(dispatcher.decide_request(request, spec, timeout, options)).await {
                Ok(decision) => break decision,
                Err(error) => error,
            };
            // One attempt takes at most five minutes, but this call waits out any outage.
            let may_repeat = self.has_callers_id() || !error.may_have_charged();
            if !(error.kind().is_unavailable() && may_repeat) || Instant::now() + caps::ACQUIRE_POLL_INTERVAL > until {
                return Err(error);
            }
            sleep(caps::ACQUIRE_POLL_INTERVAL).await;
        };
        // After a fallback's denial, the attempt may still be granted. A replayed denial has a rollback to finish.
        self.may_be_repeat = (decision.cause.is_some() || decision.replayed) && self.has_callers_id();
        Ok(decision)
    }

    /// Returns whether a real attempt would do harm if it failed.
    fn peeks_first(&self, has_waited: bool) -> bool {
        let may_start_block = self.dispatcher.involves(&self.spec, Property::Blocking);
        // The shards that allow it would be charged until their refund, and a request ID's denial may be stored.
        let is_costly_poll = has_waited && (self.request.is_some() || self.dispatcher.is_multi_shard(&self.spec));
        !self.may_be_repeat && (may_start_block || is_costly_poll)
    }

    /// Returns whether one of the limits is a leaky bucket.
    pub(super) fn is_paced(&self) -> bool {
        let mut policies =
            self.spec.limits.iter().filter_map(|limit| self.dispatcher.with_policy(limit.policy, |policy| policy.id));
        policies.any(|policy| self.dispatcher.is_leaky_bucket(policy))
    }

    /// Makes one attempt. It submits a single command, because a second one could charge twice. Dropping the future
    /// refunds the charge.
    pub(super) async fn attempt(&self, until: Instant, peek: bool) -> Result<Decision, Error> {
        let (dispatcher, start) = (self.dispatcher, observe::start_timer());
        // The last attempt starts when the time is up, and a slow answer must not turn its denial into an error.
        let timeout = dispatcher.deadline.max(caps::ACQUIRE_RESPONSE_TIMEOUT);
        let guard = dispatcher.enter(until.max(Instant::now() + timeout)).await;
        let guard = guard.map_err(|error| observe::check_rejected(start, &self.spec, error))?;
        let now = Instant::now();
        let deadline = until.min(now + caps::DEADLINE_MAX).max(now + timeout);
        let mut spec = self.next_spec(until, peek);
        spec.late = (!peek && self.reserve.is_some()).then(Arc::default);
        // If the fallback may allow the request after the client's deadline, the circuit breaker counts a timeout at
        // that point already.
        let overdue_at = if dispatcher.may_allow(&spec, self.options()) { now + dispatcher.deadline } else { deadline };
        let breaker_error = dispatcher.breaker_error(&spec);
        let decided = tokio::select! {
            biased;
            granted = self.wait_for_fallback(until, peek, start, breaker_error) => return granted,
            decided = dispatcher.run_refundable(&mut spec, deadline, overdue_at, self.options()) => decided,
        };
        drop(guard);
        dispatcher.finish_check(&mut spec, self.options(), start, decided)
    }

    /// Resolves once the fallback allows the request. The fallback is first consulted after the client's deadline, or
    /// immediately if the shard's circuit breaker is open, in which case `breaker_error` is set.
    async fn wait_for_fallback(
        &self,
        until: Instant,
        peek: bool,
        start: StartTime,
        mut breaker_error: Option<Error>,
    ) -> Result<Decision, Error> {
        let dispatcher = self.dispatcher;
        if breaker_error.is_none() {
            sleep(dispatcher.deadline).await;
        }
        loop {
            let mut spec = self.next_spec(until, peek);
            let error = breaker_error.take().unwrap_or_else(no_response);
            let wait = match dispatcher.fall_back(&mut spec, self.options(), error) {
                Ok(granted) if granted.allowed => {
                    return dispatcher.finish_check(&mut spec, self.options(), start, Ok(granted));
                }
                Ok(denied) => denied.retry_after,
                Err(_) => None,
            };
            sleep(wait.unwrap_or(caps::LOCAL_RETRY_AFTER_MAX).max(caps::ACQUIRE_MIN_BACKOFF)).await;
        }
    }

    /// Returns the check for the next attempt, with `max_delay` set to the time left. It is a clone because a decision
    /// takes ownership of the key.
    fn next_spec(&self, until: Instant, peek: bool) -> CheckSpec<'a> {
        let max_delay = Some(until.saturating_duration_since(Instant::now()));
        CheckSpec { always_waits: true, max_delay, peek, ..self.spec.clone() }
    }

    fn options(&self) -> FallbackOptions {
        FallbackOptions { fallback: self.fallback, reserve: self.reserve }
    }
}

fn no_response() -> Error {
    let text = "the cluster did not respond within the client's deadline; if it still charges this acquire, the charge is refunded";
    Error::new(ErrorKind::Deadline, text).charged(true)
}
