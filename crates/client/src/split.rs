//! A check whose keys belong to several shards: all shards are charged concurrently, and refunded if one denies.
//!
//! ```text
//!         ┌─► shard 1: {a, b} together ─► allowed ─┐                    ┌─ all allowed ─► allowed
//!  check ─┤                                        ├─► collect results ─┤
//!         └─► shard 2: {c} ─────────────► denied ──┘                    └─ otherwise ───► refund the charges
//! ```
//!
//! Each shard's part is one atomic command, but the whole check is not atomic. Between a charge and its refund other
//! checks may be denied because of it, and it remains if the caller's process dies. No limit is ever exceeded.
//!
//! A leaky bucket can only release the last slot of its queue, and a slot does not stay last for long. So a shard with
//! a leaky bucket is first only peeked at, and is charged once no other shard can deny. With two such shards, the first
//! may have to keep its slot if the second then denies.
//!
//! That second round needs time. So if a check has a leaky bucket, an unresponsive shard may delay the others for only
//! half of the deadline, and its response is collected at the end. A shard whose policies fail closed is awaited in
//! full, because nothing can be allowed without it.
//!
//! If a shard does not respond in time, only its part goes to the fallback (`on_unavailable`). The other shards'
//! results stand, and a denial by any of them is final. If a shard has moved or is overloaded and there is time to
//! retry, the whole check is retried.
//!
//! Invariant: at every await point, every actual or possible charge is owned by a guard that refunds it when dropped.

use std::sync::Arc;

use quorate_core::{Receipt, ShardId};
use tokio::time::{Instant, sleep, timeout_at};

use crate::again::Again;
use crate::charge::Charge;
use crate::client::{Inner, decision};
use crate::decision::{DecidedBy, Decision, LimitDecision};
use crate::error::Error;
use crate::fallback::Manner;
use crate::giveback::{Held, Pending};
use crate::question::{Limit, Question};
use crate::queue::Failure;

/// Runs a validated check on every shard that it involves, retrying as `retry` allows.
pub(crate) async fn ask(
    inner: &Arc<Inner>,
    question: &mut Question<'_>,
    mut again: Again<'_>,
    deadline: Instant,
    manner: Manner,
) -> Result<Decision, Error> {
    loop {
        again.attempt();
        let groups = match inner.by_shard(question) {
            Ok(groups) => groups,
            Err(failure) => {
                again.after(failure).await?;
                continue;
            }
        };
        let answers = Answers::of(inner, groups, deadline, manner).await;
        // Refund only once it is certain that the whole check will be retried.
        if let Some(failure) = answers.worth_another_attempt()
            && let Ok(pause) = again.next(failure.again()).await
        {
            if !given_back(answers.held, deadline).await.is_empty() {
                return Err(failure.into_error().charged(true));
            }
            if let Some(pause) = pause {
                sleep(pause).await;
            }
        } else {
            return answers.decide(inner, question, deadline, manner).await;
        }
    }
}

/// The part of a check that goes to one shard.
struct Part<'a> {
    question: Question<'a>,
    /// A peek version of `spec`, which is sent first if the part would take a slot in a leaky bucket.
    look: Option<Question<'a>>,
    /// The queued command, or the reason why it was rejected immediately.
    pending: Result<Pending, Failure>,
}

impl<'a> Part<'a> {
    /// Queues the part, or its peek if it would take a slot in a leaky bucket.
    fn send(inner: &Arc<Inner>, mut question: Question<'a>, deadline: Instant) -> Part<'a> {
        let gives_place = |limit: &Limit<'_>| limit.cost > 0 && inner.gives_places(limit.policy_id());
        let is_looked_at = !question.peek && question.limits.iter().any(gives_place);
        let mut look = is_looked_at.then(|| question.clone().peek());
        let pending = Pending::submit(inner, look.as_mut().unwrap_or(&mut question), deadline, deadline, None);
        Part { question, look, pending }
    }

    /// Waits for the result of the queued command.
    async fn outcome(&mut self) -> Result<Decision, Failure> {
        let answer = match &mut self.pending {
            Ok(pending) => pending.await?,
            Err(failure) => return Err(failure.again()),
        };
        let asked = self.look.as_mut().unwrap_or(&mut self.question);
        decision(&answer, asked).map_err(Failure::Final)
    }

    /// Charges a part that was only peeked at. An unanswered peek stays queued meanwhile, so that the circuit breaker
    /// still counts its timeout.
    async fn take_place(&mut self, inner: &Arc<Inner>, deadline: Instant) -> Result<Decision, Failure> {
        inner.ask_giving_back(&mut self.question, deadline, deadline, None).await.map_err(Failure::Final)
    }
}

/// The results of all shards for one attempt.
struct Answers<'a> {
    decisions: Vec<Decision>,
    /// The charges of `decisions`, which are refunded unless the whole check is allowed.
    held: Held,
    /// The parts that their shard did not decide, with the reason.
    failed: Vec<(Question<'a>, Failure)>,
    /// The parts to finish last: first those whose peek was allowed, with its decision, then those that have no
    /// response yet.
    open: Vec<(Part<'a>, Option<Decision>)>,
    /// Whether a shard may have charged its part without responding in time.
    may_have_charged: bool,
}

impl<'a> Answers<'a> {
    async fn of(
        inner: &Arc<Inner>,
        groups: Vec<(ShardId, Question<'a>)>,
        deadline: Instant,
        manner: Manner,
    ) -> Answers<'a> {
        // Queue all parts before awaiting the first.
        let parts: Vec<Part<'_>> = groups.into_iter().map(|(_, group)| Part::send(inner, group, deadline)).collect();
        let (decisions, held) = (Vec::with_capacity(parts.len()), Held::new(inner, None));
        let mut answers = Answers { decisions, held, failed: Vec::new(), open: Vec::new(), may_have_charged: false };
        let now = Instant::now();
        let half = now + deadline.saturating_duration_since(now) / 2;
        let half = parts.iter().any(|part| part.look.is_some()).then_some(half);
        for mut part in parts {
            let outcome = match half.filter(|_| inner.may_grant(&part.question, manner)) {
                Some(half) => timeout_at(half, part.outcome()).await.ok(),
                None => Some(part.outcome().await),
            };
            match outcome {
                Some(Ok(seen)) if part.look.is_some() && seen.allowed => answers.open.push((part, Some(seen))),
                Some(outcome) => answers.add(part.question, outcome),
                None => {
                    answers.may_have_charged |= part.look.is_none();
                    answers.open.push((part, None));
                }
            }
        }
        answers.open.sort_by_key(|(_, seen)| seen.is_none());
        answers
    }

    fn add(&mut self, part: Question<'a>, outcome: Result<Decision, Failure>) {
        match outcome {
            Ok(decision) => {
                self.held.add(Charge::of(&decision));
                self.decisions.push(decision);
            }
            Err(failure) => {
                self.may_have_charged |= failure.may_have_charged();
                self.failed.push((part, failure));
            }
        }
    }

    fn is_denied(&self) -> bool {
        self.decisions.iter().any(|decision| !decision.allowed)
    }

    /// Returns a failure that justifies retrying the whole check. Returns `None` if there is none, if a shard has
    /// already denied the check, or if a part may have been charged.
    fn worth_another_attempt(&self) -> Option<Failure> {
        if self.is_denied() || self.may_have_charged {
            return None;
        }
        self.failed.iter().find_map(|(_, failure)| match failure {
            Failure::Moved(_) | Failure::Refused(_) => Some(failure.again()),
            Failure::Final(_) => None,
        })
    }

    /// Finishes all parts and returns the decision for the whole check. Refunds the charges unless it is allowed.
    async fn decide(
        mut self,
        inner: &Arc<Inner>,
        question: &Question<'_>,
        deadline: Instant,
        manner: Manner,
    ) -> Result<Decision, Error> {
        if let Err(error) = self.end(inner, deadline, manner).await {
            let clean = given_back(self.held, deadline).await.is_empty() && !self.may_have_charged;
            return Err(if clean || quorate_core::planted!(SplitErrorHidesPart) { error } else { error.charged(true) });
        }
        let mut whole = merge(question, self.decisions);
        if whole.allowed {
            self.held.keep();
        } else {
            let unheard = self.failed.into_iter().map(|(_, failure)| failure.into_error());
            whole.cause = whole.cause.take().into_iter().chain(unheard).max_by_key(Error::may_have_charged);
            whole.gave_back(&given_back(self.held, deadline).await);
        }
        Ok(whole)
    }

    /// Finishes every deferred or failed part. Once a part is denied, no more leaky-bucket slots are taken.
    async fn end(&mut self, inner: &Arc<Inner>, deadline: Instant, manner: Manner) -> Result<(), Error> {
        self.do_without(inner, manner)?;
        for (mut part, seen) in std::mem::take(&mut self.open) {
            let outcome = match seen {
                _ if part.look.is_some() && (!self.is_denied() || quorate_core::planted!(PlaceTakenThoughDenied)) => {
                    part.take_place(inner, deadline).await
                }
                Some(seen) => Ok(seen),
                None => part.outcome().await,
            };
            self.add(part.question, outcome);
            self.do_without(inner, manner)?;
        }
        Ok(())
    }

    /// Applies the fallback to the failed parts, unless another part is denied, which makes them irrelevant.
    fn do_without(&mut self, inner: &Inner, manner: Manner) -> Result<(), Error> {
        if self.is_denied() && !quorate_core::planted!(DenialOverruled) {
            return Ok(());
        }
        for (mut part, failure) in std::mem::take(&mut self.failed) {
            let decision = inner.fall_back(&mut part, manner, failure.into_error())?;
            self.add(part, Ok(decision));
        }
        Ok(())
    }
}

/// Refunds the charges in `guard`. Returns the receipts of those not known to be refunded by `deadline`.
async fn given_back(held: Held, deadline: Instant) -> Vec<Receipt> {
    if quorate_core::planted!(DenialKeepsCharge) {
        held.keep();
        return Vec::new();
    }
    held.give_back(deadline).await
}

/// Merges the decisions of the parts into one, with the limits in the order of `spec`.
fn merge(question: &Question<'_>, mut parts: Vec<Decision>) -> Decision {
    let overrules = |part: &Decision| part.allowed && part.cause.is_some();
    let is_overruled = quorate_core::planted!(DenialOverruled) && parts.iter().any(overrules);
    let allowed = is_overruled || parts.iter().all(|part| part.allowed);
    // If the check is denied, a part that the fallback allowed had no effect, so it does not make the decision
    // degraded.
    let decided = |part: &&Decision| allowed || !part.allowed || part.cause.is_none();
    let degraded = parts.iter().filter(decided).any(|part| part.degraded);
    // Report the fallback that replaced the cluster, preferring `Local` to `FailOpen`.
    let without = parts.iter().filter(decided).filter(|part| part.cause.is_some());
    let without = without.max_by_key(|part| part.decided_by == DecidedBy::Local);
    let decided_by = without.map(|part| part.decided_by).unwrap_or_default();
    let cause = parts.iter_mut().filter_map(|part| part.cause.take()).max_by_key(Error::may_have_charged);
    let denials = || parts.iter().filter(|part| !part.allowed);
    // A denial without `retry_after` is permanent, so it counts as the longest wait.
    let wait = |part: &&Decision| (part.retry_after.is_none(), part.retry_after);
    let is = |one: &LimitDecision, asked: &Limit<'_>| *one.policy == *asked.policy && one.key == asked.key;
    let decides = |asked: &Limit<'_>| parts.iter().find(|part| part.limits.iter().any(|one| is(one, asked)));
    let deciding = denials().max_by_key(wait).or(question.limits.iter().find_map(decides)).or(parts.first());
    let deciding = if quorate_core::planted!(FirstWaitTold) { denials().next().or(deciding) } else { deciding };
    let mut whole = Decision {
        allowed,
        retry_after: deciding.filter(|_| !allowed).and_then(|part| part.retry_after),
        delay: parts.iter().filter_map(|part| part.delay).max().filter(|_| allowed),
        decided_by,
        cause,
        degraded,
        policy_version: deciding.map(|part| part.policy_version).unwrap_or_default(),
        receipt: deciding.map(|part| part.receipt).unwrap_or_default(),
        ..Decision::default()
    };
    let mut limits: Vec<LimitDecision> = parts.into_iter().flat_map(|part| part.limits).collect();
    for asked in &question.limits {
        if let Some(at) = limits.iter().position(|one| is(one, asked)) {
            whole.limits.push(limits.swap_remove(at));
        }
    }
    whole.tighten();
    whole
}

impl Decision {
    /// Updates a denial after the refund of its allowed parts. `unrefunded` lists the receipts that are not known to be
    /// refunded.
    fn gave_back(&mut self, stays: &[Receipt]) {
        for limit in &mut self.limits {
            limit.delay = None;
            if limit.charged && !stays.contains(&limit.receipt) {
                limit.charged = false;
                limit.remaining = limit.remaining.saturating_add(limit.cost).min(limit.limit);
            }
        }
        // The client refunds any remaining charge itself, so the caller must not.
        self.taken = true;
        self.tighten();
    }
}

impl Inner {
    /// Splits `spec` into one spec per shard, ordered by each shard's first limit.
    fn by_shard<'a>(&self, question: &mut Question<'a>) -> Result<Vec<(ShardId, Question<'a>)>, Failure> {
        let mut groups: Vec<(ShardId, Question<'a>)> = Vec::new();
        for (shard, limit) in self.shards_of(question)?.into_iter().zip(&question.limits) {
            match groups.iter_mut().find(|(other, _)| *other == shard) {
                Some((_, group)) => group.limits.push(limit.clone()),
                None => {
                    groups.push((shard, Question { limits: smallvec::smallvec![limit.clone()], ..*question }));
                }
            }
        }
        Ok(groups)
    }
}
