//! The preStop hook of a node's pod. After a [rollback](super::shrink), it keeps the node running while the cluster needs it.

use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use quorate_client::address::is_same;
use quorate_core::NodeId;
use tokio::time::{Instant, sleep};

use super::remover::{KEPT_REPLICAS, POLL_INTERVAL, Remover, State, ensure_enough_nodes, member_at, status_from};
use super::restart;
use crate::connect;
use crate::endpoints::{Nodes, is_listed};
use crate::exit::{Code, Failure, Outcome};
use crate::global::Global;
use crate::output::note;

/// How long a node that cannot be removed outlives the kept nodes. A restart of those takes less.
const ORPHAN_TIMEOUT: Duration = Duration::from_secs(300);

/// Arguments of `hook leave`.
#[derive(Debug, Args)]
pub(crate) struct LeaveArgs {
    /// File with the nodes that will go on running; without that file, all will
    #[arg(long, value_name = "FILE")]
    keep_file: PathBuf,
    /// Node that is about to stop
    #[arg(long, value_name = "HOST:PORT", env = "QUORATE_ADVERTISE")]
    node: String,
}

/// Returns once the node may stop: it is kept and spare, it was removed, or the cluster is down anyway.
pub(super) async fn leave(global: &Global, args: LeaveArgs) -> Outcome {
    let file = args.keep_file.display();
    let keep: Option<Nodes> = match tokio::fs::read_to_string(&args.keep_file).await {
        Ok(text) => Some(text.trim().parse().map_err(|error| Failure::usage(format!("{file}: {error}")))?),
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        Err(error) => return Err(Failure::failed(format!("{file} cannot be read: {error}"))),
    };
    let is_rollback = keep.is_some();
    let Some(keep) = keep.filter(|keep| !is_listed(&keep.0, &args.node)) else {
        // A rollback to too few nodes does not wait for the file. It keeps at least the endpoints, the initial members.
        let initial = global.nodes();
        if initial.len() < KEPT_REPLICAS
            && !is_listed(&initial, &args.node)
            && let Ok(status) = status_from(global, &args.node).await
            && member_at(&status, &args.node).is_some_and(|node| node.is_leaving())
        {
            return serve_while_needed(global, &args.node, &initial).await;
        }
        if is_rollback {
            restart::wait_until_spare(global, &args.node).await;
        }
        return Ok(Code::Ok);
    };
    let mut remover = Remover::new(global);
    loop {
        if let Ok(status) = status_from(global, &args.node).await
            && ensure_enough_nodes(&status, &keep.0).is_err()
        {
            return serve_while_needed(global, &args.node, &keep.0).await;
        }
        let state = remover.advance(|node| is_same(&node.address, &args.node)).await;
        match state {
            State::Done => return Ok(Code::Ok),
            State::Stuck(why) if remover.status.groups().all(|group| group.leader == 0) => {
                return Err(Failure::new(Code::NoLeader, format!("the node stops as a member: {why}")));
            }
            _ => sleep(POLL_INTERVAL).await,
        }
    }
}

/// Keeps the node at `address` running while its removal is open, and then drains it as soon as the cluster can spare it.
/// Gives up once the kept nodes are gone, as after an uninstall.
async fn serve_while_needed(global: &Global, address: &str, keep: &[String]) -> Outcome {
    note("quorate: this node cannot be removed, and serves until replicaCount is raised again");
    let mut kept_seen = Instant::now();
    while kept_seen.elapsed() < ORPHAN_TIMEOUT {
        if let Ok(status) = status_from(global, address).await {
            let Some(node) = member_at(&status, address) else { return Ok(Code::Ok) };
            if status.nodes.iter().any(|other| other.reachable && is_listed(keep, &other.address)) {
                kept_seen = Instant::now();
            }
            // A group without a leader refuses no drain, but needs the node to recover.
            if !node.is_leaving() && status.groups().all(|group| group.leader != 0) {
                let admin = connect::admin(&connect::prefer_other_nodes(global, &status, node))?;
                if admin.node_drain(NodeId(node.id), false).await.is_ok() {
                    return Ok(Code::Ok);
                }
            }
        }
        sleep(POLL_INTERVAL).await;
    }
    Err(Failure::new(Code::Unreachable, "the node stops as a member, because none of the kept nodes answers"))
}
