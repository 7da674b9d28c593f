//! Replaces a key's whole subscription, if its revision has not changed since the caller read it.
//!
//! ```text
//! no revision ── a read draws one ─► revision ── any sync, assignment or removal ─► no revision
//! ```
//!
//! So a key stores a revision only while a handler is working on it, and a key without a plan needs no lasting record of its
//! last change. In exchange, reading is a logged command.

use super::member::{Member, Transition};
use crate::answer::{Decision, LimitAnswer, Refusal};
use crate::command::Assign;
use crate::digest::{Hash, Part};
use crate::ids::Position;
use crate::policy::{Anchor, Assignment, ChangeTime, NextPlan, PlanSync, Revision};
use crate::shard::Shard;
use crate::units::{Micros, Stamp};
use crate::{caps, reasons};

const STALE: Refusal = Refusal::Invalid(reasons::STALE_REVISION);

impl Member {
    fn revision(&self) -> Option<u64> {
        Some(self.timeline.as_ref()?.revision).filter(|number| *number != 0)
    }

    pub(in crate::shard) fn check_revision(&self, expected: Option<Revision>, t: Stamp) -> Result<(), Refusal> {
        let Some(Revision { number, read_at }) = expected else { return Ok(()) };
        let is_recent = read_at <= t && t.0 - caps::REVISION_TTL.0 <= read_at.0;
        if is_recent && self.revision() == Some(number) { Ok(()) } else { Err(STALE) }
    }
}

impl Shard {
    /// Executes the command. [`Answer::revision`](crate::Answer::revision) reads the result.
    pub(in crate::shard) fn read_revision(
        &mut self,
        command: &Assign,
        position: Position,
    ) -> Result<Decision, Refusal> {
        self.assign(command, position)?;
        let number = self.member_at(command, self.stamp()).revision().unwrap_or_default();
        let answer =
            LimitAnswer { allowed: true, limit: number, reset_after: Micros(self.stamp().0), ..LimitAnswer::default() };
        Ok(Decision::single(answer, self.policy_version()))
    }

    /// Returns `member` with a revision, which it keeps for as long as a reading at `t` is valid.
    pub(in crate::shard) fn with_revision(&self, mut member: Member, command: &Assign, t: Stamp) -> Member {
        // Log positions alone would repeat after a restore.
        let Position { index, place } = self.keys.position;
        let words = [command.fingerprint().table, index.0, place.into(), t.0 as u64];
        let drawn = words.into_iter().fold(Hash::of(Part::Revision), Hash::word).end() as u64;
        let number = member.revision().unwrap_or(drawn.max(1));
        let mut timeline = *member.timeline.take().unwrap_or_default();
        timeline.revision = number;
        member.set_timeline(timeline, t.saturating_add(Micros(1)));
        member
    }

    /// Returns `member` with the subscription of `sync` at `t`.
    pub(in crate::shard) fn synced(
        &self,
        mut member: Member,
        command: &Assign,
        sync: &PlanSync,
        t: Stamp,
    ) -> Result<Member, Refusal> {
        let policies = self.policy_defs();
        // The key may have got another plan since the leader checked this.
        if !member.is_in_scope(&command.patterns, policies) {
            return Err(STALE);
        }
        let anchor = sync.anchor.or_else(|| self.kept_anchor(command, &member, t));
        let (present, scheduled) = match &sync.next {
            Some(next) if has_passed(next.at, t) => {
                (self.target(command, next.plan.as_deref(), next.anchor.or(anchor))?, None)
            }
            Some(next) => {
                let present = self.target(command, sync.plan.as_deref(), anchor)?;
                // An anchor that the key loses now must not return with `next`, or a repeat would differ.
                let scheduled = self.schedule(command, &present, next, present.anchor.or(sync.anchor), t)?;
                (present, scheduled)
            }
            None => (self.target(command, sync.plan.as_deref(), anchor)?, None),
        };

        let assignments = present.real().into_iter().chain(scheduled.as_ref().and_then(|next| next.target.real()));
        let mut timeline = *member.timeline.take().unwrap_or_default();
        timeline.unschedule(&Vec::from_iter(assignments.map(|it| &*it.plan)), policies, t);
        timeline.scheduled = scheduled;
        member.assignment = present;
        member.set_timeline(timeline, t);
        Ok(member)
    }

    fn target(&self, command: &Assign, plan: Option<&str>, anchor: Option<Anchor>) -> Result<Assignment, Refusal> {
        let Some(plan) = plan else { return Ok(Assignment::none(command.key())) };
        self.check_plan(plan)?;
        Ok(Assignment::new(command.key(), plan).with_anchor(anchor))
    }

    /// Returns the transition from `present` to `next`, which has not passed at `t`. `anchor` is its default.
    fn schedule(
        &self,
        command: &Assign,
        present: &Assignment,
        next: &NextPlan,
        anchor: Option<Anchor>,
        t: Stamp,
    ) -> Result<Option<Transition>, Refusal> {
        let target = self.target(command, next.plan.as_deref(), next.anchor.or(anchor))?;
        let at = match next.at {
            _ if present.real().or(target.real()).is_none() => return Ok(None),
            ChangeTime::Now | ChangeTime::Never => return Ok(None),
            ChangeTime::At { instant } => instant,
            ChangeTime::PeriodEnd => {
                self.period_end(command, present, &target, t).ok_or(Refusal::Invalid(reasons::NO_PERIOD))?
            }
        };
        let mut transition = Transition::synced(target, at.min(Stamp(caps::LONGEST_US)), command.top_up);
        transition.end_period = !self.version().rules().lasting_periods
            && self.policy_defs().iter().any(|policy| transition.ends_period(policy, present.real(), None));
        Ok(Some(transition))
    }
}

fn has_passed(at: ChangeTime, t: Stamp) -> bool {
    match at {
        ChangeTime::Now => true,
        ChangeTime::At { instant } => instant <= t,
        ChangeTime::PeriodEnd | ChangeTime::Never => false,
    }
}
