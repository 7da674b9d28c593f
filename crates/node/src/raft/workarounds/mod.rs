//! Corrections for openraft 0.10.0-alpha.37, applied from outside. `docs/adr/0001` says which of them a later openraft
//! makes unnecessary.
//!
//! - [`late_votes`]: openraft drops a vote that takes longer than the minimum election timeout, but a voter syncs first.
//! - [`append_entries`]: openraft answers a heartbeat only when all earlier entries are synced, and the leader drops a
//!   response that takes longer than the heartbeat interval.
//! - [`drop_foreign_commit`]: on several threads, a deposed leader's append can carry the commit index of a later term.
//! - [`read_vote`]: openraft logs an error if a caller stops waiting for its state.
//! - [`failed_transfers`]: a leadership transfer never expires.
//! - [`reversions`]: a late acknowledgment can count for entries that the follower has since lost.

pub(super) mod failed_transfers;
pub(super) mod late_votes;
pub(super) mod reversions;

use std::time::Duration;

use openraft::Raft;
use openraft::errors::{Fatal, RaftError};
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};
use openraft::storage::RaftStateMachine;
use openraft_rt::Instant as _;
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::runtime::Instant;
use super::types::{LogId, TypeConfig, Vote};
use crate::caps;
use crate::log::Log;

/// Passes an append to Raft, and returns the response. A heartbeat does not wait for the sync of entries that it does
/// not acknowledge, unless `log` hangs: a leader must not keep its quorum through followers that can store nothing.
pub(super) async fn append_entries<M: RaftStateMachine<TypeConfig>>(
    raft: &Raft<TypeConfig, M>,
    log: &Log,
    request: AppendEntriesRequest<TypeConfig>,
) -> Result<AppendEntriesResponse<TypeConfig>, RaftError<TypeConfig>> {
    if !request.entries.is_empty() {
        return raft.append_entries(request).await;
    }
    let (vote, prev, arrived) = (request.vote, request.prev_log_id, Instant::now());
    let early = async {
        // Most responses are ready at once, and need no second request to Raft.
        sleep(Duration::from_millis(raft.config().heartbeat_interval) / caps::HEARTBEAT_WAIT_DIVISOR).await;
        !log.is_hung() && is_durable(raft, vote, prev) && has_heard_since(raft, vote, arrived).await
    };
    tokio::select! {
        biased;
        response = raft.append_entries(request) => response,
        true = early => Ok(AppendEntriesResponse::Success),
    }
}

/// Returns true if this replica has synced `vote`, and the log of that leader up to `prev`. A successful response to a
/// heartbeat acknowledges exactly these.
fn is_durable<M: RaftStateMachine<TypeConfig>>(raft: &Raft<TypeConfig, M>, vote: Vote, prev: Option<LogId>) -> bool {
    raft.watch_log_progress().get().is_some_and(|synced| synced.vote == vote && synced.last_log_id >= prev)
}

/// Returns true if Raft follows the leader with `vote`, and has restarted its vote timeout at `since` or later. The
/// leader lease relies on that.
async fn has_heard_since<M: RaftStateMachine<TypeConfig>>(
    raft: &Raft<TypeConfig, M>,
    vote: Vote,
    since: Instant,
) -> bool {
    read_vote(raft).await.is_ok_and(|(current, heard)| current == vote && heard >= Some(since))
}

/// Returns the replica's vote, and the time at which it was last confirmed. Unlike `Raft::with_raft_state`, this logs
/// no error if the caller stops waiting.
pub(super) async fn read_vote<M: RaftStateMachine<TypeConfig>>(
    raft: &Raft<TypeConfig, M>,
) -> Result<(Vote, Option<Instant>), Fatal<TypeConfig>> {
    let (sender, receiver) = oneshot::channel();
    raft.external_request(|state| _ = sender.send((*state.vote_ref(), state.vote_last_modified()))).await?;
    receiver.await.map_err(|_| Fatal::Stopped)
}

/// Removes an append's commit index if it is from a later term than the append.
///
/// openraft's replication task checks that it still leads, and then reads the commit index. If the node is deposed and
/// elected again in between, the append pairs entries that have since been replaced with a commit index that covers
/// them, and a follower would apply them. A leader publishes a commit index only at an entry of its own term, so the
/// term reveals every such append. Sender and receiver both call this, because the other may run 0.1.0.
pub(super) fn drop_foreign_commit(append: &mut AppendEntriesRequest<TypeConfig>) {
    let term = append.vote.leader_id.term;
    append.leader_commit.take_if(|commit| commit.committed_leader_id().term > term);
}
