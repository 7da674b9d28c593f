//! [`Activity`]: the requests in flight on one connection, by which the server decides when to close it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use http::Version;
use tokio::time::{Instant, sleep, sleep_until};

use crate::caps;

/// Tracks when a connection last had a request in flight.
pub(super) struct Activity {
    state: Mutex<State>,
    /// Every response reads this, so it is outside the lock.
    is_draining: AtomicBool,
}

#[derive(Clone, Copy)]
struct State {
    in_flight: usize,
    is_used: bool,
    /// False once the connection has had a request of a later version.
    is_http1: bool,
    /// The end of the latest request, or else the start of the connection.
    since: Instant,
}

/// Counts a request as in flight until it is dropped.
pub(super) struct InFlight(pub(super) Arc<Activity>);

impl Activity {
    pub(super) fn new() -> Activity {
        let state = State { in_flight: 0, is_used: false, is_http1: true, since: Instant::now() };
        Activity { state: Mutex::new(state), is_draining: AtomicBool::new(false) }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn begin(self: &Arc<Self>, version: Version) -> InFlight {
        let mut state = self.state();
        state.in_flight += 1;
        state.is_http1 = version < Version::HTTP_2;
        InFlight(Arc::clone(self))
    }

    /// Returns the time since which the connection has had no request in flight, or `None` if it has one.
    pub(super) fn idle_since(&self) -> Option<Instant> {
        let state = self.state();
        (state.in_flight == 0).then_some(state.since)
    }

    /// Counts the connection's idle time from now.
    pub(super) fn restart_idle_time(&self) {
        self.state().since = Instant::now();
    }

    /// Makes the next response of an HTTP/1 connection its last, and waits a moment for that.
    pub(super) async fn drain(&self) {
        self.is_draining.store(true, Ordering::Relaxed);
        if self.is_last_response() {
            sleep(caps::LAST_REQUEST_WAIT).await;
        }
    }

    pub(super) fn is_last_response(&self) -> bool {
        self.is_draining.load(Ordering::Relaxed) && self.state().is_http1
    }

    /// Resolves once the connection has had no request for `first` since it started, or for `later` since the last.
    pub(super) async fn idle(&self, first: Duration, later: Duration) {
        loop {
            let (State { in_flight, is_used, since, .. }, now) = (*self.state(), Instant::now());
            let due = if in_flight > 0 { now } else { since } + if is_used { later } else { first };
            if due <= now {
                return;
            }
            sleep_until(due).await;
        }
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        let mut state = self.0.state();
        *state = State { in_flight: state.in_flight - 1, is_used: true, since: Instant::now(), ..*state };
    }
}
