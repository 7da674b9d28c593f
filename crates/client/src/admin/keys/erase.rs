//! Removes all that the cluster holds under a key's text.

use quorate_core::{Erased, ErasedPolicy};
use quorate_proto::{rpc, v1};

use crate::admin::Admin;
use crate::admin::call::Idempotency;
use crate::error::Error;

/// The data that [`Admin::erase`] has removed. It leaves out what an earlier attempt has removed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Erasure {
    /// The key's plan.
    pub plan: Option<String>,
    /// Whether the key had a scheduled change.
    pub scheduled: bool,
    /// The policies under which it had anything, in the order of their names.
    pub policies: Vec<ErasedPolicy>,
    /// The number of audit entries that have lost the key's text.
    pub audit_entries: u64,
    /// The addresses of the nodes that did not answer. If they are running, their hot keys may have the text for an hour.
    pub unreachable: Vec<String>,
    /// Whether the caller has policy patterns, so that other policies and plans may still have the key.
    pub scoped: bool,
}

impl Erasure {
    /// Returns whether the data includes recorded totals or a balance, which only [`Admin::erase_forced`] removes.
    pub fn needs_force(&self) -> bool {
        let mut erased = Erased::default();
        erased.policies.clone_from(&self.policies);
        erased.needs_force()
    }

    fn from_wire(wire: v1::EraseResponse) -> Erasure {
        let v1::EraseResponse { plan, scheduled, policies, audit_entries, unreachable, scoped } = wire;
        let policies = policies.into_iter().map(ErasedPolicy::from).collect();
        Erasure { plan, scheduled, policies, audit_entries, unreachable, scoped }
    }
}

impl Admin {
    /// Removes a key's state, plan, overrides and lots, and its text in hot keys and audit entries. It is safe to repeat.
    /// Clients may serve a [cached denial](crate::ClientBuilder::remember_denials) for another second.
    ///
    /// # Errors
    /// [`ErrorKind::NeedsForce`](crate::ErrorKind::NeedsForce) if the key has recorded totals or a balance.
    ///
    /// After an outage, a part of the data may be gone, so repeat the call.
    pub async fn erase(&self, key: &str) -> Result<Erasure, Error> {
        self.send_erase(v1::EraseRequest { key: key.to_owned(), force: false, dry_run: false }).await
    }

    /// Like [`erase`](Self::erase), and also discards recorded totals and a balance.
    ///
    /// # Errors
    /// Same as [`status`](Self::status).
    pub async fn erase_forced(&self, key: &str) -> Result<Erasure, Error> {
        self.send_erase(v1::EraseRequest { key: key.to_owned(), force: true, dry_run: false }).await
    }

    /// Returns what [`erase_forced`](Self::erase_forced) would remove, and changes nothing.
    ///
    /// # Errors
    /// Same as [`erase_forced`](Self::erase_forced).
    pub async fn erase_preview(&self, key: &str) -> Result<Erasure, Error> {
        self.send_erase(v1::EraseRequest { key: key.to_owned(), force: false, dry_run: true }).await
    }

    async fn send_erase(&self, request: v1::EraseRequest) -> Result<Erasure, Error> {
        let idempotency = if request.dry_run { Idempotency::ReadOnly } else { Idempotency::Idempotent };
        self.call(idempotency, request, rpc::keys::ERASE).await.map(Erasure::from_wire)
    }
}
