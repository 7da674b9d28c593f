//! A call on several shards that is likely to be denied peeks first, so that it has no units in flight.
//!
//! A call with an ID never does, because a repeat must find its grant.

use std::time::Duration;

use futures::future::join_all;
use quorate_proto::convert::limits::to_us;
use tokio::time::Instant;
use tonic::Status;

use super::execute::Decisions;
use super::multi_shard::Outcome;
use super::records::Scope;
use super::sharded::{Ask, ShardedCheck};
use crate::random::Random;
use crate::services::forward::{Denials, RetrySafety, ServiceCall};

impl ServiceCall {
    /// Decides a check on several shards that has no ID.
    pub(super) async fn run_without_id(
        &mut self,
        check: ShardedCheck,
        random: &dyn Random,
    ) -> Result<Decisions, Status> {
        let started = Instant::now();
        if self.denied_keys().contains_any(table_hashes(&check), started) {
            if let Some(outcomes) = self.precheck(&check, started + self.time_left() / 2).await {
                self.remember_denials(&check, &outcomes, started);
                return Ok((check, outcomes));
            }
            // If this attempt fails, the next one gets its whole deadline.
            self.denied_keys().remove(table_hashes(&check));
        }
        let scope = Scope::private(random, self.now(), check.layout);
        let (check, outcomes) = self.run_rounds(check, scope, 0).await?;
        // A call that had no time for its rollback would have none for a precheck.
        if Instant::now() < self.deadline {
            self.remember_denials(&check, &outcomes, started);
        }
        Ok((check, outcomes))
    }

    /// Peeks at all parts until `deadline`. Returns their outcomes if those are the answer to the call.
    async fn precheck(&self, check: &ShardedCheck, deadline: Instant) -> Option<Vec<Outcome>> {
        let mut call = self.clone();
        call.deadline = deadline;
        let peeks = check.parts.iter().map(|part| {
            call.decide(check, part, part.hash, Ask::Precheck, RetrySafety::Idempotent, Denials::default())
        });
        let peeked = join_all(peeks).await;
        let answers = || peeked.iter().flatten().map(|part| &part.answer);
        let is_final = answers().any(|answer| !answer.allowed)
            && !answers().any(|answer| answer.may_start_block(self.state.policy_defs()));
        is_final.then(|| peeked.into_iter().map(|part| part.map_or_else(Outcome::Failed, Outcome::Peeked)).collect())
    }

    fn remember_denials(&self, check: &ShardedCheck, outcomes: &[Outcome], sent: Instant) {
        for (part, outcome) in check.parts.iter().zip(outcomes) {
            let Some(decided) = outcome.decided() else { continue };
            for (limit, answer) in part.answers(decided).filter(|(_, answer)| !answer.allowed && !answer.shadow) {
                let wait = answer.retry_after.map(|wait| Duration::from_micros(to_us(wait)));
                self.denied_keys().insert(limit.fingerprint.table, sent, wait);
            }
        }
    }
}

fn table_hashes(check: &ShardedCheck) -> impl Iterator<Item = u64> {
    check.parts.iter().flat_map(|part| &part.limits).map(|limit| limit.fingerprint.table)
}
