//! One check whose keys fall to several shards: charged on all of them at once, given back where one denies.
//!
//! ```text
//!            ┌─► shard 1: {a, b} together ─► granted ─┐                        all granted ─► granted
//!  question ─┤                                        ├─► every verdict there ─┤
//!            └─► shard 2: {c} ─────────────► denied ──┘                        else ─► refund what was charged
//! ```
//!
//! Within a shard it is one command, all or nothing. Across shards it is not atomic: between the charge and its refund others
//! may be denied for it, and a caller that dies meanwhile leaves it charged. Nothing is ever granted over a limit.
//!
//! A leaky bucket takes back only the last place of its queue, and soon somebody stands behind it. So a shard that would give a place is
//! only looked at with the others, and charged once nobody else can deny. Of two such shards, one that was charged may have to leave its
//! place taken where the other denies after all.
//!
//! That takes time of its own. So where there is such a shard, none that is silent holds up the others for more than half of the deadline; it
//! is heard at the end. But where policies say `fail_closed`, nothing is granted without their shard, and it is waited for at once.
//!
//! Where a shard does not answer in time, its part alone is decided as its policies want it (`on_unavailable`): what others have answered
//! stays, and a denial of theirs ends the matter. Where one has moved or takes no more, and there is time for another attempt, all are
//! asked again.
//!
//! Invariant: at every await, what is or may be charged is held by something that gives it back when it is dropped.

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

/// Asks a validated question of every shard that it concerns, in the attempts of `again`.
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
        // Nothing is given back before it is known that all will be asked again.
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

/// What one shard is asked.
struct Part<'a> {
    question: Question<'a>,
    /// The same as a look, which comes first where the shard would give a place.
    look: Option<Question<'a>>,
    /// Or why it was refused at once.
    pending: Result<Pending, Failure>,
}

impl<'a> Part<'a> {
    /// Puts it in line.
    fn send(inner: &Arc<Inner>, mut question: Question<'a>, deadline: Instant) -> Part<'a> {
        let gives_place = |limit: &Limit<'_>| limit.cost > 0 && inner.gives_places(limit.policy_id());
        let is_looked_at = !question.peek && question.limits.iter().any(gives_place);
        let mut look = is_looked_at.then(|| question.clone().peek());
        let pending = Pending::submit(inner, look.as_mut().unwrap_or(&mut question), deadline, deadline, None);
        Part { question, look, pending }
    }

    /// What came of that.
    async fn outcome(&mut self) -> Result<Decision, Failure> {
        let answer = match &mut self.pending {
            Ok(pending) => pending.await?,
            Err(failure) => return Err(failure.again()),
        };
        let asked = self.look.as_mut().unwrap_or(&mut self.question);
        decision(&answer, asked).map_err(Failure::Final)
    }

    /// Charges what was only looked at. A look without an answer stays in line meanwhile, so that the shard has missed it if none comes.
    async fn take_place(&mut self, inner: &Arc<Inner>, deadline: Instant) -> Result<Decision, Failure> {
        inner.ask_giving_back(&mut self.question, deadline, deadline, None).await.map_err(Failure::Final)
    }
}

/// What came of one attempt.
struct Answers<'a> {
    decisions: Vec<Decision>,
    /// What they charged.
    held: Held,
    /// The parts that no shard has decided, and why.
    failed: Vec<(Question<'a>, Failure)>,
    /// The parts that are ended last: those that would be given a place, as was seen, and then the silent.
    open: Vec<(Part<'a>, Option<Decision>)>,
    /// A shard may have charged its part, and did not say so in time.
    may_have_charged: bool,
}

impl<'a> Answers<'a> {
    async fn of(
        inner: &Arc<Inner>,
        groups: Vec<(ShardId, Question<'a>)>,
        deadline: Instant,
        manner: Manner,
    ) -> Answers<'a> {
        // All are sent before the first is awaited.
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

    /// The failure for which all may be asked again. None where there is none, where the question is denied whatever the others
    /// say, and where a part may have been charged already.
    fn worth_another_attempt(&self) -> Option<Failure> {
        if self.is_denied() || self.may_have_charged {
            return None;
        }
        self.failed.iter().find_map(|(_, failure)| match failure {
            Failure::Moved(_) | Failure::Refused(_) => Some(failure.again()),
            Failure::Final(_) => None,
        })
    }

    /// The decision on the whole question.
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

    /// Ends every part. Once one has denied, no place is taken any more.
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

    /// Decides what has failed as its policies want it. What was denied is denied, whatever the others would have said.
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

/// Gives it back; what stays charged, as far as is known by then.
async fn given_back(held: Held, deadline: Instant) -> Vec<Receipt> {
    if quorate_core::planted!(DenialKeepsCharge) {
        held.keep();
        return Vec::new();
    }
    held.give_back(deadline).await
}

/// The check as a whole, every limit in the order named.
fn merge(question: &Question<'_>, mut parts: Vec<Decision>) -> Decision {
    let overrules = |part: &Decision| part.allowed && part.cause.is_some();
    let is_overruled = quorate_core::planted!(DenialOverruled) && parts.iter().any(overrules);
    let allowed = is_overruled || parts.iter().all(|part| part.allowed);
    // Whoever was granted without the cluster decided nothing where another denied.
    let decided = |part: &&Decision| allowed || !part.allowed || part.cause.is_none();
    let degraded = parts.iter().filter(decided).any(|part| part.degraded);
    // Who decided where the cluster did not; of several, who knew more.
    let without = parts.iter().filter(decided).filter(|part| part.cause.is_some());
    let without = without.max_by_key(|part| part.decided_by == DecidedBy::Local);
    let decided_by = without.map(|part| part.decided_by).unwrap_or_default();
    let cause = parts.iter_mut().filter_map(|part| part.cause.take()).max_by_key(Error::may_have_charged);
    let denials = || parts.iter().filter(|part| !part.allowed);
    // One that never grants outlasts any wait.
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
    /// A denial whose granted limits were charged, and given back but for what `stays` charged, as far as is known.
    fn gave_back(&mut self, stays: &[Receipt]) {
        for limit in &mut self.limits {
            limit.delay = None;
            if limit.charged && !stays.contains(&limit.receipt) {
                limit.charged = false;
                limit.remaining = limit.remaining.saturating_add(limit.cost).min(limit.limit);
            }
        }
        // Whatever is still charged is given back by whom it was taken.
        self.taken = true;
        self.tighten();
    }
}

impl Inner {
    /// The question cut by shard, in the order first named.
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
