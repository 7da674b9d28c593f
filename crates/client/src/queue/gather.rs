//! Collects the outcomes of one `check_many`, so that its caller is woken only once.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::oneshot;

use super::outcome::{Failure, Outcome};
use crate::error::Error;

/// The shared storage for the outcomes. Filling the last slot wakes the caller.
#[derive(Debug)]
struct Batch {
    inner: Mutex<Inner>,
    canceled: AtomicBool,
}

#[derive(Debug)]
struct Inner {
    outcomes: Vec<Option<Outcome>>,
    missing: usize,
    full: Option<oneshot::Sender<()>>,
}

/// The destination of one outcome. If it is dropped unfilled, it stores an error, so that the caller never waits
/// forever.
#[derive(Debug)]
pub(crate) struct ResultSlot {
    batch: Arc<Batch>,
    at: usize,
    filled: bool,
}

/// The caller's end. Dropping it tells the slots that no outcome is awaited any more.
pub(crate) struct BatchReceiver {
    batch: Arc<Batch>,
    full: oneshot::Receiver<()>,
}

impl Batch {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        // Poisoning can be ignored: no code under this lock can panic.
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl BatchReceiver {
    /// Returns a receiver and its `count` result slots. `count` must be at least 1.
    pub(crate) fn new(count: usize) -> (BatchReceiver, impl Iterator<Item = ResultSlot>) {
        let (full, wait) = oneshot::channel();
        let outcomes = std::iter::repeat_with(|| None).take(count).collect();
        let inner = Mutex::new(Inner { outcomes, missing: count, full: Some(full) });
        let batch = Arc::new(Batch { inner, canceled: AtomicBool::new(false) });
        let receiver = BatchReceiver { batch: batch.clone(), full: wait };
        (receiver, (0..count).map(move |at| ResultSlot { batch: batch.clone(), at, filled: false }))
    }

    /// Waits for all outcomes and returns them in slot order.
    pub(crate) async fn outcomes(mut self) -> Vec<Outcome> {
        // This cannot fail: `self` keeps the sender alive until it has sent.
        drop((&mut self.full).await);
        let outcomes = std::mem::take(&mut self.batch.lock().outcomes);
        outcomes.into_iter().map(|one| one.unwrap_or_else(|| Err(Failure::Final(Error::abandoned())))).collect()
    }
}

impl Drop for BatchReceiver {
    fn drop(&mut self) {
        self.batch.canceled.store(true, Ordering::Relaxed);
    }
}

impl ResultSlot {
    pub(crate) fn is_awaited(&self) -> bool {
        !self.batch.canceled.load(Ordering::Relaxed)
    }

    pub(crate) fn fill(mut self, outcome: Outcome) {
        self.put(outcome);
    }

    fn put(&mut self, outcome: Outcome) {
        self.filled = true;
        let mut inner = self.batch.lock();
        let Some(entry @ None) = inner.outcomes.get_mut(self.at) else { return };
        *entry = Some(outcome);
        inner.missing -= 1;
        if inner.missing == 0
            && let Some(full) = inner.full.take()
        {
            // The caller may have stopped waiting.
            let _ = full.send(());
        }
    }
}

impl Drop for ResultSlot {
    fn drop(&mut self) {
        if !self.filled {
            self.put(Err(Failure::Final(Error::abandoned())));
        }
    }
}
