//! Fetches the policies whose time zones the warnings about anchors need.

use std::collections::BTreeSet;

use quorate_client::admin::Admin;
use quorate_core::PolicyDef;

use crate::assignments::times::WrittenAnchor;

/// Returns a warning if periods under `plan` would renew at other instants than in the anchor's own zone.
pub(super) async fn warning(admin: &Admin, plan: &str, written: &WrittenAnchor) -> Option<String> {
    if !written.anchor.is_instant() {
        return None;
    }
    written.zone_warning(plan, &Box::pin(policies(admin, Some(plan))).await)
}

/// Returns at least the policies of `plan`, or of all plans, as far as the cluster tells.
pub(super) async fn policies(admin: &Admin, plan: Option<&str>) -> Vec<PolicyDef> {
    if let Ok(all) = admin.policies().list().await {
        return all.iter().filter(|policy| !policy.plans.is_empty()).cloned().collect();
    }
    // The role `billing` may not list policies, but the explanation of any key has them.
    let mut plans = admin.plan_list().await.unwrap_or_default();
    plans.retain(|it| plan.is_none_or(|plan| plan == it.name));
    let names: BTreeSet<&String> = plans.iter().flat_map(|plan| plan.limits.keys()).collect();
    let mut found = Vec::new();
    for name in names {
        let Ok(explanation) = admin.explain("-", Some(name.as_str())).await else { break };
        found.extend(explanation.policies.into_iter().map(|report| report.def));
    }
    found
}
