//! [`Check`]: the future of a single check. It is a hand-written state machine so that the common case needs no boxed
//! future.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use quorate_core::Floor;
use tokio::task::coop::poll_proceed;
use tokio::time::Instant;

use super::context::CheckContext;
use crate::dispatch::Dispatcher;
use crate::error::Error;
use crate::local::fallback::{Fallback, FallbackOptions};
use crate::local::in_flight::InFlightGuard;
use crate::queue::outcome::Failure;
use crate::queue::reply::OutcomeReceiver;
use crate::telemetry::observe::{self, StartTime};
use crate::types::check_spec::CheckSpec;
use crate::types::decision::Decision;
use crate::types::request::RequestId;

/// A rate-limit check, which resolves to a [`Decision`]. Created by [`Client::check`](crate::Client::check),
/// [`Client::check_all`](crate::Client::check_all) and [`Client::peek`](crate::Client::peek); nothing is sent until it
/// is awaited.
///
/// # Cancellation
///
/// Dropping the future discards the response. A check that was already sent may still be charged. A check of a
/// concurrency limit, or of a policy that records usage, is then refunded in the background. So is one that is granted after
/// it has failed, unless it has a request ID to repeat. For other checks, use [`refund_if_late`](Self::refund_if_late).
///
/// # Examples
///
/// ```
/// # async fn f(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
/// use std::time::Duration;
/// let decision = client
///     .check("calls-to-partner", "partner-7")
///     .max_delay(Duration::from_secs(2))
///     .deadline(Duration::from_millis(100))
///     .await?;
/// if decision.allowed {
///     tokio::time::sleep(decision.delay.unwrap_or_default()).await;
///     // call the partner
/// }
/// # Ok(()) }
/// # quorate_client::testing::example(f);
/// ```
#[must_use = "a check does nothing until it is awaited"]
pub struct Check<'a> {
    dispatcher: &'a Arc<Dispatcher>,
    spec: CheckSpec<'a>,
    options: FallbackOptions,
    state: State<'a>,
    /// The slot held under the client's in-flight limit, if the client has one.
    guard: Option<InFlightGuard>,
    /// Set on the first poll, for the latency metric.
    start: Option<StartTime>,
    /// The tracing span, if a subscriber has enabled it.
    span: Option<Box<tracing::Span>>,
}

impl<'a> Check<'a> {
    #[inline]
    pub(crate) fn new(dispatcher: &'a Arc<Dispatcher>, spec: CheckSpec<'a>) -> Self {
        let state = State::Unpolled(None, None);
        Check { dispatcher, spec, options: FallbackOptions::default(), state, guard: None, start: None, span: None }
    }

    /// Sets the cost of every limit in this check, in units from 0 to 10^12. The default is 1. A cost of 0 is always
    /// allowed and only reports the limit's state.
    #[inline]
    pub fn cost(mut self, units: u64) -> Self {
        self.spec.limits.iter_mut().for_each(|limit| limit.cost = units);
        self
    }

    /// Sets a caller-supplied limit for every key in this check. See [`Limit::limit`](crate::Limit::limit).
    #[inline]
    pub fn limit(mut self, units: u64) -> Self {
        self.spec.set_caller_limit(units);
        self
    }

    /// Sets a caller-supplied window for every key in this check. See [`Limit::window`](crate::Limit::window).
    pub fn window(mut self, length: Duration) -> Self {
        self.spec.set_caller_window(length);
        self
    }

    /// Sets a floor for every limit of this check. See [`Limit::leave`](crate::Limit::leave).
    pub fn leave(mut self, floor: impl Into<Floor>) -> Self {
        self.spec.set_floor(floor.into());
        self
    }

    /// For a leaky bucket, denies the check if its [`delay`](Decision::delay) would be longer than `wait`.
    #[inline]
    pub fn max_delay(mut self, wait: Duration) -> Self {
        self.spec.max_delay = Some(wait);
        self
    }

    /// Sets how long to wait for the decision, counted from when the check is awaited. The default is the client's
    /// [deadline](crate::ClientBuilder::deadline).
    ///
    /// If this is longer than the deadline of the client and of all its layers, the check does not fail fast: it waits
    /// while the shard's circuit breaker is open, and retries while the shard is overloaded. That suits background
    /// workers. To give requests more time, raise the client's deadline instead.
    #[inline]
    pub fn deadline(mut self, deadline: Duration) -> Self {
        if let State::Unpolled(custom, _) = &mut self.state {
            *custom = Some(deadline);
        }
        self
    }

    /// Makes the check safe to repeat from any process: see [`RequestId`]. A peek ignores it.
    ///
    /// The cluster decides each such check, never a lease or the denial cache. Unless a fallback could allow it, its
    /// default [deadline](Self::deadline) is at least three seconds, which outlasts the election of a leader.
    pub fn request_id(mut self, id: impl Into<RequestId>) -> Self {
        if let (State::Unpolled(_, request), false) = (&mut self.state, self.spec.peek) {
            *request = Some(Box::new(id.into()));
        }
        self
    }

    /// Refunds a grant that comes too late: after the check has failed, was denied by its fallback, or was dropped. That is the default
    /// if a policy records usage, unless the check has a request ID.
    ///
    /// The client waits for such grants until 10 s after their deadline, and for up to 8,192 of them at a time. With a
    /// request ID, it tries for 30 s to give the call up. The cluster then refunds the grant unless a repeat has received it,
    /// and decides a later repeat anew. A check with an [idempotency key](RequestId::idempotency_key) stays charged.
    pub fn refund_if_late(mut self) -> Self {
        self.spec.late = Some(Arc::default());
        self
    }

    /// Sets the outcome if the cluster does not respond in time. It overrides the `on_unavailable` settings of the
    /// policies and of the builder.
    #[inline]
    pub fn on_unavailable(mut self, fallback: Fallback) -> Self {
        self.options.fallback = Some(fallback);
        self
    }
}

enum State<'a> {
    /// Not polled yet. Holds the deadline and the request ID, if the caller set them.
    Unpolled(Option<Duration>, Option<Box<RequestId>>),
    /// A check with a request ID. Its future applies the fallback too.
    Request(BoxFuture<'a, Result<Decision, Error>>),
    /// Waiting for a slot under the client's in-flight limit.
    WaitingForSlot(CheckContext, BoxFuture<'a, Result<InFlightGuard, Error>>),
    /// Queued as a single command, and waiting for the response.
    Queued(CheckContext, OutcomeReceiver),
    /// The first attempt was not executed, or the check may be decided in parts or takes a permit. A boxed future is
    /// acceptable for these.
    SlowPath(BoxFuture<'a, (Result<Decision, Error>, CheckSpec<'a>)>),
}

impl std::fmt::Debug for Check<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Check").field("spec", &self.spec).finish_non_exhaustive()
    }
}

impl Future for Check<'_> {
    type Output = Result<Decision, Error>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.get_mut();
        let mut budget = None;
        if let State::Unpolled(..) = this.state {
            // Consume cooperative budget, so that a loop of checks served from the denial cache still yields to other
            // tasks. Later polls wait on tokio primitives, which do that themselves.
            budget = Some(std::task::ready!(poll_proceed(cx)));
            this.start = Some(observe::start_timer());
            this.span = observe::span(&this.spec);
        }
        let polled = match this.span.take() {
            None => this.poll_finished(cx),
            Some(span) => {
                let polled = span.in_scope(|| this.poll_finished(cx));
                this.span = Some(span);
                polled
            }
        };
        if let (Some(budget), true) = (budget, polled.is_ready()) {
            budget.made_progress();
        }
        polled
    }
}

impl<'a> Check<'a> {
    fn poll_finished(&mut self, cx: &mut Context<'_>) -> Poll<Result<Decision, Error>> {
        let result = std::task::ready!(self.poll_answer(cx));
        if let State::Request(_) = self.state {
            return Poll::Ready(result);
        }
        self.guard = None;
        let start = self.start.unwrap_or_else(observe::start_timer);
        Poll::Ready(self.dispatcher.finish_check(&mut self.spec, self.options, start, result))
    }

    #[inline(never)]
    fn request(&mut self, id: RequestId, timeout: Option<Duration>) -> State<'a> {
        let Check { dispatcher, options, .. } = *self;
        let spec = std::mem::take(&mut self.spec);
        State::Request(Box::pin(async move {
            dispatcher.decide_request(&mut dispatcher.request(id), spec, timeout, options).await
        }))
    }

    fn slow_path(&mut self, context: CheckContext, failed: Option<Failure>) -> State<'a> {
        State::SlowPath(context.slow_path(self.dispatcher, std::mem::take(&mut self.spec), failed).boxed())
    }

    /// Queues the check and returns the next state, or returns the final error if the check is rejected and should not
    /// be retried.
    fn send(&mut self, context: CheckContext) -> Result<State<'a>, Error> {
        let dispatcher = self.dispatcher;
        if dispatcher.needs_slow_path(&self.spec) {
            return Ok(self.slow_path(context, None));
        }
        match dispatcher.submit(&mut self.spec, context.deadline) {
            Ok(outcome) => Ok(State::Queued(context, outcome)),
            Err(failure) => match dispatcher.give_up_or_retry(&self.spec, context.deadline, failure) {
                Ok(error) => Err(error),
                Err(failure) => Ok(self.slow_path(context, Some(failure))),
            },
        }
    }

    /// Polls for the decision of a lease, the denial cache or the cluster. The fallback is not applied here.
    fn poll_answer(&mut self, cx: &mut Context<'_>) -> Poll<Result<Decision, Error>> {
        let this = self;
        loop {
            this.state = match &mut this.state {
                State::Unpolled(deadline, Some(id)) => {
                    let (id, timeout) = (RequestId::clone(id), *deadline);
                    this.request(id, timeout)
                }
                State::Request(future) => return future.poll_unpin(cx),
                State::Unpolled(deadline, None) => {
                    this.spec.validate()?;
                    let (dispatcher, now) = (this.dispatcher, Instant::now());
                    if let Some(granted) = dispatcher.leased_decision(&mut this.spec, now) {
                        return Poll::Ready(Ok(granted));
                    }
                    let miss = match dispatcher.cached_denial(&mut this.spec, now) {
                        Ok(denial) => return Poll::Ready(Ok(denial)),
                        Err(miss) => miss,
                    };
                    let context = CheckContext {
                        deadline: dispatcher.check_deadline(&mut this.spec, this.options, now, *deadline),
                        options: this.options,
                        miss,
                    };
                    match dispatcher.in_flight_limit.as_ref().map(|limit| (limit.try_enter(), limit)) {
                        Some((None, limit)) => {
                            let enter = limit.wait(context.deadline)?;
                            State::WaitingForSlot(context, enter)
                        }
                        entered => {
                            this.guard = entered.and_then(|(guard, _)| guard);
                            this.send(context)?
                        }
                    }
                }
                State::WaitingForSlot(context, enter) => {
                    this.guard = Some(std::task::ready!(enter.poll_unpin(cx))?);
                    let context = context.clone();
                    this.send(context)?
                }
                State::Queued(context, outcome) => match std::task::ready!(outcome.poll_unpin(cx)) {
                    Ok(answer) => return Poll::Ready(context.on_response(this.dispatcher, &mut this.spec, &answer)),
                    Err(failure) => match this.dispatcher.give_up_or_retry(&this.spec, context.deadline, failure) {
                        Ok(error) => return Poll::Ready(Err(error)),
                        Err(failure) => {
                            let context = context.clone();
                            this.slow_path(context, Some(failure))
                        }
                    },
                },
                State::SlowPath(future) => {
                    let (result, spec) = std::task::ready!(future.poll_unpin(cx));
                    this.spec = spec;
                    return Poll::Ready(result);
                }
            };
        }
    }
}
