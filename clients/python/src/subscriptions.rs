//! Assignments, scheduled changes and the results of changes, as Python sees them.

use std::time::SystemTime;

use pyo3::prelude::*;
use quorate_client::admin;

use crate::arguments::Any;
use crate::decision::repr;
use crate::times::system_time;

/// A key's membership of a plan.
#[pyclass(frozen, get_all, module = "quorate")]
#[derive(Clone)]
pub(crate) struct Assignment {
    key: String,
    plan: String,
    anchor: Option<String>,
    scheduled: Option<ScheduledChange>,
}

#[pymethods]
impl Assignment {
    fn __repr__(this: &Bound<'_, Self>) -> PyResult<String> {
        repr(this, &["key", "plan", "anchor", "scheduled"])
    }
}

/// A key that has a plan, or is scheduled to get one.
#[pyclass(frozen, get_all, module = "quorate")]
pub(crate) struct Subscription {
    key: String,
    plan: Option<String>,
    anchor: Option<String>,
    scheduled: Option<ScheduledChange>,
}

#[pymethods]
impl Subscription {
    fn __repr__(this: &Bound<'_, Self>) -> PyResult<String> {
        repr(this, &["key", "plan", "anchor", "scheduled"])
    }
}

/// A change that has yet to take effect. Without a `plan`, it ends the assignment.
#[pyclass(frozen, get_all, module = "quorate")]
#[derive(Clone)]
pub(crate) struct ScheduledChange {
    at: SystemTime,
    plan: Option<String>,
    anchor: Option<String>,
    end_period: bool,
}

#[pymethods]
impl ScheduledChange {
    fn __repr__(this: &Bound<'_, Self>) -> PyResult<String> {
        repr(this, &["at", "plan", "anchor", "end_period"])
    }
}

/// Becomes a `quorate.PlanWarning`, which is written in Python because it extends `dict`.
pub(crate) struct PlanWarning {
    code: String,
    policy: Option<String>,
    message: String,
}

impl<'py> IntoPyObject<'py> for PlanWarning {
    type Target = PyAny;
    type Output = Any<'py>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Any<'py>> {
        py.import("quorate._changes")?.call_method1("warning", (self.code, self.policy, self.message))
    }
}

/// Becomes a `quorate.PlanChangeResult`, which extends `dict` too.
pub(crate) struct PlanChangeResult {
    previous: Option<Assignment>,
    scheduled: Option<ScheduledChange>,
    ignored: bool,
    warnings: Vec<PlanWarning>,
}

impl<'py> IntoPyObject<'py> for PlanChangeResult {
    type Target = PyAny;
    type Output = Any<'py>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Any<'py>> {
        let fields = (self.previous, self.scheduled, self.ignored, self.warnings);
        py.import("quorate._changes")?.call_method1("result", fields)
    }
}

pub(crate) fn plan_and_anchor(assignment: Option<quorate_client::Assignment>) -> (Option<String>, Option<String>) {
    let Some(assignment) = assignment else { return (None, None) };
    (Some(assignment.plan.to_string()), assignment.anchor.map(|anchor| anchor.to_string()))
}

impl From<quorate_client::ScheduledChange> for ScheduledChange {
    fn from(change: quorate_client::ScheduledChange) -> ScheduledChange {
        let (plan, anchor) = plan_and_anchor(change.assignment);
        ScheduledChange { at: system_time(change.at), plan, anchor, end_period: change.end_period }
    }
}

impl From<quorate_client::Subscription> for Subscription {
    fn from(subscription: quorate_client::Subscription) -> Subscription {
        let (plan, anchor) = plan_and_anchor(subscription.assignment);
        Subscription { key: subscription.key.into(), plan, anchor, scheduled: subscription.scheduled.map(Into::into) }
    }
}

impl Assignment {
    /// Returns the assignment that is in force, unless its plan is another than the `wanted` one.
    pub(crate) fn in_force(subscription: quorate_client::Subscription, wanted: Option<&str>) -> Option<Assignment> {
        let Subscription { key, plan, anchor, scheduled } = subscription.into();
        let plan = plan.filter(|plan| wanted.is_none_or(|wanted| wanted.is_empty() || wanted == plan))?;
        Some(Assignment { key, plan, anchor, scheduled })
    }
}

impl PlanWarning {
    pub(crate) fn zone_dropped(zone: &str) -> PlanWarning {
        let message = format!(
            "the anchor's time zone {zone} is dropped: periods repeat from its instant in each policy's `timezone`, so \
             another zone needs its own policy"
        );
        PlanWarning { code: "anchor_zone_dropped".to_owned(), policy: None, message }
    }
}

impl PlanChangeResult {
    /// Adds this client's `own` warning to those of the cluster.
    pub(crate) fn new(result: admin::PlanChangeResult, own: Option<PlanWarning>) -> PlanChangeResult {
        let warning = |admin::PlanWarning { code, policy, message, .. }| PlanWarning { code, policy, message };
        PlanChangeResult {
            previous: Assignment::in_force(result.previous, None),
            scheduled: result.current.scheduled.map(Into::into),
            ignored: result.ignored,
            warnings: result.warnings.into_iter().map(warning).chain(own).collect(),
        }
    }
}
