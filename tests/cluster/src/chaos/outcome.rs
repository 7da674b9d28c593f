//! What became of the checks, in a line of the table.

use std::fmt;
use std::time::Duration;

use tokio::time::Instant;

use super::load::{Check, Said};

/// A line of the table.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    /// What happened.
    pub name: String,
    /// How many checks were asked.
    pub asked: usize,
    /// How many had no answer of the cluster in time.
    pub failed: usize,
    /// What 99 of 100 answers took at most.
    pub p99: Duration,
    /// From when something happened to when the last check was asked that failed for it; the longest.
    pub away: Option<Duration>,
    /// From when it was over until the cluster was whole; the longest.
    pub whole: Option<Duration>,
    /// How many leaders shards had anew.
    pub terms: u64,
    /// Charges that were answered, and found to be kept.
    pub charges: usize,
    /// What else is to be told.
    pub notes: Vec<String>,
}

impl Outcome {
    pub(super) fn of(name: &str, checks: &[Check], faults: &[Instant], whole: &[Duration]) -> Outcome {
        let failed: Vec<&Check> = checks.iter().filter(|check| matches!(check.said, Said::Failed(..))).collect();
        let mut took: Vec<Duration> = checks.iter().map(|check| check.took).collect();
        took.sort_unstable();
        let away = faults.iter().enumerate().filter_map(|(at, fault)| {
            // Who failed when the next thing happened, failed for that.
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
            away: away.max(),
            whole: whole.iter().copied().max(),
            ..Outcome::default()
        }
    }

    /// The head of the table.
    pub fn head() -> String {
        format!(
            "| {:<44} | {:>7} | {:>6} | {:>7} | {:>8} | {:>8} | {:>7} | {:>7} |\n|{:-<46}|{:->9}|{:->8}|{:->9}|{:->10}|{:->10}|{:->9}|{:->9}|",
            "what happens",
            "checks",
            "failed",
            "p99",
            "answers",
            "whole",
            "leaders",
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
            |span: Option<Duration>| span.map_or("at once".to_owned(), |span| format!("{:.2} s", span.as_secs_f64()));
        let name = [std::slice::from_ref(&self.name), &self.notes].concat().join("; ");
        write!(
            f,
            "| {name:<44} | {:>7} | {:>6} | {:>7} | {:>8} | {:>8} | {:>7} | {:>7} |",
            self.asked,
            self.failed,
            format!("{:.0} ms", self.p99.as_secs_f64() * 1e3),
            span(self.away),
            span(self.whole),
            self.terms,
            self.charges
        )
    }
}
