//! Tells `quorate credits recover` about the cluster's restores and erasures, without the right to read the audit log.

use quorate_proto::convert::keys::check_key;
use quorate_proto::v1;
use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::caps;
use crate::services::forward::ServiceCall;

impl ServiceCall {
    pub(super) async fn describe_recovery(
        mut self,
        request: v1::CreditsRecoveryRequest,
    ) -> Result<v1::CreditsRecoveryResponse, Status> {
        if let Some(named) = &request.key {
            self.access.permit_policy(&named.policy)?;
            check_key(&named.key)?;
        }
        Box::pin(self.catch_up()).await?;
        // The control leader records the end of a gap soon after the start. Changes that are sent before that would seem to
        // be from the gap.
        let give_up = Instant::now() + self.time_left() / 2;
        while self.state.end_of_gap(0).is_some() && Instant::now() < give_up {
            sleep(caps::ADMIN_RETRY_DELAY).await;
            Box::pin(self.catch_up()).await?;
        }
        let now_us = self.now().0;
        let mut gaps = Vec::new();
        for gap in self.state.gaps() {
            let restore_us = if gap.end == i64::MAX { now_us.max(gap.start) } else { gap.end };
            gaps.push(v1::RestoreGap { backup_us: gap.start, restore_us });
        }
        let erased_at_us = request.key.and_then(|named| self.state.last_erasure_us(&named.policy, &named.key));
        Ok(v1::CreditsRecoveryResponse { gaps, now_us, policies: self.policies_with_credits(), erased_at_us })
    }

    /// Returns the names of the policies with `credits` that the caller may use.
    pub(super) fn policies_with_credits(&self) -> Vec<String> {
        let scope = self.access.scope();
        let policies = self.state.policy_defs().iter().filter(|policy| policy.credits && scope.covers(&policy.name));
        policies.map(|policy| policy.name.to_string()).collect()
    }
}
