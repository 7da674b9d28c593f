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
use crate::ceiling::Place;
use crate::client::{Client, decision};
use crate::decision::Decision;
use crate::denials::Before;
use crate::error::Error;
use crate::fallback::{Fallback, Manner};
use crate::gather::Gathering;
use crate::observe::{self, Begun};
use crate::question::Question;
use crate::queue::{Awaited, Failure, Outcome};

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
    question: Question<'a>,
    manner: Manner,
    state: State<'a>,
    /// The slot held under the client's in-flight limit, if the client has one.
    place: Option<Place>,
    /// Set on the first poll, for the latency metric.
    begun: Option<Begun>,
    /// The tracing span, if a subscriber has enabled it.
    span: Option<Box<tracing::Span>>,
}

impl<'a> Check<'a> {
    #[inline]
    pub(crate) fn new(client: &'a Client, question: Question<'a>) -> Self {
        let state = State::Made(None);
        Check { client, question, manner: Manner::default(), state, place: None, begun: None, span: None }
    }

    /// Sets the cost of every limit in this check, in units from 0 to 10^12. The default is 1. A cost of 0 is always
    /// allowed and only reports the limit's state.
    #[inline]
    pub fn cost(mut self, units: u64) -> Self {
        self.question.limits.iter_mut().for_each(|limit| limit.cost = units);
        self
    }

    /// For a leaky bucket, denies the check if its [`delay`](Decision::delay) would be longer than `wait`.
    #[inline]
    pub fn max_delay(mut self, wait: Duration) -> Self {
        self.question.max_delay = Some(wait);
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
        self.state = State::Made(Some(deadline));
        self
    }

    /// Sets the outcome if the cluster does not respond in time. It overrides the `on_unavailable` settings of the
    /// policies and of the builder.
    #[inline]
    pub fn on_unavailable(mut self, fallback: Fallback) -> Self {
        self.manner.fallback = Some(fallback);
        self
    }
}

enum State<'a> {
    /// Not polled yet. Holds the deadline, if the caller set one.
    Made(Option<Duration>),
    /// Waiting for a slot under the client's in-flight limit.
    Entering(Asked, BoxFuture<'a, Result<Place, Error>>),
    /// Queued as a single command, and waiting for the response.
    Waiting(Asked, Awaited),
    /// The first attempt was not executed, or the check spans several shards. This is rare, so a boxed future is
    /// acceptable.
    Detour(BoxFuture<'a, (Result<Decision, Error>, Question<'a>)>),
}

/// The settings of a check that missed the denial cache and goes to the cluster.
#[derive(Clone)]
struct Asked {
    deadline: Instant,
    manner: Manner,
    before: Option<Before>,
}

impl Asked {
    /// Runs the slow path, for a check that spans several shards or whose first attempt ended in `failed`. Caches a
    /// denial.
    async fn decide(
        self,
        client: &Client,
        question: &mut Question<'_>,
        failed: Option<Failure>,
    ) -> Result<Decision, Error> {
        let decided = client.inner.decide(question, self.deadline, self.manner, failed).await;
        decided.inspect(|decision| client.inner.remember(self.before.as_ref(), question, decision))
    }

    /// Like [`decide`](Self::decide), but owns the spec and returns it, because the fallback may still need it.
    async fn detour<'a>(
        self,
        client: &Client,
        mut question: Question<'a>,
        failed: Option<Failure>,
    ) -> (Result<Decision, Error>, Question<'a>) {
        (self.decide(client, &mut question, failed).await, question)
    }

    /// Converts the shard's response to a decision, and caches it if it is a denial.
    fn hear(&self, client: &Client, question: &mut Question<'_>, answer: &PlaceAnswer) -> Result<Decision, Error> {
        let decided = decision(answer, question);
        decided.inspect(|decision| client.inner.remember(self.before.as_ref(), question, decision))
    }
}

impl std::fmt::Debug for Check<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Check").field("spec", &self.question).finish_non_exhaustive()
    }
}

impl Future for Check<'_> {
    type Output = Result<Decision, Error>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.get_mut();
        let mut turn = None;
        if let State::Made(_) = this.state {
            // Consume cooperative budget, so that a loop of checks served from the denial cache still yields to other
            // tasks. Later polls wait on tokio primitives, which do that themselves.
            turn = Some(std::task::ready!(poll_proceed(cx)));
            this.begun = Some(observe::begin());
            this.span = observe::span(&this.question);
        }
        let polled = match this.span.take() {
            None => this.poll_end(cx),
            Some(span) => {
                let polled = span.in_scope(|| this.poll_end(cx));
                this.span = Some(span);
                polled
            }
        };
        if let (Some(turn), true) = (turn, polled.is_ready()) {
            turn.made_progress();
        }
        polled
    }
}

impl<'a> Check<'a> {
    fn poll_end(&mut self, cx: &mut Context<'_>) -> Poll<Result<Decision, Error>> {
        let result = std::task::ready!(self.poll_answer(cx));
        self.place = None;
        let begun = self.begun.unwrap_or_else(observe::begin);
        Poll::Ready(self.client.inner.conclude(&mut self.question, self.manner, begun, result))
    }

    fn detour(&mut self, asked: Asked, failed: Option<Failure>) -> State<'a> {
        State::Detour(asked.detour(self.client, std::mem::take(&mut self.question), failed).boxed())
    }

    /// Queues the check and returns the next state, or returns the final error if the check is rejected and should not
    /// be retried.
    fn send(&mut self, asked: Asked) -> Result<State<'a>, Error> {
        let inner = &self.client.inner;
        if inner.is_split(&self.question) {
            return Ok(self.detour(asked, None));
        }
        match inner.submit(&mut self.question, asked.deadline) {
            Ok(outcome) => Ok(State::Waiting(asked, outcome)),
            Err(failure) => match inner.given_up(asked.deadline, failure) {
                Ok(error) => Err(error),
                Err(failure) => Ok(self.detour(asked, Some(failure))),
            },
        }
    }

    /// Polls for the decision of the denial cache or the cluster. The fallback is not applied here.
    fn poll_answer(&mut self, cx: &mut Context<'_>) -> Poll<Result<Decision, Error>> {
        let this = self;
        loop {
            this.state = match &mut this.state {
                State::Made(deadline) => {
                    this.question.validate()?;
                    let (inner, now) = (&this.client.inner, Instant::now());
                    let before = match inner.recall(&mut this.question, now) {
                        Ok(denial) => return Poll::Ready(Ok(denial)),
                        Err(before) => before,
                    };
                    let asked = Asked { deadline: inner.deadline_from(now, *deadline), manner: this.manner, before };
                    match inner.ceiling.as_ref().map(|ceiling| (ceiling.try_enter(), ceiling)) {
                        Some((None, ceiling)) => {
                            let place = ceiling.wait(asked.deadline)?;
                            State::Entering(asked, place)
                        }
                        entered => {
                            this.place = entered.and_then(|(place, _)| place);
                            this.send(asked)?
                        }
                    }
                }
                State::Entering(asked, enter) => {
                    this.place = Some(std::task::ready!(enter.poll_unpin(cx))?);
                    let asked = asked.clone();
                    this.send(asked)?
                }
                State::Waiting(asked, outcome) => match std::task::ready!(outcome.poll_unpin(cx)) {
                    Ok(answer) => return Poll::Ready(asked.hear(this.client, &mut this.question, &answer)),
                    Err(failure) => match this.client.inner.given_up(asked.deadline, failure) {
                        Ok(error) => return Poll::Ready(Err(error)),
                        Err(failure) => {
                            let asked = asked.clone();
                            this.detour(asked, Some(failure))
                        }
                    },
                },
                State::Detour(ask) => {
                    let (result, question) = std::task::ready!(ask.poll_unpin(cx));
                    this.question = question;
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
    questions: Vec<Question<'a>>,
    deadline: Option<Duration>,
    manner: Manner,
}

impl<'a> CheckMany<'a> {
    pub(crate) fn new(client: &'a Client, questions: Vec<Question<'a>>) -> Self {
        CheckMany { client, questions, deadline: None, manner: Manner::default() }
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
        self.manner.fallback = Some(fallback);
        self
    }

    async fn ask(mut self) -> Vec<Result<Decision, Error>> {
        let begun = observe::begin();
        if self.questions.len() > caps::CHECKS_AT_ONCE {
            let text = format!(
                "check_many takes at most {} checks; nothing was charged: split the batch",
                caps::CHECKS_AT_ONCE
            );
            return self.questions.iter().map(|_| Err(Error::invalid(text.clone()))).collect();
        }
        let client = self.client;
        let deadline = client.inner.deadline_from(Instant::now(), self.deadline);
        // The whole batch takes one slot of the in-flight limit.
        let _place = match client.inner.enter(deadline).await {
            Ok(place) => place,
            Err(error) => return self.questions.iter().map(|_| Err(error.again())).collect(),
        };
        // Read the clock again: cached denials may have expired during the wait for a slot.
        let now = Instant::now();
        let mut results = Vec::with_capacity(self.questions.len());
        let (mut alone, split) = (Vec::new(), FuturesUnordered::new());
        for (at, question) in self.questions.iter_mut().enumerate() {
            results.push(match Way::of(client, question, now, (deadline, self.manner)) {
                Way::Done(result) => Some(result),
                Way::Alone(asked) => {
                    alone.push((at, asked));
                    None
                }
                Way::Split(asked) => {
                    // Keep the original spec, because the fallback may need it.
                    let mut question = question.clone();
                    split.push(async move { (at, asked.decide(client, &mut question, None).await) });
                    None
                }
            });
        }
        let outcomes = self.send(&alone, deadline);
        let (outcomes, split) = tokio::join!(outcomes, split.collect::<Vec<_>>());
        for (at, result) in split {
            results[at] = Some(result);
        }
        // Retry the retryable failures concurrently.
        let again = FuturesUnordered::new();
        for ((at, asked), outcome) in alone.into_iter().zip(outcomes) {
            let question = &mut self.questions[at];
            results[at] = match outcome {
                Ok(answer) => Some(asked.hear(client, question, &answer)),
                Err(failure) => match client.inner.given_up(asked.deadline, failure) {
                    Ok(error) => Some(Err(error)),
                    Err(failure) => {
                        let mut question = question.clone();
                        again.push(async move { (at, asked.decide(client, &mut question, Some(failure)).await) });
                        None
                    }
                },
            };
        }
        for (at, result) in again.collect::<Vec<_>>().await {
            results[at] = Some(result);
        }
        let ended = results.into_iter().zip(&mut self.questions).map(|(result, question)| {
            let result = result.unwrap_or_else(|| Err(Error::abandoned()));
            client.inner.conclude(question, self.manner, begun, result)
        });
        ended.collect()
    }

    /// Queues the single-shard checks and returns a future for their outcomes. All of them are queued before this
    /// function returns.
    fn send(&mut self, alone: &[(usize, Asked)], deadline: Instant) -> impl Future<Output = Vec<Outcome>> + use<> {
        let gathering = (!alone.is_empty()).then(|| {
            let (gathering, seats) = Gathering::of(alone.len());
            let inner = &self.client.inner;
            let routes = inner.shared.routes.load();
            for ((at, _), seat) in alone.iter().zip(seats) {
                inner.submit_seat(routes.as_ref(), &mut self.questions[*at], seat, deadline);
            }
            gathering
        });
        async move {
            match gathering {
                Some(gathering) => gathering.outcomes().await,
                None => Vec::new(),
            }
        }
    }
}

/// The way in which one check of a batch gets its result.
enum Way {
    /// The result is already known: the check is invalid, or its denial was cached.
    Done(Result<Decision, Error>),
    /// The check is one command for one shard.
    Alone(Asked),
    /// The check spans several shards.
    Split(Asked),
}

impl Way {
    fn of(client: &Client, question: &mut Question<'_>, now: Instant, (deadline, manner): (Instant, Manner)) -> Way {
        if let Err(error) = question.validate() {
            return Way::Done(Err(error));
        }
        match client.inner.recall(question, now) {
            Ok(denial) => Way::Done(Ok(denial)),
            Err(before) if client.inner.is_split(question) => Way::Split(Asked { deadline, manner, before }),
            Err(before) => Way::Alone(Asked { deadline, manner, before }),
        }
    }
}

impl<'a> IntoFuture for CheckMany<'a> {
    type Output = Vec<Result<Decision, Error>>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        observe::call("check_many", None, self.ask())
    }
}
