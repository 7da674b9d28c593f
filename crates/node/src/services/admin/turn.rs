//! Lets one drain, removal or move at a time be judged, so that no two pass on the same evidence.
//!
//! A node claims the turn, and then collects the evidence, which shows the claims of the others. Of two nodes that do so at
//! once, at least one sees the other. It waits for that claim to end, and starts again. The higher node withdraws its own
//! claim meanwhile, so the lower one goes first.
//!
//! A claim needs no leader and no disk, and ends with its command or its process. So it can never block the repair of a
//! cluster.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::{Mutex, MutexGuard};
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::cluster::Cluster;
use super::evidence::{self, Evidence};
use crate::caps;

/// One node's claim to judge a command.
#[derive(Debug, Default)]
pub struct Turn {
    /// Orders the commands that this node has received.
    queue: Mutex<()>,
    is_claimed: AtomicBool,
}

impl Turn {
    pub(super) fn is_claimed(&self) -> bool {
        self.is_claimed.load(Ordering::SeqCst)
    }
}

/// Holds the turn. Keep it until the command has taken effect, or is refused.
pub(super) struct TurnGuard<'a> {
    turn: &'a Turn,
    _first_in_queue: MutexGuard<'a, ()>,
}

impl Drop for TurnGuard<'_> {
    fn drop(&mut self) {
        self.turn.is_claimed.store(false, Ordering::SeqCst);
    }
}

/// Waits for the turn, and returns it with evidence that shows all earlier commands. It leaves a quarter of the command's
/// `time` for its effect.
pub(super) async fn take(cluster: &dyn Cluster, time: Duration) -> Result<(TurnGuard<'_>, Evidence), Status> {
    let (turn, limit) = (cluster.turn(), time - time / 4);
    let taken = async {
        let guard = TurnGuard { turn, _first_in_queue: turn.queue.lock().await };
        loop {
            turn.is_claimed.store(true, Ordering::SeqCst);
            let evidence = evidence::collect(cluster).await;
            let Some(rival) = evidence.rival else { return (guard, evidence) };
            turn.is_claimed.store(cluster.me() < Some(rival), Ordering::SeqCst);
            while evidence::claims_turn(cluster, rival).await {
                sleep(caps::TURN_POLL_INTERVAL).await;
            }
        }
    };
    timeout(limit, taken).await.map_err(|_| {
        Status::unavailable(format!(
            "the command could not be judged within {limit:.1?}, because another drain, removal or move came first, or a \
             node is slow to respond; nothing was changed: retry, with a longer timeout if this was a short one"
        ))
    })
}
