//! The fuzzer's entry to the reader of the nodes' logs.

use std::path::PathBuf;

use quorate_core::{CreditChange, KeyCredits};
use quorate_proto::v1::RestoreGap;

use super::changes::Logs;
use super::report::Report;
use super::verdict::{Known, Timeline, Verdict};

/// A change in the logs.
#[derive(Debug, PartialEq, Eq)]
pub struct Found {
    /// The name of its policy.
    pub policy: String,
    /// The add or the void.
    pub change: CreditChange,
    /// Whether a recovery would send it.
    pub is_missing: bool,
}

/// Returns the changes in the logs at `paths`, and the notes for the operator. The cluster has no lots, and was just restored.
pub fn changes(paths: &[PathBuf], gap: RestoreGap) -> Result<(Vec<Found>, Vec<String>), String> {
    let timeline = Timeline { gaps: vec![gap], now_us: gap.restore_us };
    let (mut report, mut found) = (Report::new(gap, true), Vec::new());
    let logs = Logs::read(paths, None, &mut report).map_err(|failure| failure.message)?;
    for ((policy, _), wallet) in logs.into_wallets() {
        let known = Known { cluster: &KeyCredits::default(), backup: None, erasures: &wallet.erasures };
        let verdicts = timeline.judge(&wallet.changes, known);
        for (change, verdict) in wallet.changes.into_iter().zip(verdicts) {
            found.push(Found {
                policy: policy.clone(),
                change: change.credit,
                is_missing: verdict == Verdict::Missing,
            });
        }
    }
    Ok((found, report.notes()))
}
