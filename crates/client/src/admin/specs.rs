//! Operator calls that read and change policies together with their options, such as `escrow` and `lease`.

use quorate_core::{PolicyCatalog, PolicySpec, PolicyVersion};
use quorate_proto::capabilities::{self, Capabilities};
use quorate_proto::{convert, v1};
use tonic::metadata::MetadataValue;

use super::Admin;
use super::call::Idempotency;
use super::policies::{Applied, applied, malformed};
use crate::error::{Error, ErrorKind};

/// Part of the message with which a node of release 0.1.0 rejects a policy that has options.
const RELEASED_NODE_REFUSAL: &str = "algorithm: it is missing";

/// A request to change policies and their options, for [`Admin::policy_apply_specs`].
///
/// ```no_run
/// # async fn f(admin: quorate_client::admin::Admin) -> Result<(), quorate_client::Error> {
/// let (mut spec, version) = admin.policy_get_spec("per-user").await?;
/// spec.options.escrow = Some(quorate_core::Portion::Units(20));
/// let mut apply = quorate_client::admin::ApplySpecs::new(vec![spec]);
/// apply.expected_version = Some(version);
/// admin.policy_apply_specs(apply).await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ApplySpecs {
    /// The policies to add, or to replace those with the same names. Their IDs are ignored.
    pub policies: Vec<PolicySpec>,
    /// Also removes every policy that is not listed in `policies`.
    pub prune: bool,
    /// If set, the change applies only if this is the current version of the policy set.
    pub expected_version: Option<PolicyVersion>,
    /// Reports what would change, without changing anything.
    pub dry_run: bool,
    /// The reason for the change, which the [history](Admin::policy_history) keeps: at most 1,024 bytes. Needs cluster
    /// version 3.
    pub message: Option<String>,
}

impl ApplySpecs {
    /// Creates a request that adds or replaces `policies`, and leaves all others as they are.
    pub fn new(policies: Vec<PolicySpec>) -> Self {
        ApplySpecs { policies, ..ApplySpecs::default() }
    }
}

impl Admin {
    /// Like [`policy_apply`](Self::policy_apply), with each policy's options. An option that is not set is removed.
    ///
    /// # Errors
    /// Same as [`policy_apply`](Self::policy_apply). Options need cluster version 3; below it the error is
    /// [`ErrorKind::Conflict`].
    pub async fn policy_apply_specs(&self, apply: ApplySpecs) -> Result<Applied, Error> {
        let option = apply.policies.iter().find_map(|spec| spec.options.fields().next());
        self.apply_as(true, apply).await.map_err(|error| match option {
            Some((name, _))
                if error.kind() == ErrorKind::Invalid && error.to_string().contains(RELEASED_NODE_REFUSAL) =>
            {
                let text = format!(
                    "{name} needs cluster version 3, but the node runs an older release; upgrade every node, then run \
                     `quorate cluster upgrade`"
                );
                Error::new(ErrorKind::Conflict, text)
            }
            _ => error,
        })
    }

    /// Applies policies. Unless the caller `knows_options`, the cluster refuses to replace a policy that has any.
    pub(super) async fn apply_as(&self, knows_options: bool, apply: ApplySpecs) -> Result<Applied, Error> {
        let request = v1::PolicyApplyRequest {
            policies: apply.policies.iter().map(convert::spec_to_wire).collect(),
            prune: apply.prune,
            expected_version: apply.expected_version.map_or(0, |version| version.0),
            dry_run: apply.dry_run,
        };
        let idempotency = match (apply.dry_run, apply.expected_version) {
            (true, _) => Idempotency::ReadOnly,
            (false, None) => Idempotency::Idempotent,
            (false, Some(_)) => Idempotency::NonIdempotent,
        };
        if let Some(message) = apply.message {
            return self.commit(idempotency, v1::policy_commit_request::Change::Apply(request), message).await;
        }
        let answer = self.call(idempotency, request, async move |mut admin, mut request| {
            if !knows_options {
                let name = MetadataValue::from_static(capabilities::WITHOUT_OPTIONS);
                request.metadata_mut().append(capabilities::HEADER, name);
            }
            admin.policy_apply(request).await
        });
        Ok(applied(answer.await?))
    }

    /// Like [`policy_list`](Self::policy_list), with each policy's options.
    ///
    /// # Errors
    /// Same as [`status`](Self::status).
    pub async fn policy_catalog(&self) -> Result<PolicyCatalog, Error> {
        Ok(self.list(false).await?.catalog)
    }

    /// Like [`policy_get`](Self::policy_get), with the policy's options.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if no policy has that name.
    pub async fn policy_get_spec(&self, name: &str) -> Result<(PolicySpec, PolicyVersion), Error> {
        let request = v1::PolicyGetRequest { name: name.to_owned() };
        let got = self
            .call(Idempotency::ReadOnly, request, async |mut admin, request| admin.policy_get(request).await)
            .await?;
        let policy = got.policy.map(|policy| Capabilities::current().adapt(policy));
        let spec = convert::spec_from_wire(&policy.unwrap_or_default()).map_err(|e| malformed(&e))?;
        Ok((spec, PolicyVersion(got.version)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::Apply;

    /// Also proves that both futures are `Send`, which a reference captured by an async closure can undo.
    #[tokio::test]
    async fn applies_can_be_spawned_and_report_an_unreachable_node() {
        let closed = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
        let admin = Admin::new([closed]).unwrap();
        let both = async move {
            [admin.policy_apply(Apply::default()).await, admin.policy_apply_specs(ApplySpecs::default()).await]
        };
        let kinds = tokio::spawn(both).await.unwrap().map(|result| result.unwrap_err().kind());
        assert_eq!(kinds, [ErrorKind::Unavailable; 2]);
    }
}
