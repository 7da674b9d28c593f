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
    POLL_INTERVAL, Remover, State, cancel_removals, ensure_enough_nodes, is_listed, member_at, open_removals,
    serves_without,
};
use super::restart;
use crate::connect;
use crate::endpoints::Nodes;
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
pub struct ShrinkArgs {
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
    let is_surplus = |node: &NodeView| !is_listed(keep, &node.address);
    let mut remover = Remover::new(global);
    loop {
        let state = remover.advance(is_surplus).await;
        if args.rollback
            && let Err(failure) = ensure_enough_nodes(&remover.status, keep)
            && open_removals(global, &remover.status, is_surplus).await
        {
            note(&format!("quorate: warning: the deleted pods go on running their nodes: {}", failure.message));
            return Ok(Code::Ok);
        }
        // The pods must have the list before one of them is deleted.
        let state = match state {
            State::Done if args.rollback && restart::would_wait(&remover.status, keep) => State::Pending,
            state => state,
        };
        if args.rollback && state != State::Done && started.elapsed() >= ROLLBACK_TIMEOUT {
            note("quorate: the rollback goes on; each deleted pod runs its node until the cluster can spare it");
            return Ok(Code::Ok);
        }
        let absent = args.returning.iter().find(|address| member_at(&remover.status, address).is_none());
        match state {
            State::Done => match absent.filter(|_| started.elapsed() < RETURN_TIMEOUT) {
                Some(address) => {
                    remover.print(&format!("waiting until Kubernetes restarts {address}"));
                    sleep(POLL_INTERVAL).await;
                }
                None => return Ok(Code::Ok),
            },
            State::Canceled(why) if !args.rollback => return Err(Failure::new(Code::Conflict, why)),
            State::Stuck(why) if !args.rollback => return give_up(global, &remover.status, is_surplus, &why).await,
            _ => sleep(POLL_INTERVAL).await,
        }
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
