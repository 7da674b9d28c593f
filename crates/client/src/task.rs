//! Spawns tasks of one type. tokio compiles its task harness for each type of future and each scheduler, which is slow
//! to build. Not part of the stable API.

use futures::future::BoxFuture;
use tokio::task::JoinHandle;

/// Like [`tokio::spawn`], for the price of one more allocation.
#[track_caller]
pub fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    let future: BoxFuture<'static, T> = Box::pin(future);
    tokio::spawn(future)
}
