//! Discards the acknowledgments that a follower gave before it lost the end of its log.
//!
//! Heartbeats, appends and snapshots reach a follower through separate tasks. If a heartbeat reveals that the follower
//! has lost entries, openraft forgets its match, but still accepts the response to a probe or a snapshot in flight. The
//! lost entries would then count toward a quorum again.
//!
//! Invariant: once a conflict has shown that a follower lost an acknowledged entry, no success of an exchange that
//! began earlier reaches openraft.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use quorate_core::NodeId;

use crate::mutex::locked;
use crate::raft::types::LogId;

/// The [`FollowerLog`] of each follower for which one group has a network client.
#[derive(Clone, Debug, Default)]
pub(in crate::raft) struct FollowerLogs(BTreeMap<NodeId, FollowerLog>);

/// The end of one follower's log, as its responses show it. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub(in crate::raft) struct FollowerLog(Arc<Mutex<Known>>);

#[derive(Debug, Default)]
struct Known {
    /// The last entry that the follower has acknowledged since its last reversion.
    acknowledged: Option<LogId>,
    /// The number of times that the follower was found to have lost acknowledged entries.
    reversions: u64,
}

/// A stream of appends, or the transfer of a snapshot.
pub(in crate::raft) struct Exchange {
    log: FollowerLog,
    /// The follower's number of reversions when the exchange began.
    reversions: u64,
}

/// The error that replaces an outdated acknowledgment. openraft then searches for the follower's last entry again.
#[derive(Debug, thiserror::Error)]
#[error("the follower has lost log entries since this exchange began, so its acknowledgment does not count")]
pub(in crate::raft) struct OutdatedAck;

impl FollowerLogs {
    /// Returns the state that all clients for `follower` share.
    pub(in crate::raft) fn of(&mut self, follower: NodeId) -> FollowerLog {
        self.0.retain(|_, log| Arc::strong_count(&log.0) > 1);
        self.0.entry(follower).or_default().clone()
    }
}

impl FollowerLog {
    /// Begins an exchange. Call this before its first request is sent.
    pub(in crate::raft) fn begin(&self) -> Exchange {
        Exchange { log: self.clone(), reversions: locked(&self.0).reversions }
    }
}

impl Exchange {
    /// Records that the follower has acknowledged the log up to `last`. Fails if that may no longer be true.
    pub(in crate::raft) fn acknowledge(&self, last: Option<LogId>) -> Result<(), OutdatedAck> {
        let mut known = locked(&self.log.0);
        if known.reversions != self.reversions {
            return Err(OutdatedAck);
        }
        known.acknowledged = known.acknowledged.max(last);
        Ok(())
    }

    /// Records that the follower lacks the entry `missing`.
    pub(in crate::raft) fn conflict(&self, missing: LogId) {
        let mut known = locked(&self.log.0);
        if Some(missing) <= known.acknowledged {
            *known = Known { acknowledged: None, reversions: known.reversions + 1 };
        }
    }
}
