//! The load generator for a cluster: concurrent callers that send checks, either back to back or at a fixed rate.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate_client::task;
use tokio::time::Instant;

use crate::bench::keys::Keys;
use crate::bench::stop::Stop;
use crate::bench::tally::{self, Tallies};

/// The system under test: a cluster, or a stub in tests.
pub(crate) trait Checker: Clone + Send + Sync + 'static {
    /// Sends one check per key and returns one result per key.
    fn ask(&self, keys: Vec<String>) -> impl Future<Output = Vec<tally::Result>> + Send;
}

/// The shape of the load and the conditions that end the run.
#[derive(Clone, Debug)]
pub(crate) struct Workload {
    /// Number of concurrent callers; at least 1.
    pub(crate) callers: usize,
    /// Number of checks per call; at least 1.
    pub(crate) batch: usize,
    /// Checks per second across all callers, or `None` for as fast as possible.
    pub(crate) rate: Option<u64>,
    /// Maximum length of the run.
    pub(crate) duration: Option<Duration>,
    /// Maximum number of checks across all callers.
    pub(crate) checks: Option<u64>,
}

/// The state that all callers of a run share.
#[derive(Debug, Default)]
pub(crate) struct Run {
    /// The results so far.
    pub(crate) tallies: Tallies,
    stop: Stop,
    /// Number of checks that callers have claimed from [`Workload::checks`].
    claimed: AtomicU64,
}

impl Run {
    /// Stops the run. A caller finishes its call in flight; a caller waiting for its next scheduled call ends at once.
    pub(crate) fn stop(&self) {
        self.stop.set();
    }

    /// Claims up to `plan.batch` of the remaining checks and returns the number claimed.
    fn claim(&self, plan: &Workload) -> usize {
        let Some(checks) = plan.checks else { return plan.batch };
        let before = self.claimed.fetch_add(plan.batch as u64, Ordering::Relaxed);
        usize::try_from(checks.saturating_sub(before)).unwrap_or(usize::MAX).min(plan.batch)
    }
}

/// Runs all callers to completion and returns the elapsed time. `keys` creates each caller's key generator.
/// The callers are divided evenly among `checkers`.
pub(crate) async fn run(
    run: &Arc<Run>,
    plan: &Workload,
    checkers: &[impl Checker],
    keys: impl Fn(usize) -> Keys,
) -> Duration {
    let start = Instant::now();
    let callers: Vec<_> = (0..plan.callers)
        .zip(checkers.iter().cloned().cycle())
        .map(|(caller, ask)| task::spawn(run_caller(Arc::clone(run), plan.clone(), ask, keys(caller), caller, start)))
        .collect();
    for caller in callers {
        // A join error means that the caller panicked, which the panic hook has already reported.
        let _ = caller.await;
    }
    start.elapsed()
}

async fn run_caller(run: Arc<Run>, plan: Workload, ask: impl Checker, mut keys: Keys, caller: usize, start: Instant) {
    let ends = plan.duration.map(|duration| start + duration);
    let mut turn = 0;
    while !run.stop.is_set() {
        let due = match plan.rate {
            None => Instant::now(),
            Some(rate) => {
                let before = checks_before(&plan, caller, turn);
                if plan.checks.is_some_and(|checks| before >= u128::from(checks)) {
                    return;
                }
                start + due_offset(before, rate)
            }
        };
        if ends.is_some_and(|ends| due >= ends) {
            return;
        }
        if plan.rate.is_some() && !run.stop.sleep_until(due).await {
            return;
        }
        let checks = run.claim(&plan);
        if checks == 0 {
            return;
        }
        let batch = (0..checks).map(|_| keys.draw()).collect();
        let results = ask.ask(batch).await;
        let took = due.elapsed();
        for result in results {
            run.tallies.add(caller, result, took);
        }
        turn += 1;
    }
}

/// Returns the number of checks scheduled before call number `turn` of `caller`. Callers go in round-robin order.
fn checks_before(plan: &Workload, caller: usize, turn: u64) -> u128 {
    let call = u128::from(turn) * plan.callers as u128 + caller as u128;
    call * plan.batch as u128
}

/// Returns the time since the start at which a check is due if `before` checks precede it, at `rate` checks per second.
fn due_offset(before: u128, rate: u64) -> Duration {
    let nanos = before * 1_000_000_000 / u128::from(rate.max(1));
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::keys::Distribution;

    /// A stub that responds after a fixed delay and denies one of the four keys.
    #[derive(Clone)]
    struct Slow(Duration);

    impl Checker for Slow {
        async fn ask(&self, keys: Vec<String>) -> Vec<tally::Result> {
            tokio::time::sleep(self.0).await;
            let denied = |key: &String| key.ends_with('4');
            keys.iter().map(|key| if denied(key) { tally::Result::Denied } else { tally::Result::Granted }).collect()
        }
    }

    fn run_plan(plan: Workload, slow: Duration) -> (Arc<Run>, Duration) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
        let state = Arc::new(Run::default());
        let keys = |caller| Keys::new("k", 4, Distribution::Uniform, 1.0, caller as u64);
        let took = runtime.block_on(run(&state, &plan, &[Slow(slow)], keys));
        (state, took)
    }

    const PLAN: Workload = Workload { callers: 4, batch: 1, rate: None, duration: None, checks: None };

    #[test]
    fn run_sends_exactly_the_planned_number_of_checks() {
        let (run, took) = run_plan(Workload { checks: Some(103), batch: 5, ..PLAN }, Duration::from_millis(10));
        let total = run.tallies.total();
        assert_eq!(total.decided(), 103);
        assert!(total.denied > 0 && total.granted > total.denied);
        assert_eq!(took, Duration::from_millis(60));
    }

    #[tokio::test(start_paused = true)]
    async fn callers_are_divided_evenly_among_the_checkers() {
        let state = Arc::new(Run::default());
        let plan = Workload { duration: Some(Duration::from_secs(1)), ..PLAN };
        let keys = |caller| Keys::new("k", 4, Distribution::Uniform, 1.0, caller as u64);
        run(&state, &plan, &[Slow(Duration::from_millis(10)), Slow(Duration::from_millis(100))], keys).await;
        assert_eq!(state.tallies.total().decided(), 2 * 100 + 2 * 10);
    }

    #[test]
    fn run_ends_after_the_planned_duration() {
        let (run, took) =
            run_plan(Workload { duration: Some(Duration::from_secs(1)), ..PLAN }, Duration::from_millis(100));
        assert_eq!(run.tallies.total().decided(), 40);
        assert_eq!(took, Duration::from_secs(1));
    }

    #[test]
    fn rate_is_kept_and_latency_counts_from_the_scheduled_time() {
        let plan = Workload { rate: Some(100), duration: Some(Duration::from_secs(1)), ..PLAN };
        let (run, _) = run_plan(plan.clone(), Duration::from_millis(1));
        assert_eq!(run.tallies.total().decided(), 100);
        let (run, _) = run_plan(plan, Duration::from_millis(80));
        let total = run.tallies.total();
        assert_eq!(total.decided(), 100);
        assert!(total.latency.max() > 1_000_000_000, "{}", total.latency.max());
    }

    #[test]
    fn callers_do_not_wait_for_calls_beyond_the_check_limit() {
        let plan = Workload { callers: 64, rate: Some(10), checks: Some(100), ..PLAN };
        let (run, took) = run_plan(plan, Duration::from_millis(1));
        assert_eq!(run.tallies.total().decided(), 100);
        assert!(took < Duration::from_secs(10), "{took:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn stop_wakes_callers_waiting_for_their_next_call() {
        let state = Arc::new(Run::default());
        let plan = Workload { rate: Some(1), ..PLAN };
        let keys = |caller| Keys::new("k", 4, Distribution::Uniform, 1.0, caller as u64);
        let stops = async {
            tokio::time::sleep(Duration::from_millis(3_500)).await;
            state.stop();
        };
        let (took, ()) = tokio::join!(run(&state, &plan, &[Slow(Duration::ZERO)], keys), stops);
        assert!(took < Duration::from_secs(4), "{took:?}");
        assert_eq!(state.tallies.total().decided(), 4);
    }
}
