//! [`Target`]: lets a client see its own change of a key at once.

use pyo3::prelude::*;
use quorate_client::Client;

use crate::arguments::{self, Any};

/// The key that a call changes. When the call ends, even by an error or a cancel, `client` forgets the key's denials.
pub(crate) struct Target {
    client: Option<Client>,
    /// The policy under which the key's local lockout ends too. Empty if there is none.
    pub(crate) policy: String,
    pub(crate) key: String,
}

impl Target {
    pub(crate) fn new(client: Option<Client>, policy: String, key: &Any<'_>) -> PyResult<Target> {
        Ok(Target { client, policy, key: arguments::key(key)? })
    }

    /// Returns a target that keeps its lockouts, since they may stand for blocks.
    pub(crate) fn of_key(client: Option<Client>, key: &Any<'_>) -> PyResult<Target> {
        Target::new(client, String::new(), key)
    }

    /// Forgets the key's cached denials, and its lockout under `policy`.
    pub(crate) fn forget_denials(&self, policy: &str) {
        if let Some(client) = &self.client {
            client.forget_denials(policy, &self.key);
        }
    }
}

impl Drop for Target {
    fn drop(&mut self) {
        self.forget_denials(&self.policy);
    }
}
