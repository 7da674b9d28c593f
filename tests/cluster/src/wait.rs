//! Polling helpers, so that tests wait for conditions instead of sleeping.

use std::future::Future;
use std::time::Duration;

use futures::FutureExt as _;

/// Maximum time to wait for a condition, generous enough for a heavily loaded test machine.
const TIMEOUT: Duration = Duration::from_secs(90);
/// Bounds of the interval between two polls, which is a tenth of the time waited so far. Polling a cluster's status
/// at the shortest interval keeps a core busy.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(20);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(200);

/// Calls `poll` until it returns `Some`, and returns the value. `what` describes the awaited condition.
///
/// # Panics
///
/// Panics after 90 seconds.
pub async fn until<T, F, Fut>(what: &str, mut poll: F) -> T
where
    F: FnMut() -> Fut,
    Fut: Future<Output = Option<T>>,
{
    until_ok(what, || poll().map(|answer| answer.ok_or_else(|| "not yet".to_owned()))).await
}

/// Like [`until`], for a `poll` that can report why the condition does not hold yet.
///
/// # Panics
///
/// Panics after 90 seconds, showing the last reason.
pub async fn until_ok<T, F, Fut>(what: &str, mut poll: F) -> T
where
    F: FnMut() -> Fut,
    Fut: Future<Output = Result<T, String>>,
{
    let mut last = "no answer".to_owned();
    let start = tokio::time::Instant::now();
    let waited = tokio::time::timeout(TIMEOUT, async {
        loop {
            match poll().await {
                Ok(answer) => return answer,
                Err(why) => last = why,
            }
            tokio::time::sleep((start.elapsed() / 10).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX)).await;
        }
    });
    waited.await.unwrap_or_else(|_| panic!("timed out after {TIMEOUT:?} waiting until {what} ({last})"))
}
