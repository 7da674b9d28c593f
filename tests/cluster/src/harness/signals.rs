//! Keeps the way in which the tests were started from changing how their programs take signals.
//!
//! A program inherits the signals that its parent ignores: SIGHUP under `nohup`, and SIGINT and SIGQUIT in a script's
//! background job. `quorate` keeps ignoring those, whereas the servers handle their signals in any case.

use rustix::process::Signal;
use tokio::signal::unix::{SignalKind, signal};

/// Makes the programs that are started from now on take `wanted` as usual, even if this process ignores it.
///
/// # Panics
///
/// Panics outside a tokio runtime.
pub fn reset_for_children(wanted: Signal) {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    if mask.is_some_and(|mask| (mask >> (wanted.as_raw() - 1)) & 1 == 1) {
        // A handler is not inherited. This one stays installed and does nothing, so this process still survives the signal.
        drop(signal(SignalKind::from_raw(wanted.as_raw())).expect("the signal can be handled"));
    }
}
