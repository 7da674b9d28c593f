//! Spawns tasks of one type. tokio compiles its task harness for each type of future and each scheduler, which is slow
//! to build.

use futures::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// Like [`tokio::spawn`], for the price of one more allocation.
#[track_caller]
pub fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    let future: BoxFuture<'static, T> = Box::pin(future);
    tokio::spawn(future)
}

/// The runtime for the tasks that a client's callers share. A caller's own runtime may stop running at any time.
///
/// Without a client, and once the client has stopped, tasks run on the caller's runtime.
#[derive(Clone, Default)]
pub(crate) struct Runtime(Option<(Handle, watch::Receiver<u64>)>);

impl Runtime {
    /// Returns the current runtime, for as long as `engine` has a sender.
    pub(crate) fn current(engine: watch::Receiver<u64>) -> Runtime {
        Runtime(Some((Handle::current(), engine)))
    }

    pub(crate) fn spawn<T: Send + 'static>(&self, future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
        let _entered =
            self.0.as_ref().filter(|(_, engine)| engine.has_changed().is_ok()).map(|(handle, _)| handle.enter());
        spawn(future)
    }
}
