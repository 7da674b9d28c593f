//! The futures that the methods of [`Client`](crate::Client) return.
//!
//! Each future collects its call's options through builder methods, and runs the call when it is awaited.

pub(crate) mod acquire;
pub(crate) mod adjust;
pub(crate) mod block;
pub(crate) mod check;
pub(crate) mod check_many;
mod context;
pub(crate) mod operations;
pub(crate) mod permit;
pub(crate) mod report;
pub(crate) mod reservation;
pub(crate) mod settle;
