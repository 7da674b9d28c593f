//! Operator calls that apply and remove policies.

use std::borrow::Borrow;

use futures::future::BoxFuture;
use quorate_core::{PolicyDef, PolicyVersion};
use quorate_proto::v1::policy_commit_request::Change as Commit;
use quorate_proto::{convert, rpc, v1};

use super::Policies;
use crate::admin::call::Idempotency;
use crate::error::Error;
#[cfg(doc)]
use crate::error::ErrorKind;

/// A request to add or replace policies. Await it. [`Policies::apply`] creates it.
#[derive(Debug)]
#[must_use = "a request does nothing until it is awaited"]
pub struct ApplyPolicies<'a> {
    policies: Policies<'a>,
    request: v1::PolicyApplyRequest,
    message: Option<String>,
}

/// A request to remove policies. Await it. [`Policies::remove`] creates it.
#[derive(Debug)]
#[must_use = "a request does nothing until it is awaited"]
pub struct RemovePolicies<'a> {
    policies: Policies<'a>,
    request: v1::PolicyRemoveRequest,
    message: Option<String>,
}

/// The result of a policy change.
///
/// ```no_run
/// # async fn f(admin: quorate_client::admin::Admin) -> Result<(), quorate_client::Error> {
/// let applied = admin.policies().remove(["per-user"]).await?;
/// println!("now at {}", applied.version);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Applied {
    /// The version of the policy set after the change.
    pub version: PolicyVersion,
    /// The name of each policy, and how the change affected it.
    pub changes: Vec<(String, Change)>,
    /// Warnings for the operator.
    pub warnings: Vec<String>,
    /// The previous definitions of the changed policies.
    pub previous: Vec<PolicyDef>,
}

/// The effect of a policy change on one policy.
///
/// ```
/// use quorate_client::admin::Change;
/// assert_eq!(Change::Added.as_str(), "added");
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Change {
    /// The policy already had this definition.
    Unchanged,
    /// The policy is new.
    Added,
    /// The policy has a new definition.
    Changed,
    /// The policy was removed, along with the state of its keys.
    Removed,
}

impl Change {
    /// Returns the variant's name in lowercase.
    pub fn as_str(self) -> &'static str {
        match self {
            Change::Unchanged => "unchanged",
            Change::Added => "added",
            Change::Changed => "changed",
            Change::Removed => "removed",
        }
    }
}

impl<'a> Policies<'a> {
    /// Adds `policies`, or replaces those with the same names, and returns once every shard enforces the new set. Their
    /// IDs are ignored, and other policies stay as they are.
    ///
    /// # Errors
    /// - [`ErrorKind::Invalid`] if a policy is invalid. Nothing was applied.
    /// - [`ErrorKind::Conflict`] if the current version is not the expected one, if the change would replace a policy
    ///   that is newer than this client, or if an option needs a higher cluster version.
    /// - [`ErrorKind::Unfinished`] if the set is stored but a shard without a leader does not enforce it yet.
    /// - [`ErrorKind::Deadline`]: the change may have been applied. Applying it again is safe.
    pub fn apply(self, policies: impl IntoIterator<Item: Borrow<PolicyDef>>) -> ApplyPolicies<'a> {
        let policies = policies.into_iter().map(|policy| convert::def_to_wire(policy.borrow())).collect();
        let request = v1::PolicyApplyRequest { policies, ..Default::default() };
        ApplyPolicies { policies: self, request, message: None }
    }

    /// Removes the named policies and the state of their keys. Either all are removed or none.
    ///
    /// # Errors
    /// - [`ErrorKind::NotFound`] if one of the policies does not exist.
    /// - [`ErrorKind::Conflict`] if the current version is not the expected one.
    pub fn remove(self, names: impl IntoIterator<Item: AsRef<str>>) -> RemovePolicies<'a> {
        let names = names.into_iter().map(|name| name.as_ref().to_owned()).collect();
        RemovePolicies {
            policies: self,
            request: v1::PolicyRemoveRequest { names, ..Default::default() },
            message: None,
        }
    }
}

impl ApplyPolicies<'_> {
    /// Sets whether every policy that is not in the request is removed.
    pub fn prune(mut self, prune: bool) -> Self {
        self.request.prune = prune;
        self
    }

    /// Sets whether a policy may be removed or lose `credits` although keys have balances of credits, which are then lost.
    pub fn discard_credits(mut self, discard: bool) -> Self {
        self.request.discard_credits = discard;
        self
    }

    /// Sets whether the cluster only reports what would change.
    pub fn dry_run(mut self, dry_run: bool) -> Self {
        self.request.dry_run = dry_run;
        self
    }

    /// Makes the change apply only if `version` is the current version of the policy set. Version 0 sets no condition.
    pub fn expect_version(mut self, version: impl Into<Option<PolicyVersion>>) -> Self {
        self.request.expected_version = version.into().unwrap_or_default().0;
        self
    }

    /// Sets the reason for the change, which the [history](Policies::history) keeps: at most 1,024 bytes.
    pub fn message(self, message: impl Into<String>) -> Self {
        ApplyPolicies { message: Some(message.into()), ..self }
    }

    async fn send(self) -> Result<Applied, Error> {
        let ApplyPolicies { policies, request, message } = self;
        let idempotency = match (request.dry_run, request.expected_version) {
            (true, _) => Idempotency::ReadOnly,
            (false, 0) => Idempotency::Idempotent,
            (false, _) => Idempotency::NonIdempotent,
        };
        if let Some(message) = message {
            return policies.commit(idempotency, Commit::Apply(request), message).await.map(applied);
        }
        policies.admin.call(idempotency, request, rpc::admin::POLICY_APPLY).await.map(applied)
    }
}

impl<'a> IntoFuture for ApplyPolicies<'a> {
    type Output = Result<Applied, Error>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}

impl RemovePolicies<'_> {
    /// Makes the removal apply only if `version` is the current version of the policy set. Version 0 sets no condition.
    pub fn expect_version(mut self, version: impl Into<Option<PolicyVersion>>) -> Self {
        self.request.expected_version = version.into().unwrap_or_default().0;
        self
    }

    /// Sets whether a policy may be removed although keys have balances of credits, which are then lost.
    pub fn discard_credits(mut self, discard: bool) -> Self {
        self.request.discard_credits = discard;
        self
    }

    /// Sets the reason for the removal, which the [history](Policies::history) keeps: at most 1,024 bytes.
    pub fn message(self, message: impl Into<String>) -> Self {
        RemovePolicies { message: Some(message.into()), ..self }
    }
}

impl<'a> IntoFuture for RemovePolicies<'a> {
    type Output = Result<Applied, Error>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let (RemovePolicies { policies, request, message }, idempotency) = (self, Idempotency::NonIdempotent);
        Box::pin(async move {
            let answer = match message {
                Some(message) => policies.commit(idempotency, Commit::Remove(request), message).await,
                None => policies.admin.call(idempotency, request, rpc::admin::POLICY_REMOVE).await,
            };
            answer.map(applied)
        })
    }
}

fn applied(answer: v1::PolicyApplyResponse) -> Applied {
    let change = |change: v1::PolicyChange| {
        let kind = match change.kind() {
            v1::policy_change::Kind::Unchanged => Change::Unchanged,
            v1::policy_change::Kind::Added => Change::Added,
            v1::policy_change::Kind::Changed => Change::Changed,
            v1::policy_change::Kind::Removed => Change::Removed,
        };
        (change.name, kind)
    };
    // The change succeeded, so skip previous definitions that this client cannot decode instead of failing.
    let previous: Vec<_> = answer.before.iter().filter_map(|policy| convert::def_from_wire(policy).ok()).collect();
    Applied {
        version: PolicyVersion(answer.version),
        changes: answer.changes.into_iter().map(change).collect(),
        warnings: answer.warnings,
        previous,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ErrorKind;
    use crate::admin::Admin;

    /// Also proves that the future is `Send`, which a reference captured by an async closure can undo.
    #[tokio::test]
    async fn apply_can_be_spawned_and_reports_an_unreachable_node() {
        let closed = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
        let admin = Admin::new([closed]).unwrap();
        let apply = async move { admin.policies().apply(Vec::<PolicyDef>::new()).await };
        assert_eq!(tokio::spawn(apply).await.unwrap().unwrap_err().kind(), ErrorKind::Unavailable);
    }
}
