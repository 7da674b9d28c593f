//! A signal that ends a run early and wakes sleeping callers.

use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

/// A stop flag that tasks can wait on.
#[derive(Debug, Default)]
pub(super) struct Stop(watch::Sender<bool>);

impl Stop {
    /// Sets the flag permanently.
    pub(super) fn set(&self) {
        self.0.send_replace(true);
    }

    /// Returns true if the flag is set.
    pub(super) fn is_set(&self) -> bool {
        *self.0.borrow()
    }

    /// Sleeps until `due` and returns true, or returns false as soon as the flag is set.
    pub(super) async fn sleep_until(&self, due: Instant) -> bool {
        let mut flag = self.0.subscribe();
        tokio::select! {
            () = sleep_until(due) => true,
            _ = flag.wait_for(|flag| *flag) => false,
        }
    }
}
