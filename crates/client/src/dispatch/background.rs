//! Runs the refunds and settlements that have no caller any more, and bounds their number.

use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::caps;
use crate::error::{Error, ErrorKind};
use crate::telemetry::log_sampler::LogSampler;
use crate::types::charge::ShardCharge;

/// Counts background refunds for an owner that belongs to no runtime.
#[derive(Default)]
pub(super) struct BackgroundCount {
    in_flight: Arc<watch::Sender<usize>>,
    log: Arc<LogSampler>,
}

impl BackgroundCount {
    pub(super) fn on_current_runtime(&self) -> BackgroundRefunds {
        BackgroundRefunds {
            runtime: Handle::current(),
            in_flight: Arc::clone(&self.in_flight),
            abandoned: Mutex::default(),
            log: Arc::clone(&self.log),
        }
    }
}

/// Spawns and counts the background refunds.
pub(crate) struct BackgroundRefunds {
    pub(crate) runtime: Handle,
    in_flight: Arc<watch::Sender<usize>>,
    /// Charges that were just abandoned and whose refund task has not started yet.
    abandoned: Mutex<Vec<(RefundPermit, Vec<ShardCharge>)>>,
    log: Arc<LogSampler>,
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
        BackgroundCount::default().on_current_runtime()
    }

    /// Waits until no background refund is in flight.
    pub(crate) async fn wait_until_idle(&self) {
        let mut in_flight = self.in_flight.subscribe();
        drop(in_flight.wait_for(|in_flight| *in_flight == 0).await);
    }

    /// Returns a permit for one more background refund, or `None` if the maximum is reached.
    pub(super) fn try_permit(&self) -> Option<RefundPermit> {
        self.permit_below(caps::BACKGROUND_REFUNDS)
    }

    fn permit_below(&self, most: usize) -> Option<RefundPermit> {
        let admitted = self.in_flight.send_if_modified(|in_flight| {
            let has_space = *in_flight < most;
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
    pub(super) fn permit_or_warn(&self) -> Option<RefundPermit> {
        self.permit_below_or_warn(caps::BACKGROUND_REFUNDS)
    }

    fn permit_below_or_warn(&self, most: usize) -> Option<RefundPermit> {
        let permit = self.permit_below(most);
        if permit.is_none()
            && let Some(before) = self.log.sample(Instant::now())
        {
            tracing::warn!(
                stay = before + 1,
                most,
                "too many background refunds are in flight; the charges of canceled calls are not refunded"
            );
        }
        permit
    }

    /// Warns of a refund whose `error` no caller gets. One that has found nothing left to refund is no failure. `lost` lists the
    /// policies, keys and units. An invoice needs each of those that are billed, so only the others are sampled.
    pub(super) fn log_failure(&self, error: &Error, is_billed: bool, lost: &[(String, String, u64)]) {
        if matches!(error.kind(), ErrorKind::HandleSpent | ErrorKind::Closed) {
            return;
        }
        if is_billed || self.log.sample(Instant::now()).is_some() {
            tracing::warn!(%error, ?lost, "a refund in the background has failed, so a request may stay charged");
        }
    }

    /// Runs `work` in the background, unless the maximum is reached.
    pub(crate) fn spawn(&self, work: BoxFuture<'static, ()>) {
        self.spawn_below(caps::BACKGROUND_REFUNDS, work);
    }

    /// Runs a caller's own settlement or refund in the background. Late grants cannot use up the space for these.
    pub(crate) fn spawn_correction(&self, correction: BoxFuture<'static, ()>) {
        self.spawn_below(caps::BACKGROUND_REFUNDS + caps::BACKGROUND_CORRECTIONS, correction);
    }

    /// Runs `work`, whose amount its caller bounds. Closing waits for it, unless refunds need the permits.
    #[cfg(feature = "tower")]
    pub(crate) fn spawn_always(&self, work: BoxFuture<'static, ()>) {
        let permit = self.permit_below(caps::BACKGROUND_REFUNDS / 2);
        self.runtime.spawn(work.map(|()| drop(permit)));
    }

    fn spawn_below(&self, most: usize, work: BoxFuture<'static, ()>) {
        if let Some(permit) = self.permit_below_or_warn(most) {
            self.runtime.spawn(work.map(|()| drop(permit)));
        }
    }

    /// Runs `correction`, and finishes it in the background if the returned future is dropped.
    pub(crate) fn complete<T: 'static>(&self, correction: BoxFuture<'static, T>) -> impl Future<Output = T> {
        Detachable::new(correction, |rest| self.spawn_correction(rest.map(drop).boxed()))
    }

    pub(super) fn abandoned(&self) -> MutexGuard<'_, Vec<(RefundPermit, Vec<ShardCharge>)>> {
        self.abandoned.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A future that is handed to a function, instead of being canceled, if it is dropped before it resolves.
struct Detachable<T, F: FnOnce(BoxFuture<'static, T>)>(Option<(BoxFuture<'static, T>, F)>);

impl<T, F: FnOnce(BoxFuture<'static, T>)> Detachable<T, F> {
    fn new(future: BoxFuture<'static, T>, detach: F) -> Self {
        Detachable(Some((future, detach)))
    }
}

impl<T, F: FnOnce(BoxFuture<'static, T>) + Unpin> Future for Detachable<T, F> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        let (future, _) = self.0.as_mut().expect("a future is not polled after it has resolved");
        let output = ready!(future.poll_unpin(cx));
        self.0 = None;
        Poll::Ready(output)
    }
}

impl<T, F: FnOnce(BoxFuture<'static, T>)> Drop for Detachable<T, F> {
    fn drop(&mut self) {
        if let Some((future, detach)) = self.0.take() {
            detach(future);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn late_grants_leave_space_for_a_bounded_number_of_corrections() {
        let background = BackgroundRefunds::new();
        let late_grants: Vec<_> = std::iter::from_fn(|| background.try_permit()).collect();
        for _ in 0..40_000 {
            drop(background.complete(futures::future::pending::<()>().boxed()));
        }
        assert_eq!((late_grants.len(), *background.in_flight.borrow()), (8_192, 8_192 + 32_768));
    }
}
