//! Collects the outcomes of one `check_many`, so that its caller is woken only once.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::oneshot;

use crate::error::Error;
use crate::queue::{Failure, Outcome};

/// The shared storage for the outcomes. Filling the last slot wakes the caller.
#[derive(Debug)]
struct Gather {
    inner: Mutex<Inner>,
    gone: AtomicBool,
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
pub(crate) struct Seat {
    gather: Arc<Gather>,
    at: usize,
    taken: bool,
}

/// The caller's end. Dropping it tells the slots that no outcome is awaited any more.
pub(crate) struct Gathering {
    gather: Arc<Gather>,
    full: oneshot::Receiver<()>,
}

impl Gather {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        // Poisoning can be ignored: no code under this lock can panic.
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Gathering {
    /// Returns a receiver and its `count` result slots. `count` must be at least 1.
    pub(crate) fn of(seats: usize) -> (Gathering, impl Iterator<Item = Seat>) {
        let (full, wait) = oneshot::channel();
        let outcomes = std::iter::repeat_with(|| None).take(seats).collect();
        let inner = Mutex::new(Inner { outcomes, missing: seats, full: Some(full) });
        let gather = Arc::new(Gather { inner, gone: AtomicBool::new(false) });
        let gathering = Gathering { gather: gather.clone(), full: wait };
        (gathering, (0..seats).map(move |at| Seat { gather: gather.clone(), at, taken: false }))
    }

    /// Waits for all outcomes and returns them in slot order.
    pub(crate) async fn outcomes(mut self) -> Vec<Outcome> {
        // This cannot fail: `self` keeps the sender alive until it has sent.
        drop((&mut self.full).await);
        let outcomes = std::mem::take(&mut self.gather.lock().outcomes);
        outcomes.into_iter().map(|one| one.unwrap_or_else(|| Err(Failure::Final(Error::abandoned())))).collect()
    }
}

impl Drop for Gathering {
    fn drop(&mut self) {
        self.gather.gone.store(true, Ordering::Relaxed);
    }
}

impl Seat {
    pub(crate) fn is_awaited(&self) -> bool {
        !self.gather.gone.load(Ordering::Relaxed)
    }

    pub(crate) fn take(mut self, outcome: Outcome) {
        self.put(outcome);
    }

    fn put(&mut self, outcome: Outcome) {
        self.taken = true;
        let mut inner = self.gather.lock();
        let Some(place @ None) = inner.outcomes.get_mut(self.at) else { return };
        *place = Some(outcome);
        inner.missing -= 1;
        if inner.missing == 0
            && let Some(full) = inner.full.take()
        {
            // The caller may have stopped waiting.
            let _ = full.send(());
        }
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        if !self.taken {
            self.put(Err(Failure::Final(Error::abandoned())));
        }
    }
}
