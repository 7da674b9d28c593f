//! `quorate shard`: lists and splits shards, and moves replicas between nodes.

use clap::{Args, Subcommand};
use quorate_core::{NodeId, ShardId};

use super::split::{SplitArgs, split};
use crate::connect;
use crate::exit::{Code, Failure, Outcome};
use crate::global::Global;
use crate::names::{NodeName, shard};
use crate::output::show;
use crate::progress::MoveTracker;
use crate::views::shard::{MoveView, ShardsView};
use crate::wait::{WaitOptions, WaitOutcome};

/// The subcommands of `shard`.
#[derive(Debug, Subcommand)]
pub(crate) enum ShardCommand {
    /// List all shards with their leaders and replicas
    Ls,
    /// Move a replica to another node; the shard stays available during the move
    Move(MoveArgs),
    /// Give half of a shard's keys to a new shard; checks continue, and shards cannot be merged again
    Split(SplitArgs),
}

/// Arguments of `shard move`.
#[derive(Debug, Args)]
pub(crate) struct MoveArgs {
    /// Shard number
    #[arg(value_name = "SHARD", value_parser = shard)]
    shard: ShardId,
    /// Node that holds the replica, as n3, 3 or host:port
    #[arg(long, value_name = "NODE")]
    from: NodeName,
    /// Destination node; must not already hold a replica of the shard
    #[arg(long, value_name = "NODE")]
    to: NodeName,
    #[command(flatten)]
    wait_options: WaitOptions,
}

/// Runs a `shard` subcommand.
///
/// # Errors
/// Fails if a node is unknown, or if the cluster is unreachable or rejects the request.
pub(crate) async fn run(global: &Global, command: ShardCommand) -> Outcome {
    match command {
        ShardCommand::Ls => {
            let status = connect::cluster(global).await?;
            show(global.output, &ShardsView { control: status.control, shards: status.shards })?;
            Ok(Code::Ok)
        }
        ShardCommand::Move(args) => move_replica(global, args).await,
        ShardCommand::Split(args) => split(global, args).await,
    }
}

async fn move_replica(global: &Global, args: MoveArgs) -> Outcome {
    let status = connect::cluster(global).await?;
    let (from, to) = (args.from.find(&status)?.id, args.to.find(&status)?.id);
    if from == to {
        return Err(Failure::usage(format!("--from and --to are both n{to}; choose a different destination node")));
    }
    connect::admin(global)?.shard_move(args.shard, NodeId(from), NodeId(to)).await?;
    let mut view = MoveView { shard: args.shard.0, from, to, ..MoveView::default() };
    let mut tracker = MoveTracker::new(view.shard, to);
    let outcome = args.wait_options.wait(global, |status| tracker.progress(status)).await?;
    let code = outcome.code();
    view.done = outcome == WaitOutcome::Done;
    view.waits_for = outcome.waits_for();
    show(global.output, &view)?;
    Ok(code)
}
