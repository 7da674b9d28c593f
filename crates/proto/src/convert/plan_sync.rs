//! Converts the request that syncs a subscription.

use quorate_core::{ChangeTime, NextPlan, PlanSync, Revision};

use super::Malformed;
use super::calendar::{anchor_from_wire, anchor_to_wire};
use super::common::stamp;
use crate::v1;
use crate::v1::next_plan::At;

impl v1::PlanSyncRequest {
    /// Returns the request that gives `key` the subscription of `sync`, with `top_up`.
    pub fn new(key: &str, sync: PlanSync) -> Self {
        Self {
            key: key.to_owned(),
            plan: sync.plan,
            anchor: sync.anchor.map(anchor_to_wire),
            next: sync.next.and_then(next_to_wire),
            revision: sync.revision.map(|revision| revision.to_string()),
            top_up: true,
            dry_run: false,
        }
    }

    /// Returns the requested subscription.
    ///
    /// # Errors
    /// Fails if an anchor, the time of `next` or the revision is invalid.
    pub fn sync(&self) -> Result<PlanSync, Malformed> {
        let revision = self.revision.as_deref().map(str::parse::<Revision>).transpose();
        Ok(PlanSync::new(self.plan.as_deref())
            .with_anchor(self.anchor.map(anchor_from_wire).transpose()?)
            .with_next(self.next.as_ref().map(next_from_wire).transpose()?)
            .with_revision(revision.map_err(|problem| Malformed::new("revision", problem.to_string()))?))
    }
}

fn next_to_wire(next: NextPlan) -> Option<v1::NextPlan> {
    let at = match next.at {
        ChangeTime::Now => At::AtUs(0),
        ChangeTime::At { instant, .. } => At::AtUs(instant.0),
        ChangeTime::PeriodEnd => At::PeriodEnd(true),
        _ => return None,
    };
    Some(v1::NextPlan { plan: next.plan, anchor: next.anchor.map(anchor_to_wire), at: Some(at) })
}

fn next_from_wire(wire: &v1::NextPlan) -> Result<NextPlan, Malformed> {
    let at = match wire.at {
        Some(At::AtUs(us)) => stamp("next.at_us", us)?.into(),
        Some(At::PeriodEnd(true)) => ChangeTime::PeriodEnd,
        _ => return Err(Malformed::new("next.at", "missing; set at_us or period_end")),
    };
    Ok(NextPlan::new(wire.plan.as_deref(), at).with_anchor(wire.anchor.map(anchor_from_wire).transpose()?))
}
