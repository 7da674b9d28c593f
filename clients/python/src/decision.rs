//! The results of checks and adjustments, as Python objects. `_native.pyi` documents their attributes.

use std::time::Duration;

use pyo3::prelude::*;
use quorate_client::{Charge, Stamp};

use crate::error::{Description, invalid};
use crate::process::{Process, ProcessBound};

/// Returns `None` for the number that means "no limit applies".
fn bounded(units: u64) -> Option<u64> {
    Some(units).filter(|units| *units != u64::MAX)
}

fn seconds(time: Option<Duration>) -> Option<f64> {
    time.map(|time| time.as_secs_f64())
}

fn unix_seconds(stamp: Stamp) -> f64 {
    stamp.0 as f64 / 1e6
}

/// Formats `object` as its class and the given attributes.
pub(crate) fn repr(object: &Bound<'_, PyAny>, attributes: &[&str]) -> PyResult<String> {
    let shown = attributes.iter().map(|name| Ok(format!("{name}={}", object.getattr(*name)?.repr()?)));
    Ok(format!("{}({})", object.get_type().name()?, shown.collect::<PyResult<Vec<_>>>()?.join(", ")))
}

/// Copies a decision without its cause.
pub(crate) fn copy(original: &quorate_client::Decision) -> quorate_client::Decision {
    let mut inner = quorate_client::Decision::default();
    (inner.allowed, inner.limit, inner.remaining) = (original.allowed, original.limit, original.remaining);
    (inner.retry_after, inner.reset_after) = (original.retry_after, original.reset_after);
    (inner.delay, inner.shadow_denied, inner.degraded) = (original.delay, original.shadow_denied, original.degraded);
    (inner.decided_by, inner.remembered) = (original.decided_by, original.remembered);
    (inner.receipt, inner.limits) = (original.receipt, original.limits.clone());
    inner
}

/// The result of a check. It is true if the request may proceed.
#[pyclass(frozen, module = "quorate")]
pub(crate) struct Decision {
    pub(crate) inner: quorate_client::Decision,
    cause: Option<Description>,
    charge: ProcessBound<Charge>,
    has_request_id: bool,
    #[pyo3(get)]
    replayed: bool,
}

impl Decision {
    pub(crate) fn new(process: &'static Process, mut inner: quorate_client::Decision) -> Decision {
        let charge = ProcessBound::new(process, inner.take_charge());
        Decision { cause: inner.cause().map(Description::of), inner, charge, has_request_id: false, replayed: false }
    }

    /// Copies the decision of a reservation or permit, which keeps the charge.
    pub(crate) fn copy_of(process: &'static Process, original: &quorate_client::Decision) -> Decision {
        let cause = original.cause().map(Description::of);
        let charge = ProcessBound::new(process, None);
        Decision { inner: copy(original), cause, charge, has_request_id: false, replayed: false }
    }

    /// Copies the decision of a call with a request ID.
    pub(crate) fn of_request(
        process: &'static Process,
        original: &quorate_client::Decision,
        replayed: bool,
    ) -> Decision {
        Decision { has_request_id: true, replayed, ..Decision::copy_of(process, original) }
    }

    pub(crate) fn take_charge(&self) -> PyResult<Option<Charge>> {
        if self.has_request_id && self.inner.allowed {
            return Err(invalid("a decision with a request ID cannot be refunded; use a reservation and its refund()"));
        }
        Ok(self.charge.lock()?.take())
    }
}

#[pymethods]
impl Decision {
    #[getter]
    fn allowed(&self) -> bool {
        self.inner.allowed
    }

    #[getter]
    fn limit(&self) -> Option<u64> {
        bounded(self.inner.limit)
    }

    #[getter]
    fn remaining(&self) -> Option<u64> {
        bounded(self.inner.remaining)
    }

    #[getter]
    fn used(&self) -> u64 {
        self.inner.used()
    }

    #[getter]
    fn retry_after(&self) -> Option<f64> {
        seconds(self.inner.retry_after)
    }

    #[getter]
    fn reset_after(&self) -> f64 {
        self.inner.reset_after.as_secs_f64()
    }

    #[getter]
    fn delay(&self) -> f64 {
        seconds(self.inner.delay).unwrap_or_default()
    }

    #[getter]
    fn shadow_denied(&self) -> bool {
        self.inner.shadow_denied
    }

    #[getter]
    fn degraded(&self) -> bool {
        self.inner.degraded
    }

    #[getter]
    fn decided_by(&self) -> &'static str {
        self.inner.decided_by.as_str()
    }

    #[getter]
    fn decided_at(&self) -> f64 {
        unix_seconds(self.inner.receipt.stamp)
    }

    #[getter]
    fn cause<'py>(&self, py: Python<'py>) -> PyResult<Option<Bound<'py, PyAny>>> {
        self.cause.as_ref().map(|cause| cause.exception(py, None)).transpose()
    }

    #[getter]
    fn limits(&self) -> Vec<LimitDecision> {
        self.inner.limits.iter().cloned().map(LimitDecision).collect()
    }

    fn __bool__(&self) -> bool {
        self.inner.allowed
    }

    fn __repr__(this: &Bound<'_, Self>) -> PyResult<String> {
        repr(this, &["allowed", "limit", "remaining", "retry_after", "reset_after", "decided_by"])
    }
}

/// The result for one limit of a check, as if it had been checked alone.
#[pyclass(frozen, module = "quorate")]
pub(crate) struct LimitDecision(quorate_client::LimitDecision);

#[pymethods]
impl LimitDecision {
    #[getter]
    fn policy(&self) -> &str {
        &self.0.policy
    }

    #[getter]
    fn key(&self) -> &str {
        &self.0.key
    }

    #[getter]
    fn allowed(&self) -> bool {
        self.0.allowed
    }

    #[getter]
    fn charged(&self) -> bool {
        self.0.charged
    }

    #[getter]
    fn shadow(&self) -> bool {
        self.0.shadow
    }

    #[getter]
    fn limit(&self) -> Option<u64> {
        bounded(self.0.limit)
    }

    #[getter]
    fn remaining(&self) -> Option<u64> {
        bounded(self.0.remaining)
    }

    #[getter]
    fn used(&self) -> u64 {
        self.0.used
    }

    #[getter]
    fn retry_after(&self) -> Option<f64> {
        seconds(self.0.retry_after)
    }

    #[getter]
    fn reset_after(&self) -> f64 {
        self.0.reset_after.as_secs_f64()
    }

    fn __bool__(&self) -> bool {
        self.0.allowed
    }

    fn __repr__(this: &Bound<'_, Self>) -> PyResult<String> {
        repr(this, &["policy", "key", "allowed", "limit", "remaining", "retry_after"])
    }
}

/// A key's allowance after an adjustment.
#[pyclass(frozen, module = "quorate")]
pub(crate) struct Adjusted {
    pub(crate) inner: quorate_client::Adjusted,
    #[pyo3(get)]
    pub(crate) replayed: bool,
}

#[pymethods]
impl Adjusted {
    #[getter]
    fn limit(&self) -> Option<u64> {
        bounded(self.inner.limit)
    }

    #[getter]
    fn remaining(&self) -> Option<u64> {
        bounded(self.inner.remaining)
    }

    #[getter]
    fn used(&self) -> u64 {
        self.inner.used
    }

    #[getter]
    fn reset_after(&self) -> f64 {
        self.inner.reset_after.as_secs_f64()
    }

    fn __repr__(this: &Bound<'_, Self>) -> PyResult<String> {
        repr(this, &["limit", "remaining", "used", "reset_after"])
    }
}

/// The effect of a reset. `cleared` is the recorded total that it discarded, if there was one.
#[pyclass(frozen, get_all, module = "quorate")]
pub(crate) struct ResetOutcome {
    pub(crate) had_state: Option<bool>,
    pub(crate) cleared: Option<u64>,
}

#[pymethods]
impl ResetOutcome {
    fn __repr__(this: &Bound<'_, Self>) -> PyResult<String> {
        repr(this, &["had_state", "cleared"])
    }
}
