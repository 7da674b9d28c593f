//! Tests of the HTTP load generator against stub services, on paused time.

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

const PLAN: UrlWorkload =
    UrlWorkload { duration: Duration::from_secs(60), requests: None, timeout: Duration::from_secs(1) };

fn run_plan(
    plan: UrlWorkload,
    callers: usize,
    every: u64,
    retry_after_for: fn(Duration) -> Option<RetryAfter>,
) -> Tally {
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
    let tally = run_plan(UrlWorkload { requests: Some(7), ..PLAN }, 2, 1, rounded_up);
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
    let took = run(&counted, UrlWorkload { requests: Some(2), ..PLAN }, [limited(), limited()]).await;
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
    let tally = run_plan(UrlWorkload { requests: Some(100), ..PLAN }, 1, 10_000, |_| None);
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
    runtime.block_on(run(&state, UrlWorkload { duration: Duration::from_secs(10), ..PLAN }, [Stuck]));
    assert_eq!(state.tally(|tally| tally.failures["timeout"]), 10);
}
