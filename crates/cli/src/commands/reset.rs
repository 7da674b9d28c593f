//! `quorate reset`: clears a key's usage under one policy.

use clap::Args;
use quorate_core::text::escape;
use serde::Serialize;

use crate::connect;
use crate::exit::{Code, Outcome};
use crate::global::Global;
use crate::output::{View, show};

/// Arguments of `reset`.
#[derive(Debug, Args)]
pub struct ResetArgs {
    /// Name of the policy
    pub policy: String,
    /// Key whose usage to clear
    pub key: String,
}

#[derive(Serialize)]
struct ResetView {
    policy: String,
    key: String,
    reset: bool,
}

impl View for ResetView {
    fn table(&self) -> String {
        format!("{} {} was reset\n", escape::line(&self.policy), escape::line(&self.key))
    }
}

/// Resets the key and prints a confirmation.
///
/// # Errors
/// Fails if the key was not reset, or if the outcome is unknown.
pub async fn run(global: &Global, args: ResetArgs) -> Outcome {
    connect::reset(global, &args.policy, &args.key).await?;
    show(global.output, &ResetView { policy: args.policy, key: args.key, reset: true })?;
    Ok(Code::Ok)
}
