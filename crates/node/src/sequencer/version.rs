//! Brings a shard to the cluster version.
//!
//! A leader serves nothing until its shard is at [`ShardVersion::SERVING`]. A later upgrade passes between the batches,
//! which use the new version only after it has been applied: Raft can reject a proposal and accept the next one, so an
//! upgrade that is merely proposed might never precede them in the log.

use quorate_core::{NodeId, ShardEntry, ShardVersion};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::proposer::Proposer;
use super::queue::Queue;
use crate::caps;

/// Upgrades a shard that `leader`, this node, leads until it can be served. Frames wait for the upgrade's commit as they
/// do for an election, and are refused while the cluster version is too low.
pub(super) async fn reach_serving_version(shard: &impl Proposer, queue: &Queue, leader: Option<NodeId>) {
    let mut allowed = shard.allowed_version();
    while shard.version() < ShardVersion::SERVING {
        let version = *allowed.borrow_and_update();
        if version < ShardVersion::SERVING {
            queue.close(None);
            if allowed.changed().await.is_err() {
                std::future::pending().await
            }
            continue;
        }
        tracing::info!(shard = %shard.id(), %version, "upgrading the shard to the cluster version");
        queue.hold(leader);
        let mut entry = Vec::new();
        ShardEntry::Upgrade(version).encode(&mut entry);
        let mut commit = std::pin::pin!(async { shard.propose(entry.into()).await?.await });
        let outcome = match timeout(caps::ELECTION_HOLD_TIMEOUT, &mut commit).await {
            Ok(outcome) => outcome,
            Err(_) => {
                queue.close(None);
                commit.await
            }
        };
        if outcome.is_err() {
            queue.close(None);
            sleep(caps::TICK_MIN_INTERVAL).await;
        }
    }
}

/// The shard's version and the version that the cluster allows, as a leader sees them in one term.
pub(super) struct VersionGate {
    allowed: watch::Receiver<ShardVersion>,
    /// The version of new batches: the shard's when it was last read.
    current: ShardVersion,
    /// The newest upgrade that this term has proposed and that is not known to have failed.
    proposed: Option<ShardVersion>,
}

impl VersionGate {
    pub(super) fn new(shard: &impl Proposer) -> VersionGate {
        VersionGate { allowed: shard.allowed_version(), current: shard.version(), proposed: None }
    }

    /// Returns the version in which to encode a batch.
    pub(super) fn current(&self) -> ShardVersion {
        self.current
    }

    /// Catches up with the shard's version. Returns the upgrade that the caller must propose, if one is due.
    pub(super) fn next_upgrade(&mut self, shard: &impl Proposer) -> Option<ShardVersion> {
        let allowed = *self.allowed.borrow_and_update();
        if self.current < allowed {
            self.current = shard.version();
        }
        if self.current >= allowed || self.proposed >= Some(allowed) {
            return None;
        }
        self.proposed = Some(allowed);
        self.proposed
    }

    /// Makes the upgrade due again, in case it was the proposal that failed.
    pub(super) fn retry(&mut self) {
        self.proposed = None;
    }
}
