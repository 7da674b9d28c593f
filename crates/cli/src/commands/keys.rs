//! `quorate keys`: names the keys with the most checks or denials, and the key that stands for a secret.

use std::io::{BufRead as _, IsTerminal as _, Read as _, stdin};
use std::time::Duration;

use clap::{Args, Subcommand};
use quorate_client::admin::TopQuery;
use quorate_client::identity::envoy::hashed;
use quorate_core::text::number::whole_in;
use serde::Serialize;

use crate::argument_error::ArgumentError;
use crate::exit::{Code, Failure, Outcome};
use crate::global::Global;
use crate::output::{View, note, show};
use crate::views::keys::{PAST_DENIALS, TopView};
use crate::{connect, duration};

/// The longest secret, which is more than a header can hold.
const SECRET_BYTES: u64 = 1 << 20;

/// The subcommands of `keys`.
#[derive(Debug, Subcommand)]
pub(crate) enum KeysCommand {
    /// Name the keys with the most checks or denials in the whole cluster
    Top(TopArgs),
    /// Read a secret, such as an API key, from standard input, and print the hash under which it is counted
    Hash,
}

/// Arguments of `keys top`.
#[derive(Debug, Args)]
#[command(after_help = "Only checks that reach a node are counted: not peeks, and not those that a client decides \
                        from a lease or a cached denial. `quorate explain KEY` shows why a key is denied.")]
pub(crate) struct TopArgs {
    /// Show only the keys of this policy
    #[arg(long, value_name = "NAME")]
    pub(crate) policy: Option<String>,
    /// Rank by denials instead of checks, and show only keys that were denied
    #[arg(long)]
    pub(crate) denied: bool,
    /// How far to look back, up to 1h
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = parse_window)]
    pub(crate) window: Duration,
    /// Number of keys to show, up to 100
    #[arg(short = 'n', long, value_name = "COUNT", default_value_t = 10)]
    #[arg(value_parser = whole_in(1..=connect::TOP_KEYS_MAX))]
    pub(crate) count: u32,
}

pub(super) fn parse_window(text: &str) -> Result<Duration, ArgumentError> {
    let window = duration::parse_nonzero(text)?;
    if window > connect::TOP_WINDOW_MAX {
        Err(ArgumentError::Rule("must be at most 1h; nodes keep no older counts".into()))
    } else {
        Ok(window)
    }
}

/// Runs a `keys` subcommand.
///
/// # Errors
/// Fails if the policy does not exist or the cluster does not respond.
pub(crate) async fn run(global: &Global, command: KeysCommand) -> Outcome {
    match command {
        KeysCommand::Top(args) => top(global, args).await,
        KeysCommand::Hash => hash(global),
    }
}

#[derive(Serialize)]
struct HashView {
    hash: String,
}

impl View for HashView {
    fn table(&self) -> String {
        format!("{}\n", self.hash)
    }
}

fn hash(global: &Global) -> Outcome {
    if stdin().is_terminal() {
        note("Enter the secret:");
    }
    let mut line = String::new();
    let read = stdin().lock().take(SECRET_BYTES + 1).read_line(&mut line);
    let length =
        read.map_err(|error| Failure::usage(format!("cannot read the secret from standard input: {error}")))?;
    let (line, _) = encoding_rs::UTF_8.decode_with_bom_removal(line.as_bytes());
    // The value of a header has no space around it either.
    let secret = line.trim();
    if secret.is_empty() || length as u64 > SECRET_BYTES {
        return Err(Failure::usage(format!(
            "the first line of standard input must be a secret of 1 to {SECRET_BYTES} bytes"
        )));
    }
    show(global.output, &HashView { hash: hashed(secret) })?;
    Ok(Code::Ok)
}

async fn top(global: &Global, args: TopArgs) -> Outcome {
    let mut query = TopQuery::default();
    (query.policy, query.denied) = (args.policy, args.denied);
    (query.window, query.count) = (Some(args.window), Some(args.count));
    let top = connect::admin(global)?.keys_top(query).await?;
    let lacks_denials = args.denied && top.keys.is_empty();
    let view = TopView::new(top, args.denied);
    show(global.output, &view)?;
    if lacks_denials {
        note(PAST_DENIALS);
    }
    for address in &view.unreachable {
        note(&format!("quorate: warning: the node at {address} did not answer, so its counts are missing"));
    }
    Ok(Code::Ok)
}
