//! [`Client`]: the public handle. Its methods build the futures in `calls`, which do their work through the dispatcher.

use std::collections::HashSet;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use quorate_core::{Answer, PlaceAnswer, PolicySet, ShardId, Span};
use smallvec::SmallVec;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use crate::acquire::Acquire;
use crate::builder::ClientBuilder;
use crate::caps;
use crate::charge::{Charge, ShardCharge};
use crate::check::{Check, CheckMany};
use crate::decision::Decision;
use crate::denial_cache::{CacheMiss, DenialCache, InvalidateOnDrop};
use crate::engine::EngineHandle;
use crate::error::{Error, ErrorKind};
use crate::fallback::{FallbackOptions, Fallbacks};
use crate::gather::ResultSlot;
use crate::giveback::{BackgroundRefunds, PendingCheck};
use crate::in_flight_limit::{InFlightGuard, InFlightLimit};
use crate::observe::{self, StartTime};
use crate::operations::{Refund, Reset};
use crate::pack::Operation;
use crate::queue::{Failure, Outcome, OutcomeReceiver, Queue, ReplySlot};
use crate::report;
use crate::reservation::Reserve;
use crate::retry::RetryState;
use crate::routes::Routes;
use crate::spec::{CheckSpec, Limit, limit};
use crate::split;
use crate::throttle::PolicyLogSamplers;
use crate::topology::Topology;
use crate::way::queue_for;
use crate::wire::Wire;

/// A client of a Quorate cluster.
///
/// Create one with [`Client::builder`] when your service starts, and clone it wherever it is needed. Cloning is cheap:
/// clones share their connections, sessions and topology. Concurrent calls are automatically batched into few messages.
///
/// The background tasks stop when the last clone is dropped or any clone is [closed](Self::close).
///
/// # Examples
///
/// ```no_run
/// # async fn f() -> Result<(), quorate_client::Error> {
/// use quorate_client::Client;
/// let client = Client::builder().endpoints(["127.0.0.1:7600"]).connect().await?;
/// if client.check("per-user", "alice").cost(3).await?.allowed {
///     // serve alice
/// }
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Client {
    pub(crate) dispatcher: Arc<Dispatcher>,
}

pub(crate) struct Dispatcher {
    pub(crate) engine: EngineHandle,
    pub(crate) wire: Arc<dyn Wire>,
    /// The time that the cluster has to respond to a check that sets no deadline of its own.
    pub(crate) deadline: Duration,
    denial_cache: Option<DenialCache>,
    fallbacks: Fallbacks,
    pub(crate) in_flight_limit: Option<InFlightLimit>,
    pub(crate) background_refunds: BackgroundRefunds,
    denial_log: PolicyLogSamplers,
    pub(crate) late_settlement: PolicyLogSamplers,
    /// Policy names that were still unknown after a wait for a newer policy set.
    unknown_policies: Mutex<UnknownPolicies>,
    /// Until this time, calls wait for the first topology. Afterwards they fail immediately for as long as there is
    /// none.
    connect_deadline: Instant,
}

/// The error message for a call made before the first topology has arrived.
const NO_TOPOLOGY: &str = "no topology received from any endpoint yet; nothing was charged; check the endpoints";

#[derive(Default)]
struct UnknownPolicies {
    version: u64,
    names: HashSet<String>,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let topology = self.topology();
        f.debug_struct("Client").field("cluster", &topology.cluster_name).field("epoch", &topology.epoch).finish()
    }
}

impl Client {
    /// Returns a builder for configuring and connecting a client.
    pub fn builder() -> ClientBuilder {
        ClientBuilder::default()
    }

    /// Checks `key` against the limit of `policy`, and charges the limit if the request is allowed.
    ///
    /// The key identifies who or what is limited, such as a user ID, and must be 1 to 1024 bytes long. If it contains a
    /// *hash tag* in `{braces}`, only the tag determines the key's shard. The [cost](Check::cost) is 1 unless set.
    ///
    /// A denial is not an error: look at [`Decision::allowed`].
    pub fn check<'a>(&'a self, policy: &'a str, key: impl Into<String>) -> Check<'a> {
        Check::new(self, limit(policy, key).into())
    }

    /// Checks 1 to 16 limits together. Either all of them allow the request and are charged, or none is charged.
    ///
    /// If all keys belong to one shard, the check is a single atomic command. To guarantee that, give the keys a common
    /// hash tag in braces, as in `{acme}` and `{acme}/7`.
    ///
    /// If the keys belong to several shards, the shards are charged concurrently, with leaky buckets last. If one shard
    /// denies, the other charges are refunded before the denial is returned, or in the background if the deadline
    /// passes or the future is dropped first. Until then those charges can cause other checks to be denied, and they
    /// remain if this process dies. No limit is ever exceeded.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn f(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// use quorate_client::limit;
    /// let decision = client.check_all([limit("tenant", "{acme}"), limit("user", "{acme}/7").cost(2)]).await?;
    /// # drop(decision); Ok(()) }
    /// # quorate_client::testing::example(f);
    /// ```
    pub fn check_all<'a>(&'a self, limits: impl IntoIterator<LimitCharge = Limit<'a>>) -> Check<'a> {
        Check::new(self, limits.into_iter().collect())
    }

    /// Runs many independent checks, at a lower cost than awaiting them one by one. Each is decided separately, and the
    /// results are in the order of `checks`.
    ///
    /// If there are more than 16,384 checks, all of them fail. A check whose shard's queue is full fails as
    /// [overloaded](crate::ErrorKind::Overloaded).
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn f(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// use quorate_client::limit;
    /// for result in client.check_many([limit("per-user", "alice"), limit("per-user", "bob").cost(2)]).await {
    ///     println!("{}", result?.allowed);
    /// }
    /// # Ok(()) }
    /// # quorate_client::testing::example(f);
    /// ```
    pub fn check_many<'a, Q: Into<CheckSpec<'a>>>(
        &'a self,
        checks: impl IntoIterator<LimitCharge = Q>,
    ) -> CheckMany<'a> {
        CheckMany::new(self, checks.into_iter().map(Into::into).collect())
    }

    /// Returns the decision that [`check`](Self::check) would return, without charging anything.
    pub fn peek<'a>(&'a self, policy: &'a str, key: impl Into<String>) -> Check<'a> {
        Check::new(self, CheckSpec::from(limit(policy, key)).peek())
    }

    /// Waits until the limit allows the request, up to a [deadline](Acquire::deadline). Use it for work that should be
    /// delayed rather than rejected.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn f(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// if client.acquire("calls-to-partner", "partner-7").await?.allowed {
    ///     // call the partner now
    /// }
    /// # Ok(()) }
    /// # quorate_client::testing::example(f);
    /// ```
    pub fn acquire<'a>(&'a self, policy: &'a str, key: impl Into<String>) -> Acquire<'a> {
        Acquire::new(self, limit(policy, key).into())
    }

    /// Reports a denial as a false positive. Operators see the number of reports per policy in `quorate policy get`. A
    /// report changes no limit and refunds nothing; to unblock the key, [`reset`](Self::reset) it.
    ///
    /// The node that receives the report keeps the count until it exits, and logs at most one `note` per second. The
    /// note is free text for operators, up to 1,024 bytes. Each report is a separate RPC, so send one per complaint,
    /// not one per request.
    ///
    /// # Errors
    ///
    /// - [`Invalid`](crate::ErrorKind::Invalid) if no limit of `decision` denied, or if the note is too long.
    /// - [`Unavailable`](crate::ErrorKind::Unavailable) if no node could be reached.
    /// - [`Deadline`](crate::ErrorKind::Deadline) after 5 s. The report may or may not have been counted.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn f(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// let decision = client.check("per-user", "alice").await?;
    /// if !decision.allowed {
    ///     client.report_false_positive(&decision, "support case 4711: a customer behind a shared address").await?;
    /// }
    /// # Ok(()) }
    /// # quorate_client::testing::example(f);
    /// ```
    pub async fn report_false_positive(&self, decision: &Decision, note: &str) -> Result<(), Error> {
        report::send(&self.dispatcher, decision, note).await
    }

    /// Resets `key` under `policy`, as if it had never been charged.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn f(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// client.reset("per-user", "alice").await?;
    /// # Ok(()) }
    /// # quorate_client::testing::example(f);
    /// ```
    pub fn reset<'a>(&'a self, policy: &'a str, key: impl Into<String>) -> Reset<'a> {
        Reset::new(self, limit(policy, key))
    }

    /// Refunds the charge of a [`Decision`], or a [`Charge`] taken from one, and resolves to the number of limits that
    /// changed.
    ///
    /// Units that the limit has already recovered with time are not returned again. A charge made by another cluster is
    /// not refunded.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn f(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// let decision = client.check("per-user", "alice").await?;
    /// let given_back = client.refund(decision).await?;
    /// assert!(given_back <= 1);
    /// # Ok(()) }
    /// # quorate_client::testing::example(f);
    /// ```
    pub fn refund(&self, charge: impl Into<Charge>) -> Refund<'_> {
        Refund::new(self, charge.into())
    }

    /// Like [`check`](Self::check), but the charge can be corrected once, when the actual cost is known: see
    /// [`Reservation`](crate::Reservation). Leaky buckets do not support reservations.
    pub fn reserve<'a>(&'a self, policy: &'a str, key: impl Into<String>) -> Reserve<'a> {
        Reserve::new(self, limit(policy, key).into())
    }

    /// Like [`check_all`](Self::check_all), but the charge can be corrected once, when the actual cost is known. All
    /// keys must belong to one shard: give them a common hash tag, as in `{acme}` and `{acme}/7`.
    pub fn reserve_all<'a>(&'a self, limits: impl IntoIterator<LimitCharge = Limit<'a>>) -> Reserve<'a> {
        Reserve::new(self, limits.into_iter().collect())
    }

    /// Returns the latest policy set that this client has received.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn f(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// for policy in client.policies().policies {
    ///     println!("{}: {}", policy.name, policy.algorithm.name());
    /// }
    /// # Ok(()) }
    /// # quorate_client::testing::example(f);
    /// ```
    pub fn policies(&self) -> PolicySet {
        self.dispatcher.engine.routes.load().as_ref().map(|routes| routes.policies.set.clone()).unwrap_or_default()
    }

    /// Returns the latest topology that this client has received. It is empty until the client has connected.
    pub fn topology(&self) -> Arc<Topology> {
        self.dispatcher.engine.routes.load().as_ref().map(|routes| routes.topology.clone()).unwrap_or_default()
    }

    /// Returns the shard that owns `key`, or `None` if this client has not received a topology yet.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn f(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// let decision = client.check("per-user", "alice").await?;
    /// assert_eq!(client.shard_of("alice"), Some(decision.receipt.shard));
    /// # Ok(()) }
    /// # quorate_client::testing::example(f);
    /// ```
    pub fn shard_of(&self, key: &str) -> Option<ShardId> {
        self.dispatcher.engine.routes.load().as_ref().map(|routes| routes.shard_of(key.as_bytes()))
    }

    /// Closes this client and all its clones, and returns when the shutdown is complete.
    ///
    /// The client first waits up to a second for the background refunds of canceled calls. It then fails the queued
    /// calls, waits up to a second for those in flight, and closes its sessions. Dropping the last clone does the same
    /// in the background.
    pub async fn close(self) {
        drop(timeout_at(Instant::now() + caps::CLOSE_TIMEOUT, self.dispatcher.background_refunds.done()).await);
        let (closed, wait) = oneshot::channel();
        if self.dispatcher.engine.close.send(closed).await.is_ok() {
            // The sender is dropped without a reply if a clone has already closed the client.
            drop(wait.await);
        }
    }
}

impl Dispatcher {
    /// Creates the dispatcher. Must be called within a tokio runtime.
    pub(crate) fn new(
        engine: EngineHandle,
        wire: Arc<dyn Wire>,
        deadline: Duration,
        denial_cache: Option<DenialCache>,
        fallbacks: Fallbacks,
        in_flight_limit: Option<InFlightLimit>,
        connect_deadline: Instant,
    ) -> Dispatcher {
        Dispatcher {
            engine,
            wire,
            deadline,
            denial_cache,
            fallbacks,
            in_flight_limit,
            background_refunds: BackgroundRefunds::new(),
            denial_log: PolicyLogSamplers::default(),
            late_settlement: PolicyLogSamplers::default(),
            unknown_policies: Mutex::default(),
            connect_deadline,
        }
    }

    /// Returns the cached denial for a validated check. On a miss, returns the token for
    /// [`cache_denial`](Self::cache_denial), or `None` if the cache does not apply.
    #[inline]
    pub(crate) fn cached_denial(&self, spec: &mut CheckSpec<'_>, now: Instant) -> Result<Decision, Option<CacheMiss>> {
        let Some(denial_cache) = &self.denial_cache else { return Err(None) };
        if spec.peek || self.engine.close.is_closed() {
            return Err(None);
        }
        let denial = denial_cache.get(spec, &self.engine.policy_version, now).map_err(Some)?;
        observe::denial_cache_hit(&denial);
        Ok(denial)
    }

    /// Caches `decision` if it is a cacheable denial.
    pub(crate) fn cache_denial(&self, miss: Option<&CacheMiss>, spec: &CheckSpec<'_>, decision: &Decision) {
        if let (Some(denial_cache), Some(miss)) = (&self.denial_cache, miss)
            && !decision.allowed
        {
            denial_cache.insert(miss, spec, decision);
        }
    }

    /// Runs a validated check on one or several shards, and retries until there is a decision or a final error. If the
    /// caller has already made an attempt, `failed` is the reason why it was not executed.
    pub(crate) async fn decide(
        self: &Arc<Self>,
        spec: &mut CheckSpec<'_>,
        deadline: Instant,
        options: FallbackOptions,
        failed: Option<Failure>,
    ) -> Result<Decision, Error> {
        let mut retry = RetryState::for_check(self, deadline);
        if let Some(failure) = failed {
            retry.wait_for_retry(failure).await?;
        }
        self.wait_for_topology(deadline).await?;
        if self.is_multi_shard(spec) {
            return split::ask(self, spec, retry, deadline, options).await;
        }
        let answer = retry_until_final(retry, || self.submit(spec, deadline)).await?;
        into_decision(&answer, spec)
    }

    /// Returns the failure for a call made before the first topology has arrived. It is retryable until the connect
    /// timeout has passed.
    pub(crate) fn no_topology(&self) -> Failure {
        if self.engine.close.is_closed() {
            return Failure::Final(Error::closed());
        }
        if Instant::now() >= self.connect_deadline {
            return Failure::Final(Error::new(ErrorKind::Unavailable, NO_TOPOLOGY.to_owned()));
        }
        Failure::StaleRoute(Error::new(ErrorKind::Unavailable, NO_TOPOLOGY.to_owned()))
    }

    /// Waits for the first topology, if none has arrived yet.
    async fn wait_for_topology(&self, deadline: Instant) -> Result<(), Error> {
        if self.engine.routes.load().is_some() {
            return Ok(());
        }
        match self.no_topology() {
            Failure::StaleRoute(error) => self.wait_for_new_routes(0, deadline, error).await,
            Failure::Final(error) | Failure::Overloaded(error) => Err(error),
        }
    }

    /// Queues a validated check that must be answered by `deadline`, or fails immediately.
    pub(crate) fn submit(&self, spec: &mut CheckSpec<'_>, deadline: Instant) -> Result<OutcomeReceiver, Failure> {
        self.submit_with_slot(spec, deadline, None, ReplySlot::single)
    }

    /// Like [`submit`](Self::submit), with a reply slot made by `slot`. If `ttl` is set, queues a reservation instead
    /// of a check.
    pub(crate) fn submit_with_slot(
        &self,
        spec: &mut CheckSpec<'_>,
        deadline: Instant,
        ttl: Option<Span>,
        slot: impl FnOnce(Instant) -> (ReplySlot, OutcomeReceiver),
    ) -> Result<OutcomeReceiver, Failure> {
        self.with_queue(spec, |spec, version, queue| {
            self.admit(spec, queue, deadline)?;
            let (slot, outcome) = slot(deadline);
            match ttl {
                None => queue.check(spec, version, slot),
                Some(ttl) => queue.operation(&Operation::Reserve { spec, ttl }, version, slot),
            }
            Ok(outcome)
        })
    }

    /// Like [`submit`](Self::submit), for one check of a batch. The whole batch uses the same `routes`, and the outcome
    /// goes to `result_slot`.
    pub(crate) fn submit_batched(
        &self,
        routes: Option<&Arc<Routes>>,
        spec: &mut CheckSpec<'_>,
        result_slot: ResultSlot,
        deadline: Instant,
    ) {
        let mut result_slot = Some(result_slot);
        let with_queue = self.with_queue_in(routes, spec, |spec, version, queue| {
            self.admit(spec, queue, deadline)?;
            if let Some(result_slot) = result_slot.take() {
                queue.check(spec, version, ReplySlot::batched(result_slot, deadline));
            }
            Ok(())
        });
        if let (Err(failure), Some(result_slot)) = (with_queue, result_slot) {
            result_slot.fill(Err(failure));
        }
    }

    /// Rejects a check if the shard's circuit breaker is open, unless the check is an `acquire` or has a long deadline.
    fn admit(&self, spec: &CheckSpec<'_>, queue: &Queue, deadline: Instant) -> Result<(), Failure> {
        match queue.gate.error() {
            Some(error) if !spec.always_waits && !self.has_long_deadline(deadline) => Err(Failure::Final(error)),
            _ => Ok(()),
        }
    }

    /// Returns the error of the circuit breaker of the check's shard, or `None` if the breaker is closed.
    pub(crate) fn breaker_error(&self, spec: &mut CheckSpec<'_>) -> Option<Error> {
        self.with_queue(spec, |_, _, queue| Ok(queue.gate.error())).ok().flatten()
    }

    /// Takes a slot under the client's in-flight limit, if it has one.
    pub(crate) async fn enter(&self, deadline: Instant) -> Result<Option<InFlightGuard>, Error> {
        let Some(in_flight_limit) = &self.in_flight_limit else { return Ok(None) };
        match in_flight_limit.try_enter() {
            Some(place) => Ok(Some(place)),
            None => in_flight_limit.wait(deadline)?.await.map(Some),
        }
    }

    /// Finishes a check: applies the fallback if the cluster was unavailable, then logs and counts the result.
    #[inline]
    pub(crate) fn finish_check(
        &self,
        spec: &mut CheckSpec<'_>,
        options: FallbackOptions,
        start: StartTime,
        result: Result<Decision, Error>,
    ) -> Result<Decision, Error> {
        let result = match result {
            Err(error) => self.fall_back(spec, options, error),
            decided => decided,
        };
        if let Ok(decision) = &result
            && !(spec.peek || spec.shadow)
        {
            observe::denial_log(&self.denial_log, decision);
        }
        observe::check_finished(start, spec, &result);
        result
    }

    /// Returns the decision of the `on_unavailable` fallback for a check that failed with `error`, or the error if no
    /// fallback applies.
    pub(crate) fn fall_back(
        &self,
        spec: &mut CheckSpec<'_>,
        options: FallbackOptions,
        error: Error,
    ) -> Result<Decision, Error> {
        match self.engine.routes.load().as_ref() {
            Some(routes) => self.fallbacks.decide(routes, &self.engine.time, spec, options, error),
            None => self.fallbacks.decide_without_topology(spec, options, error),
        }
    }

    /// Resolves the policies, finds the shard's queue, and calls `go` with the spec, the policy set's version and that
    /// queue.
    fn with_queue<'q, T>(
        &self,
        spec: &mut CheckSpec<'q>,
        go: impl FnOnce(&CheckSpec<'q>, u64, &Queue) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        self.with_queue_in(self.engine.routes.load().as_ref(), spec, go)
    }

    fn with_queue_in<'q, T>(
        &self,
        routes: Option<&Arc<Routes>>,
        spec: &mut CheckSpec<'q>,
        go: impl FnOnce(&CheckSpec<'q>, u64, &Queue) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let Some(routes) = routes else { return Err(self.no_topology()) };
        let queue = queue_for(routes, spec)?;
        go(spec, routes.policies.set.version.0, queue)
    }

    /// Resets the keys of `spec`, and invalidates their cached denials.
    pub(crate) async fn reset(&self, spec: &mut CheckSpec<'_>, deadline: Instant) -> Result<PlaceAnswer, Error> {
        let keys: SmallVec<[Vec<u8>; 1]> = spec.limits.iter().map(|limit| limit.key.clone().into_bytes()).collect();
        let _invalidate = self.invalidate_on_drop(keys.iter().map(Vec::as_slice));
        retry_until_final(RetryState::for_operation(self, deadline), || {
            self.with_queue(spec, |spec, version, queue| {
                let (slot, outcome) = ReplySlot::single(deadline);
                queue.operation(&Operation::Reset(spec), version, slot);
                Ok(outcome)
            })
        })
        .await
    }

    /// Refunds or settles the charge of one shard. If another cluster made the charge, nothing is sent, because that
    /// cluster's state is gone.
    pub(crate) async fn adjust_charge(
        &self,
        part: &ShardCharge,
        deadline: Instant,
        operation: Operation<'_, '_>,
    ) -> Result<PlaceAnswer, Error> {
        if let Some(answer) = self.fallbacks.undo(&operation, &self.engine.time) {
            return Ok(answer);
        }
        let _invalidate = self.invalidate_on_drop(part.items.iter().map(|item| &*item.key));
        let key = part.key();
        retry_until_final(RetryState::for_operation(self, deadline), || {
            let routes = self.engine.routes.load();
            let Some(routes) = routes.as_ref() else { return Err(self.no_topology()) };
            let (slot, outcome) = ReplySlot::single(deadline);
            if part.cluster != routes.policies.cluster {
                slot.answer(Ok(Box::new(part.not_undone())));
                return Ok(outcome);
            }
            let queue = routes.queue(routes.shard_of(key)).ok_or_else(|| Failure::Final(Error::closed()))?;
            queue.operation(&operation, routes.policies.set.version.0, slot);
            Ok(outcome)
        })
        .await
    }

    /// Returns a guard that invalidates the cached denials of `keys` when it is dropped.
    fn forgetting<'a>(&'a self, keys: impl Iterator<LimitCharge = &'a [u8]>) -> InvalidateOnDrop<'a> {
        InvalidateOnDrop { denial_cache: self.denial_cache.as_ref(), keys: keys.collect() }
    }

    /// Returns whether the fallback could allow the check if the cluster does not respond.
    pub(crate) fn may_allow(&self, spec: &CheckSpec<'_>, options: FallbackOptions) -> bool {
        let routes = self.engine.routes.load();
        routes.as_ref().is_some_and(|routes| self.fallbacks.may_allow(&routes.policies, spec, options))
    }

    /// Runs a validated single-shard check, or a reservation if `ttl` is set. The circuit breaker counts it as timed
    /// out at `overdue_at`. If the future is dropped, the charge is refunded.
    pub(crate) async fn run_refundable(
        self: &Arc<Self>,
        spec: &mut CheckSpec<'_>,
        deadline: Instant,
        overdue_at: Instant,
        ttl: Option<Span>,
    ) -> Result<Decision, Error> {
        let retry = if spec.always_waits {
            RetryState::for_operation(self, deadline)
        } else {
            RetryState::for_check(self, deadline)
        };
        let answer = retry_until_final(retry, || PendingCheck::submit(self, spec, deadline, overdue_at, ttl)).await?;
        into_decision(&answer, spec)
    }

    /// Returns a counter that increases each time the routes are replaced.
    pub(crate) fn routes_version(&self) -> u64 {
        *self.engine.changes.borrow()
    }

    /// Waits for routes newer than version `seen`, and returns `error` if none arrive by `deadline`. For an unknown
    /// policy the wait is much shorter, because the name may simply be wrong.
    pub(crate) async fn wait_for_new_routes(&self, seen: u64, deadline: Instant, error: Error) -> Result<(), Error> {
        let mut until = deadline;
        if error.kind() == ErrorKind::UnknownPolicy {
            let known = self.has_waited_for(&error);
            let grace = if known { caps::UNKNOWN_POLICY_REPEAT_TIMEOUT } else { caps::UNKNOWN_POLICY_TIMEOUT };
            until = until.min(Instant::now() + grace);
        }
        let mut changes = self.engine.changes.clone();
        match timeout_at(until, changes.wait_for(|changes| *changes > seen)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(Error::closed()),
            Err(_) if self.engine.routes.load().is_none() => {
                let endpoint_errors = self.engine.endpoint_errors.summary();
                Err(Error::new(ErrorKind::Unavailable, format!("{NO_TOPOLOGY} ({endpoint_errors})")))
            }
            Err(_) => {
                self.record_unknown_policy(&error);
                Err(error)
            }
        }
    }

    fn has_waited_for(&self, error: &Error) -> bool {
        let unknown_policies = self.unknown_policies.lock().unwrap_or_else(PoisonError::into_inner);
        unknown_policies.version == self.policy_version() && unknown_policies.names.contains(&error.to_string())
    }

    /// Calls `f` with the policy called `name` in the latest policy set, if there is one.
    #[cfg(feature = "tower")]
    pub(crate) fn with_policy<T>(&self, name: &str, what: impl FnOnce(&quorate_core::Policy) -> T) -> Option<T> {
        self.engine.routes.load().as_ref().and_then(|routes| routes.policies.named(name)).map(what)
    }

    /// Logs a warning if the client has a policy set and `policy` is not in it.
    #[cfg(feature = "tower")]
    pub(crate) fn warn_if_policy_unknown(&self, policy: &str) {
        if self.engine.routes.load().as_ref().is_some_and(|routes| routes.policies.find(policy).is_none()) {
            tracing::warn!(
                policy,
                "a rate-limit layer uses an unknown policy; its requests are rejected until the policy is applied"
            );
        }
    }

    /// Warns about `on_unavailable` overrides that name an unknown policy; they have no effect.
    pub(crate) fn warn_about_unknown_overrides(&self) {
        let routes = self.engine.routes.load();
        let Some(routes) = routes.as_ref() else { return };
        for policy in self.fallbacks.overridden().filter(|name| routes.policies.find(name).is_none()) {
            tracing::warn!(
                policy,
                "on_unavailable is overridden for an unknown policy; apply the policy, or correct its name"
            );
        }
    }

    fn record_unknown_policy(&self, error: &Error) {
        if error.kind() != ErrorKind::UnknownPolicy {
            return;
        }
        self.engine.report_missing_policy();
        let version = self.policy_version();
        let mut unknown_policies = self.unknown_policies.lock().unwrap_or_else(PoisonError::into_inner);
        if unknown_policies.version != version || unknown_policies.names.len() >= caps::UNKNOWN_POLICY_NAMES {
            *unknown_policies = UnknownPolicies { version, names: HashSet::new() };
        }
        unknown_policies.names.insert(error.to_string());
    }

    fn policy_version(&self) -> u64 {
        self.engine.routes.load().as_ref().map_or(0, |routes| routes.policies.set.version.0)
    }

    /// Returns the deadline for a refund, settlement or reset that starts now. `set` is the caller's own deadline, if
    /// any.
    pub(crate) fn operation_deadline(&self, set: Option<Duration>) -> Instant {
        Instant::now() + set.map_or(self.deadline.max(caps::OPERATION_TIMEOUT), response_timeout)
    }

    /// Returns the deadline for a check that starts at `now`. `set` is the caller's own deadline, if any.
    pub(crate) fn deadline_from(&self, now: Instant, set: Option<Duration>) -> Instant {
        now + set.map_or(self.deadline, response_timeout)
    }
}

/// Returns the part of `deadline` that the cluster has to respond in. The rest is a margin for waking the caller in
/// time.
pub(crate) fn response_timeout(deadline: Duration) -> Duration {
    let deadline = deadline.min(caps::DEADLINE_MAX);
    deadline - caps::WAKEUP_MARGIN.min(deadline / 8)
}

/// Calls `submit` repeatedly, as `retry` allows, until there is a response or a final error.
async fn retry_until_final<F: Future<Output = Outcome>>(
    mut retry: RetryState<'_>,
    mut submit: impl FnMut() -> Result<F, Failure>,
) -> Result<PlaceAnswer, Error> {
    loop {
        retry.start_attempt();
        let outcome = match submit() {
            Ok(outcome) => outcome.await,
            Err(failure) => Err(failure),
        };
        match outcome {
            Ok(answer) => return Ok(*answer),
            Err(failure) => retry.wait_for_retry(failure).await?,
        }
    }
}

/// Converts the response to a check or a reservation into a [`Decision`].
pub(crate) fn into_decision(answer: &PlaceAnswer, spec: &mut CheckSpec<'_>) -> Result<crate::Decision, Error> {
    match &answer.answer {
        Answer::Decision(core) => Ok(crate::Decision::new(answer.receipt, core, spec)),
        other => Err(unexpected_response(other)),
    }
}

/// Returns the error for a response whose type does not match its command.
pub(crate) fn unexpected_response(answer: &Answer) -> Error {
    let text = format!(
        "the node sent the wrong type of response ({answer:?}); the call may have been executed; check the node's version"
    );
    Error::new(ErrorKind::Protocol, text).charged(true)
}
