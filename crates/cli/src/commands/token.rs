//! `quorate token`: creates, lists and revokes bearer tokens.

use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use clap::{Args, Subcommand};
use quorate_client::Role;
use quorate_client::admin::{Admin, AuthMode, NewToken};

use crate::exit::{Code, Failure, Outcome};
use crate::global::Global;
use crate::output::{Format, note, show};
use crate::views::token::{CreatedView, RevokedView, TokenView, TokensView};
use crate::{connect, duration};

/// The subcommands of `token`.
#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Create a token and print it; it cannot be shown again
    Create(CreateArgs),
    /// List all tokens, without their secrets
    Ls,
    /// Revoke a token; its open streams end within five seconds
    Revoke(RevokeArgs),
}

/// Arguments of `token create`.
#[derive(Debug, Args)]
pub(crate) struct CreateArgs {
    /// Name of the service or person, as the audit log will show it
    #[arg(value_name = "NAME")]
    name: String,
    /// Role of the token: check limits, manage plans and usage, read, also change limits, everything, or take backups
    #[arg(
        long,
        value_name = "ROLE",
        value_parser = PossibleValuesParser::new(Role::TOKENS.iter().map(|role| role.as_str())).try_map(|name| Role::TOKENS.iter().copied().find(|role| role.as_str() == name).ok_or("unknown role"))
    )]
    role: Role,
    /// Limit any role but admin and backup to policies that match, such as 'shop-*'; may be repeated
    #[arg(long = "policy", alias = "policies", value_name = "PATTERN", value_delimiter = ',')]
    policies: Vec<String>,
    /// Let the token expire after this time, such as 12h or 90d [default: never]
    #[arg(long, aliases = ["expires-in", "ttl"], value_name = "DURATION", value_parser = duration::parse_nonzero)]
    expires: Option<Duration>,
    /// Allow a client to give units back with an adjustment
    #[arg(long)]
    allow_give_back: bool,
    /// Allow a client to reset the keys of its policies, which lifts their blocks and clears their usage
    #[arg(long)]
    allow_reset: bool,
    /// Add a second token with this name, which inherits nothing; the first stays valid until you revoke it
    #[arg(long)]
    rotate: bool,
}

/// Arguments of `token revoke`.
#[derive(Debug, Args)]
pub(crate) struct RevokeArgs {
    /// Name of the token
    #[arg(value_name = "NAME")]
    name: String,
    /// Revoke only the token with this ID [default: all tokens with the name]
    #[arg(long, value_name = "ID")]
    id: Option<u64>,
}

/// Runs a `token` subcommand.
///
/// # Errors
/// Fails if the cluster is unreachable or rejects the request.
pub(crate) async fn run(global: &Global, command: TokenCommand) -> Outcome {
    // A token that was created but cannot be shown would be lost.
    if global.output == Format::Jsonl {
        return Err(Failure::usage("only backtest supports --output jsonl; use table or json"));
    }
    let admin = connect::admin(global)?;
    match command {
        TokenCommand::Create(args) => {
            let mut new = NewToken::new(args.name, args.role);
            (new.policies, new.ttl) = (args.policies, args.expires);
            (new.may_give_back, new.may_reset, new.rotate) = (args.allow_give_back, args.allow_reset, args.rotate);
            let existing = if args.rotate { admin.token_list().await? } else { Vec::new() };
            let created = admin.token_create(new).await?;
            let view = CreatedView { token: created.token, info: created.info.into() };
            show(global.output, &view)?;
            note(&format!("quorate: {}", view.summary()));
            if let Some(warning) = view.rotation_warning(existing.into_iter().map(TokenView::from)) {
                note(&warning);
            }
            if let Some(warning) = open_access_warning(&admin).await {
                note(&format!("quorate: warning: {warning}"));
            }
        }
        TokenCommand::Ls => {
            let tokens = admin.token_list().await?.into_iter().map(TokenView::from).collect();
            show(global.output, &TokensView { tokens })?;
        }
        TokenCommand::Revoke(args) => {
            let revoked = admin.token_revoke(&args.name, args.id).await?.into_iter().map(TokenView::from).collect();
            show(global.output, &RevokedView { name: args.name, revoked })?;
        }
    }
    Ok(Code::Ok)
}

/// Returns a warning if some node serves callers that have no credentials.
async fn open_access_warning(admin: &Admin) -> Option<&'static str> {
    let status = admin.status().await.ok()?;
    let reachable = status.nodes.iter().filter(|node| node.reachable);
    let modes: Vec<_> = reachable.map(|node| node.security.as_ref().map(|security| security.auth)).collect();
    if modes.contains(&None) {
        return Some(
            "this token protects nothing yet: nodes without TLS ignore tokens, and let every caller do everything; \
             start with `quorate cert init`",
        );
    }
    modes
        .contains(&Some(AuthMode::Optional))
        .then_some("callers without credentials may still do everything; set `auth = \"required\"` on all nodes")
}
