//! `quorate audit`: shows who changed what, when and from where.

use std::time::Duration;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use quorate_client::admin::AuditQuery;
use quorate_core::text::number::whole_in;

use crate::exit::{Code, Outcome};
use crate::global::Global;
use crate::output::{note, show};
use crate::views::audit::{AuditView, EntryView};
use crate::{connect, duration};

/// Arguments of `audit`.
#[derive(Debug, Args)]
pub(crate) struct AuditArgs {
    /// Show at most this many entries, the newest first [default: all]
    #[arg(long, value_name = "COUNT", value_parser = whole_in(1..=u32::MAX))]
    limit: Option<u32>,
    /// Show only entries that are at most this old, such as 1h or 7d
    #[arg(long, value_name = "DURATION", value_parser = duration::parse_nonzero)]
    since: Option<Duration>,
    /// Show only actions that start with this text, such as policy, token, node, override, key.reset or backup
    #[arg(long, value_name = "ACTION")]
    action: Option<String>,
    /// Show only the actions of this certificate or token
    #[arg(long, value_name = "NAME")]
    principal: Option<String>,
    /// Show only the actions on this key, such as its blocks, resets, overrides and plans
    #[arg(long, value_name = "KEY", value_parser = NonEmptyStringValueParser::new())]
    pub(super) key: Option<String>,
}

/// Runs `audit`.
///
/// # Errors
/// Fails if the cluster is unreachable or rejects the request.
pub(crate) async fn run(global: &Global, args: AuditArgs) -> Outcome {
    let mut query = AuditQuery::default();
    (query.limit, query.max_age, query.action, query.principal) = (args.limit, args.since, args.action, args.principal);
    let has_key = args.key.is_some();
    if let Some(key) = args.key {
        query.key = Some(Box::pin(connect::counted_key(global, None, key)).await);
    }
    let entries: Vec<EntryView> = connect::admin(global)?.audit(query).await?.into_iter().map(Into::into).collect();
    if entries.is_empty() {
        note("quorate: no entry in the audit log matches");
        if has_key {
            note(
                "quorate: denials are not audited: see `quorate explain`, or the nodes' logs with logging.denied_keys",
            );
        }
    }
    show(global.output, &AuditView { entries })?;
    Ok(Code::Ok)
}
