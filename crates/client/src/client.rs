//! [`Client`]: the public handle. Its methods build the futures in `calls`, which do their work through the dispatcher.

use std::collections::HashSet;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use quorate_core::{Answer, PlaceAnswer, PolicySet, ShardId, Span};
use smallvec::SmallVec;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use crate::acquire::Acquire;
use crate::again::Again;
use crate::builder::ClientBuilder;
use crate::caps;
use crate::ceiling::{Ceiling, Place};
use crate::charge::{Charge, Part};
use crate::check::{Check, CheckMany};
use crate::decision::Decision;
use crate::denials::{Before, Denials, Forgetting};
use crate::engine::Shared;
use crate::error::{Error, ErrorKind};
use crate::fallback::{Fallbacks, Manner};
use crate::gather::Seat;
use crate::giveback::{GiveBacks, Pending};
use crate::observe::{self, Begun};
use crate::operations::{Refund, Reset};
use crate::pack::Operation;
use crate::question::{Limit, Question, limit};
use crate::queue::{Awaited, Failure, Outcome, Queue, Slot};
use crate::report;
use crate::reservation::Reserve;
use crate::routes::Routes;
use crate::split;
use crate::throttle::PolicyThrottles;
use crate::topology::Topology;
use crate::way::way;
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
    pub(crate) inner: Arc<Inner>,
}

pub(crate) struct Inner {
    pub(crate) shared: Shared,
    pub(crate) wire: Arc<dyn Wire>,
    /// The time that the cluster has to respond to a check that sets no deadline of its own.
    pub(crate) deadline: Duration,
    denials: Option<Denials>,
    fallbacks: Fallbacks,
    pub(crate) ceiling: Option<Ceiling>,
    pub(crate) give_backs: GiveBacks,
    denied: PolicyThrottles,
    pub(crate) settled_in_vain: PolicyThrottles,
    /// Policy names that were still unknown after a wait for a newer policy set.
    unknown: Mutex<Unknown>,
    /// Until this time, calls wait for the first topology. Afterwards they fail immediately for as long as there is
    /// none.
    patient_until: Instant,
}

/// The error message for a call made before the first topology has arrived.
const UNHEARD: &str = "no topology received from any endpoint yet; nothing was charged; check the endpoints";

#[derive(Default)]
struct Unknown {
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
    pub fn check_all<'a>(&'a self, limits: impl IntoIterator<Item = Limit<'a>>) -> Check<'a> {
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
    pub fn check_many<'a, Q: Into<Question<'a>>>(&'a self, questions: impl IntoIterator<Item = Q>) -> CheckMany<'a> {
        CheckMany::new(self, questions.into_iter().map(Into::into).collect())
    }

    /// Returns the decision that [`check`](Self::check) would return, without charging anything.
    pub fn peek<'a>(&'a self, policy: &'a str, key: impl Into<String>) -> Check<'a> {
        Check::new(self, Question::from(limit(policy, key)).peek())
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
        report::send(&self.inner, decision, note).await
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
    pub fn reserve_all<'a>(&'a self, limits: impl IntoIterator<Item = Limit<'a>>) -> Reserve<'a> {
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
        self.inner.shared.routes.load().as_ref().map(|routes| routes.policies.set.clone()).unwrap_or_default()
    }

    /// Returns the latest topology that this client has received. It is empty until the client has connected.
    pub fn topology(&self) -> Arc<Topology> {
        self.inner.shared.routes.load().as_ref().map(|routes| routes.topology.clone()).unwrap_or_default()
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
        self.inner.shared.routes.load().as_ref().map(|routes| routes.shard_of(key.as_bytes()))
    }

    /// Closes this client and all its clones, and returns when the shutdown is complete.
    ///
    /// The client first waits up to a second for the background refunds of canceled calls. It then fails the queued
    /// calls, waits up to a second for those in flight, and closes its sessions. Dropping the last clone does the same
    /// in the background.
    pub async fn close(self) {
        drop(timeout_at(Instant::now() + caps::CLOSE, self.inner.give_backs.done()).await);
        let (closed, wait) = oneshot::channel();
        if self.inner.shared.close.send(closed).await.is_ok() {
            // The sender is dropped without a reply if a clone has already closed the client.
            drop(wait.await);
        }
    }
}

impl Inner {
    /// Creates the dispatcher. Must be called within a tokio runtime.
    pub(crate) fn new(
        shared: Shared,
        wire: Arc<dyn Wire>,
        deadline: Duration,
        denials: Option<Denials>,
        fallbacks: Fallbacks,
        ceiling: Option<Ceiling>,
        patient_until: Instant,
    ) -> Inner {
        Inner {
            shared,
            wire,
            deadline,
            denials,
            fallbacks,
            ceiling,
            give_backs: GiveBacks::new(),
            denied: PolicyThrottles::default(),
            settled_in_vain: PolicyThrottles::default(),
            unknown: Mutex::default(),
            patient_until,
        }
    }

    /// Returns the cached denial for a validated check. On a miss, returns the token for
    /// [`cache_denial`](Self::cache_denial), or `None` if the cache does not apply.
    #[inline]
    pub(crate) fn recall(&self, question: &mut Question<'_>, now: Instant) -> Result<Decision, Option<Before>> {
        let Some(denials) = &self.denials else { return Err(None) };
        if question.peek || self.shared.close.is_closed() {
            return Err(None);
        }
        let denial = denials.recall(question, &self.shared.in_force, now).map_err(Some)?;
        observe::denial_remembered(&denial);
        Ok(denial)
    }

    /// Caches `decision` if it is a cacheable denial.
    pub(crate) fn remember(&self, before: Option<&Before>, question: &Question<'_>, decision: &Decision) {
        if let (Some(denials), Some(before)) = (&self.denials, before)
            && !decision.allowed
        {
            denials.remember(before, question, decision);
        }
    }

    /// Runs a validated check on one or several shards, and retries until there is a decision or a final error. If the
    /// caller has already made an attempt, `failed` is the reason why it was not executed.
    pub(crate) async fn decide(
        self: &Arc<Self>,
        question: &mut Question<'_>,
        deadline: Instant,
        manner: Manner,
        failed: Option<Failure>,
    ) -> Result<Decision, Error> {
        let mut again = Again::check(self, deadline);
        if let Some(failure) = failed {
            again.after(failure).await?;
        }
        self.hear(deadline).await?;
        if self.is_split(question) {
            return split::ask(self, question, again, deadline, manner).await;
        }
        let answer = until_final(again, || self.submit(question, deadline)).await?;
        decision(&answer, question)
    }

    /// Returns the failure for a call made before the first topology has arrived. It is retryable until the connect
    /// timeout has passed.
    pub(crate) fn unheard(&self) -> Failure {
        if self.shared.close.is_closed() {
            return Failure::Final(Error::closed());
        }
        if Instant::now() >= self.patient_until {
            return Failure::Final(Error::new(ErrorKind::Unavailable, UNHEARD.to_owned()));
        }
        Failure::Moved(Error::new(ErrorKind::Unavailable, UNHEARD.to_owned()))
    }

    /// Waits for the first topology, if none has arrived yet.
    async fn hear(&self, deadline: Instant) -> Result<(), Error> {
        if self.shared.routes.load().is_some() {
            return Ok(());
        }
        match self.unheard() {
            Failure::Moved(error) => self.changed_since(0, deadline, error).await,
            Failure::Final(error) | Failure::Refused(error) => Err(error),
        }
    }

    /// Queues a validated check that must be answered by `deadline`, or fails immediately.
    pub(crate) fn submit(&self, question: &mut Question<'_>, deadline: Instant) -> Result<Awaited, Failure> {
        self.submit_slot(question, deadline, None, Slot::one)
    }

    /// Like [`submit`](Self::submit), with a reply slot made by `slot`. If `ttl` is set, queues a reservation instead
    /// of a check.
    pub(crate) fn submit_slot(
        &self,
        question: &mut Question<'_>,
        deadline: Instant,
        ttl: Option<Span>,
        slot: impl FnOnce(Instant) -> (Slot, Awaited),
    ) -> Result<Awaited, Failure> {
        self.put(question, |question, version, queue| {
            self.admit(question, queue, deadline)?;
            let (slot, outcome) = slot(deadline);
            match ttl {
                None => queue.check(question, version, slot),
                Some(ttl) => queue.operation(&Operation::Reserve { question, ttl }, version, slot),
            }
            Ok(outcome)
        })
    }

    /// Like [`submit`](Self::submit), for one check of a batch. The whole batch uses the same `routes`, and the outcome
    /// goes to `result_slot`.
    pub(crate) fn submit_seat(
        &self,
        routes: Option<&Arc<Routes>>,
        question: &mut Question<'_>,
        seat: Seat,
        deadline: Instant,
    ) {
        let mut seat = Some(seat);
        let put = self.put_by(routes, question, |question, version, queue| {
            self.admit(question, queue, deadline)?;
            if let Some(seat) = seat.take() {
                queue.check(question, version, Slot::many(seat, deadline));
            }
            Ok(())
        });
        if let (Err(failure), Some(seat)) = (put, seat) {
            seat.take(Err(failure));
        }
    }

    /// Rejects a check if the shard's circuit breaker is open, unless the check is an `acquire` or has a long deadline.
    fn admit(&self, question: &Question<'_>, queue: &Queue, deadline: Instant) -> Result<(), Failure> {
        match queue.gate.refusal() {
            Some(error) if !question.patient && !self.is_patient(deadline) => Err(Failure::Final(error)),
            _ => Ok(()),
        }
    }

    /// Returns the error of the circuit breaker of the check's shard, or `None` if the breaker is closed.
    pub(crate) fn refusal(&self, question: &mut Question<'_>) -> Option<Error> {
        self.put(question, |_, _, queue| Ok(queue.gate.refusal())).ok().flatten()
    }

    /// Takes a slot under the client's in-flight limit, if it has one.
    pub(crate) async fn enter(&self, deadline: Instant) -> Result<Option<Place>, Error> {
        let Some(ceiling) = &self.ceiling else { return Ok(None) };
        match ceiling.try_enter() {
            Some(place) => Ok(Some(place)),
            None => ceiling.wait(deadline)?.await.map(Some),
        }
    }

    /// Finishes a check: applies the fallback if the cluster was unavailable, then logs and counts the result.
    #[inline]
    pub(crate) fn conclude(
        &self,
        question: &mut Question<'_>,
        manner: Manner,
        begun: Begun,
        result: Result<Decision, Error>,
    ) -> Result<Decision, Error> {
        let result = match result {
            Err(error) => self.fall_back(question, manner, error),
            decided => decided,
        };
        if let Ok(decision) = &result
            && !(question.peek || question.shadow)
        {
            observe::denied(&self.denied, decision);
        }
        observe::ended(begun, question, &result);
        result
    }

    /// Returns the decision of the `on_unavailable` fallback for a check that failed with `error`, or the error if no
    /// fallback applies.
    pub(crate) fn fall_back(
        &self,
        question: &mut Question<'_>,
        manner: Manner,
        error: Error,
    ) -> Result<Decision, Error> {
        match self.shared.routes.load().as_ref() {
            Some(routes) => self.fallbacks.decide(routes, &self.shared.time, question, manner, error),
            None => self.fallbacks.decide_unheard(question, manner, error),
        }
    }

    /// Resolves the policies, finds the shard's queue, and calls `go` with the spec, the policy set's version and that
    /// queue.
    fn put<'q, T>(
        &self,
        question: &mut Question<'q>,
        go: impl FnOnce(&Question<'q>, u64, &Queue) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        self.put_by(self.shared.routes.load().as_ref(), question, go)
    }

    fn put_by<'q, T>(
        &self,
        routes: Option<&Arc<Routes>>,
        question: &mut Question<'q>,
        go: impl FnOnce(&Question<'q>, u64, &Queue) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let Some(routes) = routes else { return Err(self.unheard()) };
        let queue = way(routes, question)?;
        go(question, routes.policies.set.version.0, queue)
    }

    /// Resets the keys of `spec`, and invalidates their cached denials.
    pub(crate) async fn reset(&self, question: &mut Question<'_>, deadline: Instant) -> Result<PlaceAnswer, Error> {
        let keys: SmallVec<[Vec<u8>; 1]> = question.limits.iter().map(|limit| limit.key.clone().into_bytes()).collect();
        let _forgetting = self.forgetting(keys.iter().map(Vec::as_slice));
        until_final(Again::operation(self, deadline), || {
            self.put(question, |question, version, queue| {
                let (slot, outcome) = Slot::one(deadline);
                queue.operation(&Operation::Reset(question), version, slot);
                Ok(outcome)
            })
        })
        .await
    }

    /// Refunds or settles the charge of one shard. If another cluster made the charge, nothing is sent, because that
    /// cluster's state is gone.
    pub(crate) async fn operate_at(
        &self,
        part: &Part,
        deadline: Instant,
        operation: Operation<'_, '_>,
    ) -> Result<PlaceAnswer, Error> {
        if let Some(answer) = self.fallbacks.undo(&operation, &self.shared.time) {
            return Ok(answer);
        }
        let _forgetting = self.forgetting(part.items.iter().map(|item| &*item.key));
        let key = part.key();
        until_final(Again::operation(self, deadline), || {
            let routes = self.shared.routes.load();
            let Some(routes) = routes.as_ref() else { return Err(self.unheard()) };
            let (slot, outcome) = Slot::one(deadline);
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
    fn forgetting<'a>(&'a self, keys: impl Iterator<Item = &'a [u8]>) -> Forgetting<'a> {
        Forgetting { denials: self.denials.as_ref(), keys: keys.collect() }
    }

    /// Returns whether the fallback could allow the check if the cluster does not respond.
    pub(crate) fn may_grant(&self, question: &Question<'_>, manner: Manner) -> bool {
        let routes = self.shared.routes.load();
        routes.as_ref().is_some_and(|routes| self.fallbacks.may_grant(&routes.policies, question, manner))
    }

    /// Runs a validated single-shard check, or a reservation if `ttl` is set. The circuit breaker counts it as timed
    /// out at `overdue_at`. If the future is dropped, the charge is refunded.
    pub(crate) async fn ask_giving_back(
        self: &Arc<Self>,
        question: &mut Question<'_>,
        deadline: Instant,
        missed_at: Instant,
        ttl: Option<Span>,
    ) -> Result<Decision, Error> {
        let again = if question.patient { Again::operation(self, deadline) } else { Again::check(self, deadline) };
        let answer = until_final(again, || Pending::submit(self, question, deadline, missed_at, ttl)).await?;
        decision(&answer, question)
    }

    /// Returns a counter that increases each time the routes are replaced.
    pub(crate) fn changes(&self) -> u64 {
        *self.shared.changes.borrow()
    }

    /// Waits for routes newer than version `seen`, and returns `error` if none arrive by `deadline`. For an unknown
    /// policy the wait is much shorter, because the name may simply be wrong.
    pub(crate) async fn changed_since(&self, seen: u64, deadline: Instant, error: Error) -> Result<(), Error> {
        let mut until = deadline;
        if error.kind() == ErrorKind::UnknownPolicy {
            let known = self.is_known_as_unknown(&error);
            let grace = if known { caps::POLICY_GRACE_AGAIN } else { caps::POLICY_GRACE };
            until = until.min(Instant::now() + grace);
        }
        let mut changes = self.shared.changes.clone();
        match timeout_at(until, changes.wait_for(|changes| *changes > seen)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(Error::closed()),
            Err(_) if self.shared.routes.load().is_none() => {
                let tried = self.shared.tried.text();
                Err(Error::new(ErrorKind::Unavailable, format!("{UNHEARD} ({tried})")))
            }
            Err(_) => {
                self.remember_as_unknown(&error);
                Err(error)
            }
        }
    }

    fn is_known_as_unknown(&self, error: &Error) -> bool {
        let unknown = self.unknown.lock().unwrap_or_else(PoisonError::into_inner);
        unknown.version == self.version() && unknown.names.contains(&error.to_string())
    }

    /// Calls `f` with the policy called `name` in the latest policy set, if there is one.
    #[cfg(feature = "tower")]
    pub(crate) fn of_policy<T>(&self, name: &str, what: impl FnOnce(&quorate_core::Policy) -> T) -> Option<T> {
        self.shared.routes.load().as_ref().and_then(|routes| routes.policies.named(name)).map(what)
    }

    /// Logs a warning if the client has a policy set and `policy` is not in it.
    #[cfg(feature = "tower")]
    pub(crate) fn expect_policy(&self, policy: &str) {
        if self.shared.routes.load().as_ref().is_some_and(|routes| routes.policies.find(policy).is_none()) {
            tracing::warn!(
                policy,
                "a rate-limit layer uses an unknown policy; its requests are rejected until the policy is applied"
            );
        }
    }

    /// Warns about `on_unavailable` overrides that name an unknown policy; they have no effect.
    pub(crate) fn check_overrides(&self) {
        let routes = self.shared.routes.load();
        let Some(routes) = routes.as_ref() else { return };
        for policy in self.fallbacks.overridden().filter(|name| routes.policies.find(name).is_none()) {
            tracing::warn!(
                policy,
                "on_unavailable is overridden for an unknown policy; apply the policy, or correct its name"
            );
        }
    }

    fn remember_as_unknown(&self, error: &Error) {
        if error.kind() != ErrorKind::UnknownPolicy {
            return;
        }
        self.shared.miss_policy();
        let version = self.version();
        let mut unknown = self.unknown.lock().unwrap_or_else(PoisonError::into_inner);
        if unknown.version != version || unknown.names.len() >= caps::UNKNOWN_NAMES {
            *unknown = Unknown { version, names: HashSet::new() };
        }
        unknown.names.insert(error.to_string());
    }

    fn version(&self) -> u64 {
        self.shared.routes.load().as_ref().map_or(0, |routes| routes.policies.set.version.0)
    }

    /// Returns the deadline for a refund, settlement or reset that starts now. `set` is the caller's own deadline, if
    /// any.
    pub(crate) fn operation_deadline(&self, set: Option<Duration>) -> Instant {
        Instant::now() + set.map_or(self.deadline.max(caps::OPERATION), answered_within)
    }

    /// Returns the deadline for a check that starts at `now`. `set` is the caller's own deadline, if any.
    pub(crate) fn deadline_from(&self, now: Instant, set: Option<Duration>) -> Instant {
        now + set.map_or(self.deadline, answered_within)
    }
}

/// Returns the part of `deadline` that the cluster has to respond in. The rest is a margin for waking the caller in
/// time.
pub(crate) fn answered_within(deadline: Duration) -> Duration {
    let deadline = deadline.min(caps::DEADLINE_MAX);
    deadline - caps::WAY_BACK.min(deadline / 8)
}

/// Calls `submit` repeatedly, as `retry` allows, until there is a response or a final error.
async fn until_final<F: Future<Output = Outcome>>(
    mut again: Again<'_>,
    mut submit: impl FnMut() -> Result<F, Failure>,
) -> Result<PlaceAnswer, Error> {
    loop {
        again.attempt();
        let outcome = match submit() {
            Ok(outcome) => outcome.await,
            Err(failure) => Err(failure),
        };
        match outcome {
            Ok(answer) => return Ok(*answer),
            Err(failure) => again.after(failure).await?,
        }
    }
}

/// Converts the response to a check or a reservation into a [`Decision`].
pub(crate) fn decision(answer: &PlaceAnswer, question: &mut Question<'_>) -> Result<crate::Decision, Error> {
    match &answer.answer {
        Answer::Decision(core) => Ok(crate::Decision::new(answer.receipt, core, question)),
        other => Err(unexpected(other)),
    }
}

/// Returns the error for a response whose type does not match its command.
pub(crate) fn unexpected(answer: &Answer) -> Error {
    let text = format!(
        "the node sent the wrong type of response ({answer:?}); the call may have been executed; check the node's version"
    );
    Error::new(ErrorKind::Protocol, text).charged(true)
}
