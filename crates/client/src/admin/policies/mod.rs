//! Operator calls that read and change the policies.

mod change;
mod history;

use std::collections::BTreeMap;

use futures::future::BoxFuture;
use quorate_core::{PolicyDef, PolicyDefs, PolicyVersion};
use quorate_proto::capabilities::Capabilities;
use quorate_proto::{convert, rpc, v1};

pub use self::change::{Applied, ApplyPolicies, Change, RemovePolicies};
pub use self::history::{PolicyEdit, PolicyRecord, PolicyRevision};
use super::Admin;
use super::call::Idempotency;
use crate::error::{Error, ErrorKind};

/// The calls that read and change a cluster's policies. [`Admin::policies`] returns it.
///
/// ```no_run
/// # async fn f(admin: quorate_client::admin::Admin) -> Result<(), quorate_client::Error> {
/// let (mut policy, version) = admin.policies().get("per-user").await?;
/// policy.escrow = Some(quorate_client::Portion::Units(20));
/// admin.policies().apply([&policy]).expect_version(version).message("answer from memory").await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug)]
pub struct Policies<'a> {
    admin: &'a Admin,
}

/// A request for the policies. Await it. [`Policies::list`] creates it.
#[derive(Debug)]
#[must_use = "a request does nothing until it is awaited"]
pub struct ListPolicies<'a> {
    policies: Policies<'a>,
    version: Option<PolicyVersion>,
}

/// The policies and their false-positive counts, returned by [`Policies::reports`].
///
/// ```no_run
/// # async fn f(admin: quorate_client::admin::Admin) -> Result<(), quorate_client::Error> {
/// for (policy, reports) in admin.policies().reports().await?.false_positives {
///     println!("{policy}: {reports} denials were reported as wrong");
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct PolicyReports {
    /// The current policies.
    pub defs: PolicyDefs,
    /// The number of denials [reported as false positives](crate::Client::report_false_positive), by policy name. It is
    /// summed over the nodes that responded, each of which counts since it started. Policies without reports are
    /// omitted.
    pub false_positives: BTreeMap<String, u64>,
    /// The addresses of the nodes that did not respond. Their reports are missing from the counts.
    pub unheard: Vec<String>,
}

impl Admin {
    /// Returns the calls that read and change the policies.
    pub fn policies(&self) -> Policies<'_> {
        Policies { admin: self }
    }
}

impl<'a> Policies<'a> {
    /// Returns the current policies. One that is newer than this client appears as a placeholder policy, whose
    /// description says so.
    ///
    /// # Errors
    /// Same as [`Admin::status`].
    pub fn list(self) -> ListPolicies<'a> {
        ListPolicies { policies: self, version: None }
    }

    /// Returns the named policy, and the version of the current policy set.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if no policy has that name.
    pub async fn get(self, name: &str) -> Result<(PolicyDef, PolicyVersion), Error> {
        let request = v1::PolicyGetRequest { name: name.to_owned() };
        let got = self.admin.call(Idempotency::ReadOnly, request, rpc::admin::POLICY_GET).await?;
        Ok((policy_from_wire(got.policy.unwrap_or_default())?, PolicyVersion(got.version)))
    }

    /// Returns the current policies, with the number of reported false positives for each.
    ///
    /// # Errors
    /// Same as [`Admin::status`].
    pub async fn reports(self) -> Result<PolicyReports, Error> {
        let list = self.fetch(true).await?;
        let (defs, false_positives) = (set_from_wire(list.policies)?, list.false_positives.into_iter().collect());
        Ok(PolicyReports { defs, false_positives, unheard: list.unheard })
    }

    /// Returns the plans that name both the caller's policies and others. A policy that the caller applies stays in them.
    ///
    /// # Errors
    /// Same as [`Admin::status`].
    pub async fn shared_plans(self) -> Result<Vec<String>, Error> {
        Ok(self.fetch(false).await?.shared_plans)
    }

    async fn fetch(self, false_positives: bool) -> Result<v1::PolicyListResponse, Error> {
        let request = v1::PolicyListRequest { false_positives };
        self.admin.call(Idempotency::ReadOnly, request, rpc::admin::POLICY_LIST).await
    }
}

impl ListPolicies<'_> {
    /// Asks for the policies as they were at `version`. To roll back, [apply](Policies::apply) them with `prune`.
    ///
    /// The request then also fails with [`ErrorKind::NotFound`] if there is no such version yet or it is no longer
    /// kept.
    pub fn at_version(self, version: PolicyVersion) -> Self {
        ListPolicies { version: Some(version), ..self }
    }
}

impl<'a> IntoFuture for ListPolicies<'a> {
    type Output = Result<PolicyDefs, Error>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            set_from_wire(match self.version {
                Some(version) => Some(self.policies.fetch_version(version).await?),
                None => self.policies.fetch(false).await?.policies,
            })
        })
    }
}

pub(super) fn policy_from_wire(policy: v1::Policy) -> Result<PolicyDef, Error> {
    convert::def_from_wire(&Capabilities::current().adapt(policy)).map_err(|problem| malformed(&problem))
}

fn set_from_wire(set: Option<v1::PolicySet>) -> Result<PolicyDefs, Error> {
    let set = Capabilities::current().adapt_set(set.unwrap_or_default());
    convert::defs_from_wire(&set).map_err(|problem| malformed(&problem))
}

pub(super) fn malformed(problem: &convert::Malformed) -> Error {
    Error::new(ErrorKind::Protocol, format!("the node sent a malformed response ({problem}); check its version"))
}
