//! The one count of what callers did not get: every attempt and connection that a port turns away or leaves undecided, by
//! reason. A reason that lasts is a finding of `quorate cluster health`, and raises an alert.
//!
//! A *run* of a reason is a sequence of seconds in which it occurred, none of them further apart than
//! `caps::UNSERVED_MAX_GAP`. A run lasts once it spans `caps::UNSERVED_MIN_DURATION`, which a failover does not. It has
//! ended once the reason has been absent for twice its usual interval.

mod reason;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::error::Error as _;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use http::Response;
use tokio::time::Instant;

use self::reason::Threshold;
pub use self::reason::{Fault, Reason};
use crate::caps;
use crate::header::GRPC_STATUS;

const REASONS: usize = Reason::ALL.len();

pub const TOTAL_HELP: &str = "Attempts and connections that were turned away or left without a decision, by reason";
pub const LASTING_HELP: &str = "1 while callers keep getting no decision for this reason, otherwise 0";

/// The count of the HTTP servers of this process: a gateway's listeners, or a node's HTTP API.
pub static OF_SERVERS: Unserved = Unserved::new();

/// The calls of one port that got a decision, and those that did not.
#[derive(Debug)]
pub struct Unserved {
    /// Outside the lock, because every call adds to it.
    served: AtomicU64,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    totals: [u64; REASONS],
    /// The seconds within `caps::UNSERVED_WINDOW` in which somebody was at fault, oldest first.
    seconds: VecDeque<Second>,
    examples: [String; REASONS],
}

#[derive(Debug)]
struct Second {
    start: Instant,
    served_before: u64,
    counts: [u64; REASONS],
}

/// A run of one reason that has lasted, and has not ended.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Lasting {
    pub reason: Reason,
    /// The attempts within `duration`.
    pub count: u64,
    /// The length of the run, up to `caps::UNSERVED_WINDOW`.
    pub duration: Duration,
    /// Whether the port has served no call at all for `caps::UNSERVED_MIN_DURATION`.
    pub is_total: bool,
    /// The first clause of a recent error. A caller may have chosen parts of it.
    pub example: String,
}

/// A response extension that says why the call got no decision. A gRPC status carries it as its source.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{error}")]
#[non_exhaustive]
pub struct NotServed {
    pub reason: Reason,
    pub error: String,
}

impl NotServed {
    pub fn new(reason: Reason, error: impl Into<String>) -> NotServed {
        NotServed { reason, error: error.into() }
    }

    pub fn mark<B>(response: &mut Response<B>, reason: Reason, error: impl Into<String>) {
        response.extensions_mut().insert(NotServed::new(reason, error));
    }

    pub fn mark_status(status: &mut tonic::Status, reason: Reason) {
        status.set_source(Arc::new(NotServed::new(reason, status.message())));
    }

    /// Returns the mark of `response`, or of its gRPC status.
    pub fn of<B>(response: &Response<B>) -> Option<&NotServed> {
        let of_status = || response.extensions().get::<tonic::Status>()?.source()?.downcast_ref();
        response.extensions().get().or_else(of_status)
    }
}

impl Default for Unserved {
    fn default() -> Unserved {
        Unserved::new()
    }
}

impl Unserved {
    const fn new() -> Unserved {
        let state =
            State { totals: [0; REASONS], seconds: VecDeque::new(), examples: [const { String::new() }; REASONS] };
        Unserved { served: AtomicU64::new(0), state: Mutex::new(state) }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts calls that got a decision.
    #[inline]
    pub fn add_served(&self, calls: usize) {
        self.served.fetch_add(calls as u64, Relaxed);
    }

    /// Counts attempts that got `error` instead of a decision.
    #[cold]
    pub fn add(&self, reason: Reason, attempts: usize, error: &str) {
        let (state, at) = (&mut *self.state(), reason as usize);
        state.totals[at] += attempts as u64;
        if reason.fault() == Fault::None {
            return;
        }
        let now = Instant::now();
        if state.seconds.back().is_none_or(|last| now >= last.start + Duration::from_secs(1)) {
            state.seconds.retain(|second| now < second.start + caps::UNSERVED_WINDOW);
            state.seconds.push_back(Second {
                start: now,
                served_before: self.served.load(Relaxed),
                counts: [0; REASONS],
            });
        }
        let Some(second) = state.seconds.back_mut() else { return };
        if second.counts[at] == 0 {
            state.examples[at] = error.chars().take_while(|c| *c != ';').take(caps::UNSERVED_EXAMPLE_CHARS).collect();
        }
        second.counts[at] += attempts as u64;
    }

    /// Counts the response of an HTTP server. One without [`NotServed`] counts only if `is_call`, and then by its status.
    pub(crate) fn add_response<B>(&self, response: &Response<B>, is_call: bool) {
        if let Some(NotServed { reason, error }) = NotServed::of(response) {
            return self.add(*reason, 1, error);
        }
        if !is_call {
            return;
        }
        let reason = match (response.headers().get(GRPC_STATUS), response.status().as_u16()) {
            (Some(status), _) => Reason::of_code(tonic::Code::from_bytes(status.as_bytes())),
            (None, 503) => Some(Reason::Unavailable),
            (None, 500..) => Some(Reason::Internal),
            // Proxies get their denials as 403 or 429.
            (None, ..400 | 403 | 429) => None,
            (None, _) => Some(Reason::Unauthenticated),
        };
        match reason {
            Some(reason) => self.add(reason, 1, ""),
            None => self.add_served(1),
        }
    }

    /// Returns the attempts that have failed for `reason` since the process started.
    pub fn total(&self, reason: Reason) -> u64 {
        self.state().totals[reason as usize]
    }

    /// Returns the run of `reason`, if it lasts.
    pub fn lasting(&self, reason: Reason) -> Option<Lasting> {
        let (state, now, served, at) = (self.state(), Instant::now(), self.served.load(Relaxed), reason as usize);
        // Newest first.
        let mut run: Vec<&Second> = Vec::new();
        for second in state.seconds.iter().rev().filter(|second| second.counts[at] > 0) {
            if run.last().map_or(now, |later| later.start) > second.start + caps::UNSERVED_MAX_GAP {
                break;
            }
            run.push(second);
        }
        let [newest, _, .., oldest] = run[..] else { return None };
        let duration = newest.start - oldest.start;
        let usual_gap = duration / (run.len() as u32 - 1);
        if now > newest.start + caps::UNSERVED_MIN_SILENCE.max(2 * usual_gap) {
            return None;
        }
        let long_ago = run.iter().find(|second| newest.start >= second.start + caps::UNSERVED_MIN_DURATION)?;
        let is_total = long_ago.served_before == served;
        let count: u64 = run.iter().map(|second| second.counts[at]).sum();
        let has_share = count * 100 >= (count + served - oldest.served_before) * caps::UNSERVED_PERCENT;
        // The failovers of a rolling restart form a run too, but fill few of its seconds.
        let is_steady = run.len() as u64 >= caps::UNSERVED_MIN_DURATION.as_secs();
        let counts = reason.threshold() == Threshold::Any || is_total || (has_share && is_steady);
        counts.then(|| Lasting { reason, count, duration, is_total, example: state.examples[at].clone() })
    }
}
