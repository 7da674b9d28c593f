//! Reservations and permits: grants that the caller finishes later, once.

use std::sync::{Arc, Mutex};

use pyo3::prelude::*;
use quorate_client::{Amounts, Charge, DecidedBy, Release, Settle, Settled};

use crate::arguments::{Any, With as _, amounts, optional_duration};
use crate::call::Call;
use crate::corrections::{self, Settlement};
use crate::decision::Decision;
use crate::error::{closed, invalid, raise};
use crate::process::{Process, ProcessBound, lock};
use crate::started::{OpenReservation, Started};

/// The way in which a reservation is corrected.
#[derive(Clone)]
enum Target {
    /// Once, by this process.
    Own(Arc<OpenReservation>),
    /// By any process. The cluster makes a repeat harmless.
    Handle(String),
    /// A denial with a request ID, whose corrections do nothing.
    Denied,
}

#[pyclass(frozen, module = "quorate._native")]
pub(crate) struct Reservation {
    #[pyo3(get)]
    handle: Option<String>,
    state: ProcessBound<(Target, Arc<Started>)>,
}

impl Reservation {
    pub(crate) fn new(
        started: Arc<Started>,
        inner: quorate_client::Reservation,
        has_request_id: bool,
    ) -> (Decision, Reservation) {
        let process = started.process();
        let decision = Decision::copy_of(process, inner.decision());
        let handle = inner.handle().map(|handle| handle.text.clone());
        let target = match &handle {
            Some(handle) => Target::Handle(handle.clone()),
            None if has_request_id && !inner.allowed() => Target::Denied,
            None => {
                let open = Arc::new(Mutex::new(Some(inner)));
                if decision.inner.allowed && decision.inner.decided_by == DecidedBy::Cluster {
                    started.settle_on_close(&open);
                }
                Target::Own(open)
            }
        };
        (decision, Reservation { handle, state: ProcessBound::new(process, Some((target, started))) })
    }

    fn state(&self) -> PyResult<(Target, Arc<Started>)> {
        Ok(self.state.lock()?.clone().expect("the state is never taken out"))
    }
}

/// Takes the reservation out for its correction. Amounts that do not fit leave it usable.
fn take(open: &OpenReservation, started: &Started, actual: Option<&Amounts>) -> PyResult<quorate_client::Reservation> {
    // Raising runs Python code, which must not happen under the lock.
    let validated = lock(open).as_ref().zip(actual).map(|(reservation, actual)| reservation.validate(actual));
    validated.transpose().map_err(raise)?;
    let taken = lock(open).take();
    match taken {
        Some(reservation) => Ok(reservation),
        None if started.is_closed() => Err(closed()),
        None => Err(invalid("the reservation was already settled or refunded")),
    }
}

#[pymethods]
impl Reservation {
    fn settle(&self, actual: Any<'_>, timeout: Option<Any<'_>>) -> PyResult<Call> {
        let actual = amounts(&actual)?;
        let timeout = optional_duration("the timeout", timeout)?;
        let (target, started) = self.state()?;
        let settle = match target {
            Target::Own(open) => take(&open, &started, Some(&actual))?.settle_with(actual),
            Target::Handle(handle) => started.client().settle(&handle, actual),
            Target::Denied => return Ok(Call::new(started.process(), async { Ok(Settlement(Settled::default())) })),
        };
        Ok(corrections::settle(&started, settle, timeout))
    }

    fn refund(&self, timeout: Option<Any<'_>>) -> PyResult<Call> {
        let timeout = optional_duration("the timeout", timeout)?;
        let (target, started) = self.state()?;
        Ok(match target {
            Target::Own(open) => {
                let refund = take(&open, &started, None)?.refund().with(timeout, Settle::deadline);
                Call::new(started.process(), async { refund.await })
            }
            Target::Handle(handle) => corrections::refund(started, Some(Charge::from_handle(handle)), timeout),
            Target::Denied => corrections::refund(started, None, timeout),
        })
    }
}

#[pyclass(frozen, module = "quorate._native")]
pub(crate) struct Permit(ProcessBound<quorate_client::Permit>);

impl Permit {
    pub(crate) fn new(process: &'static Process, inner: quorate_client::Permit) -> (Decision, Permit) {
        (Decision::copy_of(process, inner.decision()), Permit::holding(process, Some(inner)))
    }

    pub(crate) fn holding(process: &'static Process, inner: Option<quorate_client::Permit>) -> Permit {
        Permit(ProcessBound::new(process, inner))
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
