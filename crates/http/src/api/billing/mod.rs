//! The calls of a billing service or a support page: plans, overrides, usage, credits, and single keys. Each is safe to
//! repeat, though a repeated false positive counts again.

mod execute;
pub(super) mod routes;
mod views;

pub(super) use self::execute::BillingCall;
