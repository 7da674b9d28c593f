//! Conversions for the changes of plans.

use quorate_core::{Assignment, ChangeTime, PlanChange, ScheduledChange, Subscription};

use super::calendar::{anchor_from_wire, anchor_to_wire};
use super::common::stamp;
use super::{Malformed, assignment_from_wire, assignment_to_wire};
use crate::v1::{self, plan_change::At};

#[doc(hidden)]
pub fn plan_change_to_wire(change: &PlanChange) -> v1::PlanChange {
    v1::PlanChange {
        key: change.key().to_owned(),
        plan: change.assignment().map(|assignment| assignment.plan.to_string()),
        anchor: change.assignment().and_then(|assignment| assignment.anchor).map(anchor_to_wire),
        at: match change.at {
            ChangeTime::At { instant, .. } => Some(At::AtUs(instant.0)),
            ChangeTime::PeriodEnd => Some(At::PeriodEnd(true)),
            ChangeTime::Never => Some(At::Never(true)),
            _ => None,
        },
        end_period: change.end_period,
        as_of_us: change.as_of.map(|as_of| as_of.0),
    }
}

#[doc(hidden)]
pub fn plan_change_from_wire(wire: &v1::PlanChange) -> Result<PlanChange, Malformed> {
    let at = match wire.at {
        Some(At::AtUs(us)) => stamp("at_us", us)?.into(),
        Some(At::PeriodEnd(true)) => ChangeTime::PeriodEnd,
        Some(At::Never(true)) if wire.plan.is_some() || wire.end_period => {
            return Err(Malformed::new("never", "takes no plan and no end_period"));
        }
        Some(At::Never(true)) => ChangeTime::Never,
        Some(At::PeriodEnd(false) | At::Never(false)) | None => ChangeTime::Now,
    };
    let change = match (wire.plan.as_deref(), wire.anchor.map(anchor_from_wire).transpose()?) {
        (Some(plan), anchor) => PlanChange::assign(Assignment::new(&*wire.key, plan).with_anchor(anchor)),
        (None, None) => PlanChange::unassign(&*wire.key),
        (None, Some(_)) => return Err(Malformed::new("anchor", "needs a plan")),
    };
    let as_of = wire.as_of_us.map(|us| stamp("as_of_us", us)).transpose()?;
    Ok(change.with_at(at).with_end_period(wire.end_period).with_as_of(as_of))
}

#[doc(hidden)]
pub fn subscription_to_wire(subscription: &Subscription) -> v1::Subscription {
    let scheduled = subscription.scheduled.as_ref().map(|next| v1::ScheduledChange {
        at_us: next.at.0,
        assignment: next.assignment.as_ref().map(assignment_to_wire),
        end_period: next.end_period,
    });
    let assignment = subscription.assignment.as_ref().map(assignment_to_wire);
    v1::Subscription { key: subscription.key.to_string(), assignment, scheduled }
}

#[doc(hidden)]
pub fn subscription_from_wire(wire: &v1::Subscription) -> Result<Subscription, Malformed> {
    let mut subscription =
        Subscription::new(&*wire.key, wire.assignment.as_ref().map(assignment_from_wire).transpose()?);
    subscription.scheduled = wire.scheduled.as_ref().map(scheduled_from_wire).transpose()?;
    Ok(subscription)
}

#[doc(hidden)]
pub fn scheduled_from_wire(wire: &v1::ScheduledChange) -> Result<ScheduledChange, Malformed> {
    let assignment = wire.assignment.as_ref().map(assignment_from_wire).transpose()?;
    let mut change = ScheduledChange::new(stamp("at_us", wire.at_us)?, assignment);
    change.end_period = wire.end_period;
    Ok(change)
}

/// An assignment, with no change scheduled.
impl From<v1::Assignment> for v1::Subscription {
    fn from(assignment: v1::Assignment) -> Self {
        v1::Subscription { key: assignment.key.clone(), assignment: Some(assignment), scheduled: None }
    }
}
