//! The report of `quorate bench --url`.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Serialize;

use crate::bench::url::tally::{Probes, Tally};
use crate::human::{count, duration, micros};
use crate::output::View;
use crate::views::bench::LatencyView;

/// The settings and measurements of an HTTP benchmark.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub(crate) struct BenchUrlView {
    pub(crate) url: String,
    pub(crate) callers: usize,
    pub(crate) elapsed_us: u64,
    pub(crate) requests: u64,
    pub(crate) requests_per_second: u64,
    /// Response counts by HTTP status.
    pub(crate) statuses: BTreeMap<u16, u64>,
    pub(crate) failed: u64,
    /// Requests that got no response, by kind of failure.
    pub(crate) failures: BTreeMap<&'static str, u64>,
    pub(crate) latency_us: LatencyView,
    /// Rejections (429 or 503) without a `Retry-After`.
    pub(crate) refused_without_retry_after: u64,
    /// Rejections whose `Retry-After` is neither a positive number of seconds nor a future date.
    pub(crate) retry_after_unreadable: u64,
    /// Retries sent once `Retry-After` had passed. They should be granted.
    pub(crate) on_time: ProbesView,
    /// Probes sent before the last second of `Retry-After`. They should be rejected.
    pub(crate) early: ProbesView,
    /// `Retry-After` waits that outlasted the run.
    pub(crate) waits_cut_short: u64,
}

/// Results of the requests that test the accuracy of `Retry-After`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct ProbesView {
    pub(crate) granted: u64,
    pub(crate) refused: u64,
}

impl BenchUrlView {
    /// Returns the view with its measurements filled in.
    #[must_use]
    pub(crate) fn measured(mut self, tally: &Tally, elapsed: Duration) -> BenchUrlView {
        self.elapsed_us = micros(elapsed);
        self.requests = tally.answered();
        self.requests_per_second = (u128::from(self.requests) * 1_000_000 / elapsed.as_micros().max(1)) as u64;
        (self.statuses, self.failures) = (tally.statuses.clone(), tally.failures.clone());
        self.failed = tally.failed();
        self.latency_us = LatencyView::of(&tally.latency);
        self.refused_without_retry_after = tally.without_wait;
        self.retry_after_unreadable = tally.unreadable;
        let Probes { held, broken } = tally.on_time;
        self.on_time = ProbesView { granted: held, refused: broken };
        let Probes { held, broken } = tally.early;
        self.early = ProbesView { granted: broken, refused: held };
        self.waits_cut_short = tally.cut_short;
        self
    }
}

impl View for BenchUrlView {
    fn table(&self) -> String {
        let listed = |pairs: Vec<(String, u64)>| {
            let pairs: Vec<_> = pairs.into_iter().map(|(name, number)| format!("{name} {}", count(number))).collect();
            if pairs.is_empty() { "none".to_owned() } else { pairs.join(", ") }
        };
        let statuses = listed(self.statuses.iter().map(|(status, number)| (status.to_string(), *number)).collect());
        let failures = listed(self.failures.iter().map(|(kind, number)| ((*kind).to_owned(), *number)).collect());
        let part = |held: u64, all: u64| format!("{} of {}", count(held), count(all));
        let on_time = part(self.on_time.granted, self.on_time.granted + self.on_time.refused);
        let early = part(self.early.refused, self.early.granted + self.early.refused);
        let mut text = format!(
            "requests/s      {}  ({} in {})\nstatuses        {statuses}\nfailed          {failures}\n\
             latency         {}\nRetry-After     on-time retries granted: {on_time}; early retries rejected: {early}\n",
            count(self.requests_per_second),
            count(self.requests),
            duration(self.elapsed_us / 1000 * 1000),
            self.latency_us.line(),
        );
        for (number, what) in [
            (self.refused_without_retry_after, "rejections without Retry-After"),
            (self.retry_after_unreadable, "rejections whose Retry-After is not a positive number or future date"),
            (self.waits_cut_short, "waits cut short by the end of the run"),
        ] {
            if number > 0 {
                text += &format!("                {} {what}\n", count(number));
            }
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_shows_statuses_and_retry_after_accuracy() {
        let mut tally = Tally { statuses: [(200, 1500), (429, 30)].into(), ..Tally::default() };
        (1..=1530).for_each(|micros| tally.latency.saturating_record(micros * 1000));
        tally.on_time = Probes { held: 28, broken: 1 };
        tally.early = Probes { held: 12, broken: 0 };
        (tally.without_wait, tally.cut_short) = (2, 1);
        let view = BenchUrlView::default().measured(&tally, Duration::from_secs(10));
        assert_eq!(
            view.table(),
            "\
requests/s      153  (1,530 in 10s)
statuses        200 1,500, 429 30
failed          none
latency         p50 766µs  p90 1.38ms  p99 1.52ms  p99.9 1.53ms  max 1.54ms
Retry-After     on-time retries granted: 28 of 29; early retries rejected: 12 of 12
                2 rejections without Retry-After
                1 waits cut short by the end of the run
"
        );
        let empty = BenchUrlView::default().measured(&Tally::default(), Duration::ZERO);
        assert!(empty.table().starts_with("requests/s      0  (0 in 0s)\nstatuses        none\n"));
    }
}
