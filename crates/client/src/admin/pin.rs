//! Keeps a series of admin calls on one cluster.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

/// Pins calls to the cluster of the first node that responds. From then on, nodes of any other cluster reject the
/// calls. Clones share the pin.
///
/// Share a pin between [`Admin`](super::Admin)s so that a change goes to the same cluster that was inspected, even
/// through other endpoints. The pin also records which endpoints did not respond, so that later calls try them last.
///
/// ```
/// use quorate_client::admin::{Admin, ClusterPin};
/// # fn f() -> Result<(), quorate_client::Error> {
/// let pin = ClusterPin::default();
/// let reader = Admin::new(["a:7600"])?.within(&pin);
/// let writer = Admin::new(["b:7600"])?.within(&pin);
/// # Ok(()) }
/// # f().unwrap();
/// ```
#[derive(Clone, Debug, Default)]
pub struct ClusterPin(Arc<PinState>);

/// The state shared by all calls that use one pin.
#[derive(Debug, Default)]
struct PinState {
    id: OnceLock<String>,
    is_disabled: bool,
    /// Endpoints whose latest attempt has received no response, or a stale one.
    unresponsive: Mutex<BTreeSet<String>>,
    has_stale_read: AtomicBool,
}

impl ClusterPin {
    /// Returns a pin that never takes effect, for a process that outlives a restore. Not part of the public API: it
    /// exists for this repository's gateway.
    #[doc(hidden)]
    pub fn disabled() -> ClusterPin {
        ClusterPin(Arc::new(PinState { is_disabled: true, ..PinState::default() }))
    }

    /// Returns whether a read through this pin may have lacked recent changes. That happens if none of the endpoints is
    /// in contact with a majority of the cluster: policies, plans, tokens and the audit log can then still be read.
    pub fn has_stale_read(&self) -> bool {
        self.0.has_stale_read.load(Ordering::Relaxed)
    }

    pub(super) fn record_stale_read(&self) {
        self.0.has_stale_read.store(true, Ordering::Relaxed);
    }

    pub(super) fn id(&self) -> Option<&str> {
        self.0.id.get().filter(|_| !self.0.is_disabled).map(String::as_str)
    }

    /// Pins to the cluster `id`, unless a cluster is already pinned.
    pub(super) fn pin_to(&self, id: &str) {
        self.0.id.get_or_init(|| id.to_owned());
    }

    pub(super) fn unresponsive(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.0.unresponsive.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pin_keeps_the_first_cluster_unless_it_is_disabled() {
        for (pin, expected) in [(ClusterPin::default(), Some("old")), (ClusterPin::disabled(), None)] {
            pin.pin_to("old");
            pin.pin_to("restored");
            assert_eq!(pin.id(), expected);
        }
    }
}
