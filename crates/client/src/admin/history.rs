//! Operator calls for the history of the policies: who changed what and why, and the set at an earlier version.

use quorate_core::{PolicyCatalog, PolicySpec, PolicyVersion};
use quorate_proto::capabilities::Capabilities;
use quorate_proto::v1::policy_commit_request::Change;
use quorate_proto::v1::policy_history_client::PolicyHistoryClient;
use quorate_proto::{convert, v1};
use tonic::transport::Channel;

use super::Admin;
use super::call::Idempotency;
use super::policies::{Applied, PolicyRecord, applied, malformed, remove_request};
use crate::caps;
use crate::error::{Error, ErrorKind};

/// One change of the policies, returned by [`Admin::policy_history`].
///
/// ```no_run
/// # async fn f(admin: quorate_client::admin::Admin) -> Result<(), quorate_client::Error> {
/// for revision in admin.policy_history().await? {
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
    /// The definitions before and after. `None` if the change was made below cluster version 3, is no longer kept, or
    /// is too large for the response.
    pub edits: Option<Vec<PolicyEdit>>,
}

/// The effect of a change on one policy.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PolicyEdit {
    /// The policy's name.
    pub name: String,
    /// The previous definition, or `None` if the policy was added.
    pub before: Option<PolicySpec>,
    /// The new definition, or `None` if the policy was removed.
    pub after: Option<PolicySpec>,
}

impl Admin {
    /// Like [`policy_log`](Self::policy_log), with the author, the message and the definitions of each change.
    ///
    /// # Errors
    /// Same as [`status`](Self::status).
    pub async fn policy_history(&self) -> Result<Vec<PolicyRevision>, Error> {
        let history =
            self.call_on_channel(Idempotency::ReadOnly, v1::PolicyHistoryRequest {}, async |channel, request| {
                client(channel).list(request).await
            });
        match history.await {
            Ok(history) => history.revisions.into_iter().map(revision).collect(),
            // Release 0.1.0 keeps only the names.
            Err(error) if error.kind() == ErrorKind::Protocol => {
                let bare = |record| PolicyRevision { record, author: None, from: None, message: None, edits: None };
                Ok(self.policy_log().await?.into_iter().map(bare).collect())
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the policies as they were at `version`. To roll back, apply them with `prune`.
    ///
    /// # Errors
    /// - [`ErrorKind::NotFound`] if there is no such version yet, or it is no longer kept.
    /// - [`ErrorKind::Conflict`] if the cluster version is below 3.
    pub async fn policy_catalog_at(&self, version: PolicyVersion) -> Result<PolicyCatalog, Error> {
        let request = v1::PolicyVersionRequest { version: version.0 };
        let set = self.call_on_channel(Idempotency::ReadOnly, request, async |channel, request| {
            client(channel).get(request).await
        });
        let set = Capabilities::current().adapt_set(set.await.map_err(name_the_upgrade)?);
        convert::catalog_from_wire(&set).map_err(|problem| malformed(&problem))
    }

    /// Like [`policy_remove`](Self::policy_remove), and stores `message` in the history.
    ///
    /// # Errors
    /// Same as [`policy_remove`](Self::policy_remove). A message needs cluster version 3; below it the error is
    /// [`ErrorKind::Conflict`].
    pub async fn policy_remove_with_message(
        &self,
        names: &[&str],
        expected_version: Option<PolicyVersion>,
        message: Option<&str>,
    ) -> Result<Applied, Error> {
        let Some(message) = message else { return self.policy_remove(names, expected_version).await };
        let change = Change::Remove(remove_request(names, expected_version));
        self.commit(Idempotency::NonIdempotent, change, message.to_owned()).await
    }

    /// Makes a change that has a message.
    pub(super) async fn commit(
        &self,
        idempotency: Idempotency,
        change: Change,
        message: String,
    ) -> Result<Applied, Error> {
        let request = v1::PolicyCommitRequest { change: Some(change), message };
        let done =
            self.call_on_channel(idempotency, request, async |channel, request| client(channel).commit(request).await);
        done.await.map(applied).map_err(name_the_upgrade)
    }
}

fn client(channel: Channel) -> PolicyHistoryClient<Channel> {
    let client = PolicyHistoryClient::new(channel);
    client.max_decoding_message_size(caps::ADMIN_BYTES).max_encoding_message_size(caps::ADMIN_BYTES)
}

/// Explains the error from a node that lacks the `PolicyHistory` service.
fn name_the_upgrade(error: Error) -> Error {
    if error.kind() != ErrorKind::Protocol || error.may_have_charged() {
        return error;
    }
    let text = "keeping messages and earlier versions of policies needs cluster version 3, but the node runs an older \
        release; upgrade every node, then run `quorate cluster upgrade`";
    Error::new(ErrorKind::Conflict, text)
}

fn revision(wire: v1::PolicyRevision) -> Result<PolicyRevision, Error> {
    let spec = |policy: Option<v1::Policy>| {
        let spec = policy.map(|policy| convert::spec_from_wire(&Capabilities::current().adapt(policy)));
        spec.transpose().map_err(|problem| malformed(&problem))
    };
    let edit =
        |edit: v1::PolicyEdit| Ok(PolicyEdit { name: edit.name, before: spec(edit.before)?, after: spec(edit.after)? });
    let edits: Vec<PolicyEdit> = wire.edits.into_iter().map(edit).collect::<Result<_, Error>>()?;
    let text = |text: String| (!text.is_empty()).then_some(text);
    Ok(PolicyRevision {
        record: PolicyRecord::from_proto(wire.record.unwrap_or_default()),
        author: text(wire.author),
        from: text(wire.address),
        message: text(wire.message),
        edits: (!edits.is_empty()).then_some(edits),
    })
}
