//! Gives up the attempts of a request ID, and sends its repeats on to the ID's successor.
//!
//! ```text
//!  give-up ─► home shard ─► abandoned? ─► repeat the call ─► refund its grants
//!  repeat ──► stored answer ─► abandoned? ─► refund its grants ─► moves on? ─► supersede ─► `superseded`
//!                        └► denied? ────► peek ─┬► granted ─► supersede ─► `superseded`
//!                                               └► denied ──► the peek's answer
//! ```
//!
//! The home shard ends a grant before any part is refunded, and from then on no attempt holds it. Every step is safe to
//! repeat, so a repeat finishes what an interrupted give-up has left.
//!
//! Invariant: an ID is superseded only after its refund or rollback is complete, because no later call would finish that.

use std::sync::Arc;

use quorate_client::task;
use quorate_core::reasons;
use quorate_proto::convert::limits::{self, Repeat, StoredAnswer};
use quorate_proto::v1::give_up_request::Call;
use quorate_proto::v1::handle_contents::Kind;
use quorate_proto::v1::record_options::Attempt;
use quorate_proto::{trailers, v1};
use tokio::sync::oneshot;
use tokio::time::timeout_at;
use tonic::Status;

use super::corrections::corrected;
use super::multi_shard::Outcome;
use super::records::CallId;
use super::response::{is_replayed, merge};
use super::sharded::{ChargeKind, ShardedCheck};
use crate::auth::Permission;
use crate::caps;
use crate::random::Random;
use crate::services::forward::errors::{charged, has_reason, refused};
use crate::services::forward::{Outgoing, ServiceCall};

impl ServiceCall {
    pub(super) async fn give_up(
        mut self,
        request: v1::GiveUpRequest,
        random: Arc<dyn Random>,
    ) -> Result<v1::CorrectionResponse, Status> {
        self.access.require(Permission::Refund)?;
        let (mut check, key) = match request.call {
            Some(Call::Check(v1::CheckWithId { request, call: Some(mut call) })) => {
                self.prepare_check(&mut call, request).await?
            }
            Some(Call::Reserve(v1::ReserveWithId { request, call: Some(call) })) => {
                self.prepare_reservation(call, request).await?
            }
            _ => return Err(incomplete()),
        };
        let Some(key @ CallId { attempt: Some(attempt), .. }) = key else { return Err(incomplete()) };
        let step = Outgoing::claim(key.record).with_attempt(Some(Attempt::GivesUp(attempt.number)));
        if !self.send(key.home, step).await.map_err(explain_reuse)?.record.is_abandoned {
            return Ok(v1::CorrectionResponse::default());
        }
        let key = Some(CallId { attempt: None, skips_denial: false, ..key });
        check.reserve_refund(key);
        // The refund outlasts the call. On several shards, a try that runs out of time would make the next one longer.
        let (deadline, (report, refunded)) = (self.deadline, oneshot::channel());
        self.deadline += caps::ROLLBACK_TIMEOUT;
        task::spawn(async move {
            let refund = async {
                let (check, outcomes) = self.execute(check, key, &*random).await?;
                if !outcomes.iter().all(Outcome::is_allowed) && outcomes.iter().any(Outcome::awaits_rollback) {
                    return Err(Status::unavailable("the denial is not yet rolled back; repeat the give-up"));
                }
                self.refund_abandoned(&check, &outcomes).await
            };
            drop(report.send(refund.await));
        });
        let refunded = timeout_at(deadline, refunded).await.ok().and_then(Result::ok);
        let unfinished = || Err(Status::unavailable("the grant is given up, but not yet refunded; repeat the give-up"));
        refunded.unwrap_or_else(unfinished).map_err(|status| charged(status, true))
    }

    /// Returns how the grant with this `decision` has ended, if it has. Fails as superseded if the call must move on.
    /// For middleware, brings a stored denial up to date.
    pub(super) async fn review_repeat(
        &mut self,
        key: CallId,
        (check, outcomes): (&ShardedCheck, &[Outcome]),
        decision: &mut v1::CheckResponse,
        random: &dyn Random,
    ) -> Result<Option<v1::Ended>, Status> {
        let mut ended = self.ended(check, outcomes, decision).await?;
        let is_abandoned = check.record.is_abandoned;
        if is_abandoned && decision.allowed && !ended.as_ref().is_some_and(v1::Ended::is_refunded_in_full) {
            let finished = Box::pin(self.finish_give_up(key, (check, outcomes), decision, random)).await;
            ended = finished.map_err(|status| charged(status, true))?;
        }
        let Some(attempt) = key.attempt.filter(|attempt| attempt.moves_on) else { return Ok(ended) };
        if quorate_core::planted!(RepeatServedOnRefundedGrant) && is_abandoned && decision.allowed {
            return Ok(None);
        }
        let stored = if decision.allowed {
            StoredAnswer::Grant { ended: ended.as_ref(), is_abandoned }
        } else if outcomes.iter().filter_map(Outcome::decided).any(|part| part.replayed && !part.answer.allowed) {
            StoredAnswer::Denial { is_finished: is_finished_denial(outcomes, decision) }
        } else {
            return Ok(ended);
        };
        if quorate_core::planted!(TopUpKeepsStoredDenial)
            && attempt.after_lapsed_denial
            && decision.limits.iter().any(|limit| limit.credits.is_some())
            && !decision.allowed
        {
            return Ok(ended);
        }
        let peeked = match limits::treat_repeat(attempt, stored) {
            Repeat::Replay => return Ok(ended),
            Repeat::MoveOn => return Err(Box::pin(self.supersede(key, check)).await),
            Repeat::Peek => Box::pin(self.peek_again(check)).await,
            Repeat::ReplayAged => None,
        };
        if quorate_core::planted!(DeniedPeekMovesOn) && peeked.is_some() {
            return Err(Box::pin(self.supersede(key, check)).await);
        }
        if limits::refresh_denial(decision, peeked, check.record.now) {
            return Err(Box::pin(self.supersede(key, check)).await);
        }
        Ok(ended)
    }

    /// Returns the decision that `check` would get now, unless the peek fails.
    ///
    /// It takes at most half of the time left, so that the stored denial reaches the caller before a fallback can allow the call.
    async fn peek_again(&self, check: &ShardedCheck) -> Option<v1::CheckResponse> {
        let mut call = self.clone();
        call.deadline -= self.time_left() / 2;
        let (check, outcomes) = timeout_at(call.deadline, call.peek(check.clone())).await.ok()?.ok()?;
        Some(merge(&check, &outcomes))
    }

    /// Marks the stored answer to `check` as superseded. Returns the error that sends the caller on, or else the failure.
    async fn supersede(&self, key: CallId, check: &ShardedCheck) -> Status {
        let step = Outgoing::claim(key.record).with_attempt(Some(Attempt::SupersedesUs(check.record.now.0)));
        self.send(key.home, step).await.err().unwrap_or_else(|| refused(trailers::SUPERSEDED, reasons::SUPERSEDED))
    }

    /// Refunds an abandoned grant, and reads what stays charged.
    async fn finish_give_up(
        &mut self,
        key: CallId,
        (check, outcomes): (&ShardedCheck, &[Outcome]),
        decision: &v1::CheckResponse,
        random: &dyn Random,
    ) -> Result<Option<v1::Ended>, Status> {
        self.refund_abandoned(check, outcomes).await?;
        let (check, again) = self.execute(check.clone(), Some(key), random).await?;
        if !is_replayed(&again) {
            return Err(Status::unavailable("the stored answer has just expired; repeat the call"));
        }
        self.ended(&check, &again, decision).await
    }

    /// Refunds a grant, unless it is a denial, or a reservation that was settled or has expired.
    async fn refund_abandoned(
        &self,
        check: &ShardedCheck,
        outcomes: &[Outcome],
    ) -> Result<v1::CorrectionResponse, Status> {
        if quorate_core::planted!(GiveUpRefundsFirstPart)
            && matches!(check.kind, ChargeKind::Check { .. })
            && outcomes.iter().all(Outcome::is_allowed)
        {
            return Ok(corrected(&self.refund_parts(check, &outcomes[..1]).await?).0);
        }
        let ChargeKind::Reserve { ttl, .. } = check.kind else {
            return Ok(corrected(&self.refund_parts(check, outcomes).await?).0);
        };
        if !outcomes.iter().all(Outcome::is_allowed) {
            return Ok(v1::CorrectionResponse::default());
        }
        let handle = self.issue(Kind::Reservation, ttl, check, outcomes, Vec::new()).text;
        let is_over =
            |status| has_reason(status, trailers::HANDLE_SPENT) || has_reason(status, trailers::HANDLE_EXPIRED);
        match Box::pin(self.clone().refund(v1::HandleRequest { handle, ..Default::default() })).await {
            Err(ref status) if is_over(status) => Ok(v1::CorrectionResponse::default()),
            refunded => Ok(refunded?.0),
        }
    }
}

fn incomplete() -> Status {
    Status::invalid_argument("the give-up needs a check or a reservation, with its request ID and attempt")
}

fn explain_reuse(status: Status) -> Status {
    if !has_reason(&status, trailers::KEY_REUSED) {
        return status;
    }
    refused(trailers::KEY_REUSED, "the request ID belongs to another call; give up with the call's original content")
}

/// Returns whether no part of `denial` is charged, or can still be.
fn is_finished_denial(outcomes: &[Outcome], denial: &v1::CheckResponse) -> bool {
    outcomes.iter().all(|outcome| outcome.decided().is_some() || outcome.is_divided())
        && denial.limits.iter().all(|limit| !limit.charged)
}
