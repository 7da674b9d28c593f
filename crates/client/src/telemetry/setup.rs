//! Warnings about a service's set-up, which leave a limit unapplied or applied to the wrong callers.
//!
//! They share one tracing target, by which the Python package finds them. Each is logged at once, and then at most
//! once per [`SETUP_LOG_INTERVAL`](crate::caps::SETUP_LOG_INTERVAL).

/// The tracing target of these warnings.
pub(crate) const TARGET: &str = "quorate_client::setup";

/// The sampler of one kind of warning.
#[cfg(feature = "tower")]
#[derive(Debug, Default)]
pub(crate) struct SetupLog(super::log_sampler::LogSampler);

#[cfg(feature = "tower")]
impl SetupLog {
    /// Records the mistake. If it should be logged, returns how often it has gone unlogged since the last time.
    pub(crate) fn sample(&self) -> Option<u64> {
        self.0.sample_every(crate::caps::SETUP_LOG_INTERVAL, tokio::time::Instant::now())
    }
}
