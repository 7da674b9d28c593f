//! Automatic refunds of charges that the caller will not use, for example because it dropped the future.
//!
//! A [`PendingCheck`] is a check that is awaiting its response, and a [`RefundGuard`] holds a charge that may still
//! need a refund. Dropping either refunds the charge in the background. A dropped check that was certainly not executed
//! is never sent. For one that may have been, the client awaits the response until [`caps::BACKGROUND_REFUND_TIMEOUT`]
//! after its deadline. A check that takes a permit is treated as dropped at its deadline, since a permit that nobody
//! holds would keep others out until it expires. So is one with [`LateGrants`].
//!
//! At most [`caps::BACKGROUND_REFUNDS`] refunds run in the background. Beyond that, a caller that is still waiting
//! performs the refund itself, within its deadline. If there is no such caller, or the runtime or the client stops
//! first, the charge remains. That errs on the side of allowing less.
//!
//! Charges that are abandoned at the same moment are refunded together, newest first, because a leaky bucket can only
//! release the last slot of its queue.

use std::cmp::Reverse;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};

use futures::FutureExt as _;
use futures::future::join_all;
use quorate_core::{Answer, Cost, Micros, PolicyId};
use smallvec::SmallVec;
use tokio::sync::oneshot;
use tokio::task::yield_now;
use tokio::time::{Instant, timeout_at};

use super::Dispatcher;
use super::background::RefundPermit;
use crate::caps;
use crate::error::Error;
use crate::queue::outcome::{Failure, Outcome};
use crate::queue::reply::{Cancellation, OutcomeReceiver, ReplySlot};
use crate::types::charge::{Charge, ChargedKey, LimitCharge, ShardCharge, StoredCharge};
use crate::types::check_spec::{CheckSpec, Limit};
use crate::types::late::{LateGrants, LatePart};
use crate::types::policies::{ClusterTag, Property};

/// The policy, key and cost of each limit of a check, by ordinal.
type PendingLimits = SmallVec<[(PolicyId, ChargedKey, Cost); 1]>;

/// A queued check that cleans up after cancellation. If it is dropped before it resolves, the check is not sent, or its
/// charge is refunded.
pub(crate) struct PendingCheck {
    dispatcher: Arc<Dispatcher>,
    cluster: ClusterTag,
    /// Empty for a peek, which charges nothing.
    limits: PendingLimits,
    cancellation: Arc<Cancellation>,
    /// If a late grant may need a refund, receives the error at the deadline, while `outcome` stays pending.
    timeout: Option<oneshot::Receiver<Error>>,
    outcome: Option<OutcomeReceiver>,
    /// The owner of the check after its deadline, if any.
    late: Weak<LateGrants>,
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
        let takes_permit = dispatcher.takes_permit(spec);
        let (cancellation, timeout) = (takes_permit || spec.late.is_some()).then(Cancellation::at_deadline).unzip();
        let late = match &spec.late {
            Some(late) if !takes_permit => Arc::downgrade(late),
            _ => Weak::new(),
        };
        let cancellation = Arc::new(cancellation.unwrap_or_default());
        let slot = |deadline| ReplySlot::refundable(deadline, overdue_at, Arc::clone(&cancellation));
        let ttl = ttl.filter(|_| !spec.peek);
        let outcome = dispatcher.submit_with_slot(spec, deadline, ttl, slot)?;
        let record =
            |limit: &Limit<'_>| (limit.policy_id(), ChargedKey::from_slice(limit.key.as_bytes()), limit.units());
        let limits = if spec.peek { PendingLimits::new() } else { spec.limits.iter().map(record).collect() };
        let policy = spec.limits.first().and_then(|limit| limit.resolved.as_ref());
        let cluster = policy.map(|policy| policy.cluster).unwrap_or_default();
        let dispatcher = Arc::clone(dispatcher);
        Ok(PendingCheck { dispatcher, cluster, limits, cancellation, timeout, outcome: Some(outcome), late })
    }

    /// Moves the outstanding response into a check of its own.
    fn take(&mut self) -> PendingCheck {
        PendingCheck {
            dispatcher: Arc::clone(&self.dispatcher),
            cluster: self.cluster,
            limits: std::mem::take(&mut self.limits),
            cancellation: Arc::clone(&self.cancellation),
            timeout: None,
            outcome: self.outcome.take(),
            late: Weak::new(),
        }
    }
}

impl Future for PendingCheck {
    type Output = Outcome;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Outcome> {
        if let Some(Poll::Ready(timeout)) = self.timeout.as_mut().map(|timeout| timeout.poll_unpin(cx)) {
            self.timeout = None;
            if let Ok(error) = timeout {
                if let Some(late) = self.late.upgrade() {
                    late.add(self.take());
                }
                return Poll::Ready(Err(Failure::Final(error)));
            }
        }
        let Some(outcome) = &mut self.outcome else { return Poll::Ready(Err(Failure::Final(Error::abandoned()))) };
        let result = ready!(outcome.poll_unpin(cx));
        self.outcome = None;
        Poll::Ready(result)
    }
}

impl LatePart for PendingCheck {
    fn keep(&mut self) {
        self.outcome = None;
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
    mut limits: PendingLimits,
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
    stored: Option<Arc<StoredCharge>>,
}

impl RefundGuard {
    pub(crate) fn new(dispatcher: &Arc<Dispatcher>, charge: Option<Charge>) -> RefundGuard {
        let Charge { parts, stored } = charge.unwrap_or(Charge::NONE);
        RefundGuard { dispatcher: Arc::clone(dispatcher), parts, stored }
    }

    pub(crate) fn add(&mut self, charge: Option<Charge>) {
        let Some(Charge { parts, .. }) = charge else { return };
        if self.parts.is_empty() {
            self.parts = parts;
        } else {
            self.parts.extend(parts);
        }
    }

    /// Disarms the guard: the charges now belong to the caller.
    pub(crate) fn keep(mut self) {
        self.parts.clear();
        self.stored = None;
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
        if let Some(stored) = self.stored.take() {
            self.dispatcher.background_refunds.spawn(Arc::clone(&self.dispatcher).refund_unused(stored).boxed());
        }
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

    /// Refunds a stored charge that no caller has received.
    pub(crate) async fn refund_unused(self: Arc<Self>, stored: Arc<StoredCharge>) {
        let is_hold = matches!(*stored, StoredCharge::Hold(_));
        let timeout = if is_hold { caps::GIVE_UP_TIMEOUT } else { caps::BACKGROUND_REFUND_TIMEOUT };
        if let Err(error) = self.unary(Some(timeout)).refund(&stored).await {
            let limits = stored.limits().iter();
            let lost: Vec<_> = limits.map(|it| (it.policy.clone(), it.key.clone(), it.cost.unwrap_or(1))).collect();
            let is_billed = lost.iter().any(|(policy, ..)| self.has_property(policy, Property::Billed));
            self.background_refunds.log_failure(&error, is_billed, &lost);
        }
    }

    /// Returns the policy's name, the key and the units of `item`.
    fn describe(&self, item: &LimitCharge) -> (String, String, u64) {
        let routes = self.engine.routes.load();
        let policy = routes.as_ref().and_then(|routes| routes.policies.set.get(item.policy));
        let name = policy.map(|policy| policy.name.clone()).unwrap_or_default();
        (name, String::from_utf8_lossy(&item.key).into_owned(), item.cost.get())
    }

    /// Refunds all `parts`, keeping their order within each shard. Returns those not known to be refunded.
    async fn refund_all(&self, parts: Vec<ShardCharge>) -> Vec<ShardCharge> {
        let deadline = Instant::now() + caps::BACKGROUND_REFUND_TIMEOUT;
        // A refund answers with only a count, so each charge that an invoice depends on gets a refund of its own.
        let records_usage = |policy| self.policy_is(policy, |policy| policy.record_usage);
        let mut separated = Vec::new();
        for mut part in parts {
            for item in part.items.extract_if(.., |item| item.cost > Cost::ZERO && records_usage(item.policy)) {
                separated.push((ShardCharge { cluster: part.cluster, receipt: part.receipt, items: vec![item] }, true));
            }
            if !part.items.is_empty() {
                separated.push((part, false));
            }
        }
        // `join_all` queues every refund before it waits for the first.
        let refunds = separated.iter().map(|(part, _)| self.adjust_charge(part, deadline, self.rollback_of(part)));
        let results = join_all(refunds).await;
        let unrefunded = separated.into_iter().zip(results).filter(|((part, is_recorded), result)| match result {
            Ok(result) if *is_recorded => result.answer != Answer::Undone(1),
            Ok(result) => !part.is_undone(result),
            Err(error) => {
                let lost: Vec<_> = part.items.iter().map(|item| self.describe(item)).collect();
                self.background_refunds.log_failure(error, *is_recorded, &lost);
                true
            }
        });
        unrefunded.map(|((part, _), _)| part).collect()
    }
}
