//! Automatic refunds of charges that the caller will not use, for example because it dropped the future.
//!
//! A [`PendingCheck`] is a check that is awaiting its response, and a [`RefundGuard`] holds a charge that may still
//! need a refund. Dropping either refunds the charge in the background. A dropped check that was certainly not executed
//! is never sent. For one that may have been, the client awaits the response until [`caps::BACKGROUND_REFUND_TIMEOUT`]
//! after its deadline.
//!
//! At most [`caps::BACKGROUND_REFUNDS`] refunds run in the background. Beyond that, a caller that is still waiting
//! performs the refund itself, within its deadline. If there is no such caller, or the runtime or the client stops
//! first, the charge remains. That errs on the side of allowing less.
//!
//! Charges that are abandoned at the same moment are refunded together, newest first, because a leaky bucket can only
//! release the last slot of its queue.

use std::cmp::Reverse;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};

use futures::FutureExt as _;
use futures::future::join_all;
use quorate_core::{Answer, Cost, PolicyId, Receipt, Span};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::yield_now;
use tokio::time::{Instant, timeout_at};

use crate::caps;
use crate::charge::{Charge, Item, Part};
use crate::client::Inner;
use crate::error::Error;
use crate::pack::Operation;
use crate::question::{Limit, Question};
use crate::queue::{Awaited, Failure, Outcome, Slot};
use crate::routes::ClusterMark;
use crate::throttle::Throttle;

/// Spawns and counts the background refunds.
pub(crate) struct GiveBacks {
    runtime: Handle,
    under_way: Arc<watch::Sender<usize>>,
    /// Charges that were just abandoned and whose refund task has not started yet.
    given_up: Mutex<Vec<(Room, Vec<Part>)>>,
    log: Throttle,
}

/// Counts as one background refund in flight until it is dropped.
struct Room(Arc<watch::Sender<usize>>);

impl Drop for Room {
    fn drop(&mut self) {
        self.0.send_modify(|under_way| *under_way -= 1);
    }
}

impl GiveBacks {
    /// Creates the state for refunds on the current tokio runtime.
    pub(crate) fn new() -> GiveBacks {
        GiveBacks {
            runtime: Handle::current(),
            under_way: Arc::new(watch::Sender::new(0)),
            given_up: Mutex::default(),
            log: Throttle::default(),
        }
    }

    /// Waits until no background refund is in flight.
    pub(crate) async fn done(&self) {
        let mut under_way = self.under_way.subscribe();
        drop(under_way.wait_for(|under_way| *under_way == 0).await);
    }

    /// Returns a permit for one more background refund, or `None` if the maximum is reached.
    fn room(&self) -> Option<Room> {
        let enters = self.under_way.send_if_modified(|under_way| {
            let has_room = *under_way < caps::GIVE_BACKS;
            *under_way += usize::from(has_room);
            has_room
        });
        enters.then(|| Room(Arc::clone(&self.under_way)))
    }

    /// Like [`try_permit`](Self::try_permit), but logs a warning on failure, because the charge will not be refunded.
    fn room_or_say(&self) -> Option<Room> {
        let room = self.room();
        if room.is_none()
            && let Some(before) = self.log.pass(Instant::now())
        {
            let (stay, most) = (before + 1, caps::GIVE_BACKS);
            tracing::warn!(
                stay,
                most,
                "too many background refunds are in flight; the charges of canceled calls are not refunded"
            );
        }
        room
    }

    fn given_up(&self) -> MutexGuard<'_, Vec<(Room, Vec<Part>)>> {
        self.given_up.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A queued check that cleans up after cancellation. If it is dropped before it resolves, the check is not sent, or its
/// charge is refunded.
pub(crate) struct Pending {
    inner: Arc<Inner>,
    cluster: ClusterMark,
    /// The policy, key and cost of each limit, by ordinal. Empty for a peek, which charges nothing.
    named: Vec<(PolicyId, Box<[u8]>, Cost)>,
    gone: Arc<AtomicBool>,
    outcome: Option<Awaited>,
}

impl Pending {
    /// Queues a validated check, or a reservation if `ttl` is set, or fails immediately. It must be answered by
    /// `deadline`, and the circuit breaker counts it as timed out at `overdue_at`.
    pub(crate) fn submit(
        inner: &Arc<Inner>,
        question: &mut Question<'_>,
        deadline: Instant,
        missed_at: Instant,
        ttl: Option<Span>,
    ) -> Result<Pending, Failure> {
        let gone = Arc::new(AtomicBool::new(false));
        let slot = |deadline| Slot::returnable(deadline, missed_at, Arc::clone(&gone));
        let outcome = inner.submit_slot(question, deadline, ttl, slot)?;
        let named = |limit: &Limit<'_>| (limit.policy_id(), limit.key.as_bytes().into(), limit.units());
        let named = if question.peek { Vec::new() } else { question.limits.iter().map(named).collect() };
        let known = question.limits.first().and_then(|limit| limit.resolved.as_ref());
        let cluster = known.map(|known| known.cluster).unwrap_or_default();
        Ok(Pending { inner: Arc::clone(inner), cluster, named, gone, outcome: Some(outcome) })
    }
}

impl Future for Pending {
    type Output = Outcome;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Outcome> {
        let Some(outcome) = &mut self.outcome else { return Poll::Ready(Err(Failure::Final(Error::abandoned()))) };
        let came = ready!(outcome.poll_unpin(cx));
        self.outcome = None;
        Poll::Ready(came)
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        let Some(mut outcome) = self.outcome.take() else { return };
        if self.named.is_empty() {
            return;
        }
        self.gone.store(true, Ordering::Relaxed);
        let Some(room) = self.inner.give_backs.room_or_say() else { return };
        let (inner, cluster, named) = (Arc::clone(&self.inner), self.cluster, std::mem::take(&mut self.named));
        self.inner.give_backs.runtime.spawn(async move {
            if let Ok(answer) = (&mut outcome).await
                && let Some(part) = charged(cluster, *answer, named)
            {
                inner.give_up(room, vec![part]);
            }
        });
    }
}

/// Returns the charge that `answer` reports, if any.
fn charged(
    cluster: ClusterMark,
    answer: quorate_core::PlaceAnswer,
    mut named: Vec<(PolicyId, Box<[u8]>, Cost)>,
) -> Option<Part> {
    let (receipt, Answer::Decision(decision)) = (answer.receipt, answer.answer) else { return None };
    let item = |limit: &quorate_core::LimitAnswer| {
        let (policy, key, cost) = named.get_mut(usize::from(limit.ordinal))?;
        let over = receipt.stamp.saturating_add(limit.reset_after);
        Some(Item { policy: *policy, key: std::mem::take(key), cost: *cost, mark: limit.mark, over })
    };
    let items: Vec<_> = decision.limits.iter().filter(|limit| limit.charged).filter_map(item).collect();
    (!items.is_empty()).then_some(Part { cluster, receipt, items })
}

/// Refunds its charges when it is dropped, unless [`keep`](Self::keep) was called.
pub(crate) struct Held {
    inner: Arc<Inner>,
    parts: Vec<Part>,
}

impl Held {
    pub(crate) fn new(inner: &Arc<Inner>, charge: Option<Charge>) -> Held {
        Held { inner: Arc::clone(inner), parts: charge.map(|charge| charge.parts).unwrap_or_default() }
    }

    pub(crate) fn add(&mut self, charge: Option<Charge>) {
        self.parts.extend(charge.into_iter().flat_map(|charge| charge.parts));
    }

    /// Disarms the guard: the charges now belong to the caller.
    pub(crate) fn keep(mut self) {
        self.parts.clear();
    }

    /// Refunds the charges and waits for that until `by`. Returns the receipts of those not known to be refunded by
    /// then. The refund continues in the background if it got a permit.
    pub(crate) async fn give_back(mut self, by: Instant) -> Vec<Receipt> {
        let parts = std::mem::take(&mut self.parts);
        if parts.is_empty() {
            return Vec::new();
        }
        let (inner, all) = (Arc::clone(&self.inner), parts.iter().map(|part| part.receipt).collect());
        let give_back = async move { inner.give_back_all(parts).await };
        let stays = match self.inner.give_backs.room() {
            Some(room) => {
                let task = self.inner.give_backs.runtime.spawn(async move {
                    let stays = give_back.await;
                    drop(room);
                    stays
                });
                timeout_at(by, task).await.ok().and_then(Result::ok)
            }
            None => timeout_at(by, give_back).await.ok(),
        };
        stays.unwrap_or(all)
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        if !self.parts.is_empty()
            && let Some(room) = self.inner.give_backs.room_or_say()
        {
            self.inner.give_up(room, std::mem::take(&mut self.parts));
        }
    }
}

impl Inner {
    /// Refunds `parts` in the background, together with any other charges that are abandoned at the same moment.
    fn give_up(self: &Arc<Self>, room: Room, parts: Vec<Part>) {
        let mut given_up = self.give_backs.given_up();
        given_up.push((room, parts));
        if given_up.len() > 1 {
            return;
        }
        drop(given_up);
        let inner = Arc::clone(self);
        self.give_backs.runtime.spawn(async move {
            // Let other calls that are being dropped right now add their charges first.
            yield_now().await;
            let given_up = std::mem::take(&mut *inner.give_backs.given_up());
            let (rooms, parts): (Vec<_>, Vec<_>) = given_up.into_iter().unzip();
            let mut parts: Vec<Part> = parts.into_iter().flatten().collect();
            parts.sort_unstable_by_key(|part| Reverse(part.receipt.position()));
            inner.give_back_all(parts).await;
            drop(rooms);
        });
    }

    /// Refunds all `parts`, keeping their order within each shard. Returns the receipts of those not known to be
    /// refunded.
    async fn give_back_all(&self, parts: Vec<Part>) -> Vec<Receipt> {
        let deadline = Instant::now() + caps::GIVE_BACK;
        // `join_all` queues every refund before it waits for the first.
        let refunds = parts.iter().map(|part| self.operate_at(part, deadline, Operation::Refund(part)));
        let results = join_all(refunds).await;
        let stays = parts.iter().zip(results).filter(|(part, result)| match result {
            Ok(answer) => !part.is_undone(answer),
            Err(error) => {
                tracing::debug!(%error, "failed to refund an unused charge; it stays charged");
                true
            }
        });
        stays.map(|(part, _)| part.receipt).collect()
    }
}
