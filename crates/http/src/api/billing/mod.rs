//! The calls of a billing service or a support page: plans, overrides, usage, credits, and single keys. Each is safe to repeat.

mod execute;
pub(super) mod routes;
mod views;

pub(super) use self::execute::BillingCall;
