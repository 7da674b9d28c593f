//! Removes the *surplus* members, whose pods a release is about to delete.
//!
//! ```text
//!  upgrade:   shrink ─► removed ─► Helm deletes the pods
//!                   └─► unsafe ──► the upgrade fails
//!  rollback:  shrink --rollback ─► Helm deletes the pods ─► leave keeps each node running until it is removed
//! ```
//!
//! A rollback is not refused for a problem that can pass, because a failed rollback hook leaves Helm's release pending.
//! Nor is one to too few nodes for a shard's replicas. Their removals stay open, and the nodes serve until an upgrade
//! cancels those. The cluster's state is the only signal that reaches a pod after its deletion.
//!
//! Removal does not revoke a node's certificate here: its pod uses it again if the shrink is taken back.

use std::time::Duration;

use clap::Args;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

use super::remover::{
    POLL_INTERVAL, Remover, State, cancel_removals, ensure_enough_nodes, member_at, open_removals, serves_without,
};
use super::restart;
use crate::connect;
use crate::endpoints::{Nodes, is_listed};
use crate::exit::{Code, Failure, Outcome};
use crate::global::Global;
use crate::output::note;
use crate::views::cluster::{NodeView, StatusView};

/// How long a rollback waits. A kubelet updates the list that `leave` reads within 90 s, and Helm waits for 5 minutes.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(120);
/// How long an upgrade waits for removed nodes to return. Kubernetes delays a restart, and Helm waits, for up to 5 minutes.
const RETURN_TIMEOUT: Duration = Duration::from_secs(285);

/// Arguments of `hook shrink`.
#[derive(Debug, Args)]
pub(crate) struct ShrinkArgs {
    /// Nodes that will go on running, as host:port,host:port
    #[arg(long, value_name = "NODES")]
    keep: Nodes,
    /// First node that will not; if the members cannot be read, it shows whether anything would be deleted
    #[arg(long, value_name = "HOST:PORT")]
    next: String,
    /// Leave unfinished removals to `hook leave` instead of failing
    #[arg(long)]
    rollback: bool,
    /// Kept node that was removed, and joins again at its next start; may be repeated
    #[arg(long, value_name = "HOST:PORT")]
    returning: Vec<String>,
}

/// Removes all members that are not kept, and cancels the removal of those that are.
pub(super) async fn shrink(global: &Global, args: ShrinkArgs) -> Outcome {
    let (keep, started) = (&args.keep.0, Instant::now());
    match connect::cluster(global).await {
        Ok(status) => {
            if !args.rollback {
                ensure_enough_nodes(&status, keep)?;
            }
            cancel_removals(global, &status, |node| is_listed(keep, &node.address)).await;
        }
        Err(failure) if !is_listening(global, &args.next).await => {
            note(&format!("quorate: no node runs at {}, and the members are unknown: {}", args.next, failure.message));
            return Ok(Code::Ok);
        }
        Err(_) => {}
    }
    if args.rollback {
        before_rollback(global, keep, started).await
    } else {
        before_upgrade(global, &args, started).await
    }
}

async fn before_upgrade(global: &Global, args: &ShrinkArgs, started: Instant) -> Outcome {
    let is_surplus = |node: &NodeView| !is_listed(&args.keep.0, &node.address);
    let mut remover = Remover::new(global);
    loop {
        match remover.advance(is_surplus).await {
            State::Done => match args.returning.iter().find(|node| member_at(&remover.status, node).is_none()) {
                Some(node) if started.elapsed() < RETURN_TIMEOUT => {
                    remover.print(&format!("waiting until Kubernetes restarts {node}"));
                }
                _ => return Ok(Code::Ok),
            },
            State::Pending => {}
            State::Canceled(why) => return Err(Failure::new(Code::Conflict, why)),
            State::Stuck(why) => return give_up(global, &remover.status, is_surplus, &why).await,
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn before_rollback(global: &Global, keep: &[String], started: Instant) -> Outcome {
    let is_surplus = |node: &NodeView| !is_listed(keep, &node.address);
    let mut remover = Remover::new(global);
    loop {
        let state = remover.advance(is_surplus).await;
        if let Err(failure) = ensure_enough_nodes(&remover.status, keep)
            && open_removals(global, &remover.status, is_surplus).await
        {
            note(&format!("quorate: warning: the deleted pods go on running their nodes: {}", failure.message));
            return Ok(Code::Ok);
        }
        // A pod that has to delay its restart needs the list before it is deleted.
        if state == State::Done && !restart::would_wait(&remover.status, keep) {
            return Ok(Code::Ok);
        }
        if started.elapsed() >= ROLLBACK_TIMEOUT {
            note("quorate: the rollback goes on; each deleted pod runs its node until the cluster can spare it");
            return Ok(Code::Ok);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Ends a shrink that is stuck. It succeeds only if the cluster already serves without the surplus members.
async fn give_up(global: &Global, status: &StatusView, is_surplus: impl Fn(&NodeView) -> bool, why: &str) -> Outcome {
    if serves_without(status, &is_surplus) {
        note(&format!("quorate: warning: members that are down stay in the cluster until the next upgrade: {why}"));
        return Ok(Code::Ok);
    }
    cancel_removals(global, status, is_surplus).await;
    let message =
        format!("the cluster cannot shrink safely: {why}\nrepair that and upgrade again, or keep replicaCount");
    Err(Failure::new(Code::Conflict, message))
}

async fn is_listening(global: &Global, address: &str) -> bool {
    matches!(timeout(global.timeout, TcpStream::connect(address)).await, Ok(Ok(_)))
}
