//! The reasons why endpoints have delivered no topology, and whether they amount to a refusal of this client.
//!
//! A denial is the cluster's verdict on the credentials, whichever node gives it. A failed TLS handshake may be one
//! node's fault, so it counts only if most endpoints agree.

use std::collections::{BTreeMap, BTreeSet};

use tokio::sync::watch;

use crate::error::{Error, group_by_error};
use crate::transport::wire::{Refusal, WireError};

type Errors = BTreeMap<String, (String, Option<Refusal>)>;

/// The last error of each address that failed to deliver a usable topology.
#[derive(Debug, Default)]
pub(crate) struct EndpointErrors {
    errors: watch::Sender<Errors>,
    /// The number of configured endpoints.
    endpoints: usize,
}

impl EndpointErrors {
    pub(super) fn new(endpoints: usize) -> EndpointErrors {
        EndpointErrors { endpoints, ..EndpointErrors::default() }
    }

    /// Records `problem` for `address`. Returns whether it differs from the previous error of that address.
    pub(crate) fn record(&self, address: &str, problem: &str) -> bool {
        self.insert(address, (problem.to_owned(), None))
    }

    /// Like [`record`](Self::record), for an error that may be a refusal.
    pub(super) fn record_failure(&self, address: &str, why: &WireError) -> bool {
        self.insert(address, (why.to_string(), why.refusal()))
    }

    fn insert(&self, address: &str, error: (String, Option<Refusal>)) -> bool {
        self.errors.send_if_modified(|errors| errors.insert(address.to_owned(), error.clone()) != Some(error))
    }

    pub(crate) fn has(&self, address: &str) -> bool {
        self.errors.borrow().contains_key(address)
    }

    pub(crate) fn clear(&self) {
        self.errors.send_if_modified(|errors| !std::mem::take(errors).is_empty());
    }

    /// Records that a node has accepted this client, so that the refusals so far are just those nodes' errors.
    pub(super) fn forget_refusals(&self) {
        self.errors.send_if_modified(|errors| errors.values_mut().filter_map(|error| error.1.take()).count() > 0);
    }

    /// Returns whether any endpoint has refused this client.
    pub(crate) fn has_refusal(&self) -> bool {
        self.errors.borrow().values().any(|(_, refusal)| refusal.is_some())
    }

    /// Returns whether the errors so far amount to a refusal. An endpoint that has not responded may still accept.
    pub(crate) fn suggests_refusal(&self) -> bool {
        self.is_refused_by(&self.errors.borrow())
    }

    /// Returns whether every endpoint has failed, and the errors amount to a refusal.
    pub(crate) fn is_refused(&self) -> bool {
        self.is_conclusive(&self.errors.borrow())
    }

    /// Waits until [`is_refused`](Self::is_refused) is true.
    pub(crate) async fn refused(&self) {
        // This cannot fail, because `self` holds the sender.
        drop(self.errors.subscribe().wait_for(|errors| self.is_conclusive(errors)).await);
    }

    fn is_conclusive(&self, errors: &Errors) -> bool {
        errors.len() >= self.endpoints && self.is_refused_by(errors)
    }

    fn is_refused_by(&self, errors: &Errors) -> bool {
        let mut refusals = errors.values().filter_map(|(_, refusal)| *refusal);
        2 * refusals.clone().count() > self.endpoints || refusals.any(|refusal| refusal == Refusal::Denied)
    }

    /// Returns the error for a client that is refused.
    pub(crate) fn refusal_error(&self) -> Error {
        Error::refused(&self.grouped(), false)
    }

    /// Lists each error once, with its addresses. Nodes that refuse a client usually give the same reason.
    pub(crate) fn grouped(&self) -> String {
        group_by_error(self.errors.borrow().iter().map(|(address, (error, _))| (address, error)))
    }

    /// Lists the error of each address. If several have the same `problem; remedy`, only the last states the remedy.
    pub(crate) fn summary(&self) -> String {
        let all = self.errors.borrow();
        let mut seen = BTreeSet::new();
        let mut lines = Vec::new();
        for (address, (error, _)) in all.iter().rev() {
            let repeated = error.split_once("; ").filter(|_| !seen.insert(error));
            lines.push(format!("{address}: {}", repeated.map_or(error.as_str(), |(problem, _)| problem)));
        }
        lines.reverse();
        lines.join("; ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_states_a_shared_remedy_once() {
        let errors = EndpointErrors::default();
        for (address, error) in [("a:1", "empty; fill it"), ("b:1", "empty; fill it"), ("c:1", "full; drain it")] {
            errors.record(address, error);
        }
        assert_eq!(errors.summary(), "a:1: empty; b:1: empty; fill it; c:1: full; drain it");
        assert_eq!(errors.grouped(), "a:1, b:1: empty; fill it; c:1: full; drain it");
    }

    #[test]
    fn refusal_takes_a_denial_or_most_handshakes() {
        let [denied, handshake] = [Refusal::Denied, Refusal::Handshake].map(|kind| WireError::refused(kind, "no"));
        let down = WireError::new("connection refused");
        for (failures, expected) in [
            (vec![&denied], (true, false)),
            (vec![&denied, &down, &down], (true, true)),
            (vec![&handshake, &down, &down], (false, false)),
            (vec![&handshake, &handshake], (true, false)),
            (vec![&handshake, &handshake, &down], (true, true)),
        ] {
            let errors = EndpointErrors::new(3);
            for (at, why) in failures.iter().enumerate() {
                errors.record_failure(&format!("a:{at}"), why);
            }
            assert_eq!((errors.suggests_refusal(), errors.is_refused()), expected, "{failures:?}");
        }
    }
}
