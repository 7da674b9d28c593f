//! Refunds a check by its request ID.
//!
//! ```text
//!  repeat the check ─┬─ stored answer ─► refund its grants ─► the number of limits that changed
//!                    └─ new answer ────► refund its grants ─► handle_expired
//! ```
//!
//! Either way the ID then has an answer, so a late attempt charges nothing. A refund fills the same follow-up as that of
//! the handle.
//!
//! Invariant: a shard refuses the refund from the time at which it could have forgotten an earlier one.

use std::sync::Arc;

use quorate_core::{IdempotencyKey, Stamp};
use quorate_proto::v1::node_command::Command;
use quorate_proto::{trailers, v1};
use tonic::Status;

use super::Answered;
use super::corrections::{all, corrected};
use super::multi_shard::Outcome;
use super::records::{CallId, refund_digest};
use super::response::is_replayed;
use super::sharded::{ChargeKind, Decided, ShardedCheck};
use crate::auth::Permission;
use crate::caps;
use crate::random::Random;
use crate::services::forward::errors::{charged, may_have_charged, mismatch, refused};
use crate::services::forward::{Executed, Outgoing, RetrySafety, ServiceCall};

impl ShardedCheck {
    /// Prepares a check that is repeated only for its refund. A grant that it makes must not stay charged for lack of memory.
    pub(super) fn reserve_refund(&mut self, key: Option<CallId>) {
        if let ChargeKind::Check { .. } = self.kind {
            self.correctable_for = key.and_then(|key| key.record.retention.ttl()).max(Some(caps::REFUND_HANDLE_TTL));
        }
    }
}

impl ServiceCall {
    pub(super) async fn refund_check(
        mut self,
        wire: v1::CheckWithId,
        random: Arc<dyn Random>,
    ) -> Answered<v1::CorrectionResponse> {
        self.access.require(Permission::Refund)?;
        let (Some(id), Some(mut request @ v1::LimitsCheckRequest { peek: false, .. })) = (wire.request, wire.call)
        else {
            return Err(Status::invalid_argument("the refund needs a check that is no peek, and its request ID"));
        };
        let id = v1::RequestId { retry: true, attempt: None, ..id };
        let (mut check, key) = self.prepare_check(&mut request, Some(id)).await?;
        check.reserve_refund(key);
        let (check, outcomes) = self.execute(check, key, &*random).await?;
        let was_stored = is_replayed(&outcomes);
        let results = self.refund_parts(&check, &outcomes).await.map_err(|status| {
            let may_have_changed = !was_stored || may_have_charged(&status);
            charged(status, may_have_changed)
        })?;
        if !was_stored {
            let problem = "no answer is stored under the request ID: it has expired, or its check was denied or has not \
                           arrived; nothing was refunded, and an attempt that arrives later is not charged";
            return Err(refused(trailers::HANDLE_EXPIRED, problem));
        }
        Ok(corrected(&results))
    }

    /// Refunds each part of a granted check, once.
    pub(super) async fn refund_parts(
        &self,
        check: &ShardedCheck,
        outcomes: &[Outcome],
    ) -> Result<Vec<Executed<u32>>, Status> {
        let has_handle = matches!(check.kind, ChargeKind::Check { is_refundable: true, .. });
        let mut refunds = Vec::new();
        for (_, decided, grant) in self.grants(check, outcomes) {
            refunds.push(self.refund_part(decided, grant, has_handle));
        }
        all(refunds).await
    }

    async fn refund_part(
        &self,
        decided: &Decided,
        grant: v1::Grant,
        has_handle: bool,
    ) -> Result<Executed<u32>, Status> {
        let state = self.grant_state(decided, &grant, grant.charges[0].ring_hash).await?;
        let until = match state.and_then(|state| state.until_us) {
            Some(until) => Stamp(until),
            // Such a grant has reserved its follow-up for this long.
            None if has_handle || !decided.replayed => decided.receipt.stamp.saturating_add(caps::REFUND_HANDLE_TTL),
            None => decided.claim_until.ok_or_else(mismatch)?,
        };
        let record = IdempotencyKey::of_follow_up(&decided.receipt, refund_digest(), until);
        self.correct(Outgoing::new(Command::Refund(grant), RetrySafety::Deduplicated(record))).await
    }
}
