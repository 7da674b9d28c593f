//! The report of `quorate bench --policy`.

use std::collections::BTreeMap;
use std::time::Duration;

use hdrhistogram::Histogram;
use serde::Serialize;

use crate::bench::tally::Tally;
use crate::human::{count, duration, micros};
use crate::output::View;

/// The settings and measurements of a cluster benchmark.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub(crate) struct BenchView {
    pub(crate) policy: String,
    pub(crate) callers: usize,
    pub(crate) clients: usize,
    pub(crate) batch: usize,
    pub(crate) keys: u64,
    pub(crate) distribution: String,
    pub(crate) cost: u64,
    /// The requested checks per second, or `None` if the rate was unlimited.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) rate_per_second: Option<u64>,
    pub(crate) elapsed_us: u64,
    pub(crate) decisions: u64,
    pub(crate) decisions_per_second: u64,
    pub(crate) granted: u64,
    pub(crate) denied: u64,
    pub(crate) failed: u64,
    /// Failed checks by error kind.
    pub(crate) failures: BTreeMap<&'static str, u64>,
    pub(crate) latency_us: LatencyView,
    /// CPU time of this process, which includes the client library.
    pub(crate) client_cpu_us: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) client_cpu_ns_per_decision: Option<u64>,
    /// CPU time of the processes given with `--cpu-of`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) other_cpu_us: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) other_cpu_ns_per_decision: Option<u64>,
}

/// Latency percentiles in microseconds, rounded up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct LatencyView {
    pub(crate) p50: u64,
    pub(crate) p90: u64,
    pub(crate) p99: u64,
    pub(crate) p99_9: u64,
    pub(crate) max: u64,
}

impl LatencyView {
    /// Extracts the percentiles from a histogram of nanoseconds.
    pub(crate) fn of(nanos: &Histogram<u64>) -> LatencyView {
        let quantile = |q: f64| nanos.value_at_quantile(q).div_ceil(1000);
        LatencyView {
            p50: quantile(0.5),
            p90: quantile(0.9),
            p99: quantile(0.99),
            p99_9: quantile(0.999),
            max: nanos.max().div_ceil(1000),
        }
    }

    /// Formats the percentiles on one line.
    pub(crate) fn line(&self) -> String {
        let [p50, p90, p99, p99_9, max] = [self.p50, self.p90, self.p99, self.p99_9, self.max].map(duration);
        format!("p50 {p50}  p90 {p90}  p99 {p99}  p99.9 {p99_9}  max {max}")
    }
}

impl BenchView {
    /// Returns the view with its measurements filled in.
    #[must_use]
    pub(crate) fn measured(
        mut self,
        tally: &Tally,
        elapsed: Duration,
        own_cpu: Duration,
        other_cpu: Option<Duration>,
    ) -> BenchView {
        let decisions = tally.decided();
        let per_decision = |cpu: Duration| (u64::try_from(cpu.as_nanos()).unwrap_or(u64::MAX)).checked_div(decisions);
        self.elapsed_us = micros(elapsed);
        self.decisions = decisions;
        self.decisions_per_second = (u128::from(decisions) * 1_000_000 / elapsed.as_micros().max(1)) as u64;
        (self.granted, self.denied, self.failed) = (tally.granted, tally.denied, tally.failed());
        self.failures = tally.failures.clone();
        self.latency_us = LatencyView::of(&tally.latency);
        self.client_cpu_us = micros(own_cpu);
        self.client_cpu_ns_per_decision = per_decision(own_cpu);
        self.other_cpu_us = other_cpu.map(micros);
        self.other_cpu_ns_per_decision = other_cpu.and_then(per_decision);
        self
    }
}

impl View for BenchView {
    fn table(&self) -> String {
        let failures: Vec<String> =
            self.failures.iter().map(|(kind, number)| format!("{kind} {}", count(*number))).collect();
        let failures = if failures.is_empty() { String::new() } else { format!(" ({})", failures.join(", ")) };
        let cpu = |name: &str, ns: Option<u64>| {
            ns.map_or(String::new(), |ns| format!("CPU/decision    {name} {}.{:02}µs\n", ns / 1000, ns % 1000 / 10))
        };
        format!(
            "decisions/s     {}  ({} in {})\nresults         granted {}, denied {}, failed {}{failures}\n\
             latency         {}\n{}{}",
            count(self.decisions_per_second),
            count(self.decisions),
            duration(self.elapsed_us / 1000 * 1000),
            count(self.granted),
            count(self.denied),
            count(self.failed),
            self.latency_us.line(),
            cpu("this process", self.client_cpu_ns_per_decision),
            cpu("--cpu-of processes", self.other_cpu_ns_per_decision),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::tally::Result;

    #[test]
    fn report_shows_throughput_latency_and_cpu() {
        let mut tally = Tally::default();
        for micros in 1..=1000 {
            tally.add(if micros % 4 == 0 { Result::Denied } else { Result::Granted }, Duration::from_micros(micros));
        }
        tally.add(Result::Failed("deadline"), Duration::from_secs(1));
        let cpu = Duration::from_micros(3250);
        let view = BenchView::default().measured(&tally, Duration::from_millis(2000), cpu, Some(cpu * 2));
        assert_eq!(
            view.table(),
            "\
decisions/s     500  (1,000 in 2s)
results         granted 750, denied 250, failed 1 (deadline 1)
latency         p50 501µs  p90 901µs  p99 991µs  p99.9 1ms  max 1.01ms
CPU/decision    this process 3.25µs
CPU/decision    --cpu-of processes 6.50µs
"
        );
    }

    #[test]
    fn empty_run_does_not_divide_by_zero() {
        let view = BenchView::default().measured(&Tally::default(), Duration::ZERO, Duration::ZERO, None);
        assert_eq!(view.client_cpu_ns_per_decision, None);
        assert!(view.table().starts_with("decisions/s     0  (0 in 0s)"));
    }
}
