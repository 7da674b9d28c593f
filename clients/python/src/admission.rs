//! The checks of a web request, which stays charged only if it reaches the application.
//!
//! With a request ID, its charge is a hold on a grant that repeats share. Refunding it gives up only that hold.

use std::sync::Arc;

use futures::FutureExt as _;
use pyo3::prelude::*;
use quorate_client::layer::admission::{self, Admission};
use quorate_client::{Charge, Client, RequestId};

use crate::arguments::LimitSpec;
use crate::decision::Decision;
use crate::grants::Permit;
use crate::process::{Process, ProcessBound};

/// Refunds its charge in the background if it is dropped.
struct Unserved<'a> {
    client: &'a Client,
    charge: Option<Charge>,
}

impl Drop for Unserved<'_> {
    fn drop(&mut self) {
        if let Some(charge) = self.charge.take() {
            // The client completes a refund that was polled once, and waits for it when it closes.
            drop(self.client.refund(charge).into_future().now_or_never());
        }
    }
}

/// Waits for the request's turn under a leaky bucket, and returns its decision and permits.
pub(crate) async fn hand_over(
    process: &'static Process,
    client: &Client,
    mut admission: Admission,
    request_id: Option<String>,
) -> (Decision, Permit) {
    let permit = admission.take_permit();
    let Admission { decision: mut decided, is_billed, .. } = admission;
    let mut unserved = Unserved { client, charge: decided.take_charge() };
    if let Some(delay) = decided.delay.filter(|delay| !delay.is_zero()) {
        tokio::time::sleep(delay).await;
    }
    let mut decision = Decision::with_charge(process, decided, unserved.charge.take());
    (decision.is_billed, decision.request_id) = (is_billed, request_id);
    (decision, Permit::holding(process, permit))
}

/// The guard's pending charge for one request.
#[pyclass(frozen, module = "quorate._native")]
pub(crate) struct Ticket {
    ticket: ProcessBound<admission::Ticket>,
    limits: Arc<Vec<LimitSpec>>,
}

impl Ticket {
    pub(crate) fn new(process: &'static Process, ticket: admission::Ticket, limits: Arc<Vec<LimitSpec>>) -> Ticket {
        Ticket { ticket: ProcessBound::new(process, Some(ticket)), limits }
    }

    /// Returns the limits that would join a later limiter's check.
    pub(crate) fn deferred_limits(&self) -> &[LimitSpec] {
        if self.shared().is_some_and(|ticket| ticket.is_deferred()) { &self.limits } else { &[] }
    }

    pub(crate) fn shared(&self) -> Option<admission::Ticket> {
        self.ticket.try_lock()?.clone()
    }
}

#[pymethods]
impl Ticket {
    fn charge(&self) {
        if let Some(ticket) = self.shared() {
            let _runtime = self.ticket.process.enter();
            ticket.charge();
        }
    }

    fn waive(&self) {
        if let Some(ticket) = self.shared() {
            let _runtime = self.ticket.process.enter();
            ticket.waive();
        }
    }
}

#[pyfunction]
pub(crate) fn order_id(id: &str, method: &str, target: &[u8], content_type: &str, body: &[u8]) -> String {
    admission::order_id(RequestId::new(id), method, target, content_type, body).as_str().to_owned()
}
