//! The released calls for policies, which forward to [`Admin::policies`].

use quorate_core::{Policy, PolicyCatalog, PolicyDef, PolicySet, PolicySpec, PolicyVersion};
use quorate_proto::convert;

use crate::admin::{Admin, Applied, ApplyPolicies, PolicyRecord, PolicyReports, PolicyRevision, RemovePolicies};
use crate::error::Error;

#[deprecated(note = "use `Admin::policies`")]
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Apply {
    pub policies: Vec<Policy>,
    pub prune: bool,
    pub expected_version: Option<PolicyVersion>,
    pub dry_run: bool,
}

#[deprecated(note = "use `Admin::policies`")]
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ApplySpecs {
    pub policies: Vec<PolicySpec>,
    pub prune: bool,
    pub expected_version: Option<PolicyVersion>,
    pub dry_run: bool,
    pub message: Option<String>,
}

impl ApplySpecs {
    pub fn new(policies: Vec<PolicySpec>) -> Self {
        ApplySpecs { policies, ..ApplySpecs::default() }
    }
}

impl Admin {
    fn apply_specs(&self, apply: ApplySpecs) -> ApplyPolicies<'_> {
        let mut request = self.policies().apply([] as [PolicyDef; 0]).prune(apply.prune).dry_run(apply.dry_run);
        // Converting to `PolicyDef` first would hide an option that does not suit its algorithm from the cluster.
        request.request.policies = apply.policies.iter().map(convert::spec_to_wire).collect();
        apply.message.into_iter().fold(request.expect_version(apply.expected_version), ApplyPolicies::message)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `policies().apply`")]
    pub async fn policy_apply(&self, apply: Apply) -> Result<Applied, Error> {
        let Apply { policies, prune, expected_version, dry_run } = apply;
        let policies = policies.into_iter().map(PolicySpec::from).collect();
        let mut request = self.apply_specs(ApplySpecs { policies, prune, expected_version, dry_run, message: None });
        request.knows_options = false;
        request.await
    }

    #[doc(hidden)]
    #[deprecated(note = "use `policies().apply`")]
    pub async fn policy_apply_specs(&self, apply: ApplySpecs) -> Result<Applied, Error> {
        self.apply_specs(apply).await
    }

    #[doc(hidden)]
    #[deprecated(note = "use `policies().list`")]
    pub async fn policy_list(&self) -> Result<PolicySet, Error> {
        Ok(PolicySet::clone(self.policies().list().await?.stored()))
    }

    #[doc(hidden)]
    #[deprecated(note = "use `policies().list`")]
    pub async fn policy_catalog(&self) -> Result<PolicyCatalog, Error> {
        Ok(self.policies().list().await?.stored().clone())
    }

    #[doc(hidden)]
    #[deprecated(note = "use `policies().list().at_version`")]
    pub async fn policy_catalog_at(&self, version: PolicyVersion) -> Result<PolicyCatalog, Error> {
        Ok(self.policies().list().at_version(version).await?.stored().clone())
    }

    #[doc(hidden)]
    #[deprecated(note = "use `policies().reports`")]
    pub async fn policy_reports(&self) -> Result<PolicyReports, Error> {
        self.policies().reports().await
    }

    #[doc(hidden)]
    #[deprecated(note = "use `policies().get`")]
    pub async fn policy_get(&self, name: &str) -> Result<(Policy, PolicyVersion), Error> {
        self.policy_get_spec(name).await.map(|(spec, version)| (spec.policy, version))
    }

    #[doc(hidden)]
    #[deprecated(note = "use `policies().get`")]
    pub async fn policy_get_spec(&self, name: &str) -> Result<(PolicySpec, PolicyVersion), Error> {
        self.policies().get(name).await.map(|(policy, version)| (PolicySpec::from(&policy), version))
    }

    #[doc(hidden)]
    #[deprecated(note = "use `policies().remove`")]
    pub async fn policy_remove(
        &self,
        names: &[&str],
        expected_version: Option<PolicyVersion>,
    ) -> Result<Applied, Error> {
        self.policies().remove(names).expect_version(expected_version).await
    }

    #[doc(hidden)]
    #[deprecated(note = "use `policies().remove`")]
    pub async fn policy_remove_with_message(
        &self,
        names: &[&str],
        expected_version: Option<PolicyVersion>,
        message: Option<&str>,
    ) -> Result<Applied, Error> {
        let request = self.policies().remove(names).expect_version(expected_version);
        message.into_iter().fold(request, RemovePolicies::message).await
    }

    #[doc(hidden)]
    #[deprecated(note = "use `policies().history`")]
    pub async fn policy_log(&self) -> Result<Vec<PolicyRecord>, Error> {
        self.policies().records().await
    }

    #[doc(hidden)]
    #[deprecated(note = "use `policies().history`")]
    pub async fn policy_history(&self) -> Result<Vec<PolicyRevision>, Error> {
        self.policies().history().await
    }
}
