//! The [`Dispatcher`], which takes a call from the denial cache through the shard's queue to its result or fallback.
//!
//! - `route` finds a check's shard, and `submit` puts the check in that shard's queue.
//! - `deadlines` says how long a call may take.
//! - `retry` and `route_wait` decide whether and when a failed attempt is repeated, and `outage` when a call does not wait.
//! - `multi_shard` runs a check whose keys belong to several shards, and `precheck` tells if it is likely to be denied.
//! - `leased` decides checks from leases, and `lease_task` renews and settles those.
//! - `adjust` runs resets, adjustments, refunds and settlements, and `auto_refund` refunds the charges of canceled
//!   calls, in the `background`. `unfinished` lists the requests that closing the client refunds.
//! - `request` runs calls with a request ID, and `unary` sends those that no frame can carry.
//! - `waiters` keeps the calls that wait for the same limits in order, and `reserved` tells what they can hope for.
//! - `permits` renews and releases the permits of concurrency limits, and `releases` lets a new one wait for that.
//!
//! This code runs in the caller's task, except for background refunds and the tasks of leases and permits. The engine
//! sends the queued commands.

pub(crate) mod adjust;
pub(crate) mod auto_refund;
mod background;
mod deadlines;
mod lease_task;
mod leased;
mod multi_shard;
mod outage;
pub(crate) mod permits;
mod precheck;
mod releases;
pub(crate) mod request;
mod reserved;
mod retry;
mod round_trip;
mod route;
mod route_wait;
mod submit;
pub(crate) mod unary;
pub(crate) mod unfinished;
pub(crate) mod waiters;

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::Either;
use quorate_core::{Answer, CommandResult};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use self::auto_refund::PendingCheck;
use self::background::BackgroundRefunds;
pub(crate) use self::deadlines::{Deadlines, response_timeout};
use self::releases::Releases;
use self::reserved::ReservedUnits;
use self::retry::RetryState;
use self::round_trip::RoundTrip;
use self::route_wait::UnknownPolicies;
use self::unary::{Connections, KnownHandles};
use self::unfinished::Unfinished;
use self::waiters::Waiters;
use crate::backoff::Jitter;
use crate::caps;
use crate::engine::EngineHandle;
use crate::error::{Error, ErrorKind, unexpected_response};
use crate::local::denial_cache::{CacheMiss, DenialCache};
use crate::local::denied_keys::DeniedKeys;
use crate::local::fallback::{FallbackOptions, Fallbacks};
use crate::local::in_flight::{InFlightGuard, InFlightLimit};
use crate::local::leases::Leases;
use crate::queue::outcome::Failure;
use crate::telemetry::log_sampler::{LogSampler, PolicyLogSamplers};
use crate::telemetry::observe::{self, StartTime};
use crate::time::to_duration;
use crate::transport::wire::Wire;
use crate::types::check_spec::CheckSpec;
use crate::types::decision::{Decision, LOCAL_SHARD, LimitDecision};
use crate::types::policies::Property;
use crate::types::topology::Topology;

/// The state behind a client, shared by all its clones and calls.
pub(crate) struct Dispatcher {
    pub(crate) engine: EngineHandle,
    pub(crate) wire: Arc<dyn Wire>,
    connections: Arc<Connections>,
    known_handles: KnownHandles,
    attempt_numbers: Mutex<Jitter>,
    /// The time that the cluster has to respond to a check that sets no deadline of its own, and has a fallback.
    pub(crate) deadline: Duration,
    /// The same for a check that fails closed.
    pub(crate) fail_closed_deadline: Duration,
    denial_cache: Option<DenialCache>,
    /// The policies and keys that have denied a call on several shards.
    denied_keys: DeniedKeys,
    /// The time that the latest of those denials took.
    denial_micros: AtomicU64,
    round_trip: RoundTrip,
    leases: Option<Arc<Leases>>,
    pub(crate) fallbacks: Fallbacks,
    pub(crate) in_flight_limit: Option<InFlightLimit>,
    pub(crate) background_refunds: BackgroundRefunds,
    pub(crate) unfinished: Unfinished,
    /// Created by the first request of a limiter before authentication.
    #[cfg(feature = "tower")]
    pub(crate) guard_slots: std::sync::OnceLock<crate::local::guard_slots::GuardSlots>,
    releases: Releases,
    pub(crate) waiters: Arc<Waiters>,
    pub(crate) reserved: ReservedUnits,
    denial_log: PolicyLogSamplers,
    pub(crate) late_settlement_log: PolicyLogSamplers,
    lost_permit_log: LogSampler,
    /// Policy names that were still unknown after a wait for a newer policy set.
    unknown_policies: Mutex<UnknownPolicies>,
    /// Until this time, calls wait for the first topology. Afterwards they fail immediately for as long as there is
    /// none.
    connect_deadline: Instant,
}

/// Formats as `Client`, since the dispatcher is not part of the public API.
impl std::fmt::Debug for Dispatcher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let topology = self.topology();
        f.debug_struct("Client").field("cluster", &topology.cluster_name).field("epoch", &topology.epoch).finish()
    }
}

impl Dispatcher {
    /// Creates the dispatcher. Must be called within a tokio runtime.
    pub(crate) fn new(
        engine: EngineHandle,
        (wire, connections, attempt_numbers): (Arc<dyn Wire>, Arc<Connections>, Jitter),
        deadlines: Deadlines,
        (denial_cache, denied_keys): (Option<DenialCache>, DeniedKeys),
        fallbacks: Fallbacks,
        in_flight_limit: Option<InFlightLimit>,
        connect_deadline: Instant,
    ) -> Dispatcher {
        Dispatcher {
            engine,
            wire,
            waiters: Arc::new(Waiters::new(connections.pool.runtime.clone())),
            connections,
            attempt_numbers: Mutex::new(attempt_numbers),
            known_handles: KnownHandles::default(),
            deadline: deadlines.with_fallback,
            fail_closed_deadline: deadlines.fail_closed,
            denial_cache,
            denied_keys,
            denial_micros: AtomicU64::new(0),
            round_trip: RoundTrip::default(),
            leases: None,
            fallbacks,
            in_flight_limit,
            background_refunds: BackgroundRefunds::new(),
            unfinished: Unfinished::default(),
            #[cfg(feature = "tower")]
            guard_slots: std::sync::OnceLock::new(),
            releases: Releases::default(),
            reserved: ReservedUnits::default(),
            denial_log: PolicyLogSamplers::default(),
            late_settlement_log: PolicyLogSamplers::default(),
            lost_permit_log: LogSampler::default(),
            unknown_policies: Mutex::default(),
            connect_deadline,
        }
    }

    /// Enables leases whose slices last at most `lifetime`, unless that is zero.
    pub(crate) fn with_leases(self, lifetime: Duration, seed: u64) -> Dispatcher {
        Dispatcher { leases: Leases::new(lifetime, seed, Arc::clone(&self.wire)), ..self }
    }

    /// Returns the cached denial for a validated check. On a miss, returns the token for
    /// [`cache_denial`](Self::cache_denial), or `None` if the cache does not apply.
    #[inline]
    pub(crate) fn cached_denial(&self, spec: &mut CheckSpec<'_>, now: Instant) -> Result<Decision, Option<CacheMiss>> {
        let Some(denial_cache) = &self.denial_cache else { return Err(None) };
        if spec.peek || spec.skips_cache || self.engine.close.is_closed() {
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
            && self.is_stable(spec, decision)
        {
            let ttl = if self.is_denied_by_leased_policy(decision) { caps::LEASED_DENIAL_TTL } else { Duration::MAX };
            denial_cache.insert(miss, spec, decision, ttl);
        }
    }

    /// Returns whether a repeat of the denied check would be denied too, and change nothing. A permit can be released
    /// at any moment, and under `block_for` any repeat may be the one that starts a block.
    fn is_stable(&self, spec: &CheckSpec<'_>, denial: &Decision) -> bool {
        let lacks_permit =
            |limit: &LimitDecision| !limit.allowed && self.has_property(&limit.policy, Property::Concurrency);
        !self.involves(spec, Property::Blocking) && !denial.limits.iter().any(lacks_permit)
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
        let mut retry = RetryState::for_check(self, spec, deadline);
        if let Some(failure) = failed {
            retry.wait_for_retry(failure).await?;
        }
        self.wait_for_topology(deadline).await?;
        if self.is_billed(spec) {
            spec.late.get_or_insert_default();
        }
        // These two are boxed, so that other checks keep a small future.
        if spec.limits.len() > 1
            && let Some(leased) = self.leased_limits(spec)
        {
            return Box::pin(leased.decide(self, spec, retry, deadline, options)).await;
        }
        if self.takes_permit(spec) {
            return Box::pin(self.decide_permit(spec, retry, deadline, options)).await;
        }
        let overdue_at = spec.late.is_some().then_some(deadline);
        self.decide_on_shards(spec, retry, deadline, overdue_at, options).await
    }

    /// Runs a validated check, or the reservation that `options` describe, on the shards that own its keys. A split may
    /// divide those between two attempts.
    ///
    /// With `overdue_at`, the time at which the circuit breaker counts a timeout, dropping the future refunds the charge.
    /// On several shards it always does.
    async fn decide_on_shards(
        self: &Arc<Self>,
        spec: &mut CheckSpec<'_>,
        mut retry: RetryState<'_>,
        deadline: Instant,
        overdue_at: Option<Instant>,
        options: FallbackOptions,
    ) -> Result<Decision, Error> {
        loop {
            retry.start_attempt();
            if self.is_multi_shard(spec) {
                // Boxed, because a part may come back here.
                return multi_shard::run_boxed(self, spec, retry, deadline, options).await;
            }
            let submitted = match overdue_at {
                Some(at) => PendingCheck::submit(self, spec, deadline, at, options.reserve).map(Either::Left),
                None => self.submit(spec, deadline).map(Either::Right),
            };
            let outcome = match submitted {
                Ok(outcome) => outcome.await,
                Err(failure) => Err(failure),
            };
            match outcome {
                Ok(answer) => return into_decision(&answer, spec),
                Err(failure) => retry.wait_for_retry(failure).await?,
            }
        }
    }

    /// Takes a slot under the client's in-flight limit, if it has one.
    pub(crate) async fn enter(&self, deadline: Instant) -> Result<Option<InFlightGuard>, Error> {
        let Some(in_flight_limit) = &self.in_flight_limit else { return Ok(None) };
        match in_flight_limit.try_enter() {
            Some(guard) => Ok(Some(guard)),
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
        if let Some(late) = spec.late.take()
            && result.as_ref().is_ok_and(|decision| decision.allowed)
        {
            late.keep();
        }
        if let Ok(decision) = &result
            && !(spec.peek || spec.shadow)
        {
            observe::denied(&self.denial_log, decision);
            if !decision.allowed && !decision.remembered && !decision.replayed {
                self.remember_lockouts(spec, decision);
            }
        }
        if (self.fallbacks.may_choose_local(options) || self.involves(spec, Property::LocalFallback))
            && let Some(routes) = self.engine.routes.load().as_ref()
        {
            self.fallbacks.review_shares(routes, spec, options);
        }
        observe::check_finished(start, spec, &result);
        result
    }

    /// Tells the local fallback about the keys that `denial` shows to be blocked, or to have an override with a limit
    /// of 0.
    fn remember_lockouts(&self, spec: &CheckSpec<'_>, denial: &Decision) {
        let denied = denial.limits.iter().filter(|limit| !limit.allowed && !limit.shadow);
        for limit in denied.filter(|limit| limit.receipt.shard != LOCAL_SHARD) {
            let span = match limit.retry_after {
                // A denial with a floor need not be a block.
                Some(wait)
                    if self.has_property(&limit.policy, Property::Blocking)
                        && spec.options().all(|options| options.floor.is_none()) =>
                {
                    let routes = self.engine.routes.load();
                    let block_for = routes.as_ref().and_then(|routes| routes.policies.set.get(limit.id)?.block_for);
                    wait.min(block_for.map(to_duration).unwrap_or_default())
                }
                None if limit.limit == 0 && spec.limits.iter().all(|limit| limit.options.limit != Some(0)) => {
                    caps::LOCAL_ZERO_LIMIT_TTL
                }
                _ => continue,
            };
            self.fallbacks.lockouts().insert((&*limit.policy, &*limit.key), Instant::now(), Some(span));
        }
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
            Some(routes) if error.kind() == ErrorKind::UnknownPolicy => {
                self.fallbacks.decide_lost(&routes.policies, &self.engine.lost_policies.load(), spec, options, error)
            }
            Some(routes) => {
                self.fallbacks.decide((&routes.policies, &routes.topology), &self.engine.time, spec, options, error)
            }
            None => self.fallbacks.decide_without_topology(&self.engine.time, spec, options, error),
        }
    }

    /// Returns whether the fallback could allow the check if the cluster does not respond.
    pub(crate) fn may_allow(&self, spec: &CheckSpec<'_>, options: FallbackOptions) -> bool {
        match self.engine.routes.load().as_ref() {
            Some(routes) => self.fallbacks.may_allow(&routes.policies, spec, options),
            None => self.fallbacks.may_allow_without_topology(spec, options),
        }
    }

    /// Runs a validated check, or the reservation that `options` describe. The circuit breaker counts it as timed
    /// out at `overdue_at`. If the future is dropped, the charge is refunded.
    pub(crate) async fn run_refundable(
        self: &Arc<Self>,
        spec: &mut CheckSpec<'_>,
        deadline: Instant,
        overdue_at: Instant,
        options: FallbackOptions,
    ) -> Result<Decision, Error> {
        let retry = if spec.always_waits {
            RetryState::for_operation(self, deadline)
        } else {
            RetryState::for_check(self, spec, deadline)
        };
        self.decide_on_shards(spec, retry, deadline, Some(overdue_at), options).await
    }

    /// Returns the latest topology, which is empty until the first one has arrived.
    pub(crate) fn topology(&self) -> Arc<Topology> {
        self.engine.routes.load().as_ref().map(|routes| routes.topology.clone()).unwrap_or_default()
    }

    /// Waits a bounded time for the background refunds and the leases' settlements, then shuts the engine down and
    /// waits for it.
    pub(crate) async fn close(&self) {
        self.unfinished.abandon_all();
        let returned = async {
            if let Some(leases) = &self.leases {
                leases.close().await;
            }
            self.background_refunds.wait_until_idle().await;
        };
        drop(timeout_at(Instant::now() + caps::CLOSE_TIMEOUT, returned).await);
        let (closed, wait) = oneshot::channel();
        if self.engine.close.send(closed).await.is_ok() {
            // The sender is dropped without a reply if a clone has already closed the client.
            drop(wait.await);
        }
    }
}

/// Converts the response to a check or a reservation into a [`Decision`].
pub(crate) fn into_decision(answer: &CommandResult, spec: &mut CheckSpec<'_>) -> Result<Decision, Error> {
    match &answer.answer {
        Answer::Decision(core) => Ok(Decision::new(answer.receipt, core, spec)),
        other => Err(unexpected_response(other)),
    }
}
