//! The rights and the identity of one call, as its handler sees them.

use std::net::IpAddr;
use std::sync::Arc;

use http::Extensions;
use quorate_core::Stamp;
use quorate_proto::v1::{AuditEntry, NodeStatus};
use quorate_tls::{KeyFingerprint, Role};
use tokio::time::sleep;
use tonic::Status;

use super::advice::Cause;
use super::audit::Action;
use super::context::Context;
use super::principal::Principal;
use super::rules::Permission;
use super::sessions::SessionCipher;
use crate::caps;
use crate::control::ControlState;
use crate::control::scope::Scope;

/// The caller of one call. The default is an anonymous caller, who may do everything. Cloning is cheap.
#[derive(Clone, Debug, Default)]
pub(crate) struct Access(Option<Arc<Admitted>>);

/// A call that has passed the gate.
#[derive(Debug)]
pub(super) struct Admitted {
    pub(super) context: Arc<Context>,
    /// `None` if the caller is anonymous.
    pub(super) principal: Option<Principal>,
    pub(super) address: Option<IpAddr>,
    /// The key of the certificate that the caller's connection presented.
    pub(super) certificate: Option<KeyFingerprint>,
}

impl From<Admitted> for Access {
    fn from(admitted: Admitted) -> Access {
        Access(Some(Arc::new(admitted)))
    }
}

impl Access {
    /// Returns the caller of a request. It is anonymous if the server has no gate.
    pub(crate) fn of(extensions: &Extensions) -> Access {
        extensions.get().cloned().unwrap_or_default()
    }

    fn principal(&self) -> Option<&Principal> {
        self.0.as_ref()?.principal.as_ref()
    }

    /// Returns the control state of the node that admitted the call.
    pub(crate) fn state(&self) -> Option<Arc<ControlState>> {
        (self.0.as_ref()?.context.state)()
    }

    /// Returns whether the caller has credentials, and is thus bound by the rules.
    pub(crate) fn is_authenticated(&self) -> bool {
        self.principal().is_some()
    }

    /// Returns whether the caller has the role client.
    pub(crate) fn is_client(&self) -> bool {
        self.principal().is_some_and(|principal| principal.role == Role::Client)
    }

    /// Checks the caller's certificate and token again, against this node's present control state.
    pub(crate) fn ensure_still_valid(&self) -> Result<(), Status> {
        let Some(call) = &self.0 else { return Ok(()) };
        if let Some(key) = &call.certificate {
            call.context.ensure_not_revoked(key)?;
        }
        self.token().map_or(Ok(()), |id| call.context.ensure_still_valid(id))
    }

    fn token(&self) -> Option<u64> {
        self.principal()?.token
    }

    /// Returns whether the caller has `permission`.
    pub(crate) fn may(&self, permission: Permission) -> bool {
        self.principal().is_none_or(|principal| principal.may(permission))
    }

    /// Returns whether the caller may use only some policies.
    pub(crate) fn has_patterns(&self) -> bool {
        self.principal().is_some_and(|principal| principal.scope.is_limited())
    }

    /// Returns the policies that the caller may use.
    pub(crate) fn scope(&self) -> Scope {
        self.principal().map(|principal| principal.scope.clone()).unwrap_or_default()
    }

    /// Returns the policies whose definitions the caller may read. A client reads all, so that it can tell a forbidden
    /// policy from an unknown one.
    pub(crate) fn readable(&self) -> Scope {
        let reader = self.principal().filter(|principal| principal.role != Role::Client);
        reader.map(|principal| principal.scope.clone()).unwrap_or_default()
    }

    /// Checks that the caller has `permission` under `policy`.
    pub(crate) fn permit(&self, permission: Permission, policy: &str) -> Result<(), Status> {
        self.require(permission).and_then(|()| self.permit_policy(policy))
    }

    /// Checks that the caller has `permission`.
    pub(crate) fn require(&self, permission: Permission) -> Result<(), Status> {
        let permitted = self.principal().map_or(Ok(()), |principal| principal.require(permission));
        permitted.inspect_err(|_| self.note_forbidden(Cause::Role))
    }

    /// Checks that the caller's patterns allow `policy`.
    pub(crate) fn permit_policy(&self, policy: &str) -> Result<(), Status> {
        let permitted = self.principal().map_or(Ok(()), |principal| principal.permit_policy(policy));
        permitted.inspect_err(|_| self.note_forbidden(Cause::Patterns))
    }

    fn note_forbidden(&self, cause: Cause) {
        if let (Some(call), Some(principal)) = (&self.0, self.principal()) {
            call.context.note_forbidden(principal, cause, call.address);
        }
    }

    /// Returns whether the caller's credentials are those of an operator or an admin, whose blocks are all audited.
    pub(crate) fn is_operator(&self) -> bool {
        self.principal().is_some_and(Principal::is_privileged)
    }

    /// Removes from a node's status the advice about principals that are not of the caller's team.
    pub(crate) fn hide_foreign_advice(&self, node: &mut NodeStatus) {
        for advice in std::mem::take(&mut node.advice_details) {
            if advice.principal.is_empty() || self.may_know_of(&advice.principal) {
                node.advice_details.push(advice);
            } else {
                let text = advice.to_string();
                node.advice.retain(|other| *other != text);
            }
        }
    }

    /// Returns whether `principal` is the caller, or has tokens that all lie within the caller's patterns.
    fn may_know_of(&self, principal: &str) -> bool {
        if !self.has_patterns() || principal == self.name() {
            return true;
        }
        let (Some(name), Some(state)) = (principal.strip_prefix("token:"), self.state()) else { return false };
        let own = self.scope().patterns();
        // A `?` of the caller must not stand for a `*` of the token.
        let starred = Vec::from_iter(own.iter().filter(|pattern| !pattern.contains('?')).cloned());
        let is_within = |pattern: &String| match pattern.contains('*') {
            true => own.contains(pattern) || (!starred.is_empty() && Scope::new(&starred).covers(pattern)),
            false => self.scope().covers(pattern),
        };
        let mut tokens = state.tokens.iter().filter(|token| token.info.name == name).peekable();
        tokens.peek().is_some()
            && tokens.all(|token| !token.info.policies.is_empty() && token.info.policies.iter().all(is_within))
    }

    /// Returns whether the caller's session IDs are encrypted. Those of nodes are not, so that a node keeps its
    /// sessions while the others are given certificates one by one.
    pub(crate) fn has_own_sessions(&self) -> bool {
        self.principal().is_some_and(|principal| principal.role != Role::Node)
    }

    /// Returns the cipher of the caller's session IDs, or `None` if this node has no control state yet.
    pub(crate) fn session_cipher(&self) -> Option<SessionCipher> {
        Some(SessionCipher::new(&*self.state()?, &self.principal()?.name))
    }

    /// Returns a future that resolves once the caller's token has been revoked or has expired, or `None` if the caller
    /// has no token.
    pub(crate) fn ended(&self) -> Option<impl Future<Output = Status> + Send + Sync + use<>> {
        let (id, context) = (self.token()?, Arc::clone(&self.0.as_ref()?.context));
        Some(async move {
            loop {
                sleep(caps::TOKEN_CHECK_INTERVAL).await;
                if let Err(refusal) = context.ensure_still_valid(id) {
                    return refusal;
                }
            }
        })
    }

    /// Returns the caller's name in the audit log.
    pub(crate) fn name(&self) -> &str {
        self.principal().map_or("anonymous", |principal| &principal.name)
    }

    /// Returns the audit entry of an action that the caller takes at time `at`.
    pub(crate) fn entry(&self, action: Action, target: String, detail: String, at: Stamp) -> AuditEntry {
        let address = self.0.as_ref().and_then(|call| call.address);
        let certificate = self.0.as_ref().and_then(|call| call.certificate);
        AuditEntry {
            at_us: at.0,
            principal: self.name().to_owned(),
            address: address.map(|address| address.to_string()).unwrap_or_default(),
            action: action.as_str().to_owned(),
            target,
            detail,
            token_id: self.token().unwrap_or_default(),
            certificate: certificate.map(|key| key.as_bytes().to_vec().into()).unwrap_or_default(),
            ..AuditEntry::default()
        }
    }

    /// Records an action on `key` under `policy`, without waiting. A client's key is left out, unless the client
    /// resets or unblocks it: the log must show whose lockout was lifted.
    pub(crate) fn audit(&self, action: Action, policy: &str, key: &[u8], detail: &str) {
        let Some(call) = &self.0 else { return };
        let mut entry = self.entry(action, policy.to_owned(), detail.to_owned(), (call.context.now)());
        if matches!(action, Action::KeyReset | Action::KeyUnblock) || self.may(Permission::Override) {
            entry.key = String::from_utf8_lossy(key).into_owned();
        }
        self.queue_entry(entry);
    }

    /// Records `entry`, without waiting.
    pub(crate) fn queue_entry(&self, entry: AuditEntry) {
        if let Some(call) = &self.0 {
            call.context.audit.push(entry);
        }
    }
}
