//! An order, and the record that its customer and the handlers of all instances keep of it.

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use quorate_core::Receipt;

use super::{Admission, Customer};

/// The units that a reservation charges until it is settled. No order has this size.
const ESTIMATE_UNITS: u64 = 40;
/// The longest wait after which a customer repeats a denied order.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(60);

/// One piece of work, with one request ID. Clones share the record.
#[derive(Clone, Debug)]
pub struct Order {
    /// The customer.
    pub customer: Customer,
    /// The order's number among those of its customer.
    pub number: usize,
    /// The request ID, as the customer sends it.
    pub id: String,
    /// The units that the order uses if it is served.
    pub units: u64,
    record: Arc<Mutex<Record>>,
}

/// The events of one order.
#[derive(Debug, Default)]
pub struct Record {
    /// The attempts, in the order in which they started.
    pub attempts: Vec<Attempt>,
    /// The index of the attempt whose handler did the work, and the time at which it did. Repeats get the stored result.
    pub served: Option<(usize, i64)>,
    /// The number of refunds that handlers have started.
    pub refunds: u64,
    /// The start and the end of each refund by the order's ID, which a job makes if its work fails.
    pub refunds_by_id: Vec<(i64, i64)>,
    /// The receipts of the grants on which handlers have worked.
    pub grants: Vec<Receipt>,
    /// The time at which the customer began to pay, because the order was denied.
    pub paid_at: Option<i64>,
    /// The number of handlers that are working on the order.
    pub(super) running: usize,
}

/// One request for an order, at one instance.
#[derive(Clone, Copy, Debug)]
pub struct Attempt {
    /// The time at which the instance received it.
    pub started_at: i64,
    /// The time at which the instance replied, or the customer canceled it.
    pub ended_at: i64,
    /// The result.
    pub reply: Reply,
}

/// The result of an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The attempt was dropped before it had a result.
    Canceled,
    /// The order was served, by this attempt or an earlier one.
    Served,
    /// The order was admitted, but its work failed.
    Failed,
    /// A limit denied the order. The wait is absent if it would not help.
    Denied(Option<Duration>),
    /// The cluster made no decision in time.
    Unavailable {
        /// The wait that the customer was asked for.
        retry_after: Duration,
        /// Whether a waiting call may have charged.
        keeps_charge: bool,
    },
}

impl Reply {
    /// Returns whether the order was denied for the rest of the run.
    pub fn is_final_denial(self) -> bool {
        matches!(self, Reply::Denied(wait) if wait.is_none_or(|wait| wait > RETRY_AFTER_MAX))
    }
}

impl Order {
    /// Creates an order without attempts.
    pub fn new(customer: &Customer, number: usize, units: u64) -> Order {
        let units = if units == ESTIMATE_UNITS { units + 1 } else { units };
        let id = format!("order {}/{number}", customer.name);
        Order { customer: customer.clone(), number, id, units, record: Arc::default() }
    }

    /// Locks and returns the record.
    pub fn record(&self) -> MutexGuard<'_, Record> {
        self.record.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the order's key under [`CALLS`](super::policies::CALLS).
    pub fn calls_key(&self) -> String {
        self.key("calls")
    }

    /// Returns the order's key under [`UNITS`](super::policies::UNITS).
    pub fn units_key(&self) -> String {
        self.key("units")
    }

    fn key(&self, limit: &str) -> String {
        let tag = self.customer.tag(limit);
        if self.customer.chooses_ids { format!("{tag}/all") } else { format!("{tag}/{}", self.number) }
    }

    /// Returns the units that a grant charges under [`UNITS`](super::policies::UNITS).
    pub fn charged_units(&self) -> u64 {
        if self.customer.admission == Admission::Reserve { ESTIMATE_UNITS } else { self.units }
    }

    /// Returns whether a waiting call may have left a charge for a repeat.
    pub(super) fn may_keep_charge(&self) -> bool {
        let keeps = |it: &Attempt| matches!(it.reply, Reply::Canceled | Reply::Unavailable { keeps_charge: true, .. });
        self.customer.admission != Admission::Middleware && self.record().attempts.iter().any(keeps)
    }
}

impl fmt::Display for Order {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "order {}/{}", self.customer.name, self.number)
    }
}
