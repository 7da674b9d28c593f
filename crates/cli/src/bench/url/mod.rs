//! The load generator for `quorate bench --url`. Callers obey `Retry-After` and verify that it is accurate.
//!
//! A `Retry-After` of N seconds is accurate if the same request is granted after N seconds and still rejected shortly
//! before N - 1: the service rounds up, so the exact wait lies between the two. A `Retry-After` date is measured from
//! the response's `Date`, which is rounded down, so the early probe is sent shortly before N - 2 instead. Both tests
//! hold only if each caller has a rate-limit key to itself.

mod service;
pub(crate) mod tally;
pub(crate) mod target;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use quorate_client::task;
use tokio::time::{Instant, timeout};

pub(crate) use self::service::{Response, RetryAfter, Service};
use self::tally::Tally;
use crate::bench::stop::Stop;

/// Margin by which the early probe precedes the earliest time at which a retry could be granted.
const EARLY_PROBE_MARGIN: Duration = Duration::from_millis(100);
const SECOND: Duration = Duration::from_secs(1);

/// A rejection with a usable `Retry-After`.
struct Denial {
    /// The time at which the rejected request was sent.
    sent: Instant,
    /// The wait that `Retry-After` demands.
    wait: Duration,
    /// The most by which rounding can have lengthened `wait`.
    rounding: Duration,
}

/// The limits of a run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UrlWorkload {
    /// Maximum length of the run.
    pub(crate) duration: Duration,
    /// Maximum number of requests across all callers.
    pub(crate) requests: Option<u64>,
    /// Timeout of each request.
    pub(crate) timeout: Duration,
}

/// The state that all callers of a run share.
#[derive(Debug, Default)]
pub(crate) struct Run {
    tally: Mutex<Tally>,
    stop: Stop,
    claimed: AtomicU64,
}

impl Run {
    /// Stops the run. A caller finishes its request in flight; a caller waiting out a `Retry-After` ends at once.
    pub(crate) fn stop(&self) {
        self.stop.set();
    }

    /// Calls `f` with the results so far, under their lock.
    pub(crate) fn tally<T>(&self, f: impl FnOnce(&mut Tally) -> T) -> T {
        f(&mut self.tally.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Claims one request and returns false if none is left. Claiming the last one stops the run, which wakes waiting
    /// callers.
    fn claim(&self, plan: &UrlWorkload) -> bool {
        if self.stop.is_set() {
            return false;
        }
        let Some(limit) = plan.requests else { return true };
        let before = self.claimed.fetch_add(1, Ordering::Relaxed);
        if before + 1 >= limit {
            self.stop();
        }
        before < limit
    }

    /// Waits until `due`. If the run is stopped first, counts the wait as cut short and returns `None`.
    async fn wait(&self, due: Instant) -> Option<()> {
        let completed = self.stop.sleep_until(due).await;
        if !completed {
            self.tally(|tally| tally.cut_short += 1);
        }
        completed.then_some(())
    }
}

/// Runs one caller per service to completion and returns the elapsed time.
pub(crate) async fn run<S: Service>(
    run: &Arc<Run>,
    plan: UrlWorkload,
    services: impl IntoIterator<Item = S>,
) -> Duration {
    let start = Instant::now();
    let spawn = |service| task::spawn(run_caller(Arc::clone(run), plan, service, start + plan.duration));
    let callers: Vec<_> = services.into_iter().map(spawn).collect();
    for caller in callers {
        // A join error means that the caller panicked, which the panic hook has already reported.
        let _ = caller.await;
    }
    start.elapsed()
}

/// Sends and records one request. Returns the send time and the response (status 0 if the request failed), or `None` if
/// the run is over.
async fn send(run: &Run, plan: &UrlWorkload, service: &mut impl Service) -> Option<(Instant, Response)> {
    if !run.claim(plan) {
        return None;
    }
    let sent = Instant::now();
    let response = timeout(plan.timeout, service.send()).await.unwrap_or(Err("timeout"));
    run.tally(|tally| tally.add(response, sent.elapsed()));
    match response {
        Ok(response) => Some((sent, response)),
        Err(_) => Some((sent, Response { status: 0, retry_after: None })),
    }
}

async fn run_caller(run: Arc<Run>, plan: UrlWorkload, mut service: impl Service, end: Instant) {
    let mut denied = None;
    while Instant::now() < end {
        let result = match denied.take() {
            None => send(&run, &plan, &mut service).await,
            Some(denial) => retry_after_wait(&run, &plan, &mut service, denial, end).await,
        };
        let Some((sent, response)) = result else { return };
        denied = match response.retry_after.filter(|_| response.is_rejection()) {
            Some(RetryAfter::Seconds(seconds)) => {
                Some(Denial { sent, wait: Duration::from_secs(seconds), rounding: SECOND })
            }
            Some(RetryAfter::Date(wait)) => Some(Denial { sent, wait, rounding: 2 * SECOND }),
            Some(RetryAfter::Unreadable) => {
                // The value is unusable, but the service does want a pause: wait one second.
                run.stop.sleep_until(end.min(Instant::now() + SECOND)).await;
                None
            }
            None => None,
        };
        if response.status == 0 {
            // Back off briefly after a failure, so that a dead service does not cause a busy loop.
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}

/// Waits out a `Retry-After`, retries, and returns the retry's send time and response, or `None` if the run ends first.
///
/// If the wait is long enough that an earlier request must still be rejected, also sends such an early probe.
async fn retry_after_wait(
    run: &Run,
    plan: &UrlWorkload,
    service: &mut impl Service,
    Denial { sent, wait, rounding }: Denial,
    end: Instant,
) -> Option<(Instant, Response)> {
    let received = Instant::now();
    // Compare durations, not instants: adding a huge `Retry-After` to an instant would overflow.
    if wait >= end.saturating_duration_since(received) {
        run.tally(|tally| tally.cut_short += 1);
        return None;
    }
    let due = received + wait;
    // Measure from the send time of the rejected request, which is certainly before the service's decision.
    let early = sent + wait.saturating_sub(rounding + EARLY_PROBE_MARGIN);
    if early > received {
        run.wait(early).await?;
        let result = send(run, plan, service).await?;
        let response = result.1;
        // A failed request says nothing about the accuracy of `Retry-After`.
        if response.status != 0 {
            run.tally(|tally| tally.early.add(response.is_rejection()));
            if !response.is_rejection() {
                // The probe was charged, so a retry at the original time would no longer prove anything.
                return Some(result);
            }
        }
    }
    run.wait(due).await?;
    let result = send(run, plan, service).await?;
    let response = result.1;
    if response.status != 0 {
        run.tally(|tally| tally.on_time.add(!response.is_rejection()));
    }
    Some(result)
}

#[cfg(test)]
mod tests;
