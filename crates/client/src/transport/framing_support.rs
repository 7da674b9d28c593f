//! Remembers whether the nodes speak the framing, so that a further stream needs one connection instead of two.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};

use crate::caps;

/// The addresses whose latest guess has failed, or `None` while no framed connection has opened. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct FramingSupport(Arc<Mutex<Option<BTreeSet<String>>>>);

impl FramingSupport {
    /// Returns whether to dial `address` with the framing at once. The guess counts as wrong until it succeeds.
    pub(super) fn take_guess(&self, address: &str) -> bool {
        let mut failed = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        failed.as_mut().is_some_and(|failed| failed.len() < caps::NODES && failed.insert(address.to_owned()))
    }

    pub(super) fn record_success(&self, address: &str) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert_default().remove(address);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_is_guessed_at_once_after_each_success() {
        let support = FramingSupport::default();
        assert!(!support.take_guess("a"));
        support.record_success("a");
        assert_eq!(["a", "b", "b"].map(|address| support.take_guess(address)), [true, true, false]);
        support.record_success("b");
        assert_eq!(["a", "b"].map(|address| support.take_guess(address)), [false, true]);
    }
}
