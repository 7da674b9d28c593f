//! Polling helpers, so that tests wait for conditions instead of sleeping.

use std::future::Future;
use std::time::Duration;

use futures::FutureExt as _;

/// Maximum time to wait for a condition, generous enough for a heavily loaded test machine.
const TIMEOUT: Duration = Duration::from_secs(90);
/// Interval between two polls.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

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
    let waited = tokio::time::timeout(TIMEOUT, async {
        loop {
            match poll().await {
                Ok(answer) => return answer,
                Err(why) => last = why,
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    });
    waited.await.unwrap_or_else(|_| panic!("timed out after {TIMEOUT:?} waiting until {what} ({last})"))
}
