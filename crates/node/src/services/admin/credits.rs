//! Refuses a policy change that would discard the balances of keys.
//!
//! The control group does not know the keys, so the shards are asked first. A balance that arises between that and the
//! commit is lost.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_core::PolicyDefs;
use tokio::time::Instant;
use tonic::Status;

use super::{Admin, Cluster, catch_up};
use crate::auth::Access;
use crate::caps;
use crate::control::PutPolicies;

const DISCARD: &str = "discard the balances with `--discard-credits` (`discard_credits` in the API)";

impl<C: Cluster> Admin<C> {
    /// Fails if `put` would discard a balance, or if the shards cannot rule that out within half of `timeout`.
    pub(super) async fn ensure_balances_stay(&self, put: &PutPolicies, timeout: Duration) -> Result<(), Status> {
        let deadline = Instant::now() + timeout / 2;
        if self.keys.is_some() {
            // A node that lags may not know yet that a policy has credits.
            catch_up::before_read(&*self.cluster, &Access::default(), caps::CATCH_UP_TIMEOUT.min(timeout / 4)).await?;
        }
        let Some(state) = self.cluster.state() else { return Ok(()) };
        for name in losing_credits(state.policy_defs(), put)? {
            let keys = self.keys.as_ref().ok_or_else(|| Status::unavailable("this node cannot read balances"))?;
            let call = keys.forwarder.own_call(Arc::clone(&state), deadline);
            let has_balances = Box::pin(call.has_balances(name)).await.map_err(|status| {
                let cause = status.message().split(';').next().unwrap_or_default();
                Status::unavailable(format!(
                    "cannot tell whether keys have balances under policy {name:?}: {cause}; nothing was changed: \
                     retry, or check `quorate credits ls {name}` and {DISCARD}"
                ))
            })?;
            if has_balances {
                return Err(Status::invalid_argument(format!(
                    "keys still have balances under policy {name:?} (`quorate credits ls {name}` lists them); nothing \
                     was changed: keep the policy with credits = true, or {DISCARD}"
                )));
            }
        }
        Ok(())
    }
}

/// Returns the names of the policies that have `credits`, and that `put` removes or leaves without them.
fn losing_credits<'a>(current: &'a PolicyDefs, put: &PutPolicies) -> Result<Vec<&'a str>, Status> {
    let written = put.defs().map_err(|error| Status::invalid_argument(error.to_string()))?;
    let mut keeps_credits: BTreeMap<String, bool> =
        written.into_iter().map(|policy| (policy.name, policy.credits)).collect();
    keeps_credits.extend(put.remove.iter().map(|name| (name.clone(), false)));
    let names = current.iter().filter(|policy| policy.credits).map(|policy| policy.name.as_str());
    Ok(names.filter(|name| keeps_credits.get(*name).map_or(put.prune, |keeps| !keeps)).collect())
}
