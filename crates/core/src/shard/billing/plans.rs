//! The command that changes a key's plan. [`member`](super::member) orders the changes, and
//! [`reassign`](crate::shard::keys) applies them to the key's states.

use std::borrow::Cow;

use super::member::{Member, Transition};
use crate::answer::Refusal;
use crate::command::{Assign, AssignKind};
use crate::ids::Position;
use crate::key::Fingerprint;
use crate::policy::{Anchor, Assignment, Calendar, Override, PolicyDef};
use crate::shard::Shard;
use crate::units::Stamp;
use crate::{caps, reasons};

impl Transition {
    /// Returns the transition by which `command` makes a key the member `after` at `t`.
    pub(in crate::shard) fn to(after: &Member, command: &Assign, t: Stamp) -> Transition {
        match command.kind {
            AssignKind::Sync(_) => Transition::synced(after.assignment.clone(), t, command.top_up),
            _ => Transition::new(&command.change, t, command.top_up),
        }
    }
}

impl Shard {
    /// Executes the command at `position`. Returns whether the key's assignment or its scheduled change is now another.
    pub(in crate::shard) fn assign(&mut self, command: &Assign, position: Position) -> Result<bool, Refusal> {
        let (id, t) = (command.fingerprint(), self.stamp());
        self.keys.position = position;
        self.keys.advance_member(id);
        let before = self.member_at(command, t);
        let command = &*self.with_kept_anchor(command, &before, t);
        let after = self.member_after(command, &before, t)?;
        if after == before {
            return Ok(false);
        }
        self.keys.assignments.secret = Some(command.secret);
        let transition = Transition::to(&after, command, t);
        self.keys.reassign(id, after, &transition);
        self.keys.advance_member(id);
        Ok(self.member_at(command, t).subscription() != before.subscription())
    }

    pub(in crate::shard) fn member_at(&self, command: &Assign, t: Stamp) -> Member {
        let stored = self.keys.assignments.get(command.fingerprint());
        stored.map_or_else(|| Member::absent(command.key()), |member| member.clone().at(t))
    }

    /// Returns the anchor that `member` has at `t`, with a plan or since it has lost one.
    pub(in crate::shard) fn kept_anchor(&self, command: &Assign, member: &Member, t: Stamp) -> Option<Anchor> {
        if member.current().is_some() || !self.version().rules().lasting_periods {
            return member.assignment.anchor;
        }
        let has_periods = |policy: &&PolicyDef| !policy.plans.is_empty() && policy.algorithm.calendar().is_some();
        self.policy_defs().iter().filter(has_periods).find_map(|policy| {
            let resolved = self.keys.resolve_key_at(policy.id, command.fingerprint_under(policy.id), t).ok()?;
            self.keys.own_period(&resolved, t)?.kept_anchor(t)
        })
    }

    /// Returns `command` with the anchor of the member `before`, if it is an assignment that names none.
    pub(in crate::shard) fn with_kept_anchor<'a>(
        &self,
        command: &'a Assign,
        before: &Member,
        t: Stamp,
    ) -> Cow<'a, Assign> {
        let mut command = Cow::Borrowed(command);
        if crate::planted!(AssignmentDropsAnchor) {
            return command;
        }
        if self.version().rules().lasting_periods
            && command.kind == AssignKind::Event
            && command.change.assignment().is_some_and(|new| new.anchor.is_none())
            && let Some(anchor) = self.kept_anchor(&command, before, t)
        {
            command.to_mut().change.target.anchor = Some(anchor);
        }
        command
    }

    /// Returns what `command` makes of the member `before` at `t`, or the reason why it is refused.
    pub(in crate::shard) fn member_after(
        &self,
        command: &Assign,
        before: &Member,
        t: Stamp,
    ) -> Result<Member, Refusal> {
        self.check_named_key(command)?;
        let mut outdated = before.clone();
        if let Some(timeline) = &mut outdated.timeline {
            timeline.revision = 0;
        }
        let after = match &command.kind {
            AssignKind::Revision => self.with_revision(before.clone(), command, t),
            AssignKind::Sync(sync) => {
                before.check_revision(sync.revision, t)?;
                self.synced(outdated, command, sync, t)?
            }
            AssignKind::Event => {
                if let Some(new) = command.change.assignment().filter(|new| before.current() != Some(*new)) {
                    self.check_plan(&new.plan)?;
                }
                let period_end = |current: &_, next: &_, at| self.period_end(command, current, next, at);
                let mut after = outdated.changed_in_scope(command, self.policy_defs(), t, period_end)?;
                if self.version().rules().lasting_periods {
                    after.pass_anchor_on(before);
                }
                after
            }
        };
        // A change of plan must work on a full shard, so that a customer can be upgraded.
        if before.is_absent() && !after.is_absent() {
            self.admit_member(command.fingerprint())?;
        }
        Ok(after)
    }

    pub(in crate::shard) fn check_named_key(&self, command: &Assign) -> Result<(), Refusal> {
        let is_foreign = self.keys.assignments.secret.is_some_and(|secret| secret != command.secret);
        if is_foreign || command.key().len() > caps::KEY_BYTES {
            Err(Refusal::Invalid(reasons::ASSIGNMENT))
        } else {
            Ok(())
        }
    }

    pub(in crate::shard) fn check_plan(&self, plan: &str) -> Result<(), Refusal> {
        self.policy_defs().plan(plan).next().map(drop).ok_or(Refusal::Invalid(reasons::UNKNOWN_PLAN))
    }

    /// Returns the end of the period at `t` of a key that has the assignment `current`, and is to get `next`.
    pub(in crate::shard) fn period_end(
        &self,
        command: &Assign,
        current: &Assignment,
        next: &Assignment,
        t: Stamp,
    ) -> Option<Stamp> {
        [current, next].into_iter().find_map(|named| self.latest_end(command, current, &named.plan, t))
    }

    /// Returns the latest end of the windows that a key with `assignment` has at `t`, under the calendar policies of `plan`.
    fn latest_end(&self, command: &Assign, assignment: &Assignment, plan: &str, t: Stamp) -> Option<Stamp> {
        let now = self.time_at(t);
        let end = |policy: &PolicyDef| {
            policy.algorithm.calendar()?;
            let resolved = self.keys.resolve_key_at(policy.id, command.fingerprint_under(policy.id), now).ok()?;
            let (mut algorithm, mut from) = (policy.algorithm_for(assignment), t);
            let stored = self.keys.assignment(&resolved);
            if stored.and_then(|it| it.anchor) == assignment.anchor {
                algorithm = algorithm.with_own_period(self.keys.own_period(&resolved, now).as_ref());
            } else if self.version().rules().lasting_periods && policy.plan(&assignment.plan).is_some() {
                // The period of a new anchor that is a little ahead runs to the boundary after it.
                let anchor = assignment.anchor.and(algorithm.calendar().and_then(Calendar::anchor_instant));
                from = anchor.filter(|at| *at < t.saturating_add(caps::ANCHOR_LEAD)).map_or(t, |at| at.max(t));
            }
            // An override that has an end does not move the billing period.
            if let Some(whole) = self.keys.override_at(resolved.key, now).filter(|value| value.until.is_none()) {
                let [own, plan] = [stored, Some(assignment)].map(|it| it?.real().map(|it| &*it.plan));
                let mut whole = Override::clone(&whole);
                if self.version().rules().planned_overrides {
                    whole.leave_plan(policy, [own, plan].map(Option::unwrap_or_default));
                }
                let value = whole.in_force(policy, plan);
                from = if value.sets_pace() { t } else { from };
                algorithm = algorithm.overridden(&value);
            }
            algorithm.next_reset(from)
        };
        self.policy_defs().plan(plan).filter_map(|(policy, _)| end(policy)).max()
    }

    fn admit_member(&self, id: Fingerprint) -> Result<(), Refusal> {
        if self.keys.assignments.with_ring(id.ring).count() >= caps::ASSIGNMENTS_PER_TAG {
            return Err(Refusal::Invalid(reasons::TOO_MANY_ASSIGNMENTS));
        }
        if self.keys.has_free_space() { Ok(()) } else { Err(Refusal::TableFull) }
    }
}
