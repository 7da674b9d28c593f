//! Operator calls for the history of the policies: who changed what and why, and the set at an earlier version.

use quorate_core::{PolicyDef, PolicyVersion, Stamp};
use quorate_proto::v1::policy_commit_request::Change;
use quorate_proto::{rpc, v1};

use super::{Policies, policy_from_wire};
use crate::admin::call::Idempotency;
use crate::error::Error;

/// One change of the policies, returned by [`Policies::history`].
///
/// ```no_run
/// # async fn f(admin: quorate_client::admin::Admin) -> Result<(), quorate_client::Error> {
/// for revision in admin.policies().history().await? {
///     println!("{} by {:?}: {:?}", revision.record.version, revision.author, revision.message);
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PolicyRevision {
    /// The version, the time and the names of the affected policies.
    pub record: PolicyRecord,
    /// The principal that made the change: `cert:NAME`, `token:NAME` or `anonymous`.
    pub author: Option<String>,
    /// The author's IP address.
    pub from: Option<String>,
    /// The author's reason. It may contain control characters.
    pub message: Option<String>,
    /// The definitions before and after. `None` if the cluster does not keep them, or they are too large for the
    /// response.
    pub edits: Option<Vec<PolicyEdit>>,
}

/// The summary of one change of the policies.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PolicyRecord {
    /// The version of the policy set that the change produced.
    pub version: PolicyVersion,
    /// The time at which the change was requested.
    pub at: Stamp,
    /// The names of the added policies.
    pub added: Vec<String>,
    /// The names of the changed policies.
    pub changed: Vec<String>,
    /// The names of the removed policies.
    pub removed: Vec<String>,
    /// The number of affected policies that the three lists omit.
    pub unlisted: u32,
}

/// The effect of a change on one policy.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PolicyEdit {
    /// The policy's name.
    pub name: String,
    /// The previous definition, or `None` if the policy was added.
    pub old: Option<PolicyDef>,
    /// The new definition, or `None` if the policy was removed.
    pub new: Option<PolicyDef>,
}

impl Policies<'_> {
    /// Returns the most recent changes, newest first. The cluster keeps the last 100.
    ///
    /// # Errors
    /// Same as [`Admin::status`](crate::admin::Admin::status).
    pub async fn history(self) -> Result<Vec<PolicyRevision>, Error> {
        let history = self.admin.call(Idempotency::ReadOnly, v1::PolicyHistoryRequest {}, rpc::policy_history::LIST);
        history.await?.revisions.into_iter().map(revision).collect()
    }

    pub(super) async fn fetch_version(self, version: PolicyVersion) -> Result<v1::PolicySet, Error> {
        let request = v1::PolicyVersionRequest { version: version.0 };
        self.admin.call(Idempotency::ReadOnly, request, rpc::policy_history::GET).await
    }

    /// Makes a change that has a message.
    pub(super) async fn commit(
        self,
        idempotency: Idempotency,
        change: Change,
        message: String,
    ) -> Result<v1::PolicyApplyResponse, Error> {
        let request = v1::PolicyCommitRequest { change: Some(change), message };
        self.admin.call(idempotency, request, rpc::policy_history::COMMIT).await
    }
}

fn record(wire: v1::PolicyRecord) -> PolicyRecord {
    let v1::PolicyRecord { version, at_us, added, changed, removed, unlisted } = wire;
    PolicyRecord { version: PolicyVersion(version), at: Stamp(at_us), added, changed, removed, unlisted }
}

fn edit(wire: v1::PolicyEdit) -> Result<PolicyEdit, Error> {
    let (old, new) = (wire.before.map(policy_from_wire).transpose()?, wire.after.map(policy_from_wire).transpose()?);
    Ok(PolicyEdit { name: wire.name, old, new })
}

fn revision(wire: v1::PolicyRevision) -> Result<PolicyRevision, Error> {
    let edits: Vec<PolicyEdit> = wire.edits.into_iter().map(edit).collect::<Result<_, Error>>()?;
    let text = |text: String| (!text.is_empty()).then_some(text);
    Ok(PolicyRevision {
        record: record(wire.record.unwrap_or_default()),
        author: text(wire.author),
        from: text(wire.address),
        message: text(wire.message),
        edits: (!edits.is_empty()).then_some(edits),
    })
}
