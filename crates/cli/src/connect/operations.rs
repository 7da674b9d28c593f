//! Admin calls: initializing a cluster, reading its status and changing its policies.

use std::collections::BTreeMap;

use quorate_client::admin::{Applied, ApplyPolicies, Change, CreatedCluster, NewCluster, RemovePolicies};
use quorate_core::{PolicyDef, PolicyVersion};

use super::clients::{admin, admin_at};
use crate::exit::{Code, Failure};
use crate::global::Global;
use crate::views::cluster::StatusView;
use crate::views::policy::{ChangeView, ChangesView};

/// Initializes a cluster. The request goes to the new cluster's own nodes unless `--endpoints` is on the command line.
/// `QUORATE_ENDPOINTS` is ignored because it may point to a different cluster.
pub(crate) async fn cluster_init(global: &Global, new: NewCluster) -> Result<CreatedCluster, Failure> {
    let endpoints = if global.endpoints_from_flag { global.nodes() } else { new.nodes.clone() };
    Ok(admin_at(global, endpoints)?.cluster_init(new).await?)
}

/// Fetches the status of all nodes and shards. Fails with [`Code::Conflict`] if the contacted node is not in a cluster.
pub(crate) async fn cluster(global: &Global) -> Result<StatusView, Failure> {
    let view = StatusView::from(admin(global)?.status().await?);
    if view.in_cluster { Ok(view) } else { Err(Failure::new(Code::Conflict, view.problems.join("\n"))) }
}

/// A change of the policies, which can be previewed and sent several times.
#[derive(Clone, Default)]
pub(crate) struct PolicyUpdate {
    pub(crate) policies: Vec<PolicyDef>,
    pub(crate) prune: bool,
    pub(crate) dry_run: bool,
    pub(crate) discard_credits: bool,
    pub(crate) expected_version: Option<PolicyVersion>,
    pub(crate) message: Option<String>,
}

/// Applies policies, or performs a dry run.
pub(crate) async fn policy_apply(global: &Global, update: PolicyUpdate) -> Result<ChangesView, Failure> {
    let admin = admin(global)?;
    let PolicyUpdate { mut policies, prune, dry_run, discard_credits, expected_version, message } = update;
    let apply = admin.policies().apply(&policies).prune(prune).dry_run(dry_run).expect_version(expected_version);
    let apply = apply.discard_credits(discard_credits);
    let applied = message.into_iter().fold(apply, ApplyPolicies::message).await?;
    // The change is made, so a failure only leaves its description less exact.
    let _ = keep_shared_plans(global, &mut policies, &applied.previous).await;
    Ok(changes(applied, &policies, dry_run))
}

/// Gives `policies` the limits that the cluster keeps from the `old` ones, because other teams share those plans.
pub(crate) async fn keep_shared_plans(
    global: &Global,
    policies: &mut [PolicyDef],
    old: &[PolicyDef],
) -> Result<(), Failure> {
    if old.iter().all(|policy| policy.plans.is_empty()) {
        return Ok(());
    }
    let shared = admin(global)?.policies().shared_plans().await?;
    let old = by_name(old);
    for policy in policies {
        if let Some(old) = old.get(&*policy.name) {
            policy.keep_plans(old, &shared);
        }
    }
    Ok(())
}

/// Removes the named policies if the active policy set has the version `expected`.
pub(crate) async fn policy_remove(
    global: &Global,
    names: &[String],
    expected: PolicyVersion,
    message: Option<&str>,
    discard_credits: bool,
) -> Result<ChangesView, Failure> {
    let admin = admin(global)?;
    let remove = admin.policies().remove(names).expect_version(expected).discard_credits(discard_credits);
    Ok(changes(message.into_iter().fold(remove, RemovePolicies::message).await?, &[], false))
}

/// Describes the change to each policy. `policies` holds the new definitions that were sent.
fn changes(applied: Applied, policies: &[PolicyDef], dry_run: bool) -> ChangesView {
    let (old_by_name, new_by_name) = (by_name(&applied.previous), by_name(policies));
    let change = |(name, change): (String, Change)| {
        let old_and_new = old_by_name.get(&*name).copied().zip(new_by_name.get(&*name).copied());
        ChangeView::of(name, change.as_str(), old_and_new)
    };
    ChangesView {
        version: applied.version.0,
        dry_run,
        changes: applied.changes.into_iter().map(change).collect(),
        warnings: applied.warnings,
    }
}

fn by_name(policies: &[PolicyDef]) -> BTreeMap<&str, &PolicyDef> {
    policies.iter().map(|policy| (policy.name.as_str(), policy)).collect()
}
