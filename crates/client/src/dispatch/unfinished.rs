//! [`Unfinished`]: the billed requests that have no response yet. Closing the client refunds them.

use std::sync::{Mutex, MutexGuard, PoisonError, Weak};

/// A request whose charge is refunded if the client closes before it has ended.
pub(crate) trait Abandon: Send + Sync {
    /// Starts the refund in the background.
    fn abandon(&self);
}

#[derive(Default)]
pub(crate) struct Unfinished(Mutex<Vec<Weak<dyn Abandon>>>);

impl Unfinished {
    /// Adds a request. Those that have ended are removed before the list would grow.
    #[cfg(feature = "tower")]
    pub(crate) fn add(&self, request: Weak<dyn Abandon>) {
        let mut requests = self.lock();
        if requests.len() == requests.capacity() {
            requests.retain(|request| request.strong_count() > 0);
            let live = requests.len();
            requests.reserve(live);
        }
        requests.push(request);
    }

    pub(super) fn abandon_all(&self) {
        let requests = std::mem::take(&mut *self.lock());
        for request in requests.iter().filter_map(Weak::upgrade) {
            request.abandon();
        }
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Weak<dyn Abandon>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
