//! Tells `quorate credits recover` about the cluster's restores, erasures and lots, without the right to read the audit log.

use quorate_proto::convert::keys::{check_key, check_keys};
use quorate_proto::v1::{self, keys_call};
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::credits::{ensure_credits, still_with_credits};
use crate::caps;
use crate::services::forward::{Served, ServiceCall, ShardLeader};
use crate::services::keys::batch::{Batch, all_or_error};

impl Batch for v1::CreditsRecoveryRequest {
    /// `None` if the reply had no room.
    type Change = Option<v1::KeyCredits>;
    const NOUN: &str = "keys";

    fn keys(&self) -> Vec<&str> {
        self.keys.iter().map(String::as_str).collect()
    }

    fn part(&self, indexes: &[usize]) -> keys_call::Call {
        let keys = indexes.iter().map(|at| self.keys[*at].clone()).collect();
        keys_call::Call::Wallets(Self { key: None, policy: self.policy.clone(), keys })
    }

    fn outcome(reply: &v1::KeysReply, nth: usize) -> Option<Result<Self::Change, &v1::Error>> {
        let outcome = reply.wallets.get(nth)?;
        Some(outcome.error.as_ref().map_or_else(|| Ok(outcome.credits.clone()), Err))
    }
}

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
        let wallets = if request.keys.is_empty() { Vec::new() } else { Box::pin(self.wallets(&request)).await? };
        let erased_at_us = request.key.and_then(|named| self.state.last_erasure_us(&named.policy, &named.key));
        Ok(v1::CreditsRecoveryResponse { gaps, now_us, policies: self.policies_with_credits(), erased_at_us, wallets })
    }

    /// Returns the wallets of as many of the first requested keys as fit into an answer.
    async fn wallets(&mut self, request: &v1::CreditsRecoveryRequest) -> Result<Vec<v1::RecoveredWallet>, Status> {
        self.access.permit_policy(&request.policy)?;
        check_keys(&request.keys)?;
        self.validated(|state| ensure_credits(state, &request.policy)).await?;
        let all = all_or_error::<v1::CreditsRecoveryRequest>(self.write(request).await?, true)?;
        let mut lots = 0;
        let wallet = |(key, credits): (&String, Option<v1::KeyCredits>)| {
            let credits = credits.filter(|_| lots < caps::LOTS_PER_ANSWER)?;
            lots += credits.lots.len();
            let erased_at_us = self.state.last_erasure_us(&request.policy, key);
            Some(v1::RecoveredWallet { credits: Some(credits), erased_at_us })
        };
        Ok(request.keys.iter().zip(all).map_while(wallet).collect())
    }

    /// Returns the names of the policies with `credits` that the caller may use.
    pub(super) fn policies_with_credits(&self) -> Vec<String> {
        let scope = self.access.scope();
        let policies = self.state.policy_defs().iter().filter(|policy| policy.credits && scope.covers(&policy.name));
        policies.map(|policy| policy.name.to_string()).collect()
    }
}

impl ShardLeader<'_> {
    pub(crate) async fn read_wallets(&self, request: &v1::CreditsRecoveryRequest) -> Served {
        self.tick().await?;
        let policy = still_with_credits(&self.reader().policies(), &request.policy)?.id;
        let mut lots = 0;
        let outcome = |key: &String| {
            if lots >= caps::LOTS_PER_ANSWER {
                return v1::WalletOutcome::default();
            }
            let read = self.read_key(key, |view| {
                Ok(view.shard.billing().key_credits(view.now, policy, view.fingerprint(policy, key), key))
            });
            match read {
                Ok(credits) => {
                    lots += credits.as_ref().map_or(0, |credits| credits.lots.len());
                    v1::WalletOutcome { credits: credits.map(Into::into), error: None }
                }
                Err(error) => v1::WalletOutcome { credits: None, error: Some(error) },
            }
        };
        Ok(v1::KeysReply { wallets: request.keys.iter().map(outcome).collect(), ..Default::default() })
    }
}
