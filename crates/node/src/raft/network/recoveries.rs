//! Resumes replication to a follower as soon as it answers heartbeats again.
//!
//! openraft retries replication to an unreachable follower with a growing backoff, and heartbeats do not end it. A
//! restarted follower would therefore look healthy for a second or more while it receives no entries. If an operator
//! stopped the next node in that time, the group could commit nothing. A shorter backoff is no remedy, because each
//! retry reads the follower's missing entries from the log.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use openraft::Raft;
use openraft::storage::RaftStateMachine;
use quorate_core::NodeId;
use tokio::sync::Notify;

use crate::mutex::locked;
use crate::raft::types::TypeConfig;

/// Detects the followers of one group that answer a heartbeat after missing one. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub(in crate::raft) struct Recoveries(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    followers: Mutex<Followers>,
    has_recovered: Notify,
}

#[derive(Debug, Default)]
struct Followers {
    /// The followers whose last heartbeat failed.
    silent: BTreeSet<NodeId>,
    /// The followers that have answered since, and whose backoff has not been reset yet.
    recovered: BTreeSet<NodeId>,
}

impl Recoveries {
    /// Records whether `follower` answered a heartbeat.
    pub(super) fn record_heartbeat(&self, follower: NodeId, is_answered: bool) {
        let mut followers = locked(&self.0.followers);
        if !is_answered {
            followers.silent.insert(follower);
        } else if followers.silent.remove(&follower) {
            followers.recovered.insert(follower);
            self.0.has_recovered.notify_one();
        }
    }

    /// Ends the replication backoff of each follower that recovers.
    pub(in crate::raft) async fn resume_replication<M: RaftStateMachine<TypeConfig>>(self, raft: &Raft<TypeConfig, M>) {
        loop {
            self.0.has_recovered.notified().await;
            let recovered = std::mem::take(&mut locked(&self.0.followers).recovered);
            // An empty set would reset the backoff of all followers.
            if !recovered.is_empty() && raft.trigger().reset_backoff(recovered).await.is_err() {
                return;
            }
        }
    }
}
