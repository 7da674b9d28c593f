//! `quorate reset`: clears a key's usage under one policy.

use clap::Args;
use quorate_client::ResetOutcome;
use quorate_core::text::escape;
use serde::Serialize;

use crate::connect;
use crate::exit::{Code, Outcome};
use crate::global::Global;
use crate::human::count;
use crate::output::{View, show};
use crate::views::keys::spelling_hint;
use crate::views::overrides::OverrideView;

/// Arguments of `reset`.
#[derive(Debug, Args)]
pub(crate) struct ResetArgs {
    /// Name of the policy
    pub(crate) policy: String,
    /// Key whose usage to clear
    pub(crate) key: String,
    /// Also clear recorded usage, which takes it off the invoice
    #[arg(long)]
    yes: bool,
}

#[derive(Serialize)]
struct ResetView {
    policy: String,
    key: String,
    reset: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    had_state: Option<bool>,
    /// The recorded total that was cleared, if there was one.
    #[serde(skip_serializing_if = "Option::is_none")]
    cleared: Option<u64>,
    /// For a key without state: recently active keys that may have been meant.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    similar_keys: Vec<String>,
    /// For a key without state: its override, which may be what denies it.
    #[serde(rename = "override", skip_serializing_if = "Option::is_none")]
    key_override: Option<OverrideView>,
}

impl View for ResetView {
    fn table(&self) -> String {
        let (policy, key) = (escape::line(&self.policy), escape::line(&self.key));
        match self.had_state {
            Some(false) => {
                let hint = match &self.key_override {
                    Some(value) => format!("it keeps its override: {}\n", value.summary()),
                    None => spelling_hint(&self.similar_keys),
                };
                format!("{policy} {key} had no state, so nothing changed\n{hint}")
            }
            Some(true) | None => match self.cleared {
                Some(units) => {
                    format!("{policy} {key} was reset, which cleared a recorded total of {}\n", count(units))
                }
                None => format!("{policy} {key} was reset\n"),
            },
        }
    }
}

/// Resets the key and says whether it had any state.
///
/// # Errors
/// Fails if the key was not reset, or if the outcome is unknown.
pub(crate) async fn run(global: &Global, args: ResetArgs) -> Outcome {
    let ResetArgs { policy, key, yes } = args;
    let key = Box::pin(connect::counted_key(global, Some(&policy), key)).await;
    let outcome = connect::reset(global, &policy, &key, yes).await;
    let ResetOutcome { had_state, cleared, .. } = outcome.map_err(|mut failure| {
        if failure.code == Code::Conflict {
            failure.message += " with --yes";
        }
        failure
    })?;
    let (similar_keys, report) = match had_state {
        Some(false) => {
            tokio::join!(connect::similar_keys(global, Some(&policy), &key), connect::key_report(global, &policy, &key))
        }
        _ => (Vec::new(), None),
    };
    let key_override = report.and_then(|report| report.key_override).map(|value| OverrideView::new(&policy, &value));
    show(global.output, &ResetView { policy, key, reset: true, had_state, cleared, similar_keys, key_override })?;
    Ok(Code::Ok)
}
