//! A local concurrency limit with a bounded wait queue. Callers beyond both bounds are rejected immediately.
//!
//! It protects this process whether the cluster is down, slow or permissive, so the `on_unavailable` fallback never
//! overrides it.
//!
//! Invariants: at most [`InFlightLimit::limit`] slots are held; at most `queue` callers wait; waiting callers are
//! admitted in FIFO order.

#[cfg(feature = "adaptive")]
mod adaptive;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::coop::consume_budget;
use tokio::time::{Instant, timeout_at};

use crate::caps;
use crate::error::{Error, ErrorKind};
use crate::telemetry::observe;

/// A limit on concurrent work in this process. Clones share the same slots.
///
/// A client can have one for its own calls: see [`ClientBuilder::max_in_flight`](crate::ClientBuilder::max_in_flight).
/// To bound the requests that your service handles at once, create another and hold an [`InFlightGuard`] for the
/// duration of each request.
///
/// # Examples
///
/// ```
/// # async fn f() -> Result<(), quorate_client::Error> {
/// use std::time::Duration;
/// use quorate_client::{ErrorKind, InFlightLimit};
/// let limit = InFlightLimit::new(1, 0)?;
/// let guard = limit.enter(Duration::from_millis(10)).await?;
/// let rejected = limit.enter(Duration::from_millis(10)).await.unwrap_err();
/// assert_eq!(rejected.kind(), ErrorKind::Ceiling);
/// drop(guard);
/// assert!(limit.enter(Duration::ZERO).await.is_ok());
/// # Ok(()) }
/// # tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(f()).unwrap();
/// ```
#[derive(Clone, Debug)]
pub struct InFlightLimit {
    slots: Arc<Semaphore>,
    /// The number of slots, held or free.
    total: Arc<AtomicUsize>,
    waiting: Arc<AtomicUsize>,
    queue: usize,
    #[cfg(feature = "adaptive")]
    adaptive: Option<Arc<adaptive::Adaptive>>,
}

/// Holds one slot of an [`InFlightLimit`], and releases it when dropped.
///
/// # Examples
///
/// ```
/// use quorate_client::InFlightLimit;
/// # async fn f() -> Result<(), quorate_client::Error> {
/// let limit = InFlightLimit::new(8, 0)?;
/// let guard = limit.enter(std::time::Duration::ZERO).await?;
/// assert_eq!(limit.in_flight(), 1);
/// drop(guard);
/// assert_eq!(limit.in_flight(), 0);
/// # Ok(()) }
/// # tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(f()).unwrap();
/// ```
#[derive(Debug)]
#[must_use = "dropping the guard releases its slot immediately"]
pub struct InFlightGuard {
    /// Always `Some`, except during `drop`.
    permit: Option<OwnedSemaphorePermit>,
    #[cfg(feature = "adaptive")]
    held_since: Option<(Arc<adaptive::Adaptive>, Instant)>,
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        #[cfg(feature = "adaptive")]
        if let (Some((adaptive, since)), Some(permit)) = (&self.held_since, self.permit.take()) {
            adaptive.release(permit, since.elapsed());
        }
        self.permit = None;
    }
}

/// Counts one waiting caller until it is dropped.
struct Waiting(Arc<AtomicUsize>);

impl Drop for Waiting {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl InFlightLimit {
    /// Creates a limit of `max_in_flight` slots (1 to 1,048,576), for which up to `queue` callers (0 to 1,048,576) may
    /// wait.
    ///
    /// # Errors
    /// Returns [`ErrorKind::Invalid`] if an argument is out of range.
    pub fn new(max_in_flight: usize, queue: usize) -> Result<InFlightLimit, Error> {
        if max_in_flight == 0 || max_in_flight > caps::IN_FLIGHT_MAX || queue > caps::IN_FLIGHT_MAX {
            return Err(Error::invalid(format!(
                "invalid in-flight limit of {max_in_flight} in flight and {queue} waiting; the ranges are 1 to {max} and 0 to {max}",
                max = caps::IN_FLIGHT_MAX
            )));
        }
        Ok(InFlightLimit {
            slots: Arc::new(Semaphore::new(max_in_flight)),
            total: Arc::new(AtomicUsize::new(max_in_flight)),
            waiting: Arc::default(),
            queue,
            #[cfg(feature = "adaptive")]
            adaptive: None,
        })
    }

    /// Creates a limit that adapts between `min`, its initial value, and `max`. It shrinks while slots are held longer
    /// than usual, and grows otherwise. Requires the `adaptive` feature.
    ///
    /// Use it for your service's requests rather than for checks: the latency of a check says nothing about the
    /// service's capacity.
    ///
    /// # Errors
    /// Returns [`ErrorKind::Invalid`] if an argument is outside the ranges of [`new`](Self::new), or if `min` is
    /// greater than `max`.
    ///
    /// ```
    /// use quorate_client::InFlightLimit;
    /// let limit = InFlightLimit::adaptive(8, 512, 32)?;
    /// assert_eq!(limit.limit(), 8);
    /// # Ok::<(), quorate_client::Error>(())
    /// ```
    #[cfg(feature = "adaptive")]
    pub fn adaptive(min: usize, max: usize, queue: usize) -> Result<InFlightLimit, Error> {
        drop(InFlightLimit::new(max, queue)?);
        let mut limit = InFlightLimit::new(min, queue)?;
        let (slots, total) = (Arc::clone(&limit.slots), Arc::clone(&limit.total));
        limit.adaptive = Some(Arc::new(adaptive::Adaptive::new(min, max, slots, total)?));
        Ok(limit)
    }

    /// Takes a slot. If none is free and the queue has space, waits up to `within` for one.
    ///
    /// # Errors
    /// Returns [`ErrorKind::Ceiling`] if the queue is full, or if no slot became free in time.
    pub async fn enter(&self, within: Duration) -> Result<InFlightGuard, Error> {
        // Yield regularly, so that a caller that retries in a loop cannot starve the tasks that would release their
        // slots.
        consume_budget().await;
        match self.try_enter() {
            Some(guard) => Ok(guard),
            None => self.wait(Instant::now() + within.min(caps::DEADLINE_MAX))?.await,
        }
    }

    /// Returns the current number of slots. It changes only if the limit is adaptive.
    pub fn limit(&self) -> usize {
        self.total.load(Ordering::Relaxed)
    }

    /// Returns the number of slots that are currently held.
    pub fn in_flight(&self) -> usize {
        self.limit().saturating_sub(self.slots.available_permits())
    }

    pub(crate) fn try_enter(&self) -> Option<InFlightGuard> {
        Some(self.guard(Arc::clone(&self.slots).try_acquire_owned().ok()?))
    }

    fn guard(&self, permit: OwnedSemaphorePermit) -> InFlightGuard {
        InFlightGuard {
            permit: Some(permit),
            #[cfg(feature = "adaptive")]
            held_since: self.adaptive.as_ref().map(|adaptive| (Arc::clone(adaptive), Instant::now())),
        }
    }

    /// Joins the queue and returns a future that waits for a slot. Fails immediately if the queue is full.
    pub(crate) fn wait(&self, deadline: Instant) -> Result<BoxFuture<'static, Result<InFlightGuard, Error>>, Error> {
        let waiting = Waiting(Arc::clone(&self.waiting));
        if self.waiting.fetch_add(1, Ordering::Relaxed) >= self.queue {
            observe::rejected_by_in_flight_limit();
            return Err(self.rejected("the wait queue is full"));
        }
        let limit = self.clone();
        let wait = async move {
            let _waiting = waiting;
            match timeout_at(deadline, Arc::clone(&limit.slots).acquire_owned()).await {
                Ok(Ok(permit)) => Ok(limit.guard(permit)),
                _ => {
                    observe::rejected_by_in_flight_limit();
                    Err(limit.rejected("no slot became free before the deadline"))
                }
            }
        };
        Ok(wait.boxed())
    }

    fn rejected(&self, why: &str) -> Error {
        let text = format!(
            "the local in-flight limit of {} in flight and {} waiting is reached: {why}; nothing was sent to the cluster: shed load, or raise max_in_flight",
            self.limit(),
            self.queue
        );
        Error::new(ErrorKind::Ceiling, text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOON: Duration = Duration::from_millis(10);

    #[tokio::test(start_paused = true)]
    async fn bounds_both_held_slots_and_waiting_callers() {
        let limit = InFlightLimit::new(2, 1).unwrap();
        let (first, _second) = (limit.enter(SOON).await.unwrap(), limit.enter(SOON).await.unwrap());
        let mut third = Box::pin(limit.enter(SOON));
        assert!((&mut third).now_or_never().is_none());
        let fourth = limit.enter(SOON).now_or_never().unwrap().unwrap_err();
        assert_eq!((fourth.kind(), fourth.may_have_charged()), (ErrorKind::Ceiling, false));
        assert!(fourth.to_string().contains("2 in flight and 1 waiting"), "{fourth}");
        drop(first);
        let third = third.await.unwrap();
        assert_eq!(limit.in_flight(), 2);

        let before = Instant::now();
        assert_eq!(limit.enter(SOON).await.unwrap_err().kind(), ErrorKind::Ceiling);
        assert_eq!(before.elapsed(), SOON);
        let mut canceled = Box::pin(limit.enter(SOON));
        assert!((&mut canceled).now_or_never().is_none());
        drop(canceled);
        drop(third);
        assert!(limit.enter(SOON).now_or_never().unwrap().is_ok(), "a canceled waiter does not take the freed slot");
    }

    #[test]
    fn out_of_range_limits_are_rejected() {
        for (calls, queue) in [(0, 1), (caps::IN_FLIGHT_MAX + 1, 0), (1, caps::IN_FLIGHT_MAX + 1)] {
            assert_eq!(InFlightLimit::new(calls, queue).unwrap_err().kind(), ErrorKind::Invalid);
        }
    }
}
