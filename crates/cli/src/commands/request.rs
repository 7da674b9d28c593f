//! The options that make a check, a reservation or an adjustment safe to repeat.

use std::time::Duration;

use clap::Args;
use quorate_client::RequestId;
use quorate_core::caps::REQUEST_TTL;
use quorate_proto::IDEMPOTENCY_KEY_BYTES;

use crate::argument_error::ArgumentError;
use crate::duration;

/// A request ID and its options.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct RequestArgs {
    /// Charge at most once for this ID and key; a repeat gets the first answer
    #[arg(long, value_name = "ID", value_parser = parse_id)]
    request_id: Option<String>,
    /// Keep the answer for this long, from 10s to 24h [default: 10m]
    #[arg(long, value_name = "DURATION", value_parser = parse_ttl, requires = "request_id")]
    request_ttl: Option<Duration>,
    /// An earlier attempt with this ID may still arrive, so keep a denial too
    #[arg(long, requires = "request_id")]
    retry: bool,
}

impl RequestArgs {
    pub(super) fn into_id(self) -> Option<RequestId> {
        let id = RequestId::new(self.request_id?).retry(self.retry);
        Some(match self.request_ttl {
            Some(ttl) => id.ttl(ttl),
            None => id,
        })
    }
}

/// Hides `arg` from the help if it is one of [`RequestArgs`].
pub(super) fn hide(arg: clap::Arg) -> clap::Arg {
    if matches!(arg.get_id().as_str(), "request_id" | "request_ttl" | "retry") { arg.hide(true) } else { arg }
}

fn parse_id(text: &str) -> Result<String, ArgumentError> {
    if !(1..=IDEMPOTENCY_KEY_BYTES).contains(&text.len()) {
        return Err(ArgumentError::Rule(format!("must have 1 to {IDEMPOTENCY_KEY_BYTES} bytes").into()));
    }
    Ok(text.to_owned())
}

fn parse_ttl(text: &str) -> Result<Duration, ArgumentError> {
    duration::parse_within(text, REQUEST_TTL)
}
