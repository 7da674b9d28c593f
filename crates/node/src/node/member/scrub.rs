//! Scrubs the data directory: removes the text of erased keys from the log, the snapshots and the control store.
//!
//! ```text
//!  erasure in the control state ─► each group: catch up, snapshot, purge ─► rewrite the log ─► rewrite the store
//! ```
//!
//! The control group records an erasure after the key's shard has committed it, and after the shards of a split have
//! dropped their copies. So what a group has committed by then is the last that can hold the text. Every group takes part,
//! because any shard may have had the key before a split.
//!
//! Nothing records that a scrub is done. While the control state remembers an erasure, a node therefore also scrubs after
//! each start, and whenever it gains or loses a replica, whose history may come from a node that has yet to scrub.

use std::sync::Arc;

use futures::future::{join, join_all};
use tokio::time::{sleep, timeout};

use super::RunningMember;
use crate::caps;
use crate::control::ControlStore;
use crate::control::store::StoreError;

#[derive(Debug, thiserror::Error)]
enum ScrubError {
    #[error("cannot remove the snapshots that have an erased key: {0}")]
    Snapshots(#[from] std::io::Error),
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl RunningMember {
    /// Scrubs whenever that is due, until the control group stops.
    pub(super) async fn scrub_after_erasures(self: Arc<Self>, store: Arc<dyn ControlStore>) {
        if let Err(error) = self.scrub_when_due(&*store).await {
            self.fail(error.to_string());
        }
    }

    async fn scrub_when_due(&self, store: &dyn ControlStore) -> Result<(), ScrubError> {
        let (mut state, mut replicas) = (self.state.clone(), self.replicas.subscribe());
        let node = self.identity().node.0;
        let mut scrubbed = None;
        loop {
            let newest = state.borrow_and_update().newest_erasure();
            if newest.is_none() || newest == scrubbed {
                tokio::select! {
                    biased;
                    changed = state.changed() => if changed.is_err() { return Ok(()) },
                    _ = replicas.changed() => scrubbed = None,
                }
                continue;
            }
            sleep(caps::SCRUB_DELAY * (1 + (node % 5) as u32)).await;
            let newest = self.state().newest_erasure();
            replicas.mark_unchanged();
            // A replica's knowledge of what is committed can be this old.
            sleep(self.settings.raft.election_max).await;
            if self.scrub(store).await? {
                tracing::info!(node, "removed the text of erased keys from the data directory");
                scrubbed = newest;
            } else if self.control.is_running() {
                tracing::warn!(
                    node,
                    "the data directory may still have the text of erased keys, because a group has no leader, or the \
                     disk is full or slow; the node will try again"
                );
            }
            if timeout(caps::SCRUB_INTERVAL, self.control.stopped()).await.is_ok() {
                return Ok(());
            }
        }
    }

    /// Scrubs once. A group that cannot take part does not hold up the others. Returns whether all is done.
    async fn scrub(&self, store: &dyn ControlStore) -> Result<bool, ScrubError> {
        let replicas = self.replicas();
        let of_shards = join_all(replicas.values().map(|replica| replica.group().recent_commit()));
        let (of_control, of_shards) = join(self.control.recent_commit(), of_shards).await;
        let mut is_done = match of_control {
            Some(upto) => self.control.drop_history(upto).await?,
            None => false,
        };
        // One shard at a time, which bounds the memory that snapshots keep.
        for (replica, upto) in replicas.values().zip(of_shards) {
            is_done &= match upto {
                Some(upto) => replica.group().drop_history(upto).await?,
                None => false,
            };
        }
        drop(replicas);
        is_done &= matches!(timeout(caps::SCRUB_STEP_TIMEOUT, self.log.rewrite()).await, Ok(Ok(())));
        if !self.control.is_running() {
            return Ok(false);
        }
        store.rewrite().await?;
        Ok(is_done)
    }
}
