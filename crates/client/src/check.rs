//! [`Check`]: the future of a single check. It is a hand-written state machine so that the common case needs no boxed
//! future.

use std::future::{Future, IntoFuture};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use quorate_core::PlaceAnswer;
use tokio::task::coop::poll_proceed;
use tokio::time::Instant;

use crate::caps;
use crate::client::{Client, into_decision};
use crate::decision::Decision;
use crate::denials::CacheMiss;
use crate::error::Error;
use crate::fallback::{Fallback, FallbackOptions};
use crate::gather::BatchReceiver;
use crate::in_flight_limit::InFlightGuard;
use crate::observe::{self, StartTime};
use crate::queue::{Failure, Outcome, OutcomeReceiver};
use crate::spec::CheckSpec;

/// A rate-limit check, which resolves to a [`Decision`]. Created by [`Client::check`](crate::Client::check),
/// [`Client::check_all`](crate::Client::check_all) and [`Client::peek`](crate::Client::peek); nothing is sent until it
/// is awaited.
///
/// # Cancellation
///
/// Dropping the future discards the response. A check that was already sent may still be charged.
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
    client: &'a Client,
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
    pub(crate) fn new(client: &'a Client, spec: CheckSpec<'a>) -> Self {
        let state = State::Unpolled(None);
        Check { client, spec, options: FallbackOptions::default(), state, guard: None, start: None, span: None }
    }

    /// Sets the cost of every limit in this check, in units from 0 to 10^12. The default is 1. A cost of 0 is always
    /// allowed and only reports the limit's state.
    #[inline]
    pub fn cost(mut self, units: u64) -> Self {
        self.spec.limits.iter_mut().for_each(|limit| limit.cost = units);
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
        self.state = State::Unpolled(Some(deadline));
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
    /// Not polled yet. Holds the deadline, if the caller set one.
    Unpolled(Option<Duration>),
    /// Waiting for a slot under the client's in-flight limit.
    WaitingForSlot(CheckContext, BoxFuture<'a, Result<InFlightGuard, Error>>),
    /// Queued as a single command, and waiting for the response.
    Queued(CheckContext, OutcomeReceiver),
    /// The first attempt was not executed, or the check spans several shards. This is rare, so a boxed future is
    /// acceptable.
    SlowPath(BoxFuture<'a, (Result<Decision, Error>, CheckSpec<'a>)>),
}

/// The settings of a check that missed the denial cache and goes to the cluster.
#[derive(Clone)]
struct CheckContext {
    deadline: Instant,
    options: FallbackOptions,
    miss: Option<CacheMiss>,
}

impl CheckContext {
    /// Runs the slow path, for a check that spans several shards or whose first attempt ended in `failed`. Caches a
    /// denial.
    async fn decide(
        self,
        client: &Client,
        spec: &mut CheckSpec<'_>,
        failed: Option<Failure>,
    ) -> Result<Decision, Error> {
        let decided = client.dispatcher.decide(spec, self.deadline, self.options, failed).await;
        decided.inspect(|decision| client.dispatcher.cache_denial(self.miss.as_ref(), spec, decision))
    }

    /// Like [`decide`](Self::decide), but owns the spec and returns it, because the fallback may still need it.
    async fn slow_path<'a>(
        self,
        client: &Client,
        mut spec: CheckSpec<'a>,
        failed: Option<Failure>,
    ) -> (Result<Decision, Error>, CheckSpec<'a>) {
        (self.decide(client, &mut spec, failed).await, spec)
    }

    /// Converts the shard's response to a decision, and caches it if it is a denial.
    fn on_response(&self, client: &Client, spec: &mut CheckSpec<'_>, answer: &PlaceAnswer) -> Result<Decision, Error> {
        let decided = into_decision(answer, spec);
        decided.inspect(|decision| client.dispatcher.cache_denial(self.miss.as_ref(), spec, decision))
    }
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
        if let State::Unpolled(_) = this.state {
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
        self.guard = None;
        let start = self.start.unwrap_or_else(observe::start_timer);
        Poll::Ready(self.client.dispatcher.finish_check(&mut self.spec, self.options, start, result))
    }

    fn slow_path(&mut self, context: CheckContext, failed: Option<Failure>) -> State<'a> {
        State::SlowPath(context.slow_path(self.client, std::mem::take(&mut self.spec), failed).boxed())
    }

    /// Queues the check and returns the next state, or returns the final error if the check is rejected and should not
    /// be retried.
    fn send(&mut self, context: CheckContext) -> Result<State<'a>, Error> {
        let dispatcher = &self.client.dispatcher;
        if dispatcher.is_multi_shard(&self.spec) {
            return Ok(self.slow_path(context, None));
        }
        match dispatcher.submit(&mut self.spec, context.deadline) {
            Ok(outcome) => Ok(State::Queued(context, outcome)),
            Err(failure) => match dispatcher.give_up_or_retry(context.deadline, failure) {
                Ok(error) => Err(error),
                Err(failure) => Ok(self.slow_path(context, Some(failure))),
            },
        }
    }

    /// Polls for the decision of the denial cache or the cluster. The fallback is not applied here.
    fn poll_answer(&mut self, cx: &mut Context<'_>) -> Poll<Result<Decision, Error>> {
        let this = self;
        loop {
            this.state = match &mut this.state {
                State::Unpolled(deadline) => {
                    this.spec.validate()?;
                    let (dispatcher, now) = (&this.client.dispatcher, Instant::now());
                    let miss = match dispatcher.cached_denial(&mut this.spec, now) {
                        Ok(denial) => return Poll::Ready(Ok(denial)),
                        Err(miss) => miss,
                    };
                    let context = CheckContext {
                        deadline: dispatcher.deadline_from(now, *deadline),
                        options: this.options,
                        miss,
                    };
                    match dispatcher
                        .in_flight_limit
                        .as_ref()
                        .map(|in_flight_limit| (in_flight_limit.try_enter(), in_flight_limit))
                    {
                        Some((None, in_flight_limit)) => {
                            let guard = in_flight_limit.wait(context.deadline)?;
                            State::WaitingForSlot(context, guard)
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
                    Ok(answer) => return Poll::Ready(context.on_response(this.client, &mut this.spec, &answer)),
                    Err(failure) => match this.client.dispatcher.give_up_or_retry(context.deadline, failure) {
                        Ok(error) => return Poll::Ready(Err(error)),
                        Err(failure) => {
                            let context = context.clone();
                            this.slow_path(context, Some(failure))
                        }
                    },
                },
                State::SlowPath(run) => {
                    let (result, spec) = std::task::ready!(run.poll_unpin(cx));
                    this.spec = spec;
                    return Poll::Ready(result);
                }
            };
        }
    }
}

/// A batch of independent checks, which resolves to one result per check. Created by
/// [`Client::check_many`](crate::Client::check_many); nothing is sent until it is awaited.
///
/// # Examples
///
/// ```
/// # async fn f(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
/// use quorate_client::limit;
/// let users = ["alice", "bob"];
/// let results = client.check_many(users.map(|user| limit("per-user", user))).await;
/// assert_eq!(results.len(), 2);
/// # Ok(()) }
/// # quorate_client::testing::example(f);
/// ```
#[derive(Debug)]
#[must_use = "checks do nothing until they are awaited"]
pub struct CheckMany<'a> {
    client: &'a Client,
    specs: Vec<CheckSpec<'a>>,
    deadline: Option<Duration>,
    options: FallbackOptions,
}

impl<'a> CheckMany<'a> {
    pub(crate) fn new(client: &'a Client, specs: Vec<CheckSpec<'a>>) -> Self {
        CheckMany { client, specs, deadline: None, options: FallbackOptions::default() }
    }

    /// Sets how long to wait for the decisions, counted from when the batch is awaited. The default is the client's
    /// [deadline](crate::ClientBuilder::deadline).
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = Some(deadline);
        self
    }

    /// Overrides the fallback for every check in the batch. See
    /// [`Check::on_unavailable`](crate::Check::on_unavailable).
    pub fn on_unavailable(mut self, fallback: Fallback) -> Self {
        self.options.fallback = Some(fallback);
        self
    }

    async fn run(mut self) -> Vec<Result<Decision, Error>> {
        let start = observe::start_timer();
        if self.specs.len() > caps::CHECKS_PER_BATCH {
            let text = format!(
                "check_many takes at most {} checks; nothing was charged: split the batch",
                caps::CHECKS_PER_BATCH
            );
            return self.specs.iter().map(|_| Err(Error::invalid(text.clone()))).collect();
        }
        let client = self.client;
        let deadline = client.dispatcher.deadline_from(Instant::now(), self.deadline);
        // The whole batch takes one slot of the in-flight limit.
        let _guard = match client.dispatcher.enter(deadline).await {
            Ok(guard) => guard,
            Err(error) => return self.specs.iter().map(|_| Err(error.duplicate())).collect(),
        };
        // Read the clock again: cached denials may have expired during the wait for a slot.
        let now = Instant::now();
        let mut results = Vec::with_capacity(self.specs.len());
        let (mut single_shard, split) = (Vec::new(), FuturesUnordered::new());
        for (at, spec) in self.specs.iter_mut().enumerate() {
            results.push(match Plan::of(client, spec, now, (deadline, self.options)) {
                Plan::Done(result) => Some(result),
                Plan::SingleShard(context) => {
                    single_shard.push((at, context));
                    None
                }
                Plan::MultiShard(context) => {
                    // Keep the original spec, because the fallback may need it.
                    let mut spec = spec.clone();
                    split.push(async move { (at, context.decide(client, &mut spec, None).await) });
                    None
                }
            });
        }
        let outcomes = self.send(&single_shard, deadline);
        let (outcomes, split) = tokio::join!(outcomes, split.collect::<Vec<_>>());
        for (at, result) in split {
            results[at] = Some(result);
        }
        // Retry the retryable failures concurrently.
        let retries = FuturesUnordered::new();
        for ((at, context), outcome) in single_shard.into_iter().zip(outcomes) {
            let spec = &mut self.specs[at];
            results[at] = match outcome {
                Ok(answer) => Some(context.on_response(client, spec, &answer)),
                Err(failure) => match client.dispatcher.give_up_or_retry(context.deadline, failure) {
                    Ok(error) => Some(Err(error)),
                    Err(failure) => {
                        let mut spec = spec.clone();
                        retries.push(async move { (at, context.decide(client, &mut spec, Some(failure)).await) });
                        None
                    }
                },
            };
        }
        for (at, result) in retries.collect::<Vec<_>>().await {
            results[at] = Some(result);
        }
        let check_finished = results.into_iter().zip(&mut self.specs).map(|(result, spec)| {
            let result = result.unwrap_or_else(|| Err(Error::abandoned()));
            client.dispatcher.finish_check(spec, self.options, start, result)
        });
        check_finished.collect()
    }

    /// Queues the single-shard checks and returns a future for their outcomes. All of them are queued before this
    /// function returns.
    fn send(
        &mut self,
        single_shard: &[(usize, CheckContext)],
        deadline: Instant,
    ) -> impl Future<Output = Vec<Outcome>> + use<> {
        let receiver = (!single_shard.is_empty()).then(|| {
            let (receiver, result_slots) = BatchReceiver::new(single_shard.len());
            let dispatcher = &self.client.dispatcher;
            let routes = dispatcher.engine.routes.load();
            for ((at, _), result_slot) in single_shard.iter().zip(result_slots) {
                dispatcher.submit_batched(routes.as_ref(), &mut self.specs[*at], result_slot, deadline);
            }
            receiver
        });
        async move {
            match receiver {
                Some(receiver) => receiver.outcomes().await,
                None => Vec::new(),
            }
        }
    }
}

/// The way in which one check of a batch gets its result.
enum Plan {
    /// The result is already known: the check is invalid, or its denial was cached.
    Done(Result<Decision, Error>),
    /// The check is one command for one shard.
    SingleShard(CheckContext),
    /// The check spans several shards.
    MultiShard(CheckContext),
}

impl Plan {
    fn of(
        client: &Client,
        spec: &mut CheckSpec<'_>,
        now: Instant,
        (deadline, options): (Instant, FallbackOptions),
    ) -> Plan {
        if let Err(error) = spec.validate() {
            return Plan::Done(Err(error));
        }
        match client.dispatcher.cached_denial(spec, now) {
            Ok(denial) => Plan::Done(Ok(denial)),
            Err(miss) if client.dispatcher.is_multi_shard(spec) => {
                Plan::MultiShard(CheckContext { deadline, options, miss })
            }
            Err(miss) => Plan::SingleShard(CheckContext { deadline, options, miss }),
        }
    }
}

impl<'a> IntoFuture for CheckMany<'a> {
    type Output = Vec<Result<Decision, Error>>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        observe::call("check_many", None, self.run())
    }
}
