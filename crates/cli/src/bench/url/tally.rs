//! Result counts and latencies of an HTTP benchmark.

use std::collections::BTreeMap;
use std::time::Duration;

use hdrhistogram::Histogram;

use super::service::{Response, RetryAfter};
use crate::bench::tally::latencies;

/// Result counts and latencies of one run.
#[derive(Debug)]
pub(crate) struct Tally {
    /// Response counts by HTTP status.
    pub(crate) statuses: BTreeMap<u16, u64>,
    /// Requests that got no response, by kind of failure.
    pub(crate) failures: BTreeMap<&'static str, u64>,
    /// Latency of each request that got a response, in nanoseconds.
    pub(crate) latency: Histogram<u64>,
    /// Rejections (429 or 503) without a `Retry-After`.
    pub(crate) without_wait: u64,
    /// Rejections whose `Retry-After` is neither a positive number of seconds nor a future date.
    pub(crate) unreadable: u64,
    /// Retries sent once `Retry-After` had passed. They should be granted.
    pub(crate) on_time: Probes,
    /// Probes sent before the last second of `Retry-After`. They should be rejected.
    pub(crate) early: Probes,
    /// `Retry-After` waits that outlasted the run.
    pub(crate) cut_short: u64,
}

/// Results of the requests that test the accuracy of `Retry-After`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Probes {
    /// Requests with the expected result.
    pub(crate) held: u64,
    /// Requests with the opposite result.
    pub(crate) broken: u64,
}

impl Default for Tally {
    fn default() -> Self {
        Tally {
            statuses: BTreeMap::new(),
            failures: BTreeMap::new(),
            latency: latencies(),
            without_wait: 0,
            unreadable: 0,
            on_time: Probes::default(),
            early: Probes::default(),
            cut_short: 0,
        }
    }
}

impl Probes {
    pub(super) fn add(&mut self, held: bool) {
        *if held { &mut self.held } else { &mut self.broken } += 1;
    }
}

impl Tally {
    pub(super) fn add(&mut self, response: Result<Response, &'static str>, took: Duration) {
        let response = match response {
            Ok(response) => response,
            Err(kind) => return *self.failures.entry(kind).or_default() += 1,
        };
        *self.statuses.entry(response.status).or_default() += 1;
        self.latency.saturating_record(u64::try_from(took.as_nanos()).unwrap_or(u64::MAX).max(1));
        if response.is_rejection() {
            match response.retry_after {
                None => self.without_wait += 1,
                Some(RetryAfter::Unreadable) => self.unreadable += 1,
                Some(RetryAfter::Seconds(_) | RetryAfter::Date(_)) => {}
            }
        }
    }

    /// Returns the number of requests that got a response.
    pub(crate) fn answered(&self) -> u64 {
        self.statuses.values().sum()
    }

    /// Returns the number of requests that got no response.
    pub(crate) fn failed(&self) -> u64 {
        self.failures.values().sum()
    }
}
