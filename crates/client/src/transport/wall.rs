//! The wall clock. It is used for times that other machines read, for expiry times, and as the cluster's time until the
//! first response. It is never used to measure durations.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Returns the time since the Unix epoch on this machine's clock.
#[expect(clippy::disallowed_methods, reason = "the one place where the client reads the wall clock")]
pub(crate) fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}
