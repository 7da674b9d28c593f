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

mod commit_throttle;
mod recoveries;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt, ready};
use futures::stream::{BoxStream, Stream, StreamExt};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, NetBackoff, NetSnapshot, NetStreamAppend, NetTransferLeader, NetVote, RPCOption};
use openraft::raft::{
    AppendEntriesRequest, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, RaftNetworkFactory};
use quorate_core::{GroupId, NodeId, Term};
use quorate_proto::v1::peer_request::Kind;

use super::election_hold::ElectionHold;
use super::leader_lease::LeaderLease;
use super::messages::{Appended, Message, MessageError, WithLatency};
use super::types::{Snapshot, TypeConfig, Vote};
use crate::caps;
use crate::raft::snapshots::SnapshotHandle;
use crate::transport::{Call, CallError, SnapshotOut, Transport};
use commit_throttle::CommitThrottle;
use recoveries::Recoveries;

type RpcError = RPCError<TypeConfig>;
type AppendResult = Result<openraft::raft::AppendResult<TypeConfig>, RpcError>;

/// Creates one group's network client for each peer.
#[derive(Clone, Debug)]
pub(crate) struct Peers {
    group: GroupId,
    transport: Arc<dyn Transport>,
    lease: LeaderLease,
    hold: ElectionHold,
    recoveries: Recoveries,
}

/// One group's network client for one peer.
#[derive(Clone, Debug)]
pub(crate) struct Peer {
    group: GroupId,
    to: NodeId,
    transport: Arc<dyn Transport>,
    /// The group's leader lease, which records every accepted append.
    lease: LeaderLease,
    hold: ElectionHold,
    recoveries: Recoveries,
    sends_heartbeats: bool,
}

impl Peers {
    /// Creates the client factory of `group`. Its clients report accepted appends to `lease`.
    pub(crate) fn new(group: GroupId, transport: Arc<dyn Transport>, lease: LeaderLease) -> Self {
        let (hold, recoveries) = Default::default();
        Peers { group, transport, lease, hold, recoveries }
    }

    /// Returns the detector of followers that become reachable again.
    pub(super) fn recoveries(&self) -> Recoveries {
        self.recoveries.clone()
    }

    /// Makes the clients extend `hold` when they request votes, and send no pre-votes while it is active.
    pub(super) fn with_hold(self, hold: ElectionHold) -> Self {
        Peers { hold, ..self }
    }
}

impl RaftNetworkFactory<TypeConfig> for Peers {
    type Network = Peer;

    async fn new_client(&mut self, target: NodeId, _node: &openraft::EmptyNode) -> Peer {
        let Peers { group, transport, lease, hold, recoveries } = self.clone();
        Peer { group, to: target, transport, lease, hold, recoveries, sends_heartbeats: false }
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, node: &openraft::EmptyNode) -> Peer {
        Peer { sends_heartbeats: true, ..self.new_client(target, node).await }
    }
}

impl Peer {
    /// Puts a request on the link, and returns a future for the response.
    fn call(&self, kind: Kind, body: Bytes, timeout: Duration) -> BoxFuture<'static, Result<Bytes, CallError>> {
        self.transport.call(self.to, Call { group: self.group, kind, body }, timeout)
    }

    /// Returns how long a heartbeat waits for its answer. openraft sends the next one only then, and needs an answer
    /// within each vote timeout. With half of that, a leader outlasts a lost heartbeat, and slower answers could not keep
    /// its quorum anyway.
    fn heartbeat_timeout(&self) -> Duration {
        Duration::from_micros(self.lease.vote_timeout().0.unsigned_abs() / 2)
    }

    async fn request_response<Q: Message, A: Message>(
        &self,
        kind: Kind,
        request: &Q,
        timeout: Duration,
    ) -> Result<A, RpcError> {
        let answer = self.call(kind, request.encode(), timeout).await.map_err(unreachable)?;
        A::decode(answer).map_err(decode_error)
    }

    /// Waits for link capacity if the append has entries, puts it on the link, and returns a future for the response
    /// and for whether the pipeline may continue.
    async fn append(
        &self,
        request: AppendEntriesRequest<TypeConfig>,
        timeout: Duration,
    ) -> BoxFuture<'static, (AppendResult, bool)> {
        let prev = request.prev_log_id;
        let last = request.entries.last().map(|entry| entry.log_id).or(prev);
        let term = Term(request.vote.leader_id.term);
        let (body, is_empty) = (request.encode(), request.entries.is_empty());
        drop(request);
        let permit = if is_empty { None } else { self.transport.room(self.to, body.len()).await };
        let (lease, to, sent) = (self.lease.clone(), self.to, self.lease.now());
        if !is_empty {
            lease.with_entries(term, |entries| entries.record_send(to, sent));
        }
        let answer = self.call(Kind::Append, body, timeout);
        let recoveries = is_empty.then(|| self.recoveries.clone());
        async move {
            let answer = answer.await;
            if let Some(recoveries) = recoveries {
                recoveries.record_heartbeat(to, answer.is_ok());
            }
            drop(permit);
            let answer = answer.map_err(unreachable).and_then(|answer| Appended::decode(answer).map_err(decode_error));
            let result = answer.and_then(|Appended { response, patience }| {
                let result = response.into_result(prev, last).map_err(decode_error)?;
                if result.is_ok() {
                    lease.accepted(term, to, sent, patience);
                    if !is_empty {
                        lease.with_entries(term, |entries| entries.record_answer(to, sent, lease.now()));
                    }
                }
                Ok(result)
            });
            let is_complete = matches!(result, Ok(Ok(upto)) if upto == last);
            (result, is_complete)
        }
        .boxed()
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
        let mut throttle = CommitThrottle::new(self.group);
        let input = input.filter_map(move |request| ready(throttle.filter(request)));
        let timeout = if self.sends_heartbeats { self.heartbeat_timeout() } else { caps::APPEND_TIMEOUT };
        let peer = &*self;
        let answers = input.then(move |request| peer.append(request, timeout)).buffered(caps::APPENDS_IN_FLIGHT);
        // Deliver the response that ends the pipeline, but none after it.
        let answers = answers.scan(true, move |continues, (answer, is_complete)| {
            let delivered = continues.then_some(answer);
            *continues &= is_complete;
            ready(delivered)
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
        self.hold.extend_for_voter(self.to);
        let request = WithLatency(request, self.hold.own_latency());
        self.request_response(Kind::Vote, &request, option.hard_ttl().max(caps::VOTE_TIMEOUT)).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        if self.hold.is_active() {
            let problem = "the pre-vote was not sent, because an election is waiting for slow disks".to_owned();
            return Err(unreachable(CallError::Unreachable { node: self.to, problem }));
        }
        let WithLatency(response, latency) = self.request_response(Kind::PreVote, &request, option.hard_ttl()).await?;
        self.hold.record_latency(self.to, latency);
        Ok(response)
    }
}

impl NetTransferLeader<TypeConfig> for Peer {
    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RpcError> {
        let done: bool = self.request_response(Kind::TransferLeader, &request, option.hard_ttl()).await?;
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
        if !handle.is_written() {
            tokio::time::sleep(crate::caps::UNWRITTEN_SNAPSHOT_DELAY).await;
            let problem = "the first snapshot after a split is still being written".to_owned();
            return Err(unreachable(CallError::Unreachable { node: self.to, problem }).into());
        }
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
                Ok(SnapshotResponse::decode(answer).map_err(decode_error)?)
            }
        }
    }
}

fn unreachable(error: CallError) -> RpcError {
    match error {
        CallError::Unreachable { .. } | CallError::WrongPeer { .. } => RPCError::Unreachable(Unreachable::new(&error)),
        CallError::Lost { .. } | CallError::Remote { .. } => RPCError::Network(NetworkError::new(&error)),
    }
}

fn decode_error(error: MessageError) -> RpcError {
    RPCError::Network(NetworkError::new(&error))
}

#[cfg(test)]
mod tests;
