//! The results of checks and adjustments, as Python objects. `_native.pyi` documents their attributes.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use pyo3::prelude::*;
use quorate_client::{Charge, DenialReason, Stamp};

use crate::error::Description;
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
fn copy(original: &quorate_client::Decision) -> quorate_client::Decision {
    let mut inner = quorate_client::Decision::default();
    (inner.allowed, inner.limit, inner.remaining) = (original.allowed, original.limit, original.remaining);
    (inner.retry_after, inner.reset_after) = (original.retry_after, original.reset_after);
    (inner.delay, inner.shadow_denied, inner.degraded) = (original.delay, original.shadow_denied, original.degraded);
    (inner.decided_by, inner.remembered) = (original.decided_by, original.remembered);
    (inner.receipt, inner.limits) = (original.receipt, original.limits.clone());
    (inner.replayed, inner.ended) = (original.replayed, original.ended.clone());
    inner
}

/// The result of a check. It is true if the request may proceed.
#[pyclass(frozen, module = "quorate")]
pub(crate) struct Decision {
    pub(crate) inner: quorate_client::Decision,
    cause: Option<Description>,
    charge: ProcessBound<Charge>,
    #[pyo3(get)]
    pub(crate) is_billed: bool,
    #[pyo3(get)]
    pub(crate) request_id: Option<String>,
    is_kept: AtomicBool,
}

impl Decision {
    pub(crate) fn new(process: &'static Process, mut inner: quorate_client::Decision) -> Decision {
        let charge = inner.take_charge();
        Decision::with_charge(process, inner, charge)
    }

    pub(crate) fn with_charge(
        process: &'static Process,
        inner: quorate_client::Decision,
        charge: Option<Charge>,
    ) -> Decision {
        let (cause, charge) = (inner.cause().map(Description::of), ProcessBound::new(process, charge));
        Decision { inner, cause, charge, is_billed: false, request_id: None, is_kept: false.into() }
    }

    /// Copies the decision of a reservation or permit, which keeps the charge.
    pub(crate) fn copy_of(process: &'static Process, original: &quorate_client::Decision) -> Decision {
        Decision {
            cause: original.cause().map(Description::of),
            ..Decision::with_charge(process, copy(original), None)
        }
    }

    pub(crate) fn take_charge(&self) -> PyResult<Option<Charge>> {
        Ok(self.charge.lock()?.take())
    }
}

#[pymethods]
impl Decision {
    fn keep_charge(&self) {
        self.is_kept.store(true, Ordering::Relaxed);
    }

    #[getter]
    fn is_kept(&self) -> bool {
        self.is_kept.load(Ordering::Relaxed)
    }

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
    fn credits(&self) -> Option<i64> {
        self.inner.credits()
    }

    #[getter]
    fn reason(&self) -> Option<&'static str> {
        self.inner.reason().map(DenialReason::name)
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
    fn replayed(&self) -> bool {
        self.inner.replayed
    }

    #[getter]
    fn ended(&self) -> Option<&'static str> {
        self.inner.ended.as_ref().map(|ended| ended.cause.as_str())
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
        let stays_charged = |at: usize| self.inner.ended.as_ref()?.charged.get(at).copied();
        let limits = self.inner.limits.iter().cloned().enumerate();
        limits.map(|(at, inner)| LimitDecision { inner, stays_charged: stays_charged(at) }).collect()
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
pub(crate) struct LimitDecision {
    inner: quorate_client::LimitDecision,
    #[pyo3(get)]
    stays_charged: Option<u64>,
}

#[pymethods]
impl LimitDecision {
    #[getter]
    fn policy(&self) -> &str {
        &self.inner.policy
    }

    #[getter]
    fn key(&self) -> &str {
        &self.inner.key
    }

    #[getter]
    fn allowed(&self) -> bool {
        self.inner.allowed
    }

    #[getter]
    fn charged(&self) -> bool {
        self.inner.charged
    }

    #[getter]
    fn credits(&self) -> Option<i64> {
        self.inner.credits()
    }

    #[getter]
    fn reason(&self) -> Option<&'static str> {
        self.inner.reason().map(DenialReason::name)
    }

    #[getter]
    fn shadow(&self) -> bool {
        self.inner.shadow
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
        self.inner.used
    }

    #[getter]
    fn retry_after(&self) -> Option<f64> {
        seconds(self.inner.retry_after)
    }

    #[getter]
    fn reset_after(&self) -> f64 {
        self.inner.reset_after.as_secs_f64()
    }

    fn __bool__(&self) -> bool {
        self.inner.allowed
    }

    fn __repr__(this: &Bound<'_, Self>) -> PyResult<String> {
        repr(this, &["policy", "key", "allowed", "limit", "remaining", "retry_after"])
    }
}

/// A key's allowance after an adjustment.
#[pyclass(frozen, module = "quorate")]
pub(crate) struct Adjusted {
    pub(crate) inner: quorate_client::Adjusted,
}

#[pymethods]
impl Adjusted {
    #[getter]
    fn credits(&self) -> Option<i64> {
        self.inner.credits
    }

    #[getter]
    fn given_back(&self) -> Option<u64> {
        self.inner.given_back
    }

    #[getter]
    fn replayed(&self) -> bool {
        self.inner.replayed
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
