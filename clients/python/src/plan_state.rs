//! Reads the subscription that a sync sets.

use pyo3::prelude::*;
use quorate_client::{NextPlan, PlanSync};

use crate::arguments::Any;
use crate::subscriptions::PlanWarning;
use crate::times;

/// The attributes of a `quorate.PlanState`.
#[derive(FromPyObject)]
pub(crate) struct PlanState<'py> {
    plan: Option<String>,
    anchor: Option<Any<'py>>,
    next: Option<NextFields<'py>>,
}

/// The attributes of a `quorate.NextPlan`.
#[derive(FromPyObject)]
struct NextFields<'py> {
    plan: Option<String>,
    at: Any<'py>,
    anchor: Option<Any<'py>>,
}

impl PlanState<'_> {
    /// Returns the sync, and a warning if an anchor names a time zone.
    pub(crate) fn read(self) -> PyResult<(PlanSync, Option<PlanWarning>)> {
        let (anchor, mut zone) = times::anchor(self.anchor)?;
        let mut sync = PlanSync::new(self.plan.as_deref()).with_anchor(anchor);
        if let Some(next) = self.next {
            let (anchor, next_zone) = times::anchor(next.anchor)?;
            // Python's `None` is an error here. As "now", a missing time would end the plan at once.
            let at = times::change_time(Some(next.at))?;
            sync = sync.with_next(NextPlan::new(next.plan.as_deref(), at).with_anchor(anchor));
            zone = zone.or(next_zone);
        }
        Ok((sync, zone.as_deref().map(PlanWarning::zone_dropped)))
    }
}
