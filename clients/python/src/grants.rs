//! Reservations and permits: grants that the caller finishes later, once.

use std::collections::BTreeMap;

use pyo3::prelude::*;
use pyo3::types::PyDict;
use quorate_client::{Amounts, Release, Settle, Settled};

use crate::arguments::{Any, With as _, optional_duration, units};
use crate::call::Call;
use crate::decision::Decision;
use crate::error::{invalid, raise};
use crate::process::{Process, ProcessBound};

fn finished() -> PyErr {
    invalid("the reservation was already settled or refunded")
}

/// Reads the amounts of a settlement by the names of their policies.
pub(crate) fn named_units(actual: &Bound<'_, PyDict>) -> PyResult<BTreeMap<String, u64>> {
    let mut named = BTreeMap::new();
    for (policy, amount) in actual.iter() {
        let Ok(name) = policy.extract::<String>() else {
            return Err(invalid(format!("the name of a policy must be a str, not {policy:?}")));
        };
        named.insert(name, units("the actual cost", &amount)?);
    }
    Ok(named)
}

/// Becomes a `quorate.Settled`. That class extends `int`, which a native class cannot.
pub(crate) struct Settlement(pub(crate) Settled);

impl<'py> IntoPyObject<'py> for Settlement {
    type Target = PyAny;
    type Output = Any<'py>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Any<'py>> {
        let Settled { changed, limit, remaining, used, reset_after, .. } = self.0;
        let class = py.import("quorate._types")?.getattr("Settled")?;
        class.call1((changed, limit, remaining, used, reset_after.as_secs_f64()))
    }
}

#[pyclass(frozen, module = "quorate._native")]
pub(crate) struct Reservation(ProcessBound<quorate_client::Reservation>);

impl Reservation {
    pub(crate) fn new(process: &'static Process, inner: quorate_client::Reservation) -> (Decision, Reservation) {
        (Decision::copy_of(process, inner.decision()), Reservation(ProcessBound::new(process, Some(inner))))
    }

    fn finish(
        &self,
        timeout: Option<Any<'_>>,
        how: impl FnOnce(quorate_client::Reservation) -> Settle,
    ) -> PyResult<Settle> {
        let timeout = optional_duration("the timeout", timeout)?;
        let reservation = self.0.lock()?.take();
        Ok(how(reservation.ok_or_else(finished)?).with(timeout, Settle::deadline))
    }

    /// Starts the settlement. Amounts that do not fit leave the reservation usable.
    fn settle_with(&self, actual: Amounts, timeout: Option<Any<'_>>) -> PyResult<Call> {
        // Raising runs Python code, which must not happen under the lock.
        let validated = self.0.lock()?.as_ref().map(|reservation| reservation.validate(&actual));
        validated.transpose().map_err(raise)?;
        let settle = self.finish(timeout, |reservation| reservation.settle_with(actual))?;
        Ok(Call::new(self.0.process, async { settle.outcome().await.map(Settlement) }))
    }
}

#[pymethods]
impl Reservation {
    fn settle(&self, actual: Any<'_>, timeout: Option<Any<'_>>) -> PyResult<Call> {
        let actual = units("the actual cost", &actual)?;
        self.settle_with(Amounts::same(actual), timeout)
    }

    fn settle_each(&self, actual: Vec<Any<'_>>, timeout: Option<Any<'_>>) -> PyResult<Call> {
        let actual = actual.iter().map(|one| units("the actual cost", one)).collect::<PyResult<Vec<_>>>()?;
        self.settle_with(Amounts::list(&actual), timeout)
    }

    fn settle_named(&self, actual: &Bound<'_, PyDict>, timeout: Option<Any<'_>>) -> PyResult<Call> {
        self.settle_with(Amounts::named(named_units(actual)?), timeout)
    }

    fn refund(&self, timeout: Option<Any<'_>>) -> PyResult<Call> {
        let refund = self.finish(timeout, quorate_client::Reservation::refund)?;
        Ok(Call::new(self.0.process, async { refund.await }))
    }
}

#[pyclass(frozen, module = "quorate._native")]
pub(crate) struct Permit(ProcessBound<quorate_client::Permit>);

impl Permit {
    pub(crate) fn new(process: &'static Process, inner: quorate_client::Permit) -> (Decision, Permit) {
        (Decision::copy_of(process, inner.decision()), Permit(ProcessBound::new(process, Some(inner))))
    }
}

#[pymethods]
impl Permit {
    fn is_lost(&self) -> PyResult<bool> {
        Ok(self.0.lock()?.as_ref().is_some_and(quorate_client::Permit::is_lost))
    }

    fn is_held(&self) -> PyResult<bool> {
        Ok(self.0.lock()?.as_ref().is_some_and(quorate_client::Permit::is_held))
    }

    fn release(&self, timeout: Option<Any<'_>>) -> PyResult<Call> {
        let timeout = optional_duration("the timeout", timeout)?;
        let permit = self.0.lock()?.take();
        Ok(Call::new(self.0.process, async move {
            match permit {
                Some(permit) => permit.release().with(timeout, Release::deadline).await,
                None => Ok(0),
            }
        }))
    }

    /// Like `release`, but leaves it to the background in a known outage.
    fn release_or_detach(&self) -> PyResult<Call> {
        let permit = self.0.lock()?.take();
        Ok(Call::new(self.0.process, async move {
            match permit {
                Some(permit) => permit.release_or_detach().await,
                None => Ok(0),
            }
        }))
    }

    /// Releases the permit in the background.
    fn discard(&self) {
        self.0.clear();
    }
}
