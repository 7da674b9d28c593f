//! The load generator for `quorate bench --url`. Callers obey `Retry-After` and verify that it is accurate.
//!
//! A `Retry-After` of N seconds is accurate if the same request is granted after N seconds and still rejected shortly
//! before N - 1: the service rounds up, so the exact wait lies between the two. A `Retry-After` date is measured from
//! the response's `Date`, which is rounded down, so the early probe is sent shortly before N - 2 instead. Both tests
//! hold only if each caller has a rate-limit key to itself.

pub mod tally;
pub mod target;

use std::future::Future;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, timeout};

use self::tally::Tally;
use crate::bench::stop::Stop;

/// Margin by which the early probe precedes the earliest time at which a retry could be granted.
const EARLY_PROBE_MARGIN: Duration = Duration::from_millis(100);
const SECOND: Duration = Duration::from_secs(1);

/// The HTTP service under test.
pub trait Service: Send + 'static {
    /// Sends one request. Returns the response, or the kind of failure.
    fn send(&mut self) -> impl Future<Output = Result<Response, &'static str>> + Send;
}

/// The parts of an HTTP response that the benchmark uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Response {
    /// The HTTP status code.
    pub status: u16,
    /// The parsed `Retry-After` header, if present.
    pub retry_after: Option<RetryAfter>,
}

impl Response {
    /// Returns true for 429 Too Many Requests and 503 Service Unavailable.
    fn is_rejection(self) -> bool {
        matches!(self.status, 429 | 503)
    }
}

/// A parsed `Retry-After` header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryAfter {
    /// A number of seconds, at least 1.
    Seconds(u64),
    /// An HTTP date, as its distance from the response's `Date`.
    Date(Duration),
    /// A malformed value, zero seconds, or a date that is not in the future.
    Unreadable,
}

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
pub struct Plan {
    /// Maximum length of the run.
    pub duration: Duration,
    /// Maximum number of requests across all callers.
    pub requests: Option<u64>,
    /// Timeout of each request.
    pub timeout: Duration,
}

/// The state that all callers of a run share.
#[derive(Debug, Default)]
pub struct Run {
    tally: Mutex<Tally>,
    stop: Stop,
    claimed: AtomicU64,
}

impl Run {
    /// Stops the run. A caller finishes its request in flight; a caller waiting out a `Retry-After` ends at once.
    pub fn stop(&self) {
        self.stop.set();
    }

    /// Calls `f` with the results so far, under their lock.
    pub fn tally<T>(&self, f: impl FnOnce(&mut Tally) -> T) -> T {
        f(&mut self.tally.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Claims one request and returns false if none is left. Claiming the last one stops the run, which wakes waiting
    /// callers.
    fn claim(&self, plan: &Plan) -> bool {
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
pub async fn run<S: Service>(run: &Arc<Run>, plan: Plan, services: impl IntoIterator<Item = S>) -> Duration {
    let start = Instant::now();
    let spawn = |service| tokio::spawn(run_caller(Arc::clone(run), plan, service, start + plan.duration));
    let callers: Vec<_> = services.into_iter().map(spawn).collect();
    for caller in callers {
        // A join error means that the caller panicked, which the panic hook has already reported.
        let _ = caller.await;
    }
    start.elapsed()
}

/// Sends and records one request. Returns the send time and the response (status 0 if the request failed), or `None` if
/// the run is over.
async fn send(run: &Run, plan: &Plan, service: &mut impl Service) -> Option<(Instant, Response)> {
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

async fn run_caller(run: Arc<Run>, plan: Plan, mut service: impl Service, end: Instant) {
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
    plan: &Plan,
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

// Names from release 0.1.0.
#[doc(hidden)]
#[deprecated(note = "renamed to `Response`")]
pub use self::Response as Answer;
#[doc(hidden)]
#[deprecated(note = "renamed to `RetryAfter`")]
pub use self::RetryAfter as Wait;

#[cfg(test)]
mod tests {
    use super::*;

    /// A service that grants one request per `every`. `retry_after_for` turns the exact wait into the header's value.
    struct Limited {
        every: Duration,
        retry_after_for: fn(Duration) -> Option<RetryAfter>,
        next: Instant,
    }

    impl Service for Limited {
        async fn send(&mut self) -> Result<Response, &'static str> {
            tokio::time::sleep(Duration::from_millis(1)).await;
            let now = Instant::now();
            if now < self.next {
                return Ok(Response { status: 429, retry_after: (self.retry_after_for)(self.next - now) });
            }
            self.next = now + self.every;
            Ok(Response { status: 200, retry_after: None })
        }
    }

    fn rounded_up(wait: Duration) -> Option<RetryAfter> {
        Some(RetryAfter::Seconds(wait.as_millis().div_ceil(1000) as u64))
    }

    fn rounded_down(wait: Duration) -> Option<RetryAfter> {
        Some(RetryAfter::Seconds(wait.as_secs().max(1)))
    }

    fn doubled(wait: Duration) -> Option<RetryAfter> {
        Some(RetryAfter::Seconds(2 * wait.as_secs() + 2))
    }

    /// A date as sent just before the `Date` header's second ends, which is the worst case for rounding.
    fn as_date(wait: Duration) -> Option<RetryAfter> {
        Some(RetryAfter::Date(Duration::from_secs(wait.as_millis().div_ceil(1000) as u64 + 1)))
    }

    const PLAN: Plan = Plan { duration: Duration::from_secs(60), requests: None, timeout: Duration::from_secs(1) };

    fn run_plan(plan: Plan, callers: usize, every: u64, retry_after_for: fn(Duration) -> Option<RetryAfter>) -> Tally {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
        let state = Arc::new(Run::default());
        runtime.block_on(async {
            let next = Instant::now();
            let service = |_| Limited { every: Duration::from_millis(every), retry_after_for, next };
            run(&state, plan, (0..callers).map(service)).await
        });
        state.tally(std::mem::take)
    }

    #[test]
    fn accurate_retry_after_passes_both_probes() {
        let tally = run_plan(PLAN, 3, 4_500, rounded_up);
        assert!(tally.on_time.held >= 30 && tally.on_time.broken == 0, "{:?}", (tally.on_time, tally.early));
        assert!(tally.early.held >= 30 && tally.early.broken == 0, "{:?}", (tally.on_time, tally.early));
        assert_eq!(
            tally.statuses[&200],
            tally.on_time.held + 3,
            "each caller is granted its first request and one after each wait"
        );
        assert_eq!(tally.cut_short, 3);
    }

    #[test]
    fn accurate_retry_after_date_passes_both_probes() {
        let tally = run_plan(PLAN, 1, 4_500, as_date);
        assert!(tally.on_time.held >= 8 && tally.on_time.broken == 0, "{:?}", (tally.on_time, tally.early));
        assert!(tally.early.held >= 8 && tally.early.broken == 0, "{:?}", (tally.on_time, tally.early));
    }

    #[test]
    fn unreadable_retry_after_causes_one_retry_per_second() {
        let tally = run_plan(PLAN, 1, 100_000, |_| Some(RetryAfter::Unreadable));
        assert!((50..=60).contains(&tally.unreadable), "{}", tally.unreadable);
        assert_eq!((tally.statuses[&429], tally.on_time), (tally.unreadable, Default::default()));
    }

    #[test]
    fn too_short_retry_after_is_detected() {
        let tally = run_plan(PLAN, 1, 4_500, rounded_down);
        assert!(tally.on_time.broken > 0 && tally.early.broken == 0, "{:?}", (tally.on_time, tally.early));
    }

    #[test]
    fn too_long_retry_after_is_detected() {
        let tally = run_plan(PLAN, 1, 4_500, doubled);
        assert!(tally.early.broken > 0 && tally.on_time.broken == 0, "{:?}", (tally.on_time, tally.early));
    }

    #[test]
    fn one_second_retry_after_gets_no_early_probe() {
        let tally = run_plan(PLAN, 1, 900, rounded_up);
        assert!(
            tally.on_time.held > 50 && tally.early.held + tally.early.broken == 0,
            "{:?}",
            (tally.on_time, tally.early)
        );
    }

    #[test]
    fn run_ends_after_the_planned_number_of_requests() {
        let tally = run_plan(Plan { requests: Some(7), ..PLAN }, 2, 1, rounded_up);
        assert_eq!(tally.latency.len(), 7);
    }

    /// Each caller's first request is rejected with a `Retry-After` of 50 seconds.
    #[tokio::test(start_paused = true)]
    async fn end_of_run_interrupts_retry_after_waits() {
        let limited = || Limited {
            every: Duration::ZERO,
            retry_after_for: rounded_up,
            next: Instant::now() + Duration::from_secs(50),
        };
        let counted = Arc::new(Run::default());
        let took = run(&counted, Plan { requests: Some(2), ..PLAN }, [limited(), limited()]).await;
        assert!(took < Duration::from_secs(1), "{took:?}");

        let stopped = Arc::new(Run::default());
        let stops = async {
            tokio::time::sleep(Duration::from_secs(3)).await;
            stopped.stop();
        };
        let (took, ()) = tokio::join!(run(&stopped, PLAN, [limited(), limited()]), stops);
        assert!(took < Duration::from_secs(4), "{took:?}");
        assert_eq!(stopped.tally(|tally| tally.cut_short), 2);
    }

    #[test]
    fn huge_retry_after_is_cut_short_without_overflow() {
        let tally = run_plan(PLAN, 2, 4_500, |_| Some(RetryAfter::Seconds(u64::MAX)));
        assert_eq!((tally.cut_short, tally.on_time), (2, Default::default()));
    }

    #[test]
    fn rejection_without_retry_after_is_retried_at_once() {
        let tally = run_plan(Plan { requests: Some(100), ..PLAN }, 1, 10_000, |_| None);
        assert_eq!((tally.statuses[&429], tally.without_wait), (99, 99));
    }

    #[test]
    fn request_timeout_counts_as_failure() {
        struct Stuck;
        impl Service for Stuck {
            async fn send(&mut self) -> Result<Response, &'static str> {
                std::future::pending().await
            }
        }
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
        let state = Arc::new(Run::default());
        runtime.block_on(run(&state, Plan { duration: Duration::from_secs(10), ..PLAN }, [Stuck]));
        assert_eq!(state.tally(|tally| tally.failures["timeout"]), 10);
    }
}
