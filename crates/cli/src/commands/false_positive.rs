//! `quorate false-positive`: reports that a policy has denied a key wrongly.

use clap::Args;
use quorate_client::admin::Admin;
use quorate_core::text::escape;
use serde::Serialize;

use crate::connect;
use crate::exit::{Code, Failure, Outcome};
use crate::global::Global;
use crate::output::{View, show};

/// Arguments of `false-positive`.
#[derive(Debug, Args)]
#[command(
    after_help = "A node counts the report for `policy get`, and logs the key and the note. The key's limit does \
                        not change: use `reset` or `override set` for that."
)]
pub(crate) struct FalsePositiveArgs {
    /// Name of the policy that denied
    pub(super) policy: String,
    /// Key that was denied
    pub(super) key: String,
    /// Text for the node's log, such as a case number; at most 512 bytes
    #[arg(long, value_name = "TEXT")]
    note: Option<String>,
}

#[derive(Serialize)]
struct ReportView {
    policy: String,
    key: String,
    counted: bool,
}

impl View for ReportView {
    fn table(&self) -> String {
        let (policy, key) = (escape::line(&self.policy), escape::line(&self.key));
        format!("{policy} {key} was reported as a false positive; its usage and limit are unchanged\n")
    }
}

pub(super) async fn run(global: &Global, FalsePositiveArgs { policy, key, note }: FalsePositiveArgs) -> Outcome {
    connect::validate_key(&policy, &key)?;
    let note = note.unwrap_or_default();
    if note.len() > Admin::NOTE_BYTES {
        return Err(Failure::usage(format!("the note has {} bytes; the maximum is {}", note.len(), Admin::NOTE_BYTES)));
    }
    connect::admin(global)?.report_false_positive(&policy, &key, &note).await?;
    show(global.output, &ReportView { policy, key, counted: true })?;
    Ok(Code::Ok)
}
