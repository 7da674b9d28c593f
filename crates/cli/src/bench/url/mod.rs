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
const EARLY: Duration = Duration::from_millis(100);
const SECOND: Duration = Duration::from_secs(1);

/// The HTTP service under test.
pub trait Service: Send + 'static {
    /// Sends one request. Returns the response, or the kind of failure.
    fn send(&mut self) -> impl Future<Output = Result<Answer, &'static str>> + Send;
}

/// The parts of an HTTP response that the benchmark uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Answer {
    /// The HTTP status code.
    pub status: u16,
    /// The parsed `Retry-After` header, if present.
    pub retry_after: Option<Wait>,
}

impl Answer {
    /// Returns true for 429 Too Many Requests and 503 Service Unavailable.
    fn is_refusal(self) -> bool {
        matches!(self.status, 429 | 503)
    }
}

/// A parsed `Retry-After` header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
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
    rounded: Duration,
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
    taken: AtomicU64,
}

impl Run {
    /// Stops the run. A caller finishes its request in flight; a caller waiting out a `Retry-After` ends at once.
    pub fn stop(&self) {
        self.stop.say();
    }

    /// Calls `f` with the results so far, under their lock.
    pub fn tally<T>(&self, look: impl FnOnce(&mut Tally) -> T) -> T {
        look(&mut self.tally.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Claims one request and returns false if none is left. Claiming the last one stops the run, which wakes waiting
    /// callers.
    fn take(&self, plan: &Plan) -> bool {
        if self.stop.is_said() {
            return false;
        }
        let Some(most) = plan.requests else { return true };
        let before = self.taken.fetch_add(1, Ordering::Relaxed);
        if before + 1 >= most {
            self.stop();
        }
        before < most
    }

    /// Waits until `due`. If the run is stopped first, counts the wait as cut short and returns `None`.
    async fn wait(&self, due: Instant) -> Option<()> {
        let goes_on = self.stop.sleep_until(due).await;
        if !goes_on {
            self.tally(|tally| tally.cut_short += 1);
        }
        goes_on.then_some(())
    }
}

/// Runs one caller per service to completion and returns the elapsed time.
pub async fn run<S: Service>(run: &Arc<Run>, plan: Plan, services: impl IntoIterator<Item = S>) -> Duration {
    let began = Instant::now();
    let call = |service| tokio::spawn(call(Arc::clone(run), plan, service, began + plan.duration));
    let callers: Vec<_> = services.into_iter().map(call).collect();
    for caller in callers {
        // A join error means that the caller panicked, which the panic hook has already reported.
        let _ = caller.await;
    }
    began.elapsed()
}

/// Sends and records one request. Returns the send time and the response (status 0 if the request failed), or `None` if
/// the run is over.
async fn send(run: &Run, plan: &Plan, service: &mut impl Service) -> Option<(Instant, Answer)> {
    if !run.take(plan) {
        return None;
    }
    let sent = Instant::now();
    let answer = timeout(plan.timeout, service.send()).await.unwrap_or(Err("timeout"));
    run.tally(|tally| tally.add(answer, sent.elapsed()));
    match answer {
        Ok(answer) => Some((sent, answer)),
        Err(_) => Some((sent, Answer { status: 0, retry_after: None })),
    }
}

async fn call(run: Arc<Run>, plan: Plan, mut service: impl Service, ends: Instant) {
    let mut denied = None;
    while Instant::now() < ends {
        let answered = match denied.take() {
            None => send(&run, &plan, &mut service).await,
            Some(denial) => waited(&run, &plan, &mut service, denial, ends).await,
        };
        let Some((sent, answer)) = answered else { return };
        denied = match answer.retry_after.filter(|_| answer.is_refusal()) {
            Some(Wait::Seconds(seconds)) => Some(Denial { sent, wait: Duration::from_secs(seconds), rounded: SECOND }),
            Some(Wait::Date(wait)) => Some(Denial { sent, wait, rounded: 2 * SECOND }),
            Some(Wait::Unreadable) => {
                // The value is unusable, but the service does want a pause: wait one second.
                run.stop.sleep_until(ends.min(Instant::now() + SECOND)).await;
                None
            }
            None => None,
        };
        if answer.status == 0 {
            // Back off briefly after a failure, so that a dead service does not cause a busy loop.
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}

/// Waits out a `Retry-After`, retries, and returns the retry's send time and response, or `None` if the run ends first.
///
/// If the wait is long enough that an earlier request must still be rejected, also sends such an early probe.
async fn waited(
    run: &Run,
    plan: &Plan,
    service: &mut impl Service,
    Denial { sent, wait, rounded }: Denial,
    ends: Instant,
) -> Option<(Instant, Answer)> {
    let told = Instant::now();
    // Compare durations, not instants: adding a huge `Retry-After` to an instant would overflow.
    if wait >= ends.saturating_duration_since(told) {
        run.tally(|tally| tally.cut_short += 1);
        return None;
    }
    let due = told + wait;
    // Measure from the send time of the rejected request, which is certainly before the service's decision.
    let early = sent + wait.saturating_sub(rounded + EARLY);
    if early > told {
        run.wait(early).await?;
        let answered = send(run, plan, service).await?;
        let answer = answered.1;
        // A failed request says nothing about the accuracy of `Retry-After`.
        if answer.status != 0 {
            run.tally(|tally| tally.early.add(answer.is_refusal()));
            if !answer.is_refusal() {
                // The probe was charged, so a retry at the original time would no longer prove anything.
                return Some(answered);
            }
        }
    }
    run.wait(due).await?;
    let answered = send(run, plan, service).await?;
    let answer = answered.1;
    if answer.status != 0 {
        run.tally(|tally| tally.on_time.add(!answer.is_refusal()));
    }
    Some(answered)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A service that grants one request per `every`. `retry_after_for` turns the exact wait into the header's value.
    struct Limited {
        every: Duration,
        told: fn(Duration) -> Option<Wait>,
        next: Instant,
    }

    impl Service for Limited {
        async fn send(&mut self) -> Result<Answer, &'static str> {
            tokio::time::sleep(Duration::from_millis(1)).await;
            let now = Instant::now();
            if now < self.next {
                return Ok(Answer { status: 429, retry_after: (self.told)(self.next - now) });
            }
            self.next = now + self.every;
            Ok(Answer { status: 200, retry_after: None })
        }
    }

    fn up(wait: Duration) -> Option<Wait> {
        Some(Wait::Seconds(wait.as_millis().div_ceil(1000) as u64))
    }

    fn down(wait: Duration) -> Option<Wait> {
        Some(Wait::Seconds(wait.as_secs().max(1)))
    }

    fn twice(wait: Duration) -> Option<Wait> {
        Some(Wait::Seconds(2 * wait.as_secs() + 2))
    }

    /// A date as sent just before the `Date` header's second ends, which is the worst case for rounding.
    fn dated(wait: Duration) -> Option<Wait> {
        Some(Wait::Date(Duration::from_secs(wait.as_millis().div_ceil(1000) as u64 + 1)))
    }

    const PLAN: Plan = Plan { duration: Duration::from_secs(60), requests: None, timeout: Duration::from_secs(1) };

    fn ran(plan: Plan, callers: usize, every: u64, told: fn(Duration) -> Option<Wait>) -> Tally {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
        let under_way = Arc::new(Run::default());
        runtime.block_on(async {
            let next = Instant::now();
            let service = |_| Limited { every: Duration::from_millis(every), told, next };
            run(&under_way, plan, (0..callers).map(service)).await
        });
        under_way.tally(std::mem::take)
    }

    #[test]
    fn accurate_retry_after_passes_both_probes() {
        let tally = ran(PLAN, 3, 4_500, up);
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
        let tally = ran(PLAN, 1, 4_500, dated);
        assert!(tally.on_time.held >= 8 && tally.on_time.broken == 0, "{:?}", (tally.on_time, tally.early));
        assert!(tally.early.held >= 8 && tally.early.broken == 0, "{:?}", (tally.on_time, tally.early));
    }

    #[test]
    fn unreadable_retry_after_causes_one_retry_per_second() {
        let tally = ran(PLAN, 1, 100_000, |_| Some(Wait::Unreadable));
        assert!((50..=60).contains(&tally.unreadable), "{}", tally.unreadable);
        assert_eq!((tally.statuses[&429], tally.on_time), (tally.unreadable, Default::default()));
    }

    #[test]
    fn too_short_retry_after_is_detected() {
        let tally = ran(PLAN, 1, 4_500, down);
        assert!(tally.on_time.broken > 0 && tally.early.broken == 0, "{:?}", (tally.on_time, tally.early));
    }

    #[test]
    fn too_long_retry_after_is_detected() {
        let tally = ran(PLAN, 1, 4_500, twice);
        assert!(tally.early.broken > 0 && tally.on_time.broken == 0, "{:?}", (tally.on_time, tally.early));
    }

    #[test]
    fn one_second_retry_after_gets_no_early_probe() {
        let tally = ran(PLAN, 1, 900, up);
        assert!(
            tally.on_time.held > 50 && tally.early.held + tally.early.broken == 0,
            "{:?}",
            (tally.on_time, tally.early)
        );
    }

    #[test]
    fn run_ends_after_the_planned_number_of_requests() {
        let tally = ran(Plan { requests: Some(7), ..PLAN }, 2, 1, up);
        assert_eq!(tally.latency.len(), 7);
    }

    /// Each caller's first request is rejected with a `Retry-After` of 50 seconds.
    #[tokio::test(start_paused = true)]
    async fn end_of_run_interrupts_retry_after_waits() {
        let limited = || Limited { every: Duration::ZERO, told: up, next: Instant::now() + Duration::from_secs(50) };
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
        let tally = ran(PLAN, 2, 4_500, |_| Some(Wait::Seconds(u64::MAX)));
        assert_eq!((tally.cut_short, tally.on_time), (2, Default::default()));
    }

    #[test]
    fn rejection_without_retry_after_is_retried_at_once() {
        let tally = ran(Plan { requests: Some(100), ..PLAN }, 1, 10_000, |_| None);
        assert_eq!((tally.statuses[&429], tally.without_wait), (99, 99));
    }

    #[test]
    fn request_timeout_counts_as_failure() {
        struct Stuck;
        impl Service for Stuck {
            async fn send(&mut self) -> Result<Answer, &'static str> {
                std::future::pending().await
            }
        }
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
        let under_way = Arc::new(Run::default());
        runtime.block_on(run(&under_way, Plan { duration: Duration::from_secs(10), ..PLAN }, [Stuck]));
        assert_eq!(under_way.tally(|tally| tally.failures["timeout"]), 10);
    }
}
