//! [`Observer`]: hands the outcomes of a client's checks to `quorate._outcomes`, on the thread that waits for them.

use std::sync::atomic::{AtomicBool, Ordering};

use pyo3::IntoPyObjectExt as _;
use pyo3::prelude::*;
use quorate_client::Error;

use crate::admission::Ticket;
use crate::arguments::LimitSpec;
use crate::decision::Decision;
use crate::error::raise;
use crate::grants::Permit;

/// The result of a call that makes a decision.
pub(crate) trait Decided: for<'py> IntoPyObject<'py> + Send + 'static {
    fn is_degraded(&self) -> bool;

    /// Returns whether the call has put its check off.
    fn is_deferred(&self) -> bool {
        false
    }
}

impl Decided for Decision {
    fn is_degraded(&self) -> bool {
        self.inner.degraded
    }
}

impl<T> Decided for (Decision, T)
where
    Self: for<'py> IntoPyObject<'py> + Send + 'static,
{
    fn is_degraded(&self) -> bool {
        self.0.is_degraded()
    }
}

impl Decided for (Decision, Permit, Option<Ticket>) {
    fn is_degraded(&self) -> bool {
        self.0.is_degraded()
    }

    fn is_deferred(&self) -> bool {
        self.2.as_ref().is_some_and(|ticket| !ticket.deferred_limits().is_empty())
    }
}

pub(crate) struct Observer {
    callback: Py<PyAny>,
    /// Whether the application has a hook. Otherwise the callback gets only fallbacks, and other calls pay nothing.
    has_hook: AtomicBool,
}

impl Observer {
    pub(crate) fn new(callback: Py<PyAny>) -> Observer {
        Observer { callback, has_hook: false.into() }
    }

    pub(crate) fn set_has_hook(&self, has_hook: bool) {
        self.has_hook.store(has_hook, Ordering::Relaxed);
    }

    /// Converts the result of a call on `limits`, and reports it.
    pub(crate) fn report(
        &self,
        py: Python<'_>,
        limits: &[LimitSpec],
        result: Result<impl Decided, Error>,
    ) -> PyResult<Py<PyAny>> {
        let is_wanted = self.has_hook.load(Ordering::Relaxed) || result.as_ref().is_ok_and(Decided::is_degraded);
        let is_wanted = is_wanted && !result.as_ref().is_ok_and(Decided::is_deferred);
        let result = result.map_err(raise).and_then(|value| value.into_py_any(py));
        if is_wanted {
            let policies: Vec<_> = limits.iter().map(|one| one.policy.as_str()).collect();
            let outcome = result.as_ref().map_or_else(|error| error.value(py).as_any(), |value| value.bind(py));
            self.callback.call1(py, (policies, outcome))?;
        }
        result
    }
}
