//! `quorate unblock`: lifts a key's block, and changes nothing else.

use clap::Args;
use quorate_core::text::escape;
use serde::Serialize;

use crate::connect;
use crate::exit::{Code, Outcome};
use crate::global::Global;
use crate::output::{View, show};

/// Arguments of `unblock`.
#[derive(Debug, Args)]
#[command(after_help = "The key keeps its usage. Under block_for, its next denial blocks it again.")]
pub(crate) struct UnblockArgs {
    /// Name of the policy
    pub(super) policy: String,
    /// Key whose block to lift
    pub(super) key: String,
}

#[derive(Serialize)]
struct UnblockView {
    policy: String,
    key: String,
    was_blocked: bool,
}

impl View for UnblockView {
    fn table(&self) -> String {
        let outcome = match self.was_blocked {
            true => "was unblocked, and keeps its usage",
            false => "was not blocked, so nothing changed",
        };
        format!("{} {} {outcome}\n", escape::line(&self.policy), escape::line(&self.key))
    }
}

pub(super) async fn run(global: &Global, UnblockArgs { policy, key }: UnblockArgs) -> Outcome {
    let key = Box::pin(connect::counted_key(global, Some(&policy), key)).await;
    connect::validate_key(&policy, &key)?;
    let was_blocked = connect::admin(global)?.unblock(&policy, &key).await?.was_blocked;
    show(global.output, &UnblockView { policy, key, was_blocked })?;
    Ok(Code::Ok)
}
