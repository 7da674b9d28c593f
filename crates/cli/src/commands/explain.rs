//! `quorate explain`: shows why a key is allowed or denied.

use std::collections::BTreeSet;

use clap::Args;
use quorate_core::caps::KEY_BYTES;

use crate::connect;
use crate::exit::{Code, Failure, Outcome};
use crate::global::Global;
use crate::output::{note, show};
use crate::views::explain::ExplainView;
use crate::views::keys::PAST_DENIALS;

/// Arguments of `explain`.
#[derive(Debug, Args)]
pub(crate) struct ExplainArgs {
    /// Key to explain, exactly as the service sends it
    pub(crate) key: String,
    /// Show only this policy, even if the key has no state under it
    #[arg(long, value_name = "NAME")]
    pub(crate) policy: Option<String>,
}

/// Prints the key's numbers, usage and recent denials under each policy. Nothing is charged.
///
/// # Errors
/// Fails if the policy does not exist or the cluster does not respond.
pub(crate) async fn run(global: &Global, args: ExplainArgs) -> Outcome {
    let policy = args.policy.as_deref();
    let key = Box::pin(connect::counted_key(global, policy, args.key)).await;
    if !(1..=KEY_BYTES).contains(&key.len()) {
        return Err(Failure::usage(format!("the key has {} bytes; it must have 1 to {KEY_BYTES}", key.len())));
    }
    let explanation = connect::admin(global)?.explain(&key, policy).await?;
    let (shard, mut full) = (explanation.shard, BTreeSet::new());
    let mut view = ExplainView::new(key, explanation);
    if view.is_unknown() {
        (view.similar_keys, full) =
            tokio::join!(connect::similar_keys(global, policy, &view.key), connect::full_policies(global, shard));
    }
    show(global.output, &view)?;
    if view.is_unknown() && view.similar_keys.is_empty() {
        note(&format!("{PAST_DENIALS} for {}, or JSON logs for {}", view.log_text, view.json_log_text));
    }
    for name in full.iter().filter(|name| policy.is_none_or(|policy| policy == *name)) {
        note(&format!(
            "quorate: warning: policy {name} has used its share of the memory of this key's shard, so a new key may be \
             refused; run `quorate cluster health`"
        ));
    }
    for address in &view.unreachable {
        note(&format!("quorate: warning: the node at {address} did not answer, so recent denials may be missing"));
    }
    Ok(Code::Ok)
}
