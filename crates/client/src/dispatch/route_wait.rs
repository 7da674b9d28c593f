//! Makes a call wait for newer routes: for the first topology, after a key has moved, or for an unknown policy.
//!
//! The wait for an unknown policy is short, and shorter still if the same name was already waited for, so that a
//! misspelled name does not cost every check its deadline.

use std::collections::HashSet;
use std::sync::PoisonError;

use tokio::time::{Instant, timeout_at};

use super::Dispatcher;
use crate::caps;
use crate::error::{Error, ErrorKind};
use crate::queue::outcome::Failure;

/// The error message for a call made before the first topology has arrived.
const NO_TOPOLOGY: &str =
    "the client has received no topology from the cluster yet; nothing was charged; check the endpoints";

/// The errors, one per policy name, that outlasted a wait for a policy set newer than `version`.
#[derive(Default)]
pub(super) struct UnknownPolicies {
    version: u64,
    names: HashSet<String>,
}

impl Dispatcher {
    /// Returns the failure for a call made before the first topology has arrived. It is retryable until the connect
    /// timeout has passed.
    pub(crate) fn no_topology(&self) -> Failure {
        if self.engine.close.is_closed() {
            return Failure::Final(Error::closed());
        }
        let (errors, is_late) = (&self.engine.endpoint_errors, Instant::now() >= self.connect_deadline);
        if errors.is_refused() || (is_late && errors.suggests_refusal()) {
            return Failure::Final(errors.refusal_error());
        }
        if is_late {
            return Failure::Final(self.unreachable());
        }
        Failure::StaleRoute(Error::new(ErrorKind::Unavailable, NO_TOPOLOGY.to_owned()))
    }

    /// Returns whether a call that reaches no node should keep trying. It should not if the client is closed or refused, or
    /// has found no cluster within its connect timeout.
    pub(crate) fn awaits_nodes(&self) -> bool {
        if self.engine.routes.load().is_none() {
            return matches!(self.no_topology(), Failure::StaleRoute(_));
        }
        !self.engine.close.is_closed() && !self.engine.endpoint_errors.is_refused()
    }

    /// Returns the error that says why no endpoint has sent a topology.
    fn unreachable(&self) -> Error {
        Error::new(ErrorKind::Unavailable, format!("{NO_TOPOLOGY} ({})", self.engine.endpoint_errors.summary()))
    }

    /// Waits for the first topology, if none has arrived yet.
    pub(crate) async fn wait_for_topology(&self, deadline: Instant) -> Result<(), Error> {
        if self.engine.routes.load().is_some() {
            return Ok(());
        }
        match self.no_topology() {
            Failure::StaleRoute(error) => self.wait_for_new_routes(0, deadline, error).await,
            Failure::Final(error) | Failure::Overloaded(error) => Err(error),
        }
    }

    /// Returns a counter that increases each time the routes are replaced.
    pub(crate) fn routes_version(&self) -> u64 {
        *self.engine.changes.borrow()
    }

    /// Waits for routes newer than version `seen`, and returns `error` if none arrive by `deadline`. For an unknown
    /// policy the wait is much shorter, because the name may simply be wrong.
    pub(crate) async fn wait_for_new_routes(&self, seen: u64, deadline: Instant, error: Error) -> Result<(), Error> {
        let mut until = deadline;
        if error.kind() == ErrorKind::UnknownPolicy {
            let is_repeat = self.has_waited_for(&error);
            let wait = if is_repeat { caps::UNKNOWN_POLICY_REPEAT_TIMEOUT } else { caps::UNKNOWN_POLICY_TIMEOUT };
            until = until.min(Instant::now() + wait);
        }
        // Boxed, because this rare wait would otherwise enlarge the future of every call.
        match timeout_at(until, Box::pin(self.engine.routes_after(seen))).await {
            Ok(result) => result,
            Err(_) if self.engine.routes.load().is_none() => {
                if self.engine.endpoint_errors.suggests_refusal() {
                    return Err(self.engine.endpoint_errors.refusal_error());
                }
                Err(self.unreachable())
            }
            Err(_) => {
                self.record_unknown_policy(&error);
                Err(error)
            }
        }
    }

    fn has_waited_for(&self, error: &Error) -> bool {
        let unknown_policies = self.unknown_policies.lock().unwrap_or_else(PoisonError::into_inner);
        unknown_policies.version == self.policy_version() && unknown_policies.names.contains(&error.to_string())
    }

    fn record_unknown_policy(&self, error: &Error) {
        if error.kind() != ErrorKind::UnknownPolicy {
            return;
        }
        self.engine.report_missing_policy();
        let version = self.policy_version();
        let mut unknown_policies = self.unknown_policies.lock().unwrap_or_else(PoisonError::into_inner);
        if unknown_policies.version != version || unknown_policies.names.len() >= caps::UNKNOWN_POLICY_NAMES {
            *unknown_policies = UnknownPolicies { version, names: HashSet::new() };
        }
        unknown_policies.names.insert(error.to_string());
    }

    fn policy_version(&self) -> u64 {
        self.engine.routes.load().as_ref().map_or(0, |routes| routes.policies.set.version().0)
    }
}
