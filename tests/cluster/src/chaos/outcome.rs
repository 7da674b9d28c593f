//! The result of one chaos scenario, formatted as a table row.

use std::fmt;
use std::time::Duration;

use tokio::time::Instant;

use crate::load::background::{Check, CheckResult};

/// One row of the results table.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    /// Name of the scenario.
    pub name: String,
    /// Number of checks sent.
    pub asked: usize,
    /// Number of checks that got no decision before their deadline.
    pub failed: usize,
    /// The 99th percentile of check latency.
    pub p99: Duration,
    /// Longest time from the injection of a fault to the start of the last check that failed because of it.
    pub outage: Option<Duration>,
    /// Longest time from the removal of a fault until the cluster was healthy.
    pub recovery: Option<Duration>,
    /// Number of new Raft terms, summed over all shards.
    pub terms: u64,
    /// Number of granted charges, all of which were verified.
    pub charges: usize,
    /// Extra measurements, appended to the scenario's name.
    pub notes: Vec<String>,
}

impl Outcome {
    pub(super) fn of(name: &str, checks: &[Check], faults: &[Instant], recovery: &[Duration]) -> Outcome {
        let failed: Vec<&Check> = checks.iter().filter(|check| matches!(check.said, CheckResult::Failed(..))).collect();
        let mut took: Vec<Duration> = checks.iter().map(|check| check.took).collect();
        took.sort_unstable();
        let outage = faults.iter().enumerate().filter_map(|(at, fault)| {
            // A check that failed after the next fault was injected is attributed to that fault.
            let until = faults.get(at + 1);
            let ended = |check: &&&Check| check.asked + check.took;
            let of_fault =
                failed.iter().filter(|check| ended(check) >= *fault && until.is_none_or(|until| ended(check) < *until));
            Some(of_fault.map(|check| check.asked).max()?.saturating_duration_since(*fault))
        });
        Outcome {
            name: name.to_owned(),
            asked: checks.len(),
            failed: failed.len(),
            p99: took.get(took.len() * 99 / 100).copied().unwrap_or_default(),
            outage: outage.max(),
            recovery: recovery.iter().copied().max(),
            ..Outcome::default()
        }
    }

    /// Returns the header of the results table.
    pub fn head() -> String {
        format!(
            "| {:<44} | {:>7} | {:>6} | {:>7} | {:>8} | {:>8} | {:>7} | {:>7} |\n|{:-<46}|{:->9}|{:->8}|{:->9}|{:->10}|{:->10}|{:->9}|{:->9}|",
            "scenario",
            "checks",
            "failed",
            "p99",
            "outage",
            "recovery",
            "terms",
            "charges",
            "",
            ":",
            ":",
            ":",
            ":",
            ":",
            ":",
            ":"
        )
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let span =
            |span: Option<Duration>| span.map_or("none".to_owned(), |span| format!("{:.2} s", span.as_secs_f64()));
        let name = [std::slice::from_ref(&self.name), &self.notes].concat().join("; ");
        write!(
            f,
            "| {name:<44} | {:>7} | {:>6} | {:>7} | {:>8} | {:>8} | {:>7} | {:>7} |",
            self.asked,
            self.failed,
            format!("{:.0} ms", self.p99.as_secs_f64() * 1e3),
            span(self.outage),
            span(self.recovery),
            self.terms,
            self.charges
        )
    }
}
