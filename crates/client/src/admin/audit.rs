//! The operator call that reads the audit log.

use std::time::Duration;

use quorate_core::Stamp;
use quorate_proto::{rpc, v1};

use super::Admin;
use super::call::Idempotency;
use crate::error::Error;

/// Selects entries for [`Admin::audit`]. The default selects all.
///
/// ```no_run
/// # async fn f(admin: quorate_client::admin::Admin) -> Result<(), quorate_client::Error> {
/// let mut query = quorate_client::admin::AuditQuery::default();
/// query.action = Some("policy".into());
/// for entry in admin.audit(query).await? {
///     println!("{} changed {:?}", entry.principal, entry.target);
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct AuditQuery {
    /// The maximum number of entries.
    pub limit: Option<u32>,
    /// The maximum age of an entry.
    pub max_age: Option<Duration>,
    /// The start of the action, such as `key` or `key.reset`.
    pub action: Option<String>,
    /// The principal, with or without its prefix `cert:` or `token:`.
    pub principal: Option<String>,
    /// The key that the entry names, byte for byte.
    pub key: Option<String>,
}

/// One entry in the audit log. Its text may come from users, so escape it before you display it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct AuditEntry {
    /// The entry's position in the log, from 1.
    pub sequence: u64,
    /// The time of the request.
    pub at: Stamp,
    /// The caller: `cert:NAME`, `token:NAME` or `anonymous`.
    pub principal: String,
    /// The caller's IP address, or empty if it is unknown.
    pub from: String,
    /// The kind of change, such as `policy.apply` or `key.reset`.
    pub action: String,
    /// The policies, node, shard or token that the action concerns.
    pub target: String,
    /// The key of an action on one key, such as an override, a reset or a block. Otherwise empty.
    pub key: String,
    /// Further details, for people.
    pub detail: String,
}

impl Admin {
    /// Returns the most recent entries of the audit log, newest first. Needs the admin role.
    ///
    /// # Errors
    /// Same as [`status`](Self::status).
    pub async fn audit(&self, query: AuditQuery) -> Result<Vec<AuditEntry>, Error> {
        // On the wire, 0 means no limit. The log is small, so keys are compared here.
        let request = v1::AuditListRequest {
            limit: query.limit.filter(|_| query.key.is_none()).map_or(0, |limit| limit.max(1)),
            max_age_us: query.max_age.map_or(0, |age| u64::try_from(age.as_micros()).unwrap_or(u64::MAX).max(1)),
            action: query.action.unwrap_or_default(),
            principal: query.principal.unwrap_or_default(),
        };
        let list = self.call(Idempotency::ReadOnly, request, rpc::security::AUDIT_LIST);
        let entry = |entry: v1::AuditEntry| AuditEntry {
            sequence: entry.sequence,
            at: Stamp(entry.at_us),
            principal: entry.principal,
            from: entry.address,
            action: entry.action,
            target: entry.target,
            key: entry.key,
            detail: entry.detail,
        };
        let limit = query.limit.map_or(usize::MAX, |limit| limit as usize);
        let has_key = |entry: &v1::AuditEntry| query.key.as_ref().is_none_or(|key| *key == entry.key);
        Ok(list.await?.entries.into_iter().filter(has_key).take(limit).map(entry).collect())
    }
}
