//! The parts of the node that an open call needs: the control state, the clock, the audit queue and the known callers.

use std::net::IpAddr;
use std::sync::Arc;

use quorate_core::Stamp;
use quorate_tls::KeyFingerprint;
use tonic::Status;

use super::advice::{Callers, Cause};
use super::audit::AuditQueue;
use super::principal::Principal;
use crate::control::{ControlState, Token};

/// Shared by the gate and by every call that it has admitted.
pub(super) struct Context {
    /// Returns the control state, or `None` if this node has none.
    pub(super) state: Box<dyn Fn() -> Option<Arc<ControlState>> + Send + Sync>,
    /// Returns the cluster's time.
    pub(super) now: Box<dyn Fn() -> Stamp + Send + Sync>,
    pub(super) audit: AuditQueue,
    pub(super) callers: Callers,
}

impl std::fmt::Debug for Context {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Context").finish_non_exhaustive()
    }
}

impl Context {
    /// Records a use of `token`, and checks that it has not expired.
    pub(super) fn ensure_unexpired(&self, token: &Token) -> Result<(), Status> {
        self.callers.note_use(token);
        if !token.is_expired((self.now)()) {
            return Ok(());
        }
        let (name, at) = (&token.info.name, quorate_tls::format_time(token.info.expires_us / 1_000_000));
        Err(Status::unauthenticated(format!(
            "the token {name:?} expired at {at}; create a new one with `quorate token create`"
        )))
    }

    /// Records a forbidden call, if `principal` is a service. A person sees the refusal, and needs no advice.
    pub(super) fn note_forbidden(&self, principal: &Principal, cause: Cause, address: Option<IpAddr>) {
        if principal.is_service() {
            self.callers.note_refusal(principal.name.clone(), cause, address);
        }
    }

    /// Checks that the certificate with `key` has not been revoked.
    pub(super) fn ensure_not_revoked(&self, key: &KeyFingerprint) -> Result<(), Status> {
        if (self.state)().is_some_and(|state| state.revocations.get(key).is_some()) {
            return Err(Status::unauthenticated(
                "the certificate has been revoked; issue one with a new key, with `quorate cert`",
            ));
        }
        Ok(())
    }

    /// Checks that the token `id`, which was valid before, still is.
    pub(super) fn ensure_still_valid(&self, id: u64) -> Result<(), Status> {
        // Without a state the node is stopping, which ends the stream anyway.
        let Some(state) = (self.state)() else { return Ok(()) };
        self.ensure_unexpired(state.tokens.get(id).ok_or_else(revoked)?)
    }
}

/// Returns the refusal of a token that was issued but is no longer in the table.
pub(super) fn revoked() -> Status {
    Status::unauthenticated("the token has been revoked; create a new one with `quorate token create`")
}
