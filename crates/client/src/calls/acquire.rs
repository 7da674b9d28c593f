//! [`Acquire`]: a check that waits until the request may proceed, instead of returning a denial.

use std::future::IntoFuture;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::time::{Instant, sleep};

use crate::caps;
use crate::dispatch::Dispatcher;
use crate::dispatch::auto_refund::RefundGuard;
use crate::dispatch::permits::Stopwatch;
use crate::error::{Error, ErrorKind};
use crate::local::fallback::{Fallback, FallbackOptions};
use crate::telemetry::observe::{self, StartTime};
use crate::types::charge::Charge;
use crate::types::check_spec::CheckSpec;
use crate::types::decision::{DecidedBy, Decision};
use crate::types::policies::Property;

/// A call that waits until the limit allows the request. Created by [`Client::acquire`](crate::Client::acquire); it
/// does nothing until it is awaited.
///
/// With a **leaky bucket**, it takes a slot in the bucket's queue and sleeps until that slot is due. With **any other
/// algorithm**, it sleeps until enough of the limit has recovered and then checks again. That is not fair: the units go
/// to the caller that checks first, not to the one that has waited longest. A **concurrency limit** is polled with a
/// backoff until the deadline, because a permit can be released at any time. Under **`block_for`** the call peeks
/// before it checks, so that waiting starts no block, unless another caller takes the units in between.
///
/// It resolves to a [`Decision`]:
///
/// - If the decision is allowed, the request may proceed immediately.
/// - If it is denied, the limit cannot allow the request within the [deadline](Self::deadline). The denial is returned
///   as soon as that is known, without waiting for the deadline. [`retry_after`](Decision::retry_after) is then the
///   deadline that would have been long enough without other callers, or `None` if the cost can never be granted.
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
}

impl<'a> Acquire<'a> {
    pub(crate) fn new(dispatcher: &'a Arc<Dispatcher>, spec: CheckSpec<'a>) -> Self {
        Acquire { dispatcher, spec, deadline: caps::ACQUIRE_TIMEOUT, fallback: None }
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

    /// Sets the longest time to wait, counted from when the call is awaited. The default is 10 s and the maximum is one
    /// hour. The call can overrun this by the latency of the cluster's response.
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
        let mut polls = 0;
        loop {
            let (start, asked) = (observe::start_timer(), Stopwatch::start(self.dispatcher));
            if let Some(granted) = self.dispatcher.leased_decision(&mut self.spec, Instant::now()) {
                let options = self.options();
                return Ok((self.dispatcher.finish_check(&mut self.spec, options, start, Ok(granted))?, asked));
            }
            let peek_first = self.dispatcher.involves(&self.spec, Property::Blocking);
            let mut decision = self.attempt(until, peek_first).await?;
            if peek_first && decision.allowed {
                decision = self.attempt(until, false).await?;
            }
            let left = until.saturating_duration_since(Instant::now());
            if decision.allowed {
                let refund_guard = RefundGuard::new(self.dispatcher, Charge::from_decision(&decision));
                sleep(decision.delay.take().unwrap_or_default()).await;
                refund_guard.keep();
                return Ok((decision, asked));
            }
            if decision.decided_by == DecidedBy::Local {
                // A local denial is never permanent: the cluster may come back and grant a cost that exceeds this
                // client's share.
                decision.retry_after = decision.retry_after.or(Some(caps::LOCAL_RETRY_AFTER_MAX));
            }
            if let Some(wait) = self.wait_apart_from_permits(&decision).filter(|wait| *wait < left) {
                polls += 1;
                let backoff = self.dispatcher.backoff(polls).min(decision.retry_after.unwrap_or(left)).min(left);
                sleep(wait.max(backoff).max(caps::ACQUIRE_MIN_BACKOFF)).await;
                continue;
            }
            let required_wait = self.required_wait(&decision);
            match decision.retry_after.filter(|_| !left.is_zero() && required_wait.is_some_and(|wait| wait <= left)) {
                Some(wait) => sleep(wait.max(caps::ACQUIRE_MIN_BACKOFF)).await,
                None => {
                    decision.retry_after = required_wait;
                    return Ok((decision, asked));
                }
            }
        }
    }

    /// Makes one attempt. It submits a single command, because a second one could charge twice. Dropping the future
    /// refunds the charge.
    async fn attempt(&self, until: Instant, peek: bool) -> Result<Decision, Error> {
        let (dispatcher, start) = (self.dispatcher, observe::start_timer());
        let guard = dispatcher.enter(until.max(Instant::now() + caps::ACQUIRE_RESPONSE_TIMEOUT)).await;
        let guard = guard.map_err(|error| observe::check_rejected(start, &self.spec, error))?;
        let now = Instant::now();
        let deadline = until.max(now + caps::ACQUIRE_RESPONSE_TIMEOUT);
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
        FallbackOptions { fallback: self.fallback, reserve: None }
    }

    /// If a concurrency limit denied and a release could help, returns the longest wait of the other limits.
    fn wait_apart_from_permits(&self, denial: &Decision) -> Option<Duration> {
        let (mut lacks_permit, mut longest) = (false, Duration::ZERO);
        for limit in denial.limits.iter().filter(|limit| !limit.allowed && !limit.shadow) {
            let wait = limit.retry_after?;
            if self.dispatcher.has_property(&limit.policy, Property::Concurrency) {
                lacks_permit = true;
            } else {
                longest = longest.max(wait);
            }
        }
        lacks_permit.then_some(longest)
    }

    /// Returns how long a denied caller would have to wait without other callers: until the current queue has drained
    /// for a leaky bucket, and `retry_after` for any other algorithm.
    fn required_wait(&self, decision: &Decision) -> Option<Duration> {
        let wait = decision.retry_after?;
        let limit = decision.limits.first()?;
        Some(if self.dispatcher.is_leaky_bucket(limit.id) { wait.max(limit.reset_after) } else { wait })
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
