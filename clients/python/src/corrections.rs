//! Settlements and refunds, as calls.
//!
//! The Rust client completes a correction that was polled once. So these calls wait for nothing before they poll it, not
//! even for a connection, and canceling them loses nothing.

use std::sync::Arc;
use std::time::Duration;

use pyo3::prelude::*;
use quorate_client::{Charge, Refund, Settle, Settled};

use crate::arguments::{Any, With as _};
use crate::call::Call;
use crate::started::Started;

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

pub(crate) fn settle(started: &Started, settle: Settle, timeout: Option<Duration>) -> Call {
    started.expect_corrections();
    Call::new(started.process(), async move { settle.with(timeout, Settle::deadline).outcome().await.map(Settlement) })
}

pub(crate) fn refund(started: Arc<Started>, charge: Option<Charge>, timeout: Option<Duration>) -> Call {
    started.expect_corrections();
    Call::new(started.process(), async move {
        match charge {
            Some(charge) => started.client().refund(charge).with(timeout, Refund::deadline).await,
            None => Ok(0),
        }
    })
}
