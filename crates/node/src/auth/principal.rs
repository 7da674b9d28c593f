//! An authenticated caller and its rights.

use quorate_proto::v1::{TokenInfo, TokenRole};
use quorate_tls::{Identity, Role};
use tonic::Status;

use super::rules::{Permission, Permissions, allows_patterns, roles_for, roles_for_call};
use crate::control::scope::Scope;

/// The holder of a client certificate or of a token.
#[derive(Clone, Debug)]
pub(super) struct Principal {
    /// `cert:NAME` or `token:NAME`.
    pub(super) name: String,
    pub(super) role: Role,
    /// The ID of the token, if the principal presented one.
    pub(super) token: Option<u64>,
    permissions: Permissions,
    pub(super) scope: Scope,
}

impl Principal {
    fn new(name: String, role: Role, patterns: &[String]) -> Principal {
        Principal { name, role, token: None, permissions: Permissions::of(role), scope: Scope::new(patterns) }
    }

    pub(super) fn of_certificate(identity: &Identity) -> Principal {
        Principal::new(format!("cert:{}", identity.name), identity.role, &identity.policies)
    }

    /// Returns the holder of a token, or `None` if the token has no known role.
    pub(super) fn of_token(info: &TokenInfo) -> Option<Principal> {
        let role = match info.role() {
            TokenRole::Client => Role::Client,
            TokenRole::Viewer => Role::Viewer,
            TokenRole::Operator => Role::Operator,
            TokenRole::Admin => Role::Admin,
            TokenRole::Billing => Role::Billing,
            TokenRole::Backup => Role::Backup,
            TokenRole::Unspecified => return None,
        };
        let mut principal = Principal::new(format!("token:{}", info.name), role, &info.policies);
        principal.token = Some(info.id);
        if info.may_give_back {
            principal.permissions = principal.permissions.with(Permission::GiveBack);
        }
        if info.may_reset {
            principal.permissions = principal.permissions.with(Permission::Reset);
        }
        Some(principal)
    }

    /// Returns whether the principal is a node, an operator or an admin.
    pub(super) fn is_privileged(&self) -> bool {
        matches!(self.role, Role::Node | Role::Operator | Role::Admin)
    }

    /// Returns whether the principal has a role for programs, as opposed to people and nodes.
    pub(super) fn is_service(&self) -> bool {
        matches!(self.role, Role::Client | Role::Billing | Role::Backup)
    }

    pub(super) fn may(&self, permission: Permission) -> bool {
        self.permissions.contains(permission)
    }

    /// Checks that the principal's role allows the call at `path`.
    pub(super) fn permit_call(&self, path: &str) -> Result<(), Status> {
        match roles_for_call(path) {
            roles if roles.contains(&self.role) && self.scope.is_limited() && !allows_patterns(path) => {
                Err(Status::permission_denied(format!(
                    "permission denied: this call shows all policies, but {} has policy patterns; use credentials \
                     without any",
                    self.name
                )))
            }
            roles if roles.contains(&self.role) => Ok(()),
            [] => Err(Status::permission_denied("no role may make this call: this node does not know it")),
            roles => Err(self.missing_role(path.rsplit('.').next().unwrap_or(path), roles)),
        }
    }

    /// Checks that the principal has `permission`.
    pub(super) fn require(&self, permission: Permission) -> Result<(), Status> {
        if self.may(permission) {
            return Ok(());
        }
        let refusal = self.missing_role(permission.subject(), roles_for(permission));
        Err(match permission {
            Permission::GiveBack => Status::permission_denied(format!(
                "{}, such as a client token that was created with --allow-give-back",
                refusal.message()
            )),
            Permission::Reset => Status::permission_denied(format!(
                "{}, such as a client token that was created with --allow-reset",
                refusal.message()
            )),
            _ => refusal,
        })
    }

    /// Checks that the principal's patterns allow the policy `name`.
    pub(super) fn permit_policy(&self, name: &str) -> Result<(), Status> {
        if self.scope.covers(name) {
            return Ok(());
        }
        let shown: String = name.chars().take(quorate_core::caps::POLICY_NAME_BYTES).collect();
        Err(Status::permission_denied(format!(
            "permission denied: policy {shown:?} is outside the policy patterns of {}; use credentials that cover it",
            self.name
        )))
    }

    fn missing_role(&self, subject: &str, roles: &[Role]) -> Status {
        let callers: Vec<&str> = roles.iter().filter(|role| **role != Role::Node).map(|role| role.as_str()).collect();
        let needed = match callers.split_last() {
            None => "a node certificate".to_owned(),
            Some((only, [])) => format!("the role {only}"),
            Some((last, others)) => format!("the role {} or {last}", others.join(", ")),
        };
        Status::permission_denied(format!(
            "permission denied: {subject} needs {needed}, but {} has the role {}; use other credentials",
            self.name, self.role
        ))
    }
}
