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
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendError, StreamAppendResult,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, RaftNetworkFactory};
use quorate_core::{GroupId, NodeId, Term};
use quorate_proto::v1::peer_request::Kind;

use super::election_hold::ElectionHold;
use super::leader_lease::LeaderLease;
use super::messages::{Appended, Message, MessageError, WithLatency};
use super::types::{LogId, Snapshot, TypeConfig, Vote};
use super::workarounds::drop_foreign_commit;
use super::workarounds::late_votes::outlast_timeout;
use super::workarounds::reversions::{Exchange, FollowerLog, FollowerLogs, OutdatedAck};
use crate::caps;
use crate::raft::snapshots::SnapshotHandle;
use crate::transport::{Call, CallError, SnapshotOut, Transport};
use commit_throttle::CommitThrottle;
use recoveries::Recoveries;

type RpcError = RPCError<TypeConfig>;
type AppendResult = Result<StreamAppendResult<TypeConfig>, RpcError>;

/// Creates one group's network client for each peer.
#[derive(Clone, Debug)]
pub struct Peers {
    group: GroupId,
    transport: Arc<dyn Transport>,
    lease: LeaderLease,
    hold: ElectionHold,
    recoveries: Recoveries,
    logs: FollowerLogs,
}

/// One group's network client for one peer.
#[derive(Clone, Debug)]
pub struct Peer {
    group: GroupId,
    to: NodeId,
    transport: Arc<dyn Transport>,
    /// The group's leader lease, which records every accepted append.
    lease: LeaderLease,
    hold: ElectionHold,
    recoveries: Recoveries,
    log: FollowerLog,
}

impl Peers {
    /// Creates the client factory of `group`. Its clients report accepted appends to `lease`.
    pub fn new(group: GroupId, transport: Arc<dyn Transport>, lease: LeaderLease) -> Self {
        let (hold, recoveries, logs) = Default::default();
        Peers { group, transport, lease, hold, recoveries, logs }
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
        let log = self.logs.of(target);
        let Peers { group, transport, lease, hold, recoveries, logs: _ } = self.clone();
        Peer { group, to: target, transport, lease, hold, recoveries, log }
    }
}

impl Peer {
    /// Puts a request on the link, and returns a future for the response.
    fn call(&self, kind: Kind, body: Bytes, timeout: Duration) -> BoxFuture<'static, Result<Bytes, CallError>> {
        self.transport.call(self.to, Call { group: self.group, kind, body }, timeout)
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

    /// Waits for link capacity if the append has entries, puts it on the link, and returns a future for the response.
    async fn append(&self, mut request: AppendEntriesRequest<TypeConfig>) -> BoxFuture<'static, (AppendResult, bool)> {
        drop_foreign_commit(&mut request);
        let prev = request.prev_log_id;
        let last = request.entries.last().map(|entry| entry.log_id).or(prev);
        let term = Term(request.vote.leader_id.term);
        let (body, is_empty) = (request.encode(), request.entries.is_empty());
        drop(request);
        let permit = if is_empty { None } else { self.transport.room(self.to, body.len()).await };
        let (lease, to, sent) = (self.lease.clone(), self.to, self.lease.now());
        let answer = self.call(Kind::Append, body, caps::APPEND_TIMEOUT);
        let recoveries = is_empty.then(|| self.recoveries.clone());
        async move {
            let answer = answer.await;
            if let Some(recoveries) = recoveries {
                recoveries.record_heartbeat(to, answer.is_ok());
            }
            drop(permit);
            let answer = answer.map_err(unreachable).and_then(|answer| Appended::decode(answer).map_err(decode_error));
            let response = answer.map(|Appended { response, patience }| {
                if let AppendEntriesResponse::Success | AppendEntriesResponse::PartialSuccess(_) = response {
                    lease.accepted(term, to, sent, patience);
                }
                response
            });
            to_stream_result(response, prev, last)
        }
        .boxed()
    }
}

/// Converts an append's response to openraft's stream result. The second value is true if the pipeline may continue.
fn to_stream_result(
    response: Result<AppendEntriesResponse<TypeConfig>, RpcError>,
    prev: Option<LogId>,
    last: Option<LogId>,
) -> (AppendResult, bool) {
    match response {
        Err(error) => (Err(error), false),
        Ok(AppendEntriesResponse::Conflict) if prev.is_none() => {
            (Err(decode_error(MessageError::Malformed("a conflict before the first entry"))), false)
        }
        Ok(response) => {
            let is_complete = match &response {
                AppendEntriesResponse::Success => true,
                AppendEntriesResponse::PartialSuccess(upto) => *upto == last,
                _ => false,
            };
            (Ok(response.into_stream_result(prev, last)), is_complete)
        }
    }
}

/// Records the result of an append in `exchange`, and turns an outdated acknowledgment into an error.
fn screen(exchange: &Exchange, result: AppendResult) -> AppendResult {
    match &result {
        Ok(Ok(last)) => exchange.acknowledge(*last).map_err(outdated)?,
        Ok(Err(StreamAppendError::Conflict(missing))) => exchange.conflict(*missing),
        _ => {}
    }
    result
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
        let peer = &*self;
        let answers = input.then(move |request| peer.append(request)).buffered(caps::APPENDS_IN_FLIGHT);
        // Deliver the response that ends the pipeline, but none after it.
        let exchange = self.log.begin();
        let answers = answers.scan(true, move |continues, (answer, is_complete)| {
            let delivered = continues.then(|| screen(&exchange, answer));
            *continues = is_complete && matches!(delivered, Some(Ok(_)));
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
        outlast_timeout(self.request_response(Kind::Vote, &request, option.hard_ttl().max(caps::VOTE_TIMEOUT))).await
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
        let exchange = self.log.begin();
        let sent = self.transport.send_snapshot(self.to, out);
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            answer = sent => {
                let answer = answer.map_err(unreachable)?;
                let response = SnapshotResponse::decode(answer).map_err(decode_error)?;
                if response.vote == vote {
                    exchange.acknowledge(snapshot.meta.last_log_id).map_err(outdated)?;
                }
                Ok(response)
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

fn outdated(error: OutdatedAck) -> RpcError {
    RPCError::Network(NetworkError::new(&error))
}

fn decode_error(error: MessageError) -> RpcError {
    RPCError::Network(NetworkError::new(&error))
}

#[cfg(test)]
mod tests;
