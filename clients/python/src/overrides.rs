//! Overrides, as Python sees them.

use std::time::SystemTime;

use pyo3::prelude::*;
use quorate_client::admin;

use crate::decision::repr;
use crate::times::system_time;

/// Other numbers for one key. Those that are None follow its plan or the policy.
#[pyclass(frozen, get_all, module = "quorate")]
#[derive(Clone)]
pub(crate) struct Override {
    policy: String,
    key: String,
    limit: Option<u64>,
    window: Option<f64>,
    anchor: Option<String>,
    capacity: Option<u64>,
    refill: Option<String>,
    queue: Option<u64>,
    rate: Option<String>,
    unlimited: bool,
    until: Option<SystemTime>,
    reason: String,
    plan: Option<String>,
}

#[pymethods]
impl Override {
    fn __repr__(this: &Bound<'_, Self>) -> PyResult<String> {
        repr(
            this,
            &[
                "policy",
                "key",
                "limit",
                "window",
                "anchor",
                "capacity",
                "refill",
                "queue",
                "rate",
                "unlimited",
                "until",
                "reason",
                "plan",
            ],
        )
    }
}

impl Override {
    pub(crate) fn new(policy: String, value: quorate_client::Override) -> Self {
        Self {
            policy,
            key: value.key,
            limit: value.limit,
            window: value.window.map(|window| window.0 as f64 / 1e6),
            anchor: value.anchor.as_ref().map(ToString::to_string),
            capacity: value.capacity,
            refill: value.refill.as_ref().map(ToString::to_string),
            queue: value.queue,
            rate: value.rate.as_ref().map(ToString::to_string),
            unlimited: value.unlimited,
            until: value.until.map(system_time),
            reason: value.reason,
            plan: value.plan,
        }
    }
}

pub(crate) fn listed(all: Vec<admin::KeyOverride>) -> Vec<Override> {
    all.into_iter().map(|one| Override::new(one.policy, one.value)).collect()
}
