//! A check or a reservation on several shards, made so that any number of repeats, on any nodes, reach one answer.
//!
//! ```text
//!                                ┌─ a part denies ──────────────────────────► refund the others: denied
//!  round n: execute each part ───┼─ all allow ─► commit ─┬─ stands ─────────► allowed
//!                                │                       └─ was aborted ────► refund all, then round n + 1
//!                                └─ a part fails ─► abort ─┬─ stands ───────► refund the others: error
//!                                                          └─ was committed ► error
//! ```
//!
//! Every step has an idempotency record, so a repeat sees the same decisions and finishes what an interrupted call has
//! left. Commit and abort share one record on the key's home shard, so the first of them stands. A round reserves
//! that record before it begins, and each grant that of its refund, so a full shard cannot keep a round from ending.
//!
//! A round's claim keeps the layout that divides it. If a split has divided one of its parts, it is aborted and the next
//! round begins.
//!
//! Invariant: a round that a repeat can reach is refunded only if a stored denial or a stored abort shows that no call can report it as
//! allowed.
//!
//! A rollback cannot lower a recorded total that is final, or was reset. Such a limit is *kept*: the answer reports it as
//! charged, and later rounds ask it for nothing.
//!
//! As in the client, the check is not atomic: until its refund, a charge can cause other checks to be denied. A leaky
//! bucket can only release the last slot of its queue, and units in flight could start a block. So a part with either is
//! *deferred*: it is first peeked at, and charged last. An earlier attempt may have deferred other parts, under another policy or
//! release, so a repeat looks up the charge of each part that it defers.

use std::sync::Arc;

use futures::future::{join, join_all, try_join_all};
use quorate_client::task;
use quorate_core::{IdempotencyKey, Micros};
use quorate_proto::convert::receipt_to_wire;
use quorate_proto::{trailers, v1};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Status};

use super::execute::Decisions;
use super::records::{Scope, Step};
use super::sharded::{Ask, Decided, Part, ShardedCheck};
use crate::caps;
use crate::services::forward::errors::{DIVIDED, charged, has_reason, is_record_expired, may_have_charged};
use crate::services::forward::{Denials, Outgoing, RetrySafety, ServiceCall};

/// The state of one part in a round.
#[derive(Clone)]
pub(super) enum Outcome {
    Decided(Decided),
    /// The part was only peeked at.
    Peeked(Decided),
    /// The part was granted, and has been refunded, but for the limits with these ordinals, whose totals keep their charges.
    Refunded(Decided, Vec<u16>),
    Failed(Status),
}

impl Outcome {
    pub(super) fn decided(&self) -> Option<&Decided> {
        match self {
            Outcome::Decided(decided) | Outcome::Peeked(decided) | Outcome::Refunded(decided, _) => Some(decided),
            Outcome::Failed(_) => None,
        }
    }

    pub(super) fn is_allowed(&self) -> bool {
        self.decided().is_some_and(|decided| decided.answer.allowed)
    }

    /// Returns whether a split has divided the part, so that no call has executed it or ever will.
    pub(super) fn is_divided(&self) -> bool {
        matches!(self, Outcome::Failed(status) if has_reason(status, DIVIDED))
    }

    /// Returns whether this call or an earlier one may have left a charge for the part, which a repeat can refund.
    pub(super) fn awaits_rollback(&self) -> bool {
        let is_unreachable = matches!(self, Outcome::Failed(status) if status.code() == Code::Unavailable);
        self.may_be_charged() || (is_unreachable && !self.is_divided())
    }

    /// Returns whether the part has, or may have, a charge that is not refunded.
    fn may_be_charged(&self) -> bool {
        match self {
            Outcome::Decided(decided) => decided.answer.limits.iter().any(|limit| limit.charged),
            Outcome::Peeked(_) | Outcome::Refunded(..) => false,
            Outcome::Failed(status) => may_have_charged(status),
        }
    }
}

/// One attempt to charge all parts.
struct Round {
    call: ServiceCall,
    check: Arc<ShardedCheck>,
    scope: Scope,
    number: u8,
    /// The receipt of the claim that has reserved the record of the round's verdict.
    claim: Option<v1::Receipt>,
}

impl ServiceCall {
    /// Runs a check on several shards, from round `first` on.
    pub(super) async fn run_rounds(
        &mut self,
        mut check: ShardedCheck,
        mut scope: Scope,
        first: u8,
    ) -> Result<Decisions, Status> {
        // A part can be rolled back while its scope lasts, and its handle may be issued that late.
        check.correctable_for = Some(Micros(scope.ttl.0 + check.correctable_for.map_or(0, |ttl| ttl.0)));
        for number in first..caps::CHECK_ROUNDS {
            let (claim, layout) = self.begin_round(&scope, number).await.map_err(|it| charged(it, check.has_kept()))?;
            check = self.divide(check, layout)?;
            let round = Round { call: self.clone(), check: Arc::new(check.clone()), scope, number, claim };
            // An unresponsive shard must leave time to refund the others before the response.
            let mut outcomes = round.until(self.deadline - self.time_left() / 4).execute_all().await;
            if outcomes.iter().any(|outcome| matches!(outcome, Outcome::Decided(_)) && !outcome.is_allowed()) {
                round.roll_back(&mut outcomes, false).await;
                check.keep(&outcomes);
                return Ok((check, outcomes));
            }
            let failures = outcomes.iter().filter_map(|outcome| match outcome {
                Outcome::Failed(status) => Some(status),
                _ => None,
            });
            // A divided part or a full shard has no stored answer. Any other failure may hide a denial, which would end the
            // check in this round, so it takes precedence.
            let reasons = [DIVIDED, trailers::IDEMPOTENCY_FULL, trailers::TABLE_FULL];
            let failure = failures.min_by_key(|status| reasons.map(|reason| has_reason(status, reason))).cloned();
            let failure = match failure {
                Some(failure) => Some(failure),
                None => match round.record_verdict(Step::Commit).await {
                    Ok(true) => return Ok((check, outcomes)),
                    Ok(false) => None,
                    Err(failure) => Some(failure),
                },
            };
            round.roll_back(&mut outcomes, failure.is_some()).await;
            check.keep(&outcomes);
            let is_divided = failure.as_ref().is_some_and(|status| has_reason(status, DIVIDED));
            match (failure.filter(|_| !is_divided), outcomes.iter().any(Outcome::may_be_charged)) {
                // The clock of a node that has just started may be far behind.
                (Some(failure), false) if scope.ends_by_clock && is_record_expired(&failure) => {
                    let times = try_join_all(check.parts.iter().map(|part| self.shard_time(part.hash))).await;
                    let times = times.map_err(|status| charged(status, check.has_kept()))?;
                    scope.restart_at(times.into_iter().max().expect("a part has failed"));
                }
                (Some(failure), is_charged) => return Err(charged(failure, is_charged || check.has_kept())),
                (None, true) => {
                    let problem = "an interrupted attempt of this check could not be refunded in time; repeat the call";
                    return Err(charged(Status::unavailable(problem), true));
                }
                (None, false) if is_divided => {
                    let has_kept = check.has_kept();
                    check = self.divide_again(check).await.map_err(|status| charged(status, has_kept))?;
                }
                (None, false) => {}
            }
        }
        if check.has_kept() {
            return Err(charged(
                Status::aborted("the check was interrupted too often, and an ended total keeps its charge"),
                true,
            ));
        }
        Err(Status::aborted("the check was interrupted too often, and charged nothing; use a new idempotency key"))
    }

    /// Reserves the record of a round's verdict. Returns the receipt that names it, and the round's layout. The key's own
    /// claim has done so for the first round.
    async fn begin_round(&mut self, scope: &Scope, number: u8) -> Result<(Option<v1::Receipt>, u32), Status> {
        let Some(home) = scope.home else { return Ok((None, self.state.layout())) };
        if number == 0 {
            return Ok((scope.claim, scope.layout));
        }
        let record = scope.record(Step::Begin, number, self.shard_in(scope.layout, home)?);
        let claimed = self.send(home, Outgoing::claim(record).reserving(Some(scope.ttl))).await?;
        self.await_layout(claimed.layout).await?;
        Ok((Some(receipt_to_wire(&claimed.receipt)), claimed.layout))
    }
}

impl Round {
    /// Returns the same round with another deadline.
    fn until(&self, deadline: Instant) -> Round {
        let mut call = self.call.clone();
        call.deadline = deadline;
        Round { call, check: Arc::clone(&self.check), ..*self }
    }

    fn retry_safety(&self, step: Step, part: &Part) -> RetrySafety {
        let record = self.scope.record(step, self.number, part.shard);
        if self.scope.ends_by_clock {
            RetrySafety::DeduplicatedByClock(record)
        } else {
            RetrySafety::Deduplicated(record)
        }
    }

    async fn execute_all(&self) -> Vec<Outcome> {
        // No other call shares a private scope, so nothing needs its denials.
        let denials = Denials { skip: self.scope.home.is_none(), provisional: false };
        let first_steps = self.check.parts.iter().map(|part| async move {
            let denials = Denials { provisional: true, ..denials };
            let outcome = if part.is_deferred() {
                Box::pin(self.start_deferred(part, denials)).await
            } else {
                self.execute(part, denials).await
            };
            match outcome {
                Outcome::Failed(full) if self.call.may_be_over_quota(&full) => {
                    (Box::pin(self.peek(part, RetrySafety::Idempotent, Denials::default())).await, Some(full))
                }
                outcome => (outcome, None),
            }
        });
        let (mut outcomes, refusals): (Vec<_>, Vec<_>) = join_all(first_steps).await.into_iter().unzip();
        let mut peeked: Vec<usize> =
            (0..outcomes.len()).filter(|at| matches!(outcomes[*at], Outcome::Peeked(_))).collect();
        peeked.sort_by_key(|at| (outcomes[*at].is_allowed(), self.check.parts[*at].may_block()));
        for at in peeked {
            // A peek only sets the order. The denial that counts, and that starts a block, is that of the check itself.
            if !outcomes[at].is_allowed() || outcomes.iter().all(Outcome::is_allowed) {
                outcomes[at] = self.execute(&self.check.parts[at], denials).await;
            }
        }
        // A peek without a record must not be part of an answer that a repeat has to get too.
        for (outcome, full) in outcomes.iter_mut().zip(refusals) {
            if let (Outcome::Peeked(_), Some(full), Some(_)) = (&outcome, full, self.scope.home) {
                *outcome = Outcome::Failed(full);
            }
        }
        outcomes
    }

    /// Peeks at a deferred part. Executes it if the peek denies, or if an earlier attempt has done so.
    async fn start_deferred(&self, part: &Part, denials: Denials) -> Outcome {
        // Only a repeat needs the peek's record.
        let safety =
            if self.scope.home.is_some() { self.retry_safety(Step::Peek, part) } else { RetrySafety::Idempotent };
        match join(self.peek(part, safety, denials), self.was_executed(part)).await {
            (_, Err(status)) => Outcome::Failed(status),
            (_, Ok(true)) => self.execute(part, denials).await,
            (Outcome::Peeked(peeked), _) if !peeked.answer.allowed => self.execute(part, denials).await,
            (peeked, _) => peeked,
        }
    }

    /// Returns whether an earlier attempt has stored the decision on `part` in this round.
    async fn was_executed(&self, part: &Part) -> Result<bool, Status> {
        if !self.scope.is_repeat {
            return Ok(false);
        }
        let record = self.scope.record(Step::Execute, self.number, part.shard);
        let found = self.call.send(part.hash, Outgoing::look_up(record)).await;
        Ok(found.map_err(|status| charged(status, false))?.replayed)
    }

    async fn peek(&self, part: &Part, safety: RetrySafety, denials: Denials) -> Outcome {
        let peeked = self.call.decide(&self.check, part, part.hash, Ask::Peek, safety, denials).await;
        peeked.map_or_else(Outcome::Failed, Outcome::Peeked)
    }

    async fn execute(&self, part: &Part, denials: Denials) -> Outcome {
        let safety = self.retry_safety(Step::Execute, part);
        let decided = self.call.decide(&self.check, part, part.hash, Ask::Charge, safety, denials).await;
        decided.map_or_else(Outcome::Failed, Outcome::Decided)
    }

    /// Commits or aborts the round. Returns false if another call has done the opposite.
    async fn record_verdict(&self, verdict: Step) -> Result<bool, Status> {
        let Some(home) = self.scope.home else { return Ok(true) };
        let record = self.scope.record(verdict, self.number, self.call.shard_in(self.scope.layout, home)?);
        match self.call.send(home, Outgoing::claim(record).following(self.claim)).await {
            Ok(_) => Ok(true),
            Err(status) if has_reason(&status, trailers::HANDLE_SPENT) => Ok(false),
            Err(status) => Err(status),
        }
    }

    /// Refunds every part that may be charged, if necessary after aborting the round. Waits for the known grants until
    /// the call's deadline. The rest goes on in the background.
    async fn roll_back(&self, outcomes: &mut Vec<Outcome>, needs_abort: bool) {
        self.call.count_as_denied(self.new_grants(outcomes));
        if !outcomes.iter().any(Outcome::may_be_charged) {
            return;
        }
        let (round, before) = (self.until(self.call.deadline + caps::ROLLBACK_TIMEOUT), outcomes.clone());
        let (report, refunded) = oneshot::channel();
        task::spawn(async move {
            let mut may_refund = if needs_abort { round.record_verdict(Step::Abort).await } else { Ok(true) };
            if quorate_core::planted!(CommittedRoundRefunded) {
                may_refund = may_refund.map(|_| true);
            }
            let Ok(true) = may_refund else { return };
            let (round, parts) = (&round, || round.check.parts.iter().zip(&before));
            let known = join_all(parts().map(|(part, outcome)| round.refund(part, outcome.clone())));
            let unknown = parts().filter(|(_, outcome)| outcome.decided().is_none() && outcome.may_be_charged());
            let unknown = unknown.map(|(part, _)| async move {
                round.refund(part, round.execute(part, Denials::default()).await).await
            });
            // The receiver is gone after the call's deadline.
            join(async { drop(report.send(known.await)) }, join_all(unknown)).await;
        });
        if let Ok(Ok(refunded)) = timeout_at(self.call.deadline, refunded).await {
            *outcomes = refunded;
        }
    }

    /// Returns the records that this call has stored for the parts that allowed it, each with the hash of its shard.
    fn new_grants(&self, outcomes: &[Outcome]) -> Vec<(u64, IdempotencyKey)> {
        let mut records = Vec::new();
        for (part, outcome) in self.check.parts.iter().zip(outcomes) {
            let step = match outcome {
                _ if outcome.decided().is_none_or(|part| part.replayed || !part.answer.allowed) => continue,
                Outcome::Decided(_) => Step::Execute,
                _ if part.is_deferred() && self.scope.home.is_some() => Step::Peek,
                _ => continue,
            };
            records.push((part.hash, self.scope.record(step, self.number, part.shard)));
        }
        records
    }

    /// Refunds a part if it was granted, and returns its new outcome.
    async fn refund(&self, part: &Part, outcome: Outcome) -> Outcome {
        let Outcome::Decided(decided) = outcome else { return outcome };
        let Some(grant) = part.grant(&self.call.state, &decided, |_| true) else { return Outcome::Decided(decided) };
        let Ok(mut kept) = self.call.roll_back(grant, self.retry_safety(Step::Refund, part)).await else {
            return Outcome::Decided(decided);
        };
        if quorate_core::planted!(LateRollbackReportedDone) {
            kept.clear();
        }
        let kept =
            kept.iter().filter_map(|at| part.answers(&decided).nth(*at as usize)).map(|(_, it)| it.ordinal).collect();
        Outcome::Refunded(decided, kept)
    }
}

impl ShardedCheck {
    /// Marks the limits that the rollback of a round with these `outcomes` has kept.
    fn keep(&mut self, outcomes: &[Outcome]) {
        for (part, outcome) in self.parts.iter_mut().zip(outcomes) {
            if let Outcome::Refunded(_, kept) = outcome {
                kept.iter().for_each(|ordinal| part.limits[usize::from(*ordinal)].is_kept = true);
            }
        }
    }

    fn has_kept(&self) -> bool {
        self.parts.iter().flat_map(|part| &part.limits).any(|limit| limit.is_kept)
    }
}
