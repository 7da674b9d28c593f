//! `quorate._native`: the Rust client, for the Python package in `../python`.
//!
//! ```text
//!  Python's threads and event loops                     one background thread per process
//!  Connection.check(…) ──► Call ── poll ──► queues ◄──► the client's engine ◄──► the nodes
//!                           ▲                               │
//!                           └── unpark, or a Poller ◄───────┘
//! ```
//!
//! The background thread never runs Python code, so it needs no GIL and cannot delay the interpreter's exit.

mod admission;
mod arguments;
mod call;
mod connection;
mod corrections;
mod credits;
mod decision;
mod erasure;
mod error;
mod explanation;
mod fake;
mod grants;
mod observer;
mod overrides;
mod plan_state;
mod plans;
mod process;
mod responses;
mod started;
mod subscriptions;
mod target;
mod times;
mod warnings;

#[pyo3::pymodule]
mod _native {
    #[pymodule_export]
    use crate::admission::{Ticket, order_id};
    #[pymodule_export]
    use crate::arguments::LimitSpec;
    #[pymodule_export]
    use crate::call::{Call, Poller};
    #[pymodule_export]
    use crate::connection::Connection;
    #[pymodule_export]
    use crate::credits::{CreditLot, Credited, KeyCredits, Unblocked};
    #[pymodule_export]
    use crate::decision::{Adjusted, Decision, LimitDecision, ResetOutcome};
    #[pymodule_export]
    use crate::erasure::{ErasedPolicy, Erasure};
    #[pymodule_export]
    use crate::error::Failure;
    #[pymodule_export]
    use crate::explanation::{Explanation, KeyReport, RecentDenial};
    #[pymodule_export]
    use crate::fake::FakeCluster;
    #[pymodule_export]
    use crate::grants::{Permit, Reservation};
    #[pymodule_export]
    use crate::overrides::Override;
    #[pymodule_export]
    use crate::plans::{Billing, Plan, Usage};
    #[pymodule_export]
    use crate::responses::{ClientIp, Responder};
    #[pymodule_export]
    use crate::started::close_all;
    #[pymodule_export]
    use crate::subscriptions::{Assignment, ScheduledChange, Subscription};

    #[pymodule_init]
    fn init() {
        crate::warnings::collect();
    }
}
