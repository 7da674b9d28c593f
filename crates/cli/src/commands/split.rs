//! `quorate shard split` and `quorate cluster reshard`.

use std::cmp::Reverse;
use std::time::Duration;

use clap::Args;
use quorate_client::admin::{Admin, ShardStatus};
use quorate_core::text::number::whole_in;
use quorate_core::{ShardId, caps};
use tokio::time::{Instant, sleep};

use crate::consent::Consent;
use crate::exit::{Code, Failure, Outcome};
use crate::global::Global;
use crate::names::shard;
use crate::output::{note, show};
use crate::views::shard::{ReshardView, SplitView};
use crate::{connect, duration};

/// The delay before `reshard` tries a split again.
const RETRY_DELAY: Duration = Duration::from_millis(250);
const PERMANENT: &str =
    "Checks continue, and keys keep their usage. This cannot be undone, and each shard costs some CPU";

/// Arguments of `shard split`.
#[derive(Debug, Args)]
pub(crate) struct SplitArgs {
    /// Shard number
    #[arg(value_name = "SHARD", value_parser = shard)]
    shard: ShardId,
    #[command(flatten)]
    consent: Consent,
}

/// Arguments of `cluster reshard`.
#[derive(Debug, Args)]
pub(crate) struct ReshardArgs {
    /// Number of shards that the cluster is to have
    #[arg(long, value_name = "COUNT", value_parser = whole_in(1..=caps::SHARDS))]
    shards: u32,
    /// How long to wait for the next split, as while a node is down or replicas are moving
    #[arg(long, value_name = "DURATION", value_parser = duration::parse_nonzero, default_value = "10m")]
    wait: Duration,
    #[command(flatten)]
    consent: Consent,
}

pub(super) async fn split(global: &Global, SplitArgs { shard, consent }: SplitArgs) -> Outcome {
    let (name, admin) = (connect::cluster(global).await?.name, connect::admin(global)?);
    let status = admin.status().await?;
    if status.shards.iter().all(|known| known.id != shard) {
        return Err(Failure::new(Code::NotFound, format!("there is no shard {}; see `quorate shard ls`", shard.0)));
    }
    consent.ensure_possible()?;
    consent.ask(&name, &format!("shard {} will be split in two. {PERMANENT}", shard.0))?;
    admin.shard_split(shard, status.next_shard()).await?;
    show(global.output, &SplitView { shard: shard.0, new_shard: status.next_shard().0 })?;
    Ok(Code::Ok)
}

pub(super) async fn reshard(global: &Global, ReshardArgs { shards, wait, consent }: ReshardArgs) -> Outcome {
    let (name, admin) = (connect::cluster(global).await?.name, connect::admin(global)?);
    let status = admin.status().await?;
    let (previous_shards, wanted) = (status.shards.len(), shards as usize);
    if wanted < previous_shards {
        let problem =
            format!("the cluster has {previous_shards} shards, and shards cannot be merged; nothing was changed");
        return Err(Failure::new(Code::Conflict, problem));
    }
    if wanted > previous_shards {
        consent.ensure_possible()?;
        consent.ask(&name, &format!("the shard count will rise from {previous_shards} to {wanted}. {PERMANENT}"))?;
    }
    let (mut obstacle, mut deadline) = (String::new(), Instant::now() + wait);
    let shards = loop {
        match split_next(&admin, wanted).await {
            Ok(Some(shards)) => break shards,
            Ok(None) => deadline = Instant::now() + wait,
            Err(failure) if !is_transient(&failure) => return Err(failure),
            Err(Failure { code, message, .. }) if Instant::now() >= deadline => {
                return Err(Failure::new(
                    code,
                    format!("--wait expired: {message}\nrun this command again to continue"),
                ));
            }
            Err(failure) => {
                if failure.message != obstacle {
                    obstacle = failure.message;
                    note(&format!("quorate: waiting: {obstacle}"));
                }
                sleep(RETRY_DELAY).await;
            }
        }
    };
    show(global.output, &ReshardView { previous_shards, shards })?;
    Ok(Code::Ok)
}

/// Makes one split, unless the cluster has `wanted` shards. In that case it returns their number.
async fn split_next(admin: &Admin, wanted: usize) -> Result<Option<usize>, Failure> {
    let status = admin.status().await?;
    let (shards, child) = (&status.shards, status.next_shard());
    let Some(parent) = next_to_split(shards).filter(|_| shards.len() < wanted) else { return Ok(Some(shards.len())) };
    admin.shard_split(parent, child).await?;
    note(&format!("quorate: split shard {} off shard {} ({} of {wanted} shards)", child.0, parent.0, shards.len() + 1));
    Ok(None)
}

/// Returns the shard that is being split, or else one of the widest, preferably one that is not moving.
fn next_to_split(shards: &[ShardStatus]) -> Option<ShardId> {
    // The first shards differ in width by rounding.
    let width = |shard: &ShardStatus| (u128::from(shard.last - shard.first) * 17 / 16 + 1).ilog2();
    let rank = |shard: &&ShardStatus| {
        (shard.splitting_into.is_some(), width(shard), shard.moving_to.is_empty(), Reverse(shard.id))
    };
    shards.iter().max_by_key(rank).map(|shard| shard.id)
}

fn is_transient(failure: &Failure) -> bool {
    failure.may_be_done
        || matches!(failure.code, Code::Conflict | Code::NoLeader | Code::Unreachable | Code::Unfinished)
}
