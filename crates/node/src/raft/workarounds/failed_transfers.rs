//! Ends a leadership transfer that no voter has taken up.
//!
//! From the first offer on, openraft's leader refuses proposals and sends no heartbeats, and it never campaigns. If no
//! other voter can win an election, the group would have no leader for good. Only a later term ends that state, and
//! openraft has no call to step down, so the leader hands itself a vote request in the name of the transfer's target.
//!
//! That vote elects nobody: a candidate counts only the responses to its own requests, and for those this node still
//! compares the logs.

use openraft::Raft;
use openraft::raft::VoteRequest;
use openraft::storage::RaftStateMachine;
use quorate_core::{NodeId, Term};

use crate::raft::types::{TypeConfig, Vote, log_id};

/// Makes the leader of `term` a follower in the next term, where its election timer runs again. Changes nothing if the
/// replica has already voted in a later term, or if the group has stopped.
pub(in crate::raft) async fn step_down<M: RaftStateMachine<TypeConfig>>(
    raft: &Raft<TypeConfig, M>,
    term: Term,
    target: NodeId,
) {
    let next = term.0 + 1;
    // The position is beyond every entry of `term`, and is not stored.
    let request =
        VoteRequest { vote: Vote::new(next, target), last_log_id: Some(log_id(next, 0)), leadership_transfer: true };
    let _ = raft.vote(request).await;
}
