//! Operator calls that read and change the policies.

use std::collections::BTreeMap;

use quorate_core::{Policy, PolicyCatalog, PolicySet, PolicySpec, PolicyVersion, Stamp};
use quorate_proto::capabilities::Capabilities;
use quorate_proto::{convert, v1};

use super::call::Idempotency;
use super::{Admin, ApplySpecs};
use crate::error::{Error, ErrorKind};

/// A request to change the policies, for [`Admin::policy_apply`].
///
/// ```
/// use quorate_client::admin::Apply;
/// let apply = Apply { dry_run: true, ..Apply::default() };
/// assert!(!apply.prune);
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Apply {
    /// The policies to add, or to replace those with the same names. Their IDs are ignored.
    pub policies: Vec<Policy>,
    /// Also removes every policy that is not listed in `policies`.
    pub prune: bool,
    /// If set, the change applies only if this is the current version of the policy set.
    pub expected_version: Option<PolicyVersion>,
    /// Reports what would change, without changing anything.
    pub dry_run: bool,
}

/// The result of a policy change.
///
/// ```no_run
/// # async fn f(admin: quorate_client::admin::Admin) -> Result<(), quorate_client::Error> {
/// let applied = admin.policy_remove(&["per-user"], None).await?;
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
    /// The previous definitions of the changed policies. Older nodes leave this empty.
    pub before: Vec<Policy>,
    /// The same definitions as in `before`, with their options.
    pub specs_before: Vec<PolicySpec>,
}

/// One entry in the history of policy changes, returned by [`Admin::policy_log`].
///
/// ```no_run
/// # async fn f(admin: quorate_client::admin::Admin) -> Result<(), quorate_client::Error> {
/// for record in admin.policy_log().await? {
///     println!("{}: {} added, {} changed", record.version, record.added.len(), record.changed.len());
/// }
/// # Ok(()) }
/// ```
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

/// The policies and their false-positive counts, returned by [`Admin::policy_reports`].
///
/// ```no_run
/// # async fn f(admin: quorate_client::admin::Admin) -> Result<(), quorate_client::Error> {
/// for (policy, reports) in admin.policy_reports().await?.false_positives {
///     println!("{policy}: {reports} denials were reported as wrong");
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct PolicyReports {
    /// The current policy set.
    pub policies: PolicySet,
    /// The same set, with the policies' options.
    pub catalog: PolicyCatalog,
    /// The number of denials [reported as false positives](crate::Client::report_false_positive), by policy name. It is
    /// summed over the nodes that responded, each of which counts since it started. Policies without reports are
    /// omitted.
    pub false_positives: BTreeMap<String, u64>,
    /// The addresses of the nodes that did not respond. Their reports are missing from the counts.
    pub unheard: Vec<String>,
}

impl Admin {
    /// Applies policies, and returns once every shard enforces the new set.
    ///
    /// # Errors
    /// - [`ErrorKind::Invalid`] if a policy is invalid. Nothing was applied.
    /// - [`ErrorKind::Conflict`] if the current version is not the expected one, or if the change would replace a
    ///   policy that has options (use [`policy_apply_specs`](Self::policy_apply_specs)) or is newer than this client.
    /// - [`ErrorKind::Unfinished`] if the set is stored but a shard without a leader does not enforce it yet.
    /// - [`ErrorKind::Deadline`]: the change may have been applied. Applying it again is safe.
    pub async fn policy_apply(&self, apply: Apply) -> Result<Applied, Error> {
        let Apply { policies, prune, expected_version, dry_run } = apply;
        let policies = policies.into_iter().map(PolicySpec::from).collect();
        self.apply_as(false, ApplySpecs { policies, prune, expected_version, dry_run, message: None }).await
    }

    /// Returns the current policy set, without the options that [`policy_catalog`](Self::policy_catalog) includes.
    ///
    /// A policy that is newer than this client appears as a stand-in, whose description says so.
    ///
    /// # Errors
    /// Same as [`status`](Self::status).
    pub async fn policy_list(&self) -> Result<PolicySet, Error> {
        Ok(self.list(false).await?.policies)
    }

    /// Returns the current policy set, with the number of reported false positives for each policy.
    ///
    /// # Errors
    /// Same as [`status`](Self::status).
    pub async fn policy_reports(&self) -> Result<PolicyReports, Error> {
        self.list(true).await
    }

    pub(super) async fn list(&self, false_positives: bool) -> Result<PolicyReports, Error> {
        let request = v1::PolicyListRequest { false_positives };
        let list = self
            .call(Idempotency::ReadOnly, request, async |mut admin, request| admin.policy_list(request).await)
            .await?;
        let policies = Capabilities::current().adapt_set(list.policies.unwrap_or_default());
        let catalog = convert::catalog_from_wire(&policies).map_err(|e| malformed(&e))?;
        let false_positives = list.false_positives.into_iter().collect();
        Ok(PolicyReports { policies: PolicySet::clone(&catalog), catalog, false_positives, unheard: list.unheard })
    }

    /// Returns the named policy, without its options, and the version of the current policy set.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if no policy has that name.
    pub async fn policy_get(&self, name: &str) -> Result<(Policy, PolicyVersion), Error> {
        self.policy_get_spec(name).await.map(|(spec, version)| (spec.policy, version))
    }

    /// Removes the named policies and the state of their keys. Either all are removed or none.
    ///
    /// # Errors
    /// - [`ErrorKind::NotFound`] if one of the policies does not exist.
    /// - [`ErrorKind::Conflict`] if the current version is not the expected one.
    pub async fn policy_remove(
        &self,
        names: &[&str],
        expected_version: Option<PolicyVersion>,
    ) -> Result<Applied, Error> {
        let (idempotency, request) = (Idempotency::NonIdempotent, remove_request(names, expected_version));
        Ok(applied(
            self.call(idempotency, request, async |mut admin, request| admin.policy_remove(request).await).await?,
        ))
    }

    /// Returns the most recent policy changes, newest first. The cluster keeps the last 100.
    ///
    /// # Errors
    /// Same as [`status`](Self::status), and [`ErrorKind::Protocol`] if the nodes are too old to implement this call.
    pub async fn policy_log(&self) -> Result<Vec<PolicyRecord>, Error> {
        let request = v1::PolicyLogRequest {};
        let log = self
            .call(Idempotency::ReadOnly, request, async |mut admin, request| admin.policy_log(request).await)
            .await?;
        Ok(log.records.into_iter().rev().map(PolicyRecord::from_proto).collect())
    }
}

impl PolicyRecord {
    pub(super) fn from_proto(record: v1::PolicyRecord) -> PolicyRecord {
        PolicyRecord {
            version: PolicyVersion(record.version),
            at: Stamp(record.at_us),
            added: record.added,
            changed: record.changed,
            removed: record.removed,
            unlisted: record.unlisted,
        }
    }
}

pub(super) fn remove_request(names: &[&str], expected_version: Option<PolicyVersion>) -> v1::PolicyRemoveRequest {
    v1::PolicyRemoveRequest {
        names: names.iter().map(|name| (*name).to_owned()).collect(),
        expected_version: expected_version.map_or(0, |version| version.0),
    }
}

pub(super) fn malformed(problem: &convert::Malformed) -> Error {
    Error::new(ErrorKind::Protocol, format!("the node sent a malformed response ({problem}); check its version"))
}

pub(super) fn applied(answer: v1::PolicyApplyResponse) -> Applied {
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
    let specs_before: Vec<_> = answer.before.iter().filter_map(|policy| convert::spec_from_wire(policy).ok()).collect();
    Applied {
        version: PolicyVersion(answer.version),
        changes: answer.changes.into_iter().map(change).collect(),
        warnings: answer.warnings,
        before: specs_before.iter().map(|spec| spec.policy.clone()).collect(),
        specs_before,
    }
}
