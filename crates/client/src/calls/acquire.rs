//! [`Acquire`]: a check that waits until the request may proceed, instead of returning a denial.

use std::future::IntoFuture;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use quorate_core::{AlgorithmDef, Floor, Micros, PolicyDef};
use tokio::time::{Instant, sleep, timeout_at};

use crate::caps;
use crate::dispatch::Dispatcher;
use crate::dispatch::auto_refund::RefundGuard;
use crate::dispatch::permits::Stopwatch;
use crate::dispatch::waiters::Place;
use crate::error::{Error, ErrorKind};
use crate::local::fallback::{Fallback, FallbackOptions};
use crate::telemetry::observe::{self, StartTime};
use crate::types::charge::Charge;
use crate::types::check_spec::{CheckSpec, Limit};
use crate::types::decision::{DecidedBy, Decision, LimitDecision};
use crate::types::policies::Property;

/// A call that waits until its limits allow the request. Created by [`Client::acquire`](crate::Client::acquire) and
/// [`Client::acquire_all`](crate::Client::acquire_all); it does nothing until it is awaited.
///
/// With a **leaky bucket**, it takes a slot in the bucket's queue and sleeps until that slot is due. With **any other
/// algorithm**, it checks again when enough of the limit has recovered, and at least twice a second, because a
/// settlement can free units earlier. A **concurrency limit** is polled with a backoff until the deadline. Under
/// **`block_for`** the call peeks before it checks, so that waiting starts no block, unless another caller takes the
/// units in between.
///
/// The waiters of one client with the same limits and floors are served in order, whatever their costs. Among clients,
/// the units go to the one that checks first.
///
/// It resolves to a [`Decision`]:
///
/// - If the decision is allowed, the request may proceed immediately.
/// - If it is denied, the limit cannot allow the request within the [deadline](Self::deadline). The denial is returned
///   as soon as that is known, without waiting for the deadline. [`retry_after`](Decision::retry_after) is then the
///   deadline that would have been long enough without other callers, or `None` if the cost can never be granted.
///   While reservations hold units of a token bucket that denies, the call waits for their settlement instead.
///
/// If the cluster is unavailable, the call waits for it until the deadline.
///
/// # Cancellation
///
/// Dropping the future refunds its charge in the background, so that later callers do not wait behind a canceled one. A
/// leaky bucket can only release the last slot of its queue: a slot with others behind it stays taken.
///
/// # Examples
///
/// ```
/// # async fn f(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
/// use std::time::Duration;
/// let decision = client.acquire("calls-to-partner", "partner-7").deadline(Duration::from_secs(5)).await?;
/// if decision.allowed {
///     // call the partner now
/// } else {
///     println!("too busy; it would take {:?}", decision.retry_after);
/// }
/// # Ok(()) }
/// # quorate_client::testing::example(f);
/// ```
#[derive(Debug)]
#[must_use = "an `Acquire` does nothing until it is awaited"]
pub struct Acquire<'a> {
    dispatcher: &'a Arc<Dispatcher>,
    spec: CheckSpec<'a>,
    deadline: Duration,
    fallback: Option<Fallback>,
    /// The time to live, if each attempt is a reservation.
    reserve: Option<Micros>,
}

impl<'a> Acquire<'a> {
    pub(crate) fn new(dispatcher: &'a Arc<Dispatcher>, spec: CheckSpec<'a>) -> Self {
        Acquire { dispatcher, spec, deadline: caps::ACQUIRE_TIMEOUT, fallback: None, reserve: None }
    }

    /// Makes each attempt a reservation with this `ttl`.
    pub(super) fn reserving(self, ttl: Micros, fallback: Option<Fallback>) -> Self {
        Acquire { reserve: Some(ttl), fallback, ..self }
    }

    /// Sets the cost in units, from 0 to 10^12. The default is 1.
    pub fn cost(mut self, units: u64) -> Self {
        self.spec.limits.iter_mut().for_each(|limit| limit.cost = units);
        self
    }

    /// Sets a caller-supplied limit. See [`Limit::limit`](crate::Limit::limit).
    pub fn limit(mut self, units: u64) -> Self {
        self.spec.set_caller_limit(units);
        self
    }

    /// Sets a caller-supplied window for the key. See [`Limit::window`](crate::Limit::window).
    pub fn window(mut self, length: Duration) -> Self {
        self.spec.set_caller_window(length);
        self
    }

    /// Sets a floor for every limit of this call. See [`Limit::leave`](crate::Limit::leave).
    pub fn leave(mut self, floor: impl Into<Floor>) -> Self {
        self.spec.set_floor(floor.into());
        self
    }

    /// Sets the longest time to wait, counted from when the call is awaited. The default is 10 s and the maximum is one
    /// hour. The call can overrun this by the latency of the cluster's last response, up to the client's deadline.
    ///
    /// If the cluster does not respond within the client's own [deadline](crate::ClientBuilder::deadline), the policy's
    /// `on_unavailable` setting may allow the request; anything that the cluster charges afterwards is refunded. If the
    /// setting does not allow it, as with `fail_closed`, the call waits for the cluster until the deadline set here.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = deadline;
        self
    }

    /// Overrides the fallback for every attempt of this call. See
    /// [`Check::on_unavailable`](crate::Check::on_unavailable).
    pub fn on_unavailable(mut self, fallback: Fallback) -> Self {
        self.fallback = Some(fallback);
        self
    }

    /// Returns the decision, and a stopwatch that was started before the attempt that got it.
    pub(super) async fn run(mut self) -> Result<(Decision, Stopwatch), Error> {
        let until = Instant::now() + self.deadline.min(caps::DEADLINE_MAX);
        self.spec.validate().map_err(|error| observe::check_rejected(observe::start_timer(), &self.spec, error))?;
        let dispatcher = self.dispatcher;
        let mut place = dispatcher.waiters.arrive(&self.spec);
        let mut polls = 0;
        loop {
            if !place.is_turn()
                && let Some(denial) = self.wait_in_line(&place, until).await?
            {
                return Ok((denial, Stopwatch::start(dispatcher)));
            }
            let asked = Stopwatch::start(dispatcher);
            let mut decision = self.decide(until).await?;
            if decision.allowed {
                place.leave(Some(&decision));
                if let Some(delay) = decision.delay.take() {
                    let refund_guard = RefundGuard::new(dispatcher, Charge::from_decision(&decision));
                    sleep(delay).await;
                    refund_guard.keep();
                }
                return Ok((decision, asked));
            }
            polls += 1;
            let Some(pause) = self.pause(&mut decision, until, polls) else { return Ok((decision, asked)) };
            place.join(&self.spec);
            // The others ask as soon as they are first, whatever they were told.
            if place.is_turn() {
                sleep(pause.max(caps::ACQUIRE_MIN_BACKOFF)).await;
            } else if timeout_at(until, place.turn()).await.is_ok() {
                polls = 0;
            }
        }
    }

    /// Waits behind earlier callers. Returns a denial instead if the call's turn comes too late, or would not help.
    async fn wait_in_line(&self, place: &Place<'_>, until: Instant) -> Result<Option<Decision>, Error> {
        let mut peeked = tokio::select! {
            biased;
            () = place.turn() => return Ok(None),
            peeked = self.attempt(until, true) => peeked?,
        };
        if !peeked.allowed && self.pause(&mut peeked, until, 1).is_none() {
            return Ok(Some(peeked));
        }
        if Instant::now() < until {
            if timeout_at(until, place.turn()).await.is_ok() {
                return Ok(None);
            }
            peeked = self.attempt(until, true).await?;
        }
        if peeked.allowed {
            // The units are there, but an earlier caller is waiting for them.
            let retry_after = Some(caps::ACQUIRE_POLL_INTERVAL);
            (peeked.allowed, peeked.delay, peeked.retry_after) = (false, None, retry_after);
            for limit in peeked.limits.iter_mut().filter(|limit| !limit.shadow) {
                (limit.allowed, limit.delay, limit.retry_after) = (false, None, retry_after);
            }
        }
        Ok(Some(peeked))
    }

    /// Asks a lease or the cluster once, and charges the limits if they allow the request.
    async fn decide(&mut self, until: Instant) -> Result<Decision, Error> {
        let (dispatcher, options, start) = (self.dispatcher, self.options(), observe::start_timer());
        if self.reserve.is_none()
            && let Some(granted) = dispatcher.leased_decision(&mut self.spec, Instant::now())
        {
            return dispatcher.finish_check(&mut self.spec, options, start, Ok(granted));
        }
        // A reservation has no `max_delay`, so only a peek can tell that a leaky bucket's slot would be too late.
        let peek_first = dispatcher.involves(&self.spec, Property::Blocking) || self.reserves_slot();
        let decision = self.attempt(until, peek_first).await?;
        if peek_first && decision.allowed { self.attempt(until, false).await } else { Ok(decision) }
    }

    fn reserves_slot(&self) -> bool {
        self.reserve.is_some()
            && self.spec.limits.iter().any(|limit| {
                let is_leaky = |policy: &PolicyDef| matches!(policy.algorithm, AlgorithmDef::LeakyBucket { .. });
                limit.options.is_fixed && self.dispatcher.with_policy(limit.policy, is_leaky) == Some(true)
            })
    }

    /// Returns the time until the next attempt after `denial`. Returns `None` if the call should end, and then sets the
    /// denial's `retry_after` to the wait that it would have needed.
    fn pause(&self, denial: &mut Decision, until: Instant, polls: u32) -> Option<Duration> {
        if denial.decided_by == DecidedBy::Local {
            // A local denial is never permanent: the cluster may come back and grant a cost that exceeds this client's
            // share.
            denial.retry_after = denial.retry_after.or(Some(caps::LOCAL_RETRY_AFTER_MAX));
        }
        let left = until.saturating_duration_since(Instant::now());
        let retry_after = denial.retry_after?;
        let (mut certain, mut required, mut pause) = (Duration::ZERO, retry_after, retry_after.min(left));
        for limit in denial.limits.iter().filter(|limit| !limit.allowed && !limit.shadow) {
            let mut wait = limit.retry_after.unwrap_or(retry_after);
            if self.dispatcher.is_leaky_bucket(limit.id) {
                // Without other callers, the request proceeds once the queue has drained.
                wait = wait.max(limit.reset_after);
            } else if self.dispatcher.has_property(&limit.policy, Property::Concurrency) {
                pause = pause.min(self.dispatcher.backoff(polls));
            } else {
                pause = pause.min(caps::ACQUIRE_POLL_INTERVAL);
            }
            required = required.max(wait);
            certain = certain.max(if self.may_be_freed(limit) { Duration::ZERO } else { wait });
        }
        if left.is_zero() || certain > left {
            denial.retry_after = Some(required);
            return None;
        }
        Some(pause.max(certain.min(retry_after).min(caps::ACQUIRE_POLL_INTERVAL)))
    }

    /// Returns whether a release or a settlement is likely to help before the limit's `retry_after`.
    fn may_be_freed(&self, denied: &LimitDecision) -> bool {
        let is_held = |limit: &Limit<'_>| denied.is_for(limit) && !limit.options.is_fixed;
        (self.reserve.is_some() && self.spec.limits.iter().any(is_held))
            || self.dispatcher.has_property(&denied.policy, Property::Concurrency)
            || self.dispatcher.has_holds(denied)
    }

    /// Makes one attempt. It submits a single command, because a second one could charge twice. Dropping the future
    /// refunds the charge.
    async fn attempt(&self, until: Instant, peek: bool) -> Result<Decision, Error> {
        let (dispatcher, start) = (self.dispatcher, observe::start_timer());
        // The last attempt starts when the time is up, and a slow answer must not turn its denial into an error.
        let timeout = dispatcher.deadline.max(caps::ACQUIRE_RESPONSE_TIMEOUT);
        let guard = dispatcher.enter(until.max(Instant::now() + timeout)).await;
        let guard = guard.map_err(|error| observe::check_rejected(start, &self.spec, error))?;
        let now = Instant::now();
        let deadline = until.max(now + timeout);
        let mut spec = self.next_spec(until, peek);
        // If the fallback may allow the request after the client's deadline, the circuit breaker counts a timeout at
        // that point already.
        let overdue_at = if dispatcher.may_allow(&spec, self.options()) { now + dispatcher.deadline } else { deadline };
        let breaker_error = dispatcher.breaker_error(&mut spec);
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

impl<'a> IntoFuture for Acquire<'a> {
    type Output = Result<Decision, Error>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let policy = self.spec.limits.first().map(|limit| limit.policy);
        observe::call("acquire", policy, async { Ok(self.run().await?.0) })
    }
}

fn no_response() -> Error {
    let text = "the cluster did not respond within the client's deadline; if it still charges this acquire, the charge is refunded";
    Error::new(ErrorKind::Deadline, text).charged(true)
}
