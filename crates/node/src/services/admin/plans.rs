//! Refuses a policy change that would remove a plan with assigned keys.
//!
//! The control group does not know the keys, so the shards are asked first. A key that is assigned between that and the
//! commit keeps its assignment, and has its policies' own numbers until a plan of that name exists again.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_core::PolicyDef;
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
        let written: Vec<PolicyDef> = put.defs().collect();
        let replaced: BTreeSet<&String> = written.iter().map(|policy| &policy.name).chain(&put.remove).collect();
        let kept = state.policy_defs().iter().filter(|policy| !put.prune && !replaced.contains(&policy.name));
        for limit in kept.chain(&written).flat_map(|policy| &policy.plans) {
            removed.remove(limit.plan.as_str());
        }
        if removed.is_empty() {
            return Ok(());
        }
        let keys = self.keys.as_ref().ok_or_else(|| Status::unavailable("this node cannot count the keys of plans"))?;
        let sizes = keys.forwarder.own_call(Arc::clone(&state), Instant::now() + timeout / 2).plan_sizes().await?;
        match sizes.iter().find(|(plan, _)| removed.contains(plan.as_str())) {
            None => Ok(()),
            Some((plan, (0, keys))) => Err(Status::invalid_argument(format!(
                "the change would remove plan {plan:?}, which keys are scheduled to get ({keys}); nothing was changed: keep \
                 the plan, or first unschedule them (`quorate plan members {plan}` lists them)"
            ))),
            Some((plan, (keys, _))) => Err(Status::invalid_argument(format!(
                "the change would remove plan {plan:?}, which still has keys ({keys}); nothing was changed: keep the plan, \
                 or first assign its keys to another (`quorate plan members {plan}` lists them)"
            ))),
        }
    }
}
