//! False positive reports: denials that callers consider wrong. They are counted per policy, in memory only, and shown
//! in the node's status.
//!
//! Invariant: only current policies are counted, so there are never more counters than policies. Stale counters are
//! pruned only if the policy version has changed since the last report, which keeps reports cheap: anyone can send any
//! number of them.

use std::collections::BTreeMap;
use std::sync::Mutex;

use quorate_core::text::escape;
use quorate_core::{PolicyDefs, PolicyVersion};
use quorate_proto::v1;
use tokio::time::Instant;
use tonic::Status;

use crate::auth::logs_keys;
use crate::caps;
use crate::mutex::locked;

/// The false positive reports that this node has received since it started.
#[derive(Debug, Default)]
pub(crate) struct Reports(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    counts: BTreeMap<String, u64>,
    /// The policy version at the time of the last report.
    version: PolicyVersion,
    /// The time from which a whole burst may be logged again.
    recovers_at: Option<Instant>,
    unlogged: u64,
}

impl Reports {
    /// Validates a report against the current policy set `in_force`, counts it and logs it.
    ///
    /// # Errors
    /// Fails, and counts nothing, if the report names no policy, too many, or an unknown one, or if its note is too
    /// long.
    pub(crate) fn record(&self, report: &v1::FalsePositiveReport, in_force: &PolicyDefs) -> Result<(), Status> {
        let max = quorate_core::caps::LIMITS_PER_CHECK;
        if report.policies.is_empty() || report.policies.len() > max {
            let named = report.policies.len();
            return Err(Status::invalid_argument(format!("a report must name 1 to {max} policies, not {named}")));
        }
        if report.note.len() > caps::REPORT_NOTE_BYTES {
            let (length, max) = (report.note.len(), caps::REPORT_NOTE_BYTES);
            return Err(Status::invalid_argument(format!("the report's note has {length} bytes; the limit is {max}")));
        }
        let is_known = |name: &String| in_force.iter().any(|policy| policy.name == *name);
        if let Some(unknown) = report.policies.iter().find(|name| !is_known(name)) {
            let shown: String = unknown.chars().take(quorate_core::caps::POLICY_NAME_BYTES).collect();
            return Err(Status::not_found(format!("no policy is named {shown:?}; the report was not counted")));
        }
        let mut state = locked(&self.0);
        if state.version != in_force.version() {
            state.version = in_force.version();
            state.counts.retain(|name, _| is_known(name));
        }
        for name in &report.policies {
            *state.counts.entry(name.clone()).or_default() += 1;
        }
        state.log(report, Instant::now());
        Ok(())
    }

    /// Returns the number of reports by policy name. Policies without reports are omitted.
    pub(crate) fn counts(&self) -> BTreeMap<String, u64> {
        locked(&self.0).counts.clone()
    }
}

impl State {
    /// Logs a burst of reports, and then one per second, so that a flood of reports cannot flood the log.
    fn log(&mut self, report: &v1::FalsePositiveReport, now: Instant) {
        let recovers_at = self.recovers_at.unwrap_or(now).max(now) + caps::REPORT_LOG_INTERVAL;
        if recovers_at > now + caps::REPORT_LOG_INTERVAL * caps::REPORT_LOG_BURST {
            self.unlogged += 1;
            return;
        }
        self.recovers_at = Some(recovers_at);
        let not_logged_before = std::mem::take(&mut self.unlogged);
        let receipt = report.receipt.unwrap_or_default();
        let note = if logs_keys() { &report.note } else { without_key(&report.note) };
        tracing::info!(
            policies = report.policies.join(" "),
            note = %escape::line(note),
            shard = receipt.shard,
            term = receipt.term,
            index = receipt.index,
            place = receipt.place,
            not_logged_before,
            "a caller reported a denial as a false positive"
        );
    }
}

/// Returns `note` without the `key="…"` that clients put before it, in which a backslash escapes the next character.
fn without_key(note: &str) -> &str {
    let Some(quoted) = note.strip_prefix("key=\"") else { return note };
    let mut rest = quoted.chars();
    while let Some(next) = rest.next() {
        match next {
            '"' => break,
            '\\' => _ = rest.next(),
            _ => {}
        }
    }
    rest.as_str().trim_start()
}

#[cfg(test)]
mod tests {
    use quorate_core::{AlgorithmDef, Micros, PolicyDef};

    use super::*;

    fn report(policies: &[&str]) -> v1::FalsePositiveReport {
        let policies = policies.iter().map(|name| (*name).to_owned()).collect();
        v1::FalsePositiveReport { policies, ..Default::default() }
    }

    #[test]
    fn note_loses_only_its_key() {
        let notes = [r#"key="a\" b\\" case "1""#, r#"key="ann""#, r#"key="cut off"#, "no key"];
        assert_eq!(notes.map(without_key), [r#"case "1""#, "", "", "no key"]);
    }

    fn in_force(version: u64, names: &[&str]) -> PolicyDefs {
        let window = AlgorithmDef::FixedWindow { limit: 1, window: Micros(1_000_000) };
        let policies = names.iter().map(|name| PolicyDef::new(*name, window.clone()));
        PolicyDefs::new(PolicyVersion(version), policies)
    }

    #[tokio::test]
    async fn reports_are_counted_per_current_policy() {
        let (reports, both) = (Reports::default(), in_force(1, &["a", "b"]));
        for named in [&["a"][..], &["a", "b"], &["a"]] {
            reports.record(&report(named), &both).unwrap();
        }
        assert_eq!(reports.counts(), BTreeMap::from([("a".to_owned(), 3), ("b".to_owned(), 1)]));
        reports.record(&report(&["b"]), &in_force(2, &["b"])).unwrap();
        assert_eq!(
            reports.counts(),
            BTreeMap::from([("b".to_owned(), 2)]),
            "the counter of the removed policy must be dropped"
        );
    }

    #[tokio::test]
    async fn counters_are_pruned_only_when_the_policy_version_changes() {
        let reports = Reports::default();
        reports.record(&report(&["a"]), &in_force(1, &["a"])).unwrap();
        for (version, counted) in [(1, 2), (2, 1)] {
            reports.record(&report(&["b"]), &in_force(version, &["b"])).unwrap();
            assert_eq!(reports.counts().len(), counted, "with version {version}");
        }
    }

    #[test]
    fn burst_of_reports_is_logged_and_a_flood_is_not() {
        let (mut state, now) = (State::default(), Instant::now());
        (0..103).for_each(|_| state.log(&report(&["a"]), now));
        assert_eq!(state.unlogged, 3);
        (0..3).for_each(|_| state.log(&report(&["a"]), now + caps::REPORT_LOG_INTERVAL));
        assert_eq!(state.unlogged, 2);
    }

    #[tokio::test]
    async fn invalid_reports_are_not_counted() {
        let (reports, known) = (Reports::default(), in_force(1, &["a"]));
        let many = vec!["a"; quorate_core::caps::LIMITS_PER_CHECK + 1];
        let length = v1::FalsePositiveReport { note: "x".repeat(caps::REPORT_NOTE_BYTES + 1), ..report(&["a"]) };
        let cases = [
            (report(&[]), tonic::Code::InvalidArgument),
            (report(&many), tonic::Code::InvalidArgument),
            (length, tonic::Code::InvalidArgument),
            (report(&["a", "unknown"]), tonic::Code::NotFound),
        ];
        for (report, code) in cases {
            assert_eq!(reports.record(&report, &known).unwrap_err().code(), code);
        }
        assert_eq!(reports.counts(), BTreeMap::new());
    }
}
