//! Limits how often a shard's followers receive a new commit index.

use openraft::raft::AppendEntriesRequest;
use quorate_core::{GroupId, ShardEntry};

use crate::caps;
use crate::raft::types::{LogId, Payload, TypeConfig};

/// Limits how often one append stream advances the commit index that it sends to a follower.
///
/// Each advance makes the follower apply entries. That costs a committed mark in its log, a command to its state
/// machine task, a new entry stream, and a turn of its group's task for the result: the same for one small batch as for
/// ten. In Raft, a stale commit index is safe and only delays the follower. So appends repeat the previous commit
/// index, except at every [`caps::COMMIT_UPDATE_ENTRIES`]th entry. Those entries carry the newest commit index for
/// every follower, so that all followers stop at the same indexes, where their digests can be compared. The first
/// append of a stream also carries the newest index. Every heartbeat is a stream of its own, so when writes stop, the
/// next heartbeat brings a follower up to date.
///
/// The cost is that followers apply in bursts, and a new leader has that much more to apply first. No caller waits for
/// a shard's followers: the leader sends the responses and reports which policies are in force. The control group is
/// exempt, because every node acts on its own copy of the control state. So is a split, because its child can elect no
/// leader until the followers have applied it.
pub(super) struct CommitThrottle {
    group: GroupId,
    committed: Option<LogId>,
    /// True once the stream has sent an append.
    has_started: bool,
    /// The last split that the stream has sent.
    split: Option<LogId>,
}

impl CommitThrottle {
    pub(super) fn new(group: GroupId) -> CommitThrottle {
        CommitThrottle { group, committed: None, has_started: false, split: None }
    }

    /// Returns the append with the commit index to send, or `None` if its only purpose is to advance a shard follower's
    /// commit index.
    pub(super) fn filter(
        &mut self,
        mut append: AppendEntriesRequest<TypeConfig>,
    ) -> Option<AppendEntriesRequest<TypeConfig>> {
        if self.group == GroupId::CONTROL {
            return Some(append);
        }
        for entry in &append.entries {
            if matches!(&entry.payload, Payload::Normal(proposal) if ShardEntry::is_split(&proposal.0)) {
                self.split = Some(entry.log_id);
            }
        }
        let is_urgent = !std::mem::replace(&mut self.has_started, true) || self.committed < self.split;
        if append.entries.is_empty() && !is_urgent {
            return None;
        }
        let [before, last] = [append.prev_log_id, append.entries.last().map(|entry| entry.log_id)]
            .map(|id| id.map_or(0, |id| id.index()));
        if is_urgent || last / caps::COMMIT_UPDATE_ENTRIES > before / caps::COMMIT_UPDATE_ENTRIES {
            self.committed = append.leader_commit;
        }
        append.leader_commit = self.committed;
        Some(append)
    }
}
