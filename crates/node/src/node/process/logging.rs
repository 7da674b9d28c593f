//! Sets up logging to standard error, as text or JSON. Nothing else in the process writes there while a node runs.

use std::io::IsTerminal as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use quorate_http::stderr;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};
use tracing_subscriber::util::SubscriberInitExt as _;

use super::warnings::WARNINGS;
use crate::settings::{LogFormat, LoggingSettings};

/// Default filters for noisy libraries; directives in `logging.level` override them. For example, openraft warns on
/// every heartbeat that a dead node misses, whereas the transport logs a broken link once.
const LIBRARY_FILTERS: &str = "openraft=error,sled=warn,h2=warn,hyper=warn,hyper_util=warn,tower=warn,tonic=warn";

/// Drops openraft's errors once the process shuts its Raft groups down.
///
/// openraft does not wait for its heartbeat workers or for calls in flight, and each of them logs an error when it
/// finds its group gone. No order of shutdown on our side prevents that.
#[derive(Clone, Debug, Default)]
pub(super) struct ShutdownFilter(Arc<AtomicBool>);

impl ShutdownFilter {
    /// Drops openraft's errors for the rest of the process's life.
    pub(super) fn activate(&self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl<S: Subscriber> Layer<S> for ShutdownFilter {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        let event = event.metadata();
        !(self.0.load(Ordering::Relaxed) && *event.level() == Level::ERROR && event.target().starts_with("openraft"))
    }
}

/// Installs the global tracing subscriber. Call this at most once per process.
pub(super) fn init(logging: &LoggingSettings) -> ShutdownFilter {
    stderr::start();
    let filter = EnvFilter::new(format!("{LIBRARY_FILTERS},{}", logging.level));
    // Drop events that cannot be written. Reporting the error on the same broken stream would panic the task that
    // logged the event.
    let lines = tracing_subscriber::fmt().log_internal_errors(false);
    let lines = lines.with_env_filter(filter).with_writer(stderr::writer);
    let shutdown = ShutdownFilter::default();
    match logging.format {
        LogFormat::Text => {
            let lines = lines.with_ansi(std::io::stderr().is_terminal());
            lines.finish().with(&WARNINGS).with(shutdown.clone()).init();
        }
        LogFormat::Json => {
            let lines = lines.json().flatten_event(true).with_current_span(true).with_span_list(false);
            lines.finish().with(&WARNINGS).with(shutdown.clone()).init();
        }
    }
    shutdown
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_openraft_errors_during_shutdown_are_dropped() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let lines = tracing_subscriber::fmt().without_time().with_ansi(false).with_writer(file.reopen().unwrap());
        let shutdown = ShutdownFilter::default();
        tracing::subscriber::with_default(lines.finish().with(shutdown.clone()), || {
            for phase in ["serving", "stopping"] {
                tracing::error!(target: "openraft::core", "{phase}");
                tracing::warn!(target: "openraft::core", "{phase}");
                tracing::error!(target: "quorate_node::log", "{phase}");
                shutdown.activate();
            }
        });
        assert_eq!(
            std::fs::read_to_string(file.path()).unwrap().lines().map(str::trim).collect::<Vec<_>>(),
            [
                "ERROR openraft::core: serving",
                "WARN openraft::core: serving",
                "ERROR quorate_node::log: serving",
                "WARN openraft::core: stopping",
                "ERROR quorate_node::log: stopping",
            ]
        );
    }
}
