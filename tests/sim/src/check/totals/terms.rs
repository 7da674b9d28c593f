//! Compares the plan and the limit of a running window with the last changes that were acknowledged.

use std::collections::BTreeSet;

use quorate_core::{ChangeTime, PlanSync};
use quorate_proto::v1::{Assignment, PlanChange, ScheduledChange, Subscription, WindowUsage};

use crate::check::CheckResult;
use crate::common::coverage::{Coverage, Fault};
use crate::workload::billing::Told;
use crate::workload::billing::policies::{MIN_LASTING_LIMIT, billed_limit};

#[derive(Debug, Default)]
pub(super) struct Terms {
    subscription: Subscription,
    /// The limit of the override, if that has no end.
    limit: Option<u64>,
    /// Whether the key may have left the plan under which it got that override, which may then be suspended.
    has_left_plan: bool,
    /// Whether the key has ever had an override.
    was_overridden: bool,
    /// The plans that the key has left, and a time after the last such change. An earlier total may name one of them.
    earlier_plans: BTreeSet<String>,
    changed_before_us: i64,
}

fn plan_of(assignment: &Option<Assignment>) -> &str {
    assignment.as_ref().map_or("", |it| &it.plan)
}

/// Checks that the subscription `after` a sync is the one that it has asked for.
fn check_sync(sync: &PlanSync, after: &Subscription, running: &WindowUsage) -> CheckResult {
    let found = (plan_of(&after.assignment), after.scheduled.as_ref().map(|next| plan_of(&next.assignment)));
    let present = sync.plan.as_deref().unwrap_or_default();
    let is_right = match &sync.next {
        Some(next) if sync.plan.is_some() || next.plan.is_some() => {
            let plan = next.plan.as_deref().unwrap_or_default();
            let instant = if let ChangeTime::At { instant, .. } = next.at { Some(instant.0) } else { None };
            match &after.scheduled {
                Some(it) => found == (present, Some(plan)) && instant.is_none_or(|at| at == it.at_us),
                None => found.0 == plan && instant.is_none_or(|at| at < running.end_us),
            }
        }
        _ => found == (present, None),
    };
    if is_right { Ok(()) } else { Err("the sync has the wrong result".to_owned()) }
}

impl Terms {
    /// Checks the plan of a window that has ended since the last change.
    pub(super) fn check_ended(&self, row: &WindowUsage) -> CheckResult {
        let due = self.subscription.scheduled.as_ref().filter(|next| next.at_us < row.end_us);
        let last = plan_of(due.map_or(&self.subscription.assignment, |next| &next.assignment));
        let was_replaced = due.is_some_and(|next| row.start_us < self.last_start_us(next))
            && row.plan == plan_of(&self.subscription.assignment);
        if row.plan != last && !was_replaced && !self.was_left_in(row) {
            return Err(format!("{row:?} has the wrong plan under {self:?}"));
        }
        Ok(())
    }

    /// Returns a time before which the window starts that has the units from before `next`. A change of the key's window
    /// moves them into the window that contains the change, which may start with it.
    fn last_start_us(&self, next: &ScheduledChange) -> i64 {
        next.at_us + i64::from(self.limit.is_some())
    }

    /// Returns whether the key may have left the plan that `row` names during its window.
    fn was_left_in(&self, row: &WindowUsage) -> bool {
        row.used > 0 && row.start_us < self.changed_before_us && self.earlier_plans.contains(&row.plan)
    }

    /// Notes that the key has had `plan` at some time before `before_us`, and may have left it.
    fn note_change(&mut self, plan: &str, before_us: i64) {
        self.earlier_plans.insert(plan.to_owned());
        self.changed_before_us = self.changed_before_us.max(before_us);
        self.has_left_plan = true;
    }

    /// Replaces the subscription after a call, before which the scheduled change may have taken effect.
    fn replace(&mut self, after: &Subscription, running: &WindowUsage) {
        let Subscription { assignment, scheduled, .. } = std::mem::replace(&mut self.subscription, after.clone());
        let due = scheduled.filter(|next| next.at_us < running.end_us).map(|next| next.assignment);
        let plans = || [&assignment].into_iter().chain(&due).map(plan_of);
        if plans().any(|plan| plan != plan_of(&after.assignment)) {
            plans().for_each(|plan| self.note_change(plan, running.end_us));
        }
    }

    /// Checks the subscription `after` an immediate `change`, unless a scheduled one may have raced with it.
    fn check_change(&self, change: &PlanChange, after: &Subscription, running: &WindowUsage) -> CheckResult {
        let Subscription { assignment, scheduled, .. } = &self.subscription;
        if change.at.is_some() || scheduled.as_ref().is_some_and(|next| next.at_us < running.end_us) {
            return Ok(());
        }
        // From version 9 on, a change that names no anchor keeps the key's, even that of a lost plan.
        let kept_anchor = after.assignment.as_ref().and_then(|it| it.anchor);
        let anchor =
            change.anchor.or(kept_anchor.filter(|_| assignment.as_ref().is_none_or(|it| it.anchor == kept_anchor)));
        let target = change.plan.clone().map(|plan| Assignment { key: change.key.clone(), plan, anchor });
        let kept = match change.as_of_us {
            _ if target == *assignment => scheduled,
            None => &None,
            // The change may be older than the last one.
            Some(_) => return Ok(()),
        };
        if (&after.assignment, &after.scheduled) != (&target, kept) {
            return Err(format!("the change has the wrong result under {self:?}"));
        }
        Ok(())
    }

    /// Adds the `answers` of a step, and checks the window that was `running` after it.
    pub(super) fn check(&mut self, answers: &[Told], running: &WindowUsage, coverage: &Coverage) -> CheckResult {
        for told in answers {
            match told {
                Told::Subscribed(change, after) => {
                    self.check_change(change, after, running)?;
                    self.replace(after, running);
                }
                Told::Synced(sync, after) => {
                    check_sync(sync, after, running)?;
                    self.replace(after, running);
                }
                Told::SyncedStale { is_refused: true } => coverage.count(Fault::CreditsSyncRefused),
                Told::SyncedStale { .. } => return Err("a sync with a stale revision was accepted".to_owned()),
                Told::Overridden(limit) => {
                    (self.limit, self.has_left_plan, self.was_overridden) = (*limit, false, true)
                }
                _ => {}
            }
        }
        let shows = |it: &Option<Assignment>| plan_of(it) == running.plan;
        let last_start_us = self.subscription.scheduled.as_ref().map_or(0, |next| self.last_start_us(next));
        let Subscription { assignment, scheduled, .. } = &mut self.subscription;
        // The read was at some time within the window.
        let is_due = |next: &ScheduledChange| {
            next.at_us <= running.start_us
                || (next.at_us < running.end_us && !shows(assignment) && shows(&next.assignment))
        };
        // A total that shows the next plan because an earlier change has left that proves nothing.
        let is_unclear =
            running.used > 0 && running.start_us < self.changed_before_us && self.earlier_plans.contains(&running.plan);
        if let Some(due) = scheduled.take_if(|next| is_due(next) && (next.at_us <= running.start_us || !is_unclear)) {
            coverage.count(Fault::ScheduledChangeDue);
            coverage.add(Fault::PeriodEndedEarly, (due.end_period && due.at_us == running.start_us).into());
            let old = std::mem::replace(assignment, due.assignment);
            if plan_of(&old) != plan_of(assignment) {
                self.note_change(plan_of(&old), last_start_us);
            }
        }
        let Subscription { assignment, scheduled, .. } = &self.subscription;
        let may_be_due = scheduled.as_ref().is_some_and(|next| next.at_us < running.end_us);
        let units = running.used.saturating_sub(running.from_credits());
        let own_limit = if self.was_overridden { billed_limit(plan_of(assignment)) } else { running.limit };
        let is_covered = assignment.is_some() && !may_be_due && own_limit.is_none_or(|limit| units <= limit);
        let names_earlier_plan = !shows(assignment) && !is_covered && self.was_left_in(running);
        let names_next_plan =
            may_be_due && is_unclear && scheduled.as_ref().is_some_and(|next| shows(&next.assignment));
        coverage.add(Fault::TotalUnderEarlierPlan, names_earlier_plan.into());
        let limit = running.limit.filter(|limit| *limit >= MIN_LASTING_LIMIT);
        let is_suspended = limit.is_none() && (self.has_left_plan || may_be_due);
        if !(shows(assignment) || names_earlier_plan || names_next_plan) || (limit != self.limit && !is_suspended) {
            return Err(format!("the acknowledged changes have led to {self:?}"));
        }
        Ok(())
    }
}
