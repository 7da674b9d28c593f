//! Raft's network layer. All groups send their messages for a node over the single link to that node.
//!
//! Appends are pipelined: each is put on the link, in order, as soon as Raft produces it, and responses are returned in
//! the same order. The link does the coalescing: it sends everything that all groups have pending for a node, including
//! heartbeats, as one message.
//!
//! The total bytes in flight to a node are limited, so appends with entries wait for capacity before they are put on
//! the link. No other message waits, because a heartbeat or vote that was delayed behind entries could cost a leader
//! its leadership.
//!
//! A shard's followers receive a new commit index only periodically, not with every append.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt, ready};
use futures::stream::{BoxStream, Stream, StreamExt};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, NetBackoff, NetSnapshot, NetStreamAppend, NetTransferLeader, NetVote, RPCOption};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendResult, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, RaftNetworkFactory};
use quorate_core::{GroupId, NodeId, Term};
use quorate_proto::v1::peer_request::Kind;

use super::lease::Lease;
use super::messages::{Appended, Message, MessageError};
use super::types::{LogId, Snapshot, TypeConfig, Vote};
use crate::caps;
use crate::snapshot_files::SnapshotHandle;
use crate::transport::{Call, CallError, SnapshotOut, Transport};

type RpcError = RPCError<TypeConfig>;
type AppendResult = Result<StreamAppendResult<TypeConfig>, RpcError>;

/// Creates one group's network client for each peer.
#[derive(Clone, Debug)]
pub struct Peers {
    group: GroupId,
    transport: Arc<dyn Transport>,
    lease: Lease,
}

/// One group's network client for one peer.
#[derive(Clone, Debug)]
pub struct Peer {
    group: GroupId,
    to: NodeId,
    transport: Arc<dyn Transport>,
    /// The group's leader lease, which records every accepted append.
    lease: Lease,
}

impl Peers {
    /// Creates the client factory of `group`. Its clients report accepted appends to `lease`.
    pub fn new(group: GroupId, transport: Arc<dyn Transport>, lease: Lease) -> Self {
        Peers { group, transport, lease }
    }
}

impl RaftNetworkFactory<TypeConfig> for Peers {
    type Network = Peer;

    async fn new_client(&mut self, target: NodeId, _node: &openraft::EmptyNode) -> Peer {
        Peer { group: self.group, to: target, transport: self.transport.clone(), lease: self.lease.clone() }
    }
}

impl Peer {
    /// Puts a request on the link, and returns a future for the response.
    fn call(&self, kind: Kind, body: Bytes, patience: Duration) -> BoxFuture<'static, Result<Bytes, CallError>> {
        self.transport.call(self.to, Call { group: self.group, kind, body }, patience)
    }

    async fn ask<Q: Message, A: Message>(&self, kind: Kind, question: &Q, option: &RPCOption) -> Result<A, RpcError> {
        let answer = self.call(kind, question.encode(), option.hard_ttl()).await.map_err(unreachable)?;
        A::decode(answer).map_err(unreadable)
    }

    /// Waits for link capacity if the append has entries, puts it on the link, and returns a future for the response.
    async fn append(&self, request: AppendEntriesRequest<TypeConfig>) -> BoxFuture<'static, (AppendResult, bool)> {
        let prev = request.prev_log_id;
        let last = request.entries.last().map(|entry| entry.log_id).or(prev);
        let term = Term(request.vote.leader_id.term);
        let (body, is_bare) = (request.encode(), request.entries.is_empty());
        drop(request);
        let room = if is_bare { None } else { self.transport.room(self.to, body.len()).await };
        let (lease, to, sent) = (self.lease.clone(), self.to, self.lease.now());
        let answer = self.call(Kind::Append, body, caps::APPEND_PATIENCE);
        async move {
            let answer = answer.await;
            drop(room);
            let answer = answer.map_err(unreachable).and_then(|answer| Appended::decode(answer).map_err(unreadable));
            let response = answer.map(|Appended { response, patience }| {
                if let AppendEntriesResponse::Success | AppendEntriesResponse::PartialSuccess(_) = response {
                    lease.accepted(term, to, sent, patience);
                }
                response
            });
            conclude(response, prev, last)
        }
        .boxed()
    }
}

/// Limits how often one append stream advances the commit index that it sends to a follower.
///
/// Each advance makes the follower apply entries. That costs a committed mark in its log, a command to its state
/// machine task, a new entry stream, and a turn of its group's task for the result: the same for one small batch as for
/// ten. In Raft, a stale commit index is safe and only delays the follower. So appends repeat the previous commit
/// index, except at every [`caps::COMMIT_TOLD`]th entry. Those entries carry the newest commit index for every
/// follower, so that all followers stop at the same indexes, where their digests can be compared. The first append of a
/// stream also carries the newest index. Every heartbeat is a stream of its own, so when writes stop, the next
/// heartbeat brings a follower up to date.
///
/// The cost is that followers apply in bursts, and a new leader has that much more to apply first. No caller waits for
/// a shard's followers: the leader sends the responses and reports which policies are in force. The control group is
/// exempt, because every node acts on its own copy of the control state.
struct Told {
    group: GroupId,
    committed: Option<LogId>,
    /// True once the stream has sent an append.
    begun: bool,
}

impl Told {
    fn nothing_yet(group: GroupId) -> Told {
        Told { group, committed: None, begun: false }
    }

    /// Returns the append with the commit index to send, or `None` if its only purpose is to advance a shard follower's
    /// commit index.
    fn pass(&mut self, mut append: AppendEntriesRequest<TypeConfig>) -> Option<AppendEntriesRequest<TypeConfig>> {
        if self.group == GroupId::CONTROL {
            return Some(append);
        }
        let begins = !std::mem::replace(&mut self.begun, true);
        if append.entries.is_empty() && !begins {
            return None;
        }
        let [before, last] = [append.prev_log_id, append.entries.last().map(|entry| entry.log_id)]
            .map(|id| id.map_or(0, |id| id.index()));
        if begins || last / caps::COMMIT_TOLD > before / caps::COMMIT_TOLD {
            self.committed = append.leader_commit;
        }
        append.leader_commit = self.committed;
        Some(append)
    }
}

/// Converts an append's response to openraft's stream result. The second value is true if the pipeline may continue.
fn conclude(
    response: Result<AppendEntriesResponse<TypeConfig>, RpcError>,
    prev: Option<LogId>,
    last: Option<LogId>,
) -> (AppendResult, bool) {
    match response {
        Err(error) => (Err(error), false),
        Ok(AppendEntriesResponse::Conflict) if prev.is_none() => {
            (Err(unreadable(MessageError::Malformed("a conflict before the first entry"))), false)
        }
        Ok(response) => {
            let whole = match &response {
                AppendEntriesResponse::Success => true,
                AppendEntriesResponse::PartialSuccess(upto) => *upto == last,
                _ => false,
            };
            (Ok(response.into_stream_result(prev, last)), whole)
        }
    }
}

impl NetStreamAppend<TypeConfig> for Peer {
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, AppendResult>, RpcError>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        let mut told = Told::nothing_yet(self.group);
        let input = input.filter_map(move |request| ready(told.pass(request)));
        let peer = &*self;
        let answers = input.then(move |request| peer.append(request)).buffered(caps::APPENDS_IN_FLIGHT);
        // Deliver the response that ends the pipeline, but none after it.
        let answers = answers.scan(true, |goes_on, (answer, whole)| {
            let told = goes_on.then_some(answer);
            *goes_on &= whole;
            ready(told)
        });
        ready(Ok(answers.boxed())).boxed()
    }
}

impl NetVote<TypeConfig> for Peer {
    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        self.ask(Kind::Vote, &request, &option).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        self.ask(Kind::PreVote, &request, &option).await
    }
}

impl NetTransferLeader<TypeConfig> for Peer {
    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RpcError> {
        let done: bool = self.ask(Kind::TransferLeader, &request, &option).await?;
        match done {
            true => Ok(Ok(())),
            false => Err(unreachable(CallError::Remote {
                node: self.to,
                problem: "the node rejected the leadership transfer".to_owned(),
            })),
        }
    }
}

impl NetBackoff<TypeConfig> for Peer {
    fn backoff(&self) -> Option<Backoff> {
        None
    }
}

impl NetSnapshot<TypeConfig> for Peer {
    type SnapshotData = SnapshotHandle;

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot<SnapshotHandle>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let handle = snapshot.snapshot;
        let out = SnapshotOut {
            group: self.group,
            vote: vote.encode(),
            meta: snapshot.meta.encode(),
            length: handle.len(),
            blocks: handle.blocks(),
        };
        let sent = self.transport.send_snapshot(self.to, out);
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            answer = sent => {
                let answer = answer.map_err(unreachable)?;
                SnapshotResponse::decode(answer).map_err(|error| unreadable(error).into())
            }
        }
    }
}

fn unreachable(error: CallError) -> RpcError {
    match error {
        CallError::Unreachable { .. } => RPCError::Unreachable(Unreachable::new(&error)),
        CallError::Lost { .. } | CallError::Remote { .. } => RPCError::Network(NetworkError::new(&error)),
    }
}

fn unreadable(error: MessageError) -> RpcError {
    RPCError::Network(NetworkError::new(&error))
}

#[cfg(test)]
mod tests;
