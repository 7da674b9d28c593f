//! Keeps the records of denied calls within their quota, so that they never crowd out grants.
//!
//! A claim or a part is stored before the call's verdict is known. If the call is not granted, its node moves those
//! records to the quota afterward. While the quota is used up, a shard refuses such *provisional* records, and the node
//! sends them again only if a peek shows that the call would be granted.

use futures::future::join_all;
use quorate_client::task;
use quorate_core::IdempotencyKey;
use quorate_proto::trailers;
use quorate_proto::v1::record_options::Class;
use tokio::time::Instant;
use tonic::Status;

use super::multi_shard::Outcome;
use super::records::{CallId, Scope};
use super::sharded::ShardedCheck;
use crate::caps;
use crate::services::forward::errors::{has_reason, may_have_charged};
use crate::services::forward::{Denials, Outgoing, ServiceCall};

impl ServiceCall {
    /// Returns whether a provisional command may have failed with `status` only because of the quota.
    pub(super) fn may_be_over_quota(&self, status: &Status) -> bool {
        has_reason(status, trailers::IDEMPOTENCY_FULL) && !may_have_charged(status)
    }

    /// Claims `key` for `check`, unless denials have used their quota and the check would be one more.
    pub(super) async fn claim_for(&mut self, check: &ShardedCheck, key: CallId) -> Result<Scope, Status> {
        let has_verdict = check.parts.len() > 1;
        match self.claim(key, has_verdict, Denials { provisional: true, skip: false }).await {
            Err(status) if self.may_be_over_quota(&status) => {
                let (_, peeked) = Box::pin(self.peek(check.clone())).await?;
                if !peeked.iter().all(Outcome::is_allowed) {
                    return Err(status);
                }
                self.claim(key, has_verdict, Denials::default()).await
            }
            claimed => claimed,
        }
    }

    /// Moves `records` to the quota of denials, in the background. Each comes with the hash of its shard.
    pub(super) fn count_as_denied(&self, records: Vec<(u64, IdempotencyKey)>) {
        if records.is_empty() {
            return;
        }
        let mut call = self.clone();
        call.deadline = Instant::now() + caps::RECLASSIFY_TIMEOUT;
        task::spawn(async move {
            // After a failure, a record only goes on counting as that of a grant.
            let moves = records
                .into_iter()
                .map(|(hash, record)| call.send(hash, Outgoing::look_up(record).in_class(Class::Denial)));
            join_all(moves).await;
        });
    }
}

/// Returns whether a call with this `result` leaves new records that serve no grant.
pub(super) fn is_wasted(result: Result<&[Outcome], &Status>) -> bool {
    match result {
        Ok(outcomes) => outcomes.iter().filter_map(Outcome::decided).any(|part| !part.answer.allowed && !part.replayed),
        Err(status) => [trailers::IDEMPOTENCY_FULL, trailers::TABLE_FULL, trailers::COST_ABOVE_MAX]
            .iter()
            .any(|reason| has_reason(status, reason)),
    }
}
