//! A check or a reservation on several shards: all of them are charged concurrently, and refunded if one denies.
//!
//! ```text
//!         ┌─► shard 1: {a, b} together ─► allowed ─┐                    ┌─ all allowed ─► allowed
//!  check ─┤                                        ├─► collect results ─┤
//!         └─► shard 2: {c} ─────────────► denied ──┘                    └─ otherwise ───► refund the charges
//! ```
//!
//! Each shard's part is one atomic command, but the whole check is not atomic. Between a charge and its refund other
//! checks may be denied because of it, and it remains if the caller's process dies. No limit is ever exceeded.
//!
//! A leaky bucket can only release the last slot of its queue, and a slot does not stay last for long. So a shard with
//! a leaky bucket is first only peeked at, and is charged once no other shard can deny. With two such shards, the first
//! may have to keep its slot if the second then denies.
//!
//! A shard whose part has `block_for` is treated likewise, and is charged last of all, so that no units that are about to be
//! refunded start a block. If its peek denies, the check is sent after all, because a peek starts no block. The exception is
//! a client whose [round trip](super::round_trip) is too long for that, which would otherwise miss every deadline.
//!
//! A check that is [likely to be denied](super::precheck) peeks at all its shards, and starts over if none denies.
//!
//! A second round needs time. So if a check peeks first, an unresponsive shard may delay the others for only
//! half of the deadline, and its response is collected at the end. A shard whose policies fail closed is awaited in
//! full, because nothing can be allowed without it.
//!
//! If a shard does not respond in time, only its part goes to the fallback (`on_unavailable`). The other shards'
//! results stand, and a denial by any of them is final. If a shard has moved or is overloaded and there is time to
//! retry, the whole check is retried.
//!
//! Invariant: at every await point, every actual or possible charge is owned by a guard that refunds it when dropped.

use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use quorate_core::ShardId;
use quorate_proto::convert::limits;
use tokio::time::{Instant, sleep, timeout_at};

use super::auto_refund::{PendingCheck, RefundGuard};
use super::retry::RetryState;
use super::{Dispatcher, into_decision};
use crate::error::Error;
use crate::local::fallback::FallbackOptions;
use crate::queue::outcome::Failure;
use crate::types::charge::Charge;
use crate::types::charge::ShardCharge;
use crate::types::check_spec::{CheckSpec, Limit};
use crate::types::decision::{DecidedBy, Decision};

/// Like [`run`], as a boxed future.
pub(super) fn run_boxed<'a>(
    dispatcher: &'a Arc<Dispatcher>,
    spec: &'a mut CheckSpec<'_>,
    retry: RetryState<'a>,
    deadline: Instant,
    options: FallbackOptions,
) -> BoxFuture<'a, Result<Decision, Error>> {
    Box::pin(run(dispatcher, spec, retry, deadline, options))
}

/// Runs a validated check on every shard that it involves, retrying as `retry` allows.
pub(crate) async fn run(
    dispatcher: &Arc<Dispatcher>,
    spec: &mut CheckSpec<'_>,
    mut retry: RetryState<'_>,
    deadline: Instant,
    options: FallbackOptions,
) -> Result<Decision, Error> {
    loop {
        retry.start_attempt();
        let groups = match dispatcher.by_shard(spec) {
            Ok(groups) => groups,
            Err(failure) => {
                retry.wait_for_retry(failure).await?;
                continue;
            }
        };
        let sent = Instant::now();
        let may_roll_back = groups.len() > 1 && !spec.peek;
        let mut unanswered = Vec::new();
        if may_roll_back && dispatcher.should_precheck(spec.limits.iter().map(Limit::name), sent, deadline) {
            let peeked = ShardResults::collect(dispatcher, groups.clone(), true, deadline, options).await;
            peeked.remember_denials(dispatcher, sent, deadline);
            if !peeked.decisions.is_empty() || peeked.may_have_charged || Instant::now() >= deadline {
                return peeked.decide(dispatcher, spec, deadline, options).await;
            }
            dispatcher.forget_denied_keys(spec);
            unanswered.extend(peeked.deferred.into_iter().filter(|(_, peeked)| peeked.is_none()).map(|(part, _)| part));
        }
        let mut results = ShardResults::collect(dispatcher, groups, false, deadline, options).await;
        results.add_late_denials(unanswered);
        if may_roll_back && results.is_denied() {
            results.remember_denials(dispatcher, sent, deadline);
        }
        // Refund only once it is certain that the whole check will be retried.
        if let Some(failure) = results.retryable_failure()
            && let Ok(backoff) = retry.plan_retry(failure.duplicate()).await
        {
            if !refund_charges(results.guard, deadline).await.is_empty() {
                return Err(failure.into_error().charged(true));
            }
            if let Some(backoff) = backoff {
                sleep(backoff).await;
            }
        } else {
            return results.decide(dispatcher, spec, deadline, options).await;
        }
    }
}

fn halfway(now: Instant, deadline: Instant) -> Instant {
    now + deadline.saturating_duration_since(now) / 2
}

/// The part of a check that goes to one shard.
struct ShardCheck<'a> {
    spec: CheckSpec<'a>,
    /// A peek version of `spec`, if that is sent first.
    peek_spec: Option<CheckSpec<'a>>,
    /// The queued command, or the reason why it was rejected immediately.
    pending: Result<PendingCheck, Failure>,
    /// Whether the part's units can make a later check start a block.
    may_block: bool,
    sent: Instant,
    options: FallbackOptions,
}

impl<'a> ShardCheck<'a> {
    /// Queues the part, or its peek if the check `is_likely_denied` or a refund could not undo the part's effects.
    fn send(
        dispatcher: &Arc<Dispatcher>,
        mut spec: CheckSpec<'a>,
        is_likely_denied: bool,
        deadline: Instant,
        options: FallbackOptions,
    ) -> ShardCheck<'a> {
        let takes_queue_slot = |limit: &Limit<'_>| {
            limit.cost > 0
                && (options.reserve.is_none() || limit.options.is_fixed)
                && dispatcher.is_leaky_bucket(limit.policy_id())
        };
        let may_block = spec.limits.iter().any(|limit| limit.cost > 0 && dispatcher.can_block(limit.policy));
        let is_deferred =
            (may_block && dispatcher.round_trip.fits_twice(deadline)) || spec.limits.iter().any(takes_queue_slot);
        let peek_first = is_likely_denied || (is_deferred && !spec.peek);
        let mut peek_spec = peek_first.then(|| dispatcher.precheck_of(&spec));
        let pending = PendingCheck::submit(
            dispatcher,
            peek_spec.as_mut().unwrap_or(&mut spec),
            deadline,
            deadline,
            options.reserve,
        );
        ShardCheck { spec, peek_spec, pending, may_block, sent: Instant::now(), options }
    }

    /// Waits for the result of the queued command.
    async fn outcome(&mut self) -> Result<Decision, Failure> {
        let answer = match &mut self.pending {
            Ok(pending) => pending.await?,
            Err(failure) => return Err(failure.duplicate()),
        };
        let wanted = self.peek_spec.as_mut().unwrap_or(&mut self.spec);
        into_decision(&answer, wanted).map_err(Failure::Final)
    }

    /// Charges a part that was only peeked at. An unanswered peek stays queued meanwhile, so that the circuit breaker
    /// still counts its timeout.
    async fn charge_after_peek(
        &mut self,
        dispatcher: &Arc<Dispatcher>,
        deadline: Instant,
    ) -> Result<Decision, Failure> {
        let start = Instant::now();
        let result = dispatcher.run_refundable(&mut self.spec, deadline, deadline, self.options).await;
        match &result {
            Ok(_) if self.may_block => dispatcher.round_trip.record(start.elapsed()),
            Err(_) if self.may_block && Instant::now() >= deadline => {
                dispatcher.round_trip.record_miss(deadline - self.sent)
            }
            _ => {}
        }
        result.map_err(Failure::Final)
    }
}

/// The results of all shards for one attempt.
struct ShardResults<'a> {
    decisions: Vec<Decision>,
    /// The charges of `decisions`, which are refunded unless the whole check is allowed.
    guard: RefundGuard,
    /// The parts that their shard did not decide, with the reason.
    failed: Vec<(CheckSpec<'a>, Failure)>,
    /// The parts to finish last: first those whose peek was allowed, with its decision, then those that have no
    /// response yet. Within both groups, those that may block come last.
    deferred: Vec<(ShardCheck<'a>, Option<Decision>)>,
    /// Whether a shard may have charged its part without responding in time.
    may_have_charged: bool,
}

impl<'a> ShardResults<'a> {
    async fn collect(
        dispatcher: &Arc<Dispatcher>,
        groups: Vec<(ShardId, CheckSpec<'a>)>,
        is_likely_denied: bool,
        deadline: Instant,
        options: FallbackOptions,
    ) -> ShardResults<'a> {
        // Queue all parts before awaiting the first.
        let parts: Vec<ShardCheck<'_>> = groups
            .into_iter()
            .map(|(_, group)| ShardCheck::send(dispatcher, group, is_likely_denied, deadline, options))
            .collect();
        let (decisions, guard) = (Vec::with_capacity(parts.len()), RefundGuard::new(dispatcher, None));
        let mut results =
            ShardResults { decisions, guard, failed: Vec::new(), deferred: Vec::new(), may_have_charged: false };
        let half = parts.iter().any(|part| part.peek_spec.is_some()).then(|| halfway(Instant::now(), deadline));
        for mut part in parts {
            let outcome = match half.filter(|_| dispatcher.may_allow(&part.spec, options)) {
                Some(half) => timeout_at(half, part.outcome()).await.ok(),
                None => Some(part.outcome().await),
            };
            if part.may_block && part.peek_spec.is_none() && !part.spec.peek && matches!(outcome, Some(Ok(_))) {
                dispatcher.round_trip.record(part.sent.elapsed());
            }
            match outcome {
                Some(Ok(peeked)) if part.peek_spec.is_some() && peeked.allowed => {
                    results.deferred.push((part, Some(peeked)))
                }
                // A peek starts no block, so a limit with `block_for` has to deny the check itself.
                Some(Ok(peeked)) if part.peek_spec.is_some() && dispatcher.would_block(&peeked) => {
                    results.charge(dispatcher, part, Some(peeked), deadline).await;
                }
                Some(outcome) => results.add(part.spec, outcome),
                None => {
                    results.may_have_charged |= part.peek_spec.is_none();
                    results.deferred.push((part, None));
                }
            }
        }
        results.deferred.sort_by_key(|(part, peeked)| (peeked.is_none(), part.may_block));
        results
    }

    fn add(&mut self, part: CheckSpec<'a>, outcome: Result<Decision, Failure>) {
        match outcome {
            Ok(decision) => {
                self.guard.add(Charge::from_decision(&decision));
                self.decisions.push(decision);
            }
            Err(failure) => {
                self.may_have_charged |= failure.may_have_charged();
                self.failed.push((part, failure));
            }
        }
    }

    /// Charges a part after its peek, whose answer is `peeked` if it has been taken. If the charge gets no decision, a
    /// denial by the peek stands, since the second round trip must not turn it into a fallback.
    async fn charge(
        &mut self,
        dispatcher: &Arc<Dispatcher>,
        mut part: ShardCheck<'a>,
        peeked: Option<Decision>,
        deadline: Instant,
    ) {
        // Boxed, so that the usual check keeps a small future.
        let outcome = Box::pin(part.charge_after_peek(dispatcher, deadline)).await;
        if outcome.is_err() {
            let peeked = peeked.or_else(|| part.outcome().now_or_never()?.ok());
            self.decisions.extend(peeked.filter(|peeked| !peeked.allowed));
        }
        self.add(part.spec, outcome);
    }

    /// Lets each of these `peeks` that has been denied by now stand for its part, if that has failed. The precheck has used
    /// half of the part's time, and must not turn a denial into a fallback.
    fn add_late_denials(&mut self, peeks: Vec<ShardCheck<'_>>) {
        for mut peek in peeks {
            let has_failed = self.failed.iter().any(|(part, _)| part.limits[0].name() == peek.spec.limits[0].name());
            if has_failed
                && let Some(Ok(peeked)) = peek.outcome().now_or_never()
                && !peeked.allowed
            {
                self.decisions.push(peeked);
            }
        }
    }

    fn remember_denials(&self, dispatcher: &Dispatcher, sent: Instant, deadline: Instant) {
        self.decisions.iter().for_each(|decision| dispatcher.remember_denied_keys(decision, sent, deadline));
    }

    fn is_denied(&self) -> bool {
        self.decisions.iter().any(|decision| !decision.allowed)
    }

    /// Returns a failure that justifies retrying the whole check. Returns `None` if there is none, if a shard has
    /// already denied the check, or if a part may have been charged.
    fn retryable_failure(&self) -> Option<Failure> {
        if self.is_denied() || self.may_have_charged {
            return None;
        }
        self.failed.iter().find_map(|(_, failure)| match failure {
            Failure::StaleRoute(_) | Failure::Overloaded(_) => Some(failure.duplicate()),
            Failure::Final(_) => None,
        })
    }

    /// Finishes all parts and returns the decision for the whole check. Refunds the charges unless it is allowed.
    async fn decide(
        mut self,
        dispatcher: &Arc<Dispatcher>,
        spec: &CheckSpec<'_>,
        deadline: Instant,
        options: FallbackOptions,
    ) -> Result<Decision, Error> {
        if let Err(error) = self.finish_parts(dispatcher, deadline, options).await {
            let clean = refund_charges(self.guard, deadline).await.is_empty() && !self.may_have_charged;
            if quorate_core::planted!(MultiShardErrorHidesCharge) {
                return Err(error);
            }
            return Err(if clean { error } else { error.charged(true) });
        }
        let mut whole = merge(spec, self.decisions);
        if whole.allowed {
            self.guard.keep();
        } else {
            let errors = self.failed.into_iter().map(|(_, failure)| failure.into_error());
            whole.cause = whole.cause.take().into_iter().chain(errors).max_by_key(Error::may_have_charged);
            whole.mark_refunded(&refund_charges(self.guard, deadline).await);
        }
        Ok(whole)
    }

    /// Finishes every deferred or failed part. Once a part is denied, those that were only peeked at are not charged.
    async fn finish_parts(
        &mut self,
        dispatcher: &Arc<Dispatcher>,
        deadline: Instant,
        options: FallbackOptions,
    ) -> Result<(), Error> {
        self.apply_fallback(dispatcher, options)?;
        for (mut part, peeked) in std::mem::take(&mut self.deferred) {
            match peeked {
                _ if self.should_charge(&part) => self.charge(dispatcher, part, peeked, deadline).await,
                Some(peeked) => self.add(part.spec, Ok(peeked)),
                None => match part.outcome().await {
                    Ok(peeked) if part.peek_spec.is_some() && dispatcher.would_block(&peeked) => {
                        self.charge(dispatcher, part, Some(peeked), deadline).await;
                    }
                    outcome => self.add(part.spec, outcome),
                },
            }
            self.apply_fallback(dispatcher, options)?;
        }
        Ok(())
    }

    fn should_charge(&self, part: &ShardCheck<'_>) -> bool {
        if quorate_core::planted!(LeakyChargedAfterDenial) {
            return part.peek_spec.is_some();
        }
        part.peek_spec.is_some() && !self.is_denied()
    }

    fn needs_fallback(&self) -> bool {
        if quorate_core::planted!(FallbackOverridesDenial) {
            return true;
        }
        !self.is_denied()
    }

    /// Applies the fallback to the failed parts, unless another part is denied, which makes them irrelevant.
    fn apply_fallback(&mut self, dispatcher: &Dispatcher, options: FallbackOptions) -> Result<(), Error> {
        if !self.needs_fallback() {
            return Ok(());
        }
        for (mut part, failure) in std::mem::take(&mut self.failed) {
            let decision = dispatcher.fall_back(&mut part, options, failure.into_error())?;
            self.add(part, Ok(decision));
        }
        Ok(())
    }
}

/// Refunds the charges in `guard`. Returns those not known to be refunded by `deadline`.
async fn refund_charges(guard: RefundGuard, deadline: Instant) -> Vec<ShardCharge> {
    if quorate_core::planted!(DenialKeepsCharge) {
        guard.keep();
        return Vec::new();
    }
    Box::pin(guard.refund(deadline)).await
}

/// Merges the decisions of the parts into one, with the limits in the order of `spec`.
pub(super) fn merge(spec: &CheckSpec<'_>, mut parts: Vec<Decision>) -> Decision {
    let allowed = is_allowed(&parts);
    // If the check is denied, a part that the fallback allowed had no effect, so it does not make the decision
    // degraded.
    let decided = |part: &&Decision| allowed || !part.allowed || part.cause.is_none();
    let degraded = parts.iter().filter(decided).any(|part| part.degraded);
    // Report the fallback that replaced the cluster, preferring `Local` to `FailOpen`.
    let fallback_part = parts.iter().filter(decided).filter(|part| part.cause.is_some());
    let fallback_part = fallback_part.max_by_key(|part| part.decided_by == DecidedBy::Local);
    let leased_part = parts.first().filter(|_| parts.iter().all(|part| part.decided_by == DecidedBy::Lease));
    let decided_by = fallback_part.or(leased_part).map(|part| part.decided_by).unwrap_or_default();
    let cause = parts.iter_mut().filter_map(|part| part.cause.take()).max_by_key(Error::may_have_charged);
    let decides =
        |wanted: &Limit<'_>| parts.iter().find(|part| part.limits.iter().any(|decided| decided.is_for(wanted)));
    let deciding = longest_denial(&parts).or(spec.limits.iter().find_map(decides)).or(parts.first());
    let mut whole = Decision {
        allowed,
        retry_after: deciding.filter(|_| !allowed).and_then(|part| part.retry_after),
        delay: parts.iter().filter_map(|part| part.delay).max().filter(|_| allowed),
        decided_by,
        cause,
        degraded,
        policy_version: deciding.map(|part| part.policy_version).unwrap_or_default(),
        receipt: deciding.map(|part| part.receipt).unwrap_or_default(),
        ..Decision::default()
    };
    whole.limits.reserve_exact(spec.limits.len());
    for wanted in &spec.limits {
        for part in &mut parts {
            if let Some(at) = part.limits.iter().position(|decided| decided.is_for(wanted)) {
                whole.limits.push(part.limits.swap_remove(at));
                break;
            }
        }
    }
    whole.summarize_limits();
    whole
}

fn is_allowed(parts: &[Decision]) -> bool {
    if quorate_core::planted!(FallbackOverridesDenial) && parts.iter().any(|part| part.allowed && part.cause.is_some())
    {
        return true;
    }
    parts.iter().all(|part| part.allowed)
}

/// Returns the denial with the longest wait.
fn longest_denial(parts: &[Decision]) -> Option<&Decision> {
    if quorate_core::planted!(FirstShardWaitReported) {
        return parts.iter().find(|part| !part.allowed);
    }
    limits::longest_denial(parts.iter().filter(|part| !part.allowed), |part| part.retry_after)
}

impl Decision {
    /// Updates a denial after the refund of its allowed parts. `unrefunded` lists the charges that are not known to be
    /// refunded.
    fn mark_refunded(&mut self, unrefunded: &[ShardCharge]) {
        for limit in &mut self.limits {
            limit.delay = None;
            if !unrefunded.iter().any(|part| part.has(limit)) {
                limit.mark_refunded();
            }
        }
        // The client refunds any remaining charge itself, so the caller must not.
        self.charge_taken = true;
        self.summarize_limits();
    }
}

impl Dispatcher {
    /// Splits `spec` into one spec per shard, ordered by each shard's first limit.
    fn by_shard<'a>(&self, spec: &mut CheckSpec<'a>) -> Result<Vec<(ShardId, CheckSpec<'a>)>, Failure> {
        let mut groups: Vec<(ShardId, CheckSpec<'a>)> = Vec::with_capacity(spec.limits.len());
        for (shard, limit) in self.shards_of(spec)?.into_iter().zip(&spec.limits) {
            match groups.iter_mut().find(|(other, _)| *other == shard) {
                Some((_, group)) => group.limits.push(limit.clone()),
                None => {
                    groups.push((
                        shard,
                        CheckSpec {
                            limits: smallvec::smallvec![limit.clone()],
                            request: None,
                            late: spec.late.clone(),
                            ..*spec
                        },
                    ));
                }
            }
        }
        Ok(groups)
    }
}
