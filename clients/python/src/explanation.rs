//! The state of one key under each policy, as Python sees it.

use std::time::SystemTime;

use pyo3::prelude::*;
use quorate_client::{DenialReason, admin};

use crate::decision::repr;
use crate::overrides::Override;
use crate::subscriptions::{ScheduledChange, plan_and_anchor};
use crate::times::system_time;

/// The state of one key. Denials that the `unreachable` nodes have decided are missing.
#[pyclass(frozen, get_all, module = "quorate")]
pub(crate) struct Explanation {
    at: SystemTime,
    policies: Vec<KeyReport>,
    scheduled: Option<ScheduledChange>,
    unreachable: Vec<String>,
}

#[pymethods]
impl Explanation {
    fn __repr__(this: &Bound<'_, Self>) -> PyResult<String> {
        repr(this, &["at", "policies", "scheduled", "unreachable"])
    }
}

impl From<admin::Explanation> for Explanation {
    fn from(explanation: admin::Explanation) -> Self {
        Self {
            at: system_time(explanation.stamp),
            policies: explanation.policies.into_iter().map(Into::into).collect(),
            scheduled: explanation.scheduled.map(Into::into),
            unreachable: explanation.unreachable,
        }
    }
}

/// A key under one policy. `limit` and `remaining` are None if no limit applies. `retry_after` is for a cost of 1.
#[pyclass(frozen, get_all, module = "quorate")]
#[derive(Clone)]
pub(crate) struct KeyReport {
    policy: String,
    plan: Option<String>,
    anchor: Option<String>,
    key_override: Option<Override>,
    has_state: bool,
    limit: Option<u64>,
    remaining: Option<u64>,
    used: Option<u64>,
    debt: u64,
    credits: Option<i64>,
    blocked_until: Option<SystemTime>,
    reset_after: f64,
    retry_after: Option<f64>,
    /// The reason why a check of cost 1 would be denied, if it would.
    reason: Option<&'static str>,
    denials: u64,
    recent_denials: Vec<RecentDenial>,
}

#[pymethods]
impl KeyReport {
    fn __repr__(this: &Bound<'_, Self>) -> PyResult<String> {
        repr(
            this,
            &[
                "policy",
                "plan",
                "anchor",
                "key_override",
                "has_state",
                "limit",
                "remaining",
                "used",
                "debt",
                "credits",
                "blocked_until",
                "reset_after",
                "retry_after",
                "reason",
                "denials",
                "recent_denials",
            ],
        )
    }
}

impl From<admin::KeyReport> for KeyReport {
    fn from(report: admin::KeyReport) -> Self {
        let (plan, anchor) = plan_and_anchor(report.assignment);
        Self {
            policy: report.def.name.clone(),
            plan,
            anchor,
            key_override: report.key_override.map(|value| Override::new(report.def.name, value)),
            has_state: report.has_state,
            limit: (!report.unlimited).then_some(report.limit),
            remaining: (!report.unlimited).then_some(report.remaining),
            used: report.used,
            debt: report.debt,
            credits: report.credits,
            blocked_until: report.blocked_until.map(system_time),
            reset_after: report.reset_after.as_secs_f64(),
            retry_after: report.retry_after.map(|wait| wait.as_secs_f64()),
            reason: report.reason.map(DenialReason::name),
            denials: report.denials,
            recent_denials: report.recent_denials.into_iter().map(Into::into).collect(),
        }
    }
}

/// One denial of a key. If its policy was in `shadow` mode, the check was not denied.
#[pyclass(frozen, get_all, module = "quorate")]
#[derive(Clone)]
pub(crate) struct RecentDenial {
    at: SystemTime,
    cost: u64,
    limit: u64,
    remaining: u64,
    retry_after: Option<f64>,
    shadow: bool,
}

#[pymethods]
impl RecentDenial {
    fn __repr__(this: &Bound<'_, Self>) -> PyResult<String> {
        repr(this, &["at", "cost", "limit", "remaining", "retry_after", "shadow"])
    }
}

impl From<admin::RecentDenial> for RecentDenial {
    fn from(denial: admin::RecentDenial) -> Self {
        Self {
            at: system_time(denial.stamp),
            cost: denial.cost,
            limit: denial.limit,
            remaining: denial.remaining,
            retry_after: denial.retry_after.map(|wait| wait.as_secs_f64()),
            shadow: denial.shadow,
        }
    }
}
