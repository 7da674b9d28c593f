//! Compares the plan and the limit of a running window with the last changes that were acknowledged.

use quorate_core::{ChangeTime, PlanSync};
use quorate_proto::v1::{Assignment, PlanChange, Subscription, WindowUsage};

use crate::check::CheckResult;
use crate::common::coverage::{Coverage, Fault};
use crate::workload::billing::Told;
use crate::workload::billing::policies::MIN_LASTING_LIMIT;

#[derive(Debug, Default)]
pub(super) struct Terms {
    subscription: Subscription,
    /// The limit of the override, if that has no end.
    limit: Option<u64>,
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
        if row.plan != plan_of(due.map_or(&self.subscription.assignment, |next| &next.assignment)) {
            return Err(format!("{row:?} has the wrong plan under {self:?}"));
        }
        Ok(())
    }

    /// Checks the subscription `after` an immediate `change`, unless a scheduled one may have raced with it.
    fn check_change(&self, change: &PlanChange, after: &Subscription, running: &WindowUsage) -> CheckResult {
        let Subscription { assignment, scheduled, .. } = &self.subscription;
        if change.at.is_some() || scheduled.as_ref().is_some_and(|next| next.at_us < running.end_us) {
            return Ok(());
        }
        let target =
            change.plan.clone().map(|plan| Assignment { key: change.key.clone(), plan, anchor: change.anchor });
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
                    self.subscription.clone_from(after);
                }
                Told::Synced(sync, after) => {
                    check_sync(sync, after, running)?;
                    self.subscription.clone_from(after);
                }
                Told::SyncedStale { is_refused: true } => coverage.count(Fault::CreditsSyncRefused),
                Told::SyncedStale { .. } => return Err("a sync with a stale revision was accepted".to_owned()),
                Told::Overridden(limit) => self.limit = *limit,
                _ => {}
            }
        }
        let shows = |it: &Option<Assignment>| plan_of(it) == running.plan;
        let Subscription { assignment, scheduled, .. } = &mut self.subscription;
        // The read was at some time within the window.
        let is_due = |at| at <= running.start_us || (at < running.end_us && !shows(assignment));
        if let Some(due) = scheduled.take_if(|next| is_due(next.at_us)) {
            coverage.count(Fault::ScheduledChangeDue);
            coverage.add(Fault::PeriodEndedEarly, (due.end_period && due.at_us == running.start_us).into());
            *assignment = due.assignment;
        }
        if !shows(assignment) || running.limit.filter(|limit| *limit >= MIN_LASTING_LIMIT) != self.limit {
            return Err(format!("the acknowledged changes have led to {self:?}"));
        }
        Ok(())
    }
}
