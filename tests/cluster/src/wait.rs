//! Waiting for what must become so.

use std::future::Future;
use std::time::Duration;

use futures::FutureExt as _;

/// Far beyond what anything here takes, also on a machine that does ten other things.
const BOUND: Duration = Duration::from_secs(90);
/// How often it is asked.
const PAUSE: Duration = Duration::from_millis(20);

/// Asks until there is an answer.
///
/// # Panics
///
/// After a minute and a half, naming what did not come.
pub async fn until<T, F, Fut>(what: &str, mut ask: F) -> T
where
    F: FnMut() -> Fut,
    Fut: Future<Output = Option<T>>,
{
    until_ok(what, || ask().map(|answer| answer.ok_or_else(|| "not yet".to_owned()))).await
}

/// The same for whoever can say why there is none yet.
///
/// # Panics
///
/// After a minute and a half, with the last reason.
pub async fn until_ok<T, F, Fut>(what: &str, mut ask: F) -> T
where
    F: FnMut() -> Fut,
    Fut: Future<Output = Result<T, String>>,
{
    let mut last = "no answer".to_owned();
    let waited = tokio::time::timeout(BOUND, async {
        loop {
            match ask().await {
                Ok(answer) => return answer,
                Err(why) => last = why,
            }
            tokio::time::sleep(PAUSE).await;
        }
    });
    waited.await.unwrap_or_else(|_| panic!("waited {BOUND:?} in vain for: {what} ({last})"))
}
