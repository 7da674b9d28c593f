//! A reservation with a request ID. Every repeat holds the same one, so the cluster ensures that it is corrected once.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use pyo3::prelude::*;
use pyo3::types::PyDict;
use quorate_client::limits::Limits;
use quorate_client::{Amounts, Settled};

use super::fake::FakeHandle;
use crate::arguments::{Any, optional_duration, units};
use crate::call::Call;
use crate::error::CallError;
use crate::grants::{Settlement, named_units};
use crate::process::{Process, ProcessBound};

#[derive(Clone)]
pub(super) enum Handle {
    Cluster(Box<Limits>, String),
    Fake(Arc<FakeHandle>),
}

#[derive(PartialEq)]
pub(super) enum Correction {
    /// One amount for all limits, or one for each.
    Settle(Vec<u64>),
    SettleNamed(BTreeMap<String, u64>),
    Refund,
}

impl Correction {
    /// Returns the amounts as a node reads them, or `None` for a refund.
    pub(super) fn amounts(&self) -> Option<Amounts> {
        match self {
            Correction::Settle(actual) if actual.len() == 1 => Some(Amounts::same(actual[0])),
            Correction::Settle(actual) => Some(Amounts::list(actual)),
            Correction::SettleNamed(actual) => Some(Amounts::named(actual.clone())),
            Correction::Refund => None,
        }
    }
}

async fn correct(handle: Option<Handle>, correction: Correction, timeout: Duration) -> Result<Settled, CallError> {
    let mut settled = Settled::default();
    match (handle, correction) {
        (Some(Handle::Cluster(limits, text)), Correction::Settle(actual)) => {
            settled = limits.deadline(timeout).settle_and_report(&text, &actual).await?;
        }
        (Some(Handle::Cluster(limits, text)), Correction::SettleNamed(actual)) => {
            let actual: Vec<_> = actual.iter().map(|(policy, units)| (policy.as_str(), *units)).collect();
            settled = limits.deadline(timeout).settle_named(&text, &actual).await?;
        }
        (Some(Handle::Cluster(limits, text)), Correction::Refund) => {
            settled.changed = limits.deadline(timeout).refund(&text).await?;
        }
        (Some(Handle::Fake(fake)), correction) => settled = Box::pin(fake.correct(correction, timeout)).await?,
        (None, _) => {}
    }
    Ok(settled)
}

/// Has the methods of a [`Reservation`](crate::grants::Reservation), but they are safe to repeat.
#[pyclass(frozen, module = "quorate._native")]
pub(crate) struct SharedReservation {
    handle: ProcessBound<Handle>,
    timeout: Duration,
}

impl SharedReservation {
    pub(super) fn new(process: &'static Process, handle: Option<Handle>, timeout: Duration) -> SharedReservation {
        SharedReservation { handle: ProcessBound::new(process, handle), timeout }
    }

    fn finish<T>(&self, correction: Correction, timeout: Option<Any<'_>>, output: fn(Settled) -> T) -> PyResult<Call>
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
    {
        let timeout = optional_duration("the timeout", timeout)?.unwrap_or(self.timeout);
        let handle = self.handle.lock()?.clone();
        Ok(Call::rejectable(self.handle.process, async move { correct(handle, correction, timeout).await.map(output) }))
    }
}

#[pymethods]
impl SharedReservation {
    fn settle(&self, actual: Any<'_>, timeout: Option<Any<'_>>) -> PyResult<Call> {
        self.settle_each(vec![actual], timeout)
    }

    fn settle_each(&self, actual: Vec<Any<'_>>, timeout: Option<Any<'_>>) -> PyResult<Call> {
        let actual = actual.iter().map(|one| units("the actual cost", one)).collect::<PyResult<_>>()?;
        self.finish(Correction::Settle(actual), timeout, Settlement)
    }

    fn settle_named(&self, actual: &Bound<'_, PyDict>, timeout: Option<Any<'_>>) -> PyResult<Call> {
        self.finish(Correction::SettleNamed(named_units(actual)?), timeout, Settlement)
    }

    fn refund(&self, timeout: Option<Any<'_>>) -> PyResult<Call> {
        self.finish(Correction::Refund, timeout, |settled| settled.changed)
    }
}
