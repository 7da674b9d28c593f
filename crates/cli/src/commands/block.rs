//! `quorate block`: denies a key's checks for a time.

use std::time::Duration;

use clap::Args;
use quorate_core::text::escape;
use serde::Serialize;

use super::possible_secret::PossibleSecret;
use crate::exit::{Code, Outcome};
use crate::global::Global;
use crate::human::{self, micros};
use crate::output::{View, show};
use crate::{connect, duration};

/// Arguments of `block`.
#[derive(Debug, Args)]
#[command(
    after_help = "A longer block that is in force stays. `quorate unblock` lifts a block. For more than an hour, \
                        this needs the operator role."
)]
pub(crate) struct BlockArgs {
    /// Name of the policy
    pub(super) policy: String,
    /// Key to block
    pub(super) key: String,
    /// Length of the block, such as 30s
    #[arg(value_parser = duration::parse_nonzero)]
    duration: Duration,
    #[command(flatten)]
    secret: PossibleSecret,
}

#[derive(Serialize)]
struct BlockView {
    policy: String,
    key: String,
    blocked_for_us: u64,
}

impl View for BlockView {
    fn table(&self) -> String {
        let (policy, key) = (escape::line(&self.policy), escape::line(&self.key));
        match self.blocked_for_us {
            0 => format!("{policy} {key} was not blocked: the policy is not enforced\n"),
            rest => format!("{policy} {key} is blocked for {}\n", human::duration(rest)),
        }
    }
}

pub(super) async fn run(global: &Global, BlockArgs { policy, key, duration, secret }: BlockArgs) -> Outcome {
    Box::pin(secret.refuse(global, &policy, &key)).await?;
    let key = connect::counted_key(global, Some(&policy), key).await;
    let blocked_for_us = micros(connect::block(global, &policy, &key, duration).await?);
    show(global.output, &BlockView { policy, key, blocked_for_us })?;
    Ok(Code::Ok)
}
