//! Sets up logging to standard error, as text or JSON. Nothing else in the process writes there while a node runs.

use std::io::IsTerminal as _;

use tracing_subscriber::EnvFilter;

use crate::settings::{LogFormat, LoggingSettings};

/// Default filters for noisy libraries; directives in `logging.level` override them. For example, openraft warns on
/// every heartbeat that a dead node misses, whereas the transport logs a broken link once.
const LIBRARY_FILTERS: &str = "openraft=error,sled=warn,h2=warn,hyper=warn,hyper_util=warn,tower=warn,tonic=warn";

/// Installs the global tracing subscriber. Call this at most once per process.
pub(super) fn init(logging: &LoggingSettings) {
    let filter = EnvFilter::new(format!("{LIBRARY_FILTERS},{}", logging.level));
    // Drop events that cannot be written. Reporting the error on the same broken stream would panic the task that
    // logged the event.
    let lines = tracing_subscriber::fmt().log_internal_errors(false);
    let lines = lines.with_env_filter(filter).with_writer(std::io::stderr);
    match logging.format {
        LogFormat::Text => lines.with_ansi(std::io::stderr().is_terminal()).init(),
        LogFormat::Json => lines.json().flatten_event(true).with_current_span(true).with_span_list(false).init(),
    }
}
