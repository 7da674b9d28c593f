//! [`CheckMany`]: a batch of independent checks that are queued together and wake their caller once.

use std::future::{Future, IntoFuture};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use tokio::time::Instant;

use super::context::CheckContext;
use crate::caps;
use crate::dispatch::Dispatcher;
use crate::error::Error;
use crate::local::fallback::{Fallback, FallbackOptions};
use crate::queue::gather::BatchReceiver;
use crate::queue::outcome::Outcome;
use crate::telemetry::observe::{self, StartTime};
use crate::types::check_spec::CheckSpec;
use crate::types::decision::Decision;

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
    dispatcher: &'a Arc<Dispatcher>,
    specs: Vec<CheckSpec<'a>>,
    deadline: Option<Duration>,
    options: FallbackOptions,
}

impl<'a> CheckMany<'a> {
    pub(crate) fn new(dispatcher: &'a Arc<Dispatcher>, specs: Vec<CheckSpec<'a>>) -> Self {
        CheckMany { dispatcher, specs, deadline: None, options: FallbackOptions::default() }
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
            return self.reject(start, &Error::invalid(text));
        }
        let dispatcher = self.dispatcher;
        let (began, options, custom) = (Instant::now(), self.options, self.deadline);
        let deadline_of = |spec| dispatcher.check_deadline(spec, options, began, custom);
        let deadlines = Vec::from_iter(self.specs.iter_mut().map(deadline_of));
        // The whole batch takes one slot of the in-flight limit.
        let _guard = match dispatcher.enter(deadlines.iter().copied().min().unwrap_or(began)).await {
            Ok(guard) => guard,
            Err(error) => return self.reject(start, &error),
        };
        // Read the clock again: cached denials may have expired during the wait for a slot.
        let now = Instant::now();
        let mut results = Vec::with_capacity(self.specs.len());
        let (mut single_shard, multi_shard) = (Vec::new(), FuturesUnordered::new());
        for (at, spec) in self.specs.iter_mut().enumerate() {
            results.push(match Routing::of(dispatcher, spec, now, (deadlines[at], options)) {
                Routing::Done(result) => Some(result),
                Routing::SingleShard(context) => {
                    single_shard.push((at, context));
                    None
                }
                Routing::MultiShard(context) => {
                    // Keep the original spec, because the fallback may need it.
                    let mut spec = spec.clone();
                    multi_shard.push(async move { (at, context.decide(dispatcher, &mut spec, None).await) });
                    None
                }
            });
        }
        let outcomes = self.send(&single_shard);
        let (outcomes, multi_shard) = tokio::join!(outcomes, multi_shard.collect::<Vec<_>>());
        for (at, result) in multi_shard {
            results[at] = Some(result);
        }
        // Retry the retryable failures concurrently.
        let retries = FuturesUnordered::new();
        for ((at, context), outcome) in single_shard.into_iter().zip(outcomes) {
            let spec = &mut self.specs[at];
            results[at] = match outcome {
                Ok(answer) => Some(context.on_response(dispatcher, spec, &answer)),
                Err(failure) => match dispatcher.give_up_or_retry(spec, context.deadline, failure) {
                    Ok(error) => Some(Err(error)),
                    Err(failure) => {
                        let mut spec = spec.clone();
                        retries.push(async move { (at, context.decide(dispatcher, &mut spec, Some(failure)).await) });
                        None
                    }
                },
            };
        }
        for (at, result) in retries.collect::<Vec<_>>().await {
            results[at] = Some(result);
        }
        let finished = results.into_iter().zip(&mut self.specs).map(|(result, spec)| {
            let result = result.unwrap_or_else(|| Err(Error::abandoned()));
            dispatcher.finish_check(spec, self.options, start, result)
        });
        finished.collect()
    }

    /// Fails every check of the batch with `error`.
    fn reject(&self, start: StartTime, error: &Error) -> Vec<Result<Decision, Error>> {
        self.specs.iter().map(|spec| Err(observe::check_rejected(start, spec, error.duplicate()))).collect()
    }

    /// Queues the single-shard checks and returns a future for their outcomes. All of them are queued before this
    /// function returns.
    fn send(&mut self, single_shard: &[(usize, CheckContext)]) -> impl Future<Output = Vec<Outcome>> + use<> {
        let receiver = (!single_shard.is_empty()).then(|| {
            let (receiver, result_slots) = BatchReceiver::new(single_shard.len());
            let dispatcher = self.dispatcher;
            let routes = dispatcher.engine.routes.load();
            for ((at, context), result_slot) in single_shard.iter().zip(result_slots) {
                dispatcher.submit_batched(routes.as_ref(), &mut self.specs[*at], result_slot, context.deadline);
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

/// The route of one check in a `check_many` call: answered locally, or sent to one shard or to several.
enum Routing {
    /// The result is already known: the check is invalid, a lease granted it, or its denial was cached.
    Done(Result<Decision, Error>),
    /// The check is one command for one shard.
    SingleShard(CheckContext),
    /// The check spans several shards, leases may cover some of its limits, or it takes a permit.
    MultiShard(CheckContext),
}

impl Routing {
    fn of(
        dispatcher: &Arc<Dispatcher>,
        spec: &mut CheckSpec<'_>,
        now: Instant,
        (deadline, options): (Instant, FallbackOptions),
    ) -> Routing {
        if let Err(error) = spec.validate() {
            return Routing::Done(Err(error));
        }
        if let Some(granted) = dispatcher.leased_decision(spec, now) {
            return Routing::Done(Ok(granted));
        }
        match dispatcher.cached_denial(spec, now) {
            Ok(denial) => Routing::Done(Ok(denial)),
            Err(miss) if dispatcher.needs_slow_path(spec) => {
                Routing::MultiShard(CheckContext { deadline, options, miss })
            }
            Err(miss) => Routing::SingleShard(CheckContext { deadline, options, miss }),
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
