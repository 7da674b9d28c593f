//! Refuses a policy change that would remove a plan with assigned keys.
//!
//! The control group does not know the keys, so the shards are asked first. A key that is assigned between that and the
//! commit keeps its assignment, and has its policies' own numbers until a plan of that name exists again.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_proto::convert::keys::check_plan_removal;
use tokio::time::Instant;
use tonic::Status;

use super::{Admin, Cluster};
use crate::control::PutPolicies;

impl<C: Cluster> Admin<C> {
    /// Fails if `put` would remove a plan that has keys, or if the shards cannot say so within half of `timeout`.
    pub(super) async fn ensure_plans_in_use_stay(&self, put: &PutPolicies, timeout: Duration) -> Result<(), Status> {
        let Some(state) = self.cluster.state() else { return Ok(()) };
        let mut removed = state.policy_defs().plans();
        if removed.is_empty() {
            return Ok(());
        }
        let written = put.defs().map_err(|error| Status::invalid_argument(error.to_string()))?;
        let replaced: BTreeSet<&String> = written.iter().map(|policy| &policy.name).chain(&put.remove).collect();
        let kept = state.policy_defs().iter().filter(|policy| !put.prune && !replaced.contains(&policy.name));
        for limit in kept.chain(&written).flat_map(|policy| &policy.plans) {
            removed.remove(limit.plan.as_str());
        }
        if removed.is_empty() {
            return Ok(());
        }
        let keys = self.keys.as_ref().ok_or_else(|| Status::unavailable("this node cannot count the keys of plans"))?;
        let plans = keys.forwarder.own_call(Arc::clone(&state), Instant::now() + timeout / 2).plans().await?;
        plans.iter().filter(|plan| removed.contains(plan.name.as_str())).try_for_each(check_plan_removal)
    }
}
