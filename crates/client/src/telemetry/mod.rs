//! Metrics, tracing spans and rate-limited logging.

pub(crate) mod log_sampler;
pub(crate) mod observe;
pub(crate) mod setup;
