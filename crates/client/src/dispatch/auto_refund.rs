//! Automatic refunds of charges that the caller will not use, for example because it dropped the future.
//!
//! A [`PendingCheck`] is a check that is awaiting its response, and a [`RefundGuard`] holds a charge that may still
//! need a refund. Dropping either refunds the charge in the background. A dropped check that was certainly not executed
//! is never sent. For one that may have been, the client awaits the response until [`caps::BACKGROUND_REFUND_TIMEOUT`]
//! after its deadline. A check that takes a permit is treated as dropped at its deadline, since a permit that nobody
//! holds would keep others out until it expires.
//!
//! At most [`caps::BACKGROUND_REFUNDS`] refunds run in the background. Beyond that, a caller that is still waiting
//! performs the refund itself, within its deadline. If there is no such caller, or the runtime or the client stops
//! first, the charge remains. That errs on the side of allowing less.
//!
//! Charges that are abandoned at the same moment are refunded together, newest first, because a leaky bucket can only
//! release the last slot of its queue.

use std::cmp::Reverse;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};

use futures::FutureExt as _;
use futures::future::join_all;
use quorate_core::{Answer, Cost, Micros, PolicyId};
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};
use tokio::task::yield_now;
use tokio::time::{Instant, timeout_at};

use super::Dispatcher;
use crate::caps;
use crate::error::Error;
use crate::queue::frame::KeyCommand;
use crate::queue::outcome::{Failure, Outcome};
use crate::queue::reply::{Cancellation, OutcomeReceiver, ReplySlot};
use crate::telemetry::log_sampler::LogSampler;
use crate::types::charge::{Charge, LimitCharge, ShardCharge};
use crate::types::check_spec::{CheckSpec, Limit};
use crate::types::policies::ClusterTag;

/// Spawns and counts the background refunds.
pub(crate) struct BackgroundRefunds {
    pub(super) runtime: Handle,
    in_flight: Arc<watch::Sender<usize>>,
    /// Charges that were just abandoned and whose refund task has not started yet.
    abandoned: Mutex<Vec<(RefundPermit, Vec<ShardCharge>)>>,
    log: LogSampler,
}

/// Counts as one background refund in flight until it is dropped.
#[derive(Debug)]
pub(super) struct RefundPermit(Arc<watch::Sender<usize>>);

impl Drop for RefundPermit {
    fn drop(&mut self) {
        self.0.send_modify(|in_flight| *in_flight -= 1);
    }
}

impl BackgroundRefunds {
    /// Creates the state for refunds on the current tokio runtime.
    pub(crate) fn new() -> BackgroundRefunds {
        BackgroundRefunds {
            runtime: Handle::current(),
            in_flight: Arc::new(watch::Sender::new(0)),
            abandoned: Mutex::default(),
            log: LogSampler::default(),
        }
    }

    /// Waits until no background refund is in flight.
    pub(crate) async fn wait_until_idle(&self) {
        let mut in_flight = self.in_flight.subscribe();
        drop(in_flight.wait_for(|in_flight| *in_flight == 0).await);
    }

    /// Returns a permit for one more background refund, or `None` if the maximum is reached.
    fn try_permit(&self) -> Option<RefundPermit> {
        let admitted = self.in_flight.send_if_modified(|in_flight| {
            let has_space = *in_flight < caps::BACKGROUND_REFUNDS;
            *in_flight += usize::from(has_space);
            has_space
        });
        admitted.then(|| RefundPermit(Arc::clone(&self.in_flight)))
    }

    /// Counts one more background refund regardless of the maximum, for a task that exists already.
    pub(super) fn force_permit(&self) -> RefundPermit {
        self.in_flight.send_modify(|in_flight| *in_flight += 1);
        RefundPermit(Arc::clone(&self.in_flight))
    }

    /// Like [`try_permit`](Self::try_permit), but logs a warning on failure, because the charge will not be refunded.
    fn permit_or_warn(&self) -> Option<RefundPermit> {
        let permit = self.try_permit();
        if permit.is_none()
            && let Some(before) = self.log.sample(Instant::now())
        {
            let (stay, most) = (before + 1, caps::BACKGROUND_REFUNDS);
            tracing::warn!(
                stay,
                most,
                "too many background refunds are in flight; the charges of canceled calls are not refunded"
            );
        }
        permit
    }

    fn abandoned(&self) -> MutexGuard<'_, Vec<(RefundPermit, Vec<ShardCharge>)>> {
        self.abandoned.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A queued check that cleans up after cancellation. If it is dropped before it resolves, the check is not sent, or its
/// charge is refunded.
pub(crate) struct PendingCheck {
    dispatcher: Arc<Dispatcher>,
    cluster: ClusterTag,
    /// The policy, key and cost of each limit, by ordinal. Empty for a peek, which charges nothing.
    limits: Vec<(PolicyId, Box<[u8]>, Cost)>,
    cancellation: Arc<Cancellation>,
    /// For a check that takes a permit, receives the error at the deadline, while `outcome` stays pending.
    timeout: Option<oneshot::Receiver<Error>>,
    outcome: Option<OutcomeReceiver>,
}

impl PendingCheck {
    /// Queues a validated check, or a reservation if `ttl` is set, or fails immediately. It must be answered by
    /// `deadline`, and the circuit breaker counts it as timed out at `overdue_at`.
    pub(crate) fn submit(
        dispatcher: &Arc<Dispatcher>,
        spec: &mut CheckSpec<'_>,
        deadline: Instant,
        overdue_at: Instant,
        ttl: Option<Micros>,
    ) -> Result<PendingCheck, Failure> {
        let (cancellation, timeout) = dispatcher.takes_permit(spec).then(Cancellation::at_deadline).unzip();
        let cancellation = Arc::new(cancellation.unwrap_or_default());
        let slot = |deadline| ReplySlot::refundable(deadline, overdue_at, Arc::clone(&cancellation));
        let ttl = ttl.filter(|_| !spec.peek);
        let outcome = dispatcher.submit_with_slot(spec, deadline, ttl, slot)?;
        let record = |limit: &Limit<'_>| (limit.policy_id(), limit.key.as_bytes().into(), limit.units());
        let limits = if spec.peek { Vec::new() } else { spec.limits.iter().map(record).collect() };
        let policy = spec.limits.first().and_then(|limit| limit.resolved.as_ref());
        let cluster = policy.map(|policy| policy.cluster).unwrap_or_default();
        let dispatcher = Arc::clone(dispatcher);
        Ok(PendingCheck { dispatcher, cluster, limits, cancellation, timeout, outcome: Some(outcome) })
    }
}

impl Future for PendingCheck {
    type Output = Outcome;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Outcome> {
        if let Some(Poll::Ready(timeout)) = self.timeout.as_mut().map(|timeout| timeout.poll_unpin(cx)) {
            self.timeout = None;
            if let Ok(error) = timeout {
                return Poll::Ready(Err(Failure::Final(error)));
            }
        }
        let Some(outcome) = &mut self.outcome else { return Poll::Ready(Err(Failure::Final(Error::abandoned()))) };
        let result = ready!(outcome.poll_unpin(cx));
        self.outcome = None;
        Poll::Ready(result)
    }
}

impl Drop for PendingCheck {
    fn drop(&mut self) {
        let Some(mut outcome) = self.outcome.take() else { return };
        if self.limits.is_empty() {
            return;
        }
        self.cancellation.cancel();
        let Some(permit) = self.dispatcher.background_refunds.permit_or_warn() else { return };
        let (dispatcher, cluster, limits) =
            (Arc::clone(&self.dispatcher), self.cluster, std::mem::take(&mut self.limits));
        self.dispatcher.background_refunds.runtime.spawn(async move {
            if let Ok(answer) = (&mut outcome).await
                && let Some(part) = charge_of(cluster, *answer, limits)
            {
                dispatcher.refund_in_background(permit, vec![part]);
            }
        });
    }
}

/// Returns the charge that `answer` reports, if any.
fn charge_of(
    cluster: ClusterTag,
    answer: quorate_core::CommandResult,
    mut limits: Vec<(PolicyId, Box<[u8]>, Cost)>,
) -> Option<ShardCharge> {
    let (receipt, Answer::Decision(decision)) = (answer.receipt, answer.answer) else { return None };
    let item = |limit: &quorate_core::LimitAnswer| {
        let (policy, key, cost) = limits.get_mut(usize::from(limit.ordinal))?;
        let recovered_at = receipt.stamp.saturating_add(limit.reset_after);
        Some(LimitCharge {
            policy: *policy,
            key: std::mem::take(key),
            cost: *cost,
            mark: limit.mark,
            recovered_at,
            leased: false,
        })
    };
    let items: Vec<_> = decision.limits.iter().filter(|limit| limit.charged).filter_map(item).collect();
    (!items.is_empty()).then_some(ShardCharge { cluster, receipt, items })
}

/// Refunds its charges when it is dropped, unless [`keep`](Self::keep) was called.
pub(crate) struct RefundGuard {
    dispatcher: Arc<Dispatcher>,
    parts: Vec<ShardCharge>,
}

impl RefundGuard {
    pub(crate) fn new(dispatcher: &Arc<Dispatcher>, charge: Option<Charge>) -> RefundGuard {
        RefundGuard { dispatcher: Arc::clone(dispatcher), parts: charge.map(|charge| charge.parts).unwrap_or_default() }
    }

    pub(crate) fn add(&mut self, charge: Option<Charge>) {
        self.parts.extend(charge.into_iter().flat_map(|charge| charge.parts));
    }

    /// Disarms the guard: the charges now belong to the caller.
    pub(crate) fn keep(mut self) {
        self.parts.clear();
    }

    /// Refunds the charges and waits for that until `by`. Returns those not known to be refunded by then.
    /// The refund continues in the background if it got a permit.
    pub(crate) async fn refund(mut self, by: Instant) -> Vec<ShardCharge> {
        let parts = std::mem::take(&mut self.parts);
        if parts.is_empty() {
            return Vec::new();
        }
        let (dispatcher, all) = (Arc::clone(&self.dispatcher), parts.clone());
        let refund = async move { dispatcher.refund_all(parts).await };
        let unrefunded = match self.dispatcher.background_refunds.try_permit() {
            Some(permit) => {
                let task = self.dispatcher.background_refunds.runtime.spawn(async move {
                    let unrefunded = refund.await;
                    drop(permit);
                    unrefunded
                });
                timeout_at(by, task).await.ok().and_then(Result::ok)
            }
            None => timeout_at(by, refund).await.ok(),
        };
        unrefunded.unwrap_or(all)
    }
}

impl Drop for RefundGuard {
    fn drop(&mut self) {
        if !self.parts.is_empty()
            && let Some(permit) = self.dispatcher.background_refunds.permit_or_warn()
        {
            self.dispatcher.refund_in_background(permit, std::mem::take(&mut self.parts));
        }
    }
}

impl Dispatcher {
    /// Refunds `parts` in the background, together with any other charges that are abandoned at the same moment.
    fn refund_in_background(self: &Arc<Self>, permit: RefundPermit, parts: Vec<ShardCharge>) {
        let mut abandoned = self.background_refunds.abandoned();
        abandoned.push((permit, parts));
        if abandoned.len() > 1 {
            return;
        }
        drop(abandoned);
        let dispatcher = Arc::clone(self);
        self.background_refunds.runtime.spawn(async move {
            // Let other calls that are being dropped right now add their charges first.
            yield_now().await;
            let abandoned = std::mem::take(&mut *dispatcher.background_refunds.abandoned());
            let (permits, parts): (Vec<_>, Vec<_>) = abandoned.into_iter().unzip();
            let mut parts: Vec<ShardCharge> = parts.into_iter().flatten().collect();
            parts.sort_unstable_by_key(|part| Reverse(part.receipt.position()));
            dispatcher.refund_all(parts).await;
            drop(permits);
        });
    }

    /// Refunds all `parts`, keeping their order within each shard. Returns those not known to be refunded.
    async fn refund_all(&self, parts: Vec<ShardCharge>) -> Vec<ShardCharge> {
        let deadline = Instant::now() + caps::BACKGROUND_REFUND_TIMEOUT;
        // A refund answers with only a count, so each charge that an invoice depends on gets a refund of its own.
        let mut separated = Vec::new();
        for mut part in parts {
            for item in part.items.extract_if(.., |item| item.cost > Cost::ZERO && self.records_usage(item.policy)) {
                separated.push((ShardCharge { cluster: part.cluster, receipt: part.receipt, items: vec![item] }, true));
            }
            if !part.items.is_empty() {
                separated.push((part, false));
            }
        }
        // `join_all` queues every refund before it waits for the first.
        let refunds = separated.iter().map(|(part, _)| self.adjust_charge(part, deadline, KeyCommand::Refund(part)));
        let results = join_all(refunds).await;
        let unrefunded = separated.into_iter().zip(results).filter(|((part, is_recorded), result)| match result {
            Ok(result) if *is_recorded => result.answer != Answer::Undone(1),
            Ok(result) => !part.is_undone(result),
            Err(error) => {
                tracing::debug!(%error, "failed to refund an unused charge; it stays charged");
                true
            }
        });
        unrefunded.map(|((part, _), _)| part).collect()
    }

    fn records_usage(&self, policy: PolicyId) -> bool {
        let routes = self.engine.routes.load();
        routes.as_ref().and_then(|routes| routes.policies.set.get(policy)).is_some_and(|policy| policy.record_usage)
    }
}
