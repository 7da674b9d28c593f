//! [`LateGrants`] holds the parts of a check that have missed their deadline, until its fallback has decided.

use std::sync::{Mutex, MutexGuard, PoisonError};

/// A command without a response. Dropping it refunds what the cluster still grants.
pub(crate) trait LatePart: Send + 'static {
    /// Prevents the refund.
    fn keep(&mut self);
}

#[derive(Default)]
pub(crate) struct LateGrants(Mutex<Vec<Box<dyn LatePart>>>);

impl LateGrants {
    pub(crate) fn add(&self, part: impl LatePart) {
        self.lock().push(Box::new(part));
    }

    /// Leaves the parts charged, because the fallback has allowed the check.
    pub(crate) fn keep(&self) {
        self.lock().iter_mut().for_each(|part| part.keep());
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Box<dyn LatePart>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl std::fmt::Debug for LateGrants {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LateGrants").finish_non_exhaustive()
    }
}
