//! Warnings about a service's set-up, which leave a limit unapplied or applied to the wrong callers.
//!
//! They share one tracing target, by which the Python package finds them. Each is logged at once, and then at most
//! once per [`caps::SETUP_LOG_INTERVAL`].

use tokio::time::Instant;

use super::log_sampler::LogSampler;
use crate::caps;

/// The tracing target of these warnings.
pub(crate) const TARGET: &str = "quorate_client::setup";

/// The sampler of one kind of warning.
#[derive(Debug, Default)]
pub(crate) struct SetupLog(LogSampler);

impl SetupLog {
    /// Records the mistake. If it should be logged, returns how often it has gone unlogged since the last time.
    pub(crate) fn sample(&self) -> Option<u64> {
        self.0.sample_every(caps::SETUP_LOG_INTERVAL, Instant::now())
    }
}
