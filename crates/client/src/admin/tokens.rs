//! Operator calls that create, list and revoke bearer tokens.

use std::fmt;
use std::time::Duration;

use quorate_core::Stamp;
use quorate_proto::rpc;
use quorate_proto::v1::{self, TokenRole};
use quorate_tls::Role;

use super::Admin;
use super::call::Idempotency;
use crate::error::{Error, ErrorKind};

const ROLES: [(Role, TokenRole); 6] = [
    (Role::Client, TokenRole::Client),
    (Role::Viewer, TokenRole::Viewer),
    (Role::Operator, TokenRole::Operator),
    (Role::Admin, TokenRole::Admin),
    (Role::Billing, TokenRole::Billing),
    (Role::Backup, TokenRole::Backup),
];

/// A request for [`Admin::token_create`].
///
/// ```no_run
/// # async fn f(admin: quorate_client::admin::Admin) -> Result<(), quorate_client::Error> {
/// use quorate_client::{Role, admin::NewToken};
/// let mut new = NewToken::new("checkout", Role::Client);
/// new.policies = vec!["shop-*".into()];
/// let token = admin.token_create(new).await?.token;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NewToken {
    /// The principal's name: 1 to 64 letters, digits, `-`, `_`, `.` and `@`.
    pub name: String,
    /// Any role but [`Role::Node`].
    pub role: Role,
    /// The patterns of the policies that a client, viewer or operator is limited to. `*` matches any characters, and `?`
    /// one. If empty: all policies.
    pub policies: Vec<String>,
    /// For a client, whether it may give units back with an adjustment.
    pub may_give_back: bool,
    /// For a client, whether it may reset the keys of its policies.
    pub may_reset: bool,
    /// The token's lifetime. If `None`, it never expires.
    pub ttl: Option<Duration>,
    /// Whether other tokens may have the same name. A client keeps its sessions when it changes between such tokens.
    pub rotate: bool,
}

impl NewToken {
    /// Describes a token that has all rights of `role` and never expires.
    pub fn new(name: impl Into<String>, role: Role) -> NewToken {
        NewToken {
            name: name.into(),
            role,
            policies: Vec::new(),
            may_give_back: false,
            may_reset: false,
            ttl: None,
            rotate: false,
        }
    }
}

/// A new token. `Debug` leaves the secret out.
#[derive(Clone)]
#[non_exhaustive]
pub struct CreatedToken {
    /// The secret. This is the only copy: the cluster stores a hash.
    pub token: String,
    /// The token's ID and rights.
    pub info: TokenInfo,
}

impl fmt::Debug for CreatedToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CreatedToken").field("info", &self.info).finish_non_exhaustive()
    }
}

/// A token, without its secret.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TokenInfo {
    /// The token's ID.
    pub id: u64,
    /// The principal's name.
    pub name: String,
    /// The role, or `None` if it is newer than this client.
    pub role: Option<Role>,
    /// The patterns of the policies that the token may use. If empty: all policies.
    pub policies: Vec<String>,
    /// Whether a client may give units back with an adjustment.
    pub may_give_back: bool,
    /// Whether a client may reset the keys of its policies.
    pub may_reset: bool,
    /// The time of creation.
    pub created: Stamp,
    /// The principal that created the token, such as `cert:admin`.
    pub created_by: String,
    /// The time from which the token is refused, if any.
    pub expires: Option<Stamp>,
    /// Whether that time has passed. Only [`Admin::token_list`] sets this.
    pub expired: bool,
}

impl TokenInfo {
    fn from_proto(info: v1::TokenInfo, now: Option<Stamp>) -> TokenInfo {
        let expires = (info.expires_us != 0).then_some(Stamp(info.expires_us));
        TokenInfo {
            id: info.id,
            role: ROLES.iter().find(|(_, wire)| *wire == info.role()).map(|(role, _)| *role),
            name: info.name,
            policies: info.policies,
            may_give_back: info.may_give_back,
            may_reset: info.may_reset,
            created: Stamp(info.created_us),
            created_by: info.created_by,
            expires,
            expired: expires.zip(now).is_some_and(|(expires, now)| now >= expires),
        }
    }
}

impl Admin {
    /// Creates a token, which works on every node at once. Needs the admin role.
    ///
    /// # Errors
    /// - [`ErrorKind::Invalid`] if the name, the role or a pattern is invalid.
    /// - [`ErrorKind::Conflict`] if the name is taken.
    /// - [`ErrorKind::Unknown`] or [`ErrorKind::Deadline`]: the token may exist, but nobody has its secret. Revoke it.
    pub async fn token_create(&self, new: NewToken) -> Result<CreatedToken, Error> {
        let NewToken { name, role, policies, may_give_back, may_reset, ttl, rotate } = new;
        let Some((_, role)) = ROLES.into_iter().find(|(known, _)| *known == role) else {
            let text = format!(
                "a token cannot have the role {role}; choose client, billing, backup, viewer, operator or admin"
            );
            return Err(Error::new(ErrorKind::Invalid, text));
        };
        // On the wire, 0 means that the token never expires.
        let ttl_us = ttl.map_or(0, |ttl| u64::try_from(ttl.as_micros()).unwrap_or(u64::MAX).max(1));
        let request =
            v1::TokenCreateRequest { name, role: role.into(), policies, may_give_back, may_reset, ttl_us, rotate };
        let created = self.call(Idempotency::NonIdempotent, request, rpc::security::TOKEN_CREATE);
        let v1::TokenCreateResponse { token, info } = created.await?;
        Ok(CreatedToken { token, info: TokenInfo::from_proto(info.unwrap_or_default(), None) })
    }

    /// Returns all tokens, oldest first. Needs the admin role.
    ///
    /// # Errors
    /// Same as [`status`](Self::status).
    pub async fn token_list(&self) -> Result<Vec<TokenInfo>, Error> {
        let list = self.call(Idempotency::ReadOnly, v1::TokenListRequest {}, rpc::security::TOKEN_LIST);
        let v1::TokenListResponse { tokens, now_us } = list.await?;
        Ok(tokens.into_iter().map(|info| TokenInfo::from_proto(info, Some(Stamp(now_us)))).collect())
    }

    /// Revokes all tokens named `name`, or only the one with the given ID, and returns them. Their open streams end
    /// within five seconds. Needs the admin role.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if no token matches.
    pub async fn token_revoke(&self, name: &str, id: Option<u64>) -> Result<Vec<TokenInfo>, Error> {
        if id == Some(0) {
            // On the wire, 0 means all tokens of the name.
            return Err(Error::new(ErrorKind::NotFound, "no token has ID 0; list the tokens to see their IDs"));
        }
        let request = v1::TokenRevokeRequest { name: name.to_owned(), id: id.unwrap_or(0) };
        let done = self.call(Idempotency::NonIdempotent, request, rpc::security::TOKEN_REVOKE);
        Ok(done.await?.revoked.into_iter().map(|info| TokenInfo::from_proto(info, None)).collect())
    }
}
