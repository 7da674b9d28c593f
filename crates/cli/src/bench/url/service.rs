//! The interface between the load generator and the HTTP service under test.

use std::future::Future;
use std::time::Duration;

/// The HTTP service under test.
pub(crate) trait Service: Send + 'static {
    /// Sends one request. Returns the response, or the kind of failure.
    fn send(&mut self) -> impl Future<Output = Result<Response, &'static str>> + Send;
}

/// The parts of an HTTP response that the benchmark uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Response {
    /// The HTTP status code.
    pub(crate) status: u16,
    /// The parsed `Retry-After` header, if present.
    pub(crate) retry_after: Option<RetryAfter>,
}

impl Response {
    /// Returns true for 429 Too Many Requests and 503 Service Unavailable.
    pub(super) fn is_rejection(self) -> bool {
        matches!(self.status, 429 | 503)
    }
}

/// A parsed `Retry-After` header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetryAfter {
    /// A number of seconds, at least 1.
    Seconds(u64),
    /// An HTTP date, as its distance from the response's `Date`.
    Date(Duration),
    /// A malformed value, zero seconds, or a date that is not in the future.
    Unreadable,
}
