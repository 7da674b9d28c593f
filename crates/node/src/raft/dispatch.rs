//! Routes requests from other nodes to the Raft group that they address.
//!
//! Appends from one node to one group must be processed in arrival order, so each is passed to Raft before
//! [`Dispatch::handle`] returns its future. All other requests may be reordered.

use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::sync::{Arc, PoisonError, RwLock};

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt, TryFutureExt, ready};
use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest, VoteRequest};
use openraft::storage::RaftStateMachine;
use quorate_core::{GroupId, Index};
use quorate_proto::v1::peer_request::Kind;

use super::group::{Diverged, Group};
use super::messages::{AppendEntriesResponse, Appended, Message, MessageError, WithLatency};
use super::types::{Snapshot, SnapshotMeta, TypeConfig, Vote};
use crate::caps;
use crate::raft::snapshots::SnapshotHandle;
use crate::transport::{Call, Handler, SnapshotOut};

type ResponseFuture = BoxFuture<'static, Result<Bytes, String>>;

/// The handler of requests addressed to the node rather than to one of its groups. It accepts the request
/// synchronously; the returned future only waits for the response.
pub(crate) type NodeCalls = Box<dyn Fn(Kind, Bytes) -> ResponseFuture + Send + Sync>;

/// The reason why a peer's request failed. The peer receives its text.
#[derive(Debug, thiserror::Error)]
enum DispatchError {
    #[error("this node has no replica of group {0}")]
    NoReplica(GroupId),
    #[error("this node's release does not support this kind of Raft request")]
    UnknownKind,
    #[error("this node has just started and does not grant votes yet")]
    WithholdingVotes,
    #[error("this node's disk hangs, so it could store neither a vote nor an entry")]
    DiskHung,
    #[error("the entries of the append do not follow its previous entry one by one")]
    NotConsecutive,
    #[error(transparent)]
    Message(#[from] MessageError),
    #[error(transparent)]
    Diverged(#[from] Diverged),
    #[error(transparent)]
    Snapshot(#[from] io::Error),
    #[error(transparent)]
    Raft(Box<dyn std::error::Error + Send + Sync>),
}

impl DispatchError {
    fn raft(error: impl std::error::Error + Send + Sync + 'static) -> Self {
        DispatchError::Raft(Box::new(error))
    }
}

/// Routes incoming peer requests to this node's groups.
pub(crate) struct Dispatch {
    groups: RwLock<BTreeMap<GroupId, Arc<dyn GroupCalls>>>,
    node: NodeCalls,
}

impl Dispatch {
    /// Creates a dispatcher without groups. Requests addressed to the node itself go to `node`.
    pub(crate) fn new(node: NodeCalls) -> Dispatch {
        Dispatch { groups: RwLock::default(), node }
    }

    /// Starts routing requests for `group` to it.
    pub(crate) fn add<M>(&self, group: &Group<M>)
    where
        M: RaftStateMachine<TypeConfig, SnapshotData = SnapshotHandle>,
    {
        let calls = Arc::new(group.clone());
        self.groups.write().unwrap_or_else(PoisonError::into_inner).insert(group.id(), calls);
    }

    /// Stops routing requests to `group`. Call this before stopping its replica on this node.
    pub(crate) fn remove(&self, group: GroupId) {
        self.groups.write().unwrap_or_else(PoisonError::into_inner).remove(&group);
    }

    /// Stops routing requests to all groups. Call this before stopping them.
    pub(crate) fn remove_all(&self) {
        self.groups.write().unwrap_or_else(PoisonError::into_inner).clear();
    }

    fn group(&self, group: GroupId) -> Option<Arc<dyn GroupCalls>> {
        self.groups.read().unwrap_or_else(PoisonError::into_inner).get(&group).cloned()
    }
}

impl Handler for Dispatch {
    fn handle(&self, call: Call) -> ResponseFuture {
        match call.kind {
            Kind::Append | Kind::Vote | Kind::PreVote | Kind::TransferLeader => match self.group(call.group) {
                Some(group) => group.handle(call.kind, call.body),
                None => failed(DispatchError::NoReplica(call.group)),
            },
            Kind::Control
            | Kind::Status
            | Kind::Clock
            | Kind::Replicas
            | Kind::HandOver
            | Kind::Drain
            | Kind::Clients
            | Kind::Monitoring
            | Kind::Relay
            | Kind::Keys => (self.node)(call.kind, call.body),
            Kind::Unspecified => failed(DispatchError::UnknownKind),
        }
    }

    fn install(&self, snapshot: SnapshotOut) -> ResponseFuture {
        match self.group(snapshot.group) {
            Some(group) => group.install(snapshot),
            None => failed(DispatchError::NoReplica(snapshot.group)),
        }
    }

    fn snapshot(&self, group: GroupId, at_least: Index) -> BoxFuture<'static, Result<Option<SnapshotOut>, String>> {
        match self.group(group) {
            Some(group) => group.snapshot(at_least),
            None => failed(DispatchError::NoReplica(group)),
        }
    }
}

/// The requests that a group serves, as an object-safe trait that hides the type of its state machine.
trait GroupCalls: Send + Sync {
    fn handle(self: Arc<Self>, kind: Kind, body: Bytes) -> ResponseFuture;
    fn install(self: Arc<Self>, snapshot: SnapshotOut) -> ResponseFuture;
    fn snapshot(self: Arc<Self>, at_least: Index) -> BoxFuture<'static, Result<Option<SnapshotOut>, String>>;
}

impl<M> GroupCalls for Group<M>
where
    M: RaftStateMachine<TypeConfig, SnapshotData = SnapshotHandle>,
{
    fn handle(self: Arc<Self>, kind: Kind, body: Bytes) -> ResponseFuture {
        match kind {
            // A leader may still rely on a lease that this node granted before it restarted.
            Kind::Vote | Kind::PreVote if self.is_withholding_votes() => failed(DispatchError::WithholdingVotes),
            Kind::PreVote if self.node_log().is_hung() => failed(DispatchError::DiskHung),
            Kind::Append => start_now(async move {
                let mut request = AppendEntriesRequest::<TypeConfig>::decode(body)?;
                ensure_consecutive(&request)?;
                drop_foreign_commit(&mut request);
                let entries = request.entries.iter().map(|entry| entry.log_id);
                self.check_consistency(&request.vote, request.prev_log_id.into_iter().chain(entries))?;
                let is_heartbeat = request.entries.is_empty();
                let log = self.node_log();
                if is_heartbeat && (log.is_hung() || log.latest_sync_latency() >= caps::SUSTAINED_SYNC_THRESHOLD) {
                    self.overhear_leader(&request.vote);
                }
                let result = self.raft().append_entries(request).await.map_err(DispatchError::raft)?;
                let response = AppendEntriesResponse::of(result);
                if response.is_success() {
                    // A leader must not keep its quorum through followers that can store nothing.
                    if is_heartbeat && self.node_log().is_hung() {
                        return Err(DispatchError::DiskHung);
                    }
                    self.hold().release_if_fast();
                }
                Ok(Appended { response, patience: Some(self.vote_timeout()) })
            }),
            Kind::Vote => respond(async move {
                let WithLatency(mut request, latency) = WithLatency::<VoteRequest<TypeConfig>>::decode(body)?;
                if request.leadership_transfer_from.is_some() {
                    let (own, _) = self.read_vote().await.map_err(DispatchError::raft)?;
                    request.leadership_transfer_from = transferring_leader(own, request.vote);
                }
                let response = self.raft().vote(request).await.map_err(DispatchError::raft)?;
                if response.vote_granted {
                    self.hold().extend(latency);
                }
                Ok(response)
            }),
            Kind::PreVote => respond(async move {
                let request = VoteRequest::<TypeConfig>::decode(body)?;
                let mut response = self.raft().pre_vote(request).await.map_err(DispatchError::raft)?;
                // Check the hold last, because the request may have waited for the sync of a vote.
                response.vote_granted &= !self.hold().is_active();
                Ok(WithLatency(response, self.hold().own_latency()))
            }),
            _ => respond(async move {
                let request = TransferLeaderRequest::<TypeConfig>::decode(body)?;
                self.raft()
                    .handle_transfer_leader(request)
                    .await
                    .map(|taken| taken.is_ok())
                    .map_err(DispatchError::raft)
            }),
        }
    }

    fn install(self: Arc<Self>, snapshot: SnapshotOut) -> ResponseFuture {
        respond(async move {
            let (vote, meta) = (Vote::decode(snapshot.vote)?, SnapshotMeta::decode(snapshot.meta)?);
            self.check_consistency(&vote, meta.last_log_id)?;
            let handle = self.files().receive(meta.clone(), snapshot.length, snapshot.blocks).await?;
            if let Some(last) = meta.last_log_id {
                self.truncate_before_install(vote, last).await.map_err(DispatchError::raft)?;
            }
            self.raft()
                .install_full_snapshot(vote, Snapshot { meta, snapshot: handle })
                .await
                .map_err(DispatchError::raft)
        })
    }

    fn snapshot(self: Arc<Self>, at_least: Index) -> BoxFuture<'static, Result<Option<SnapshotOut>, String>> {
        into_response(async move {
            let covers = |handle: &SnapshotHandle| handle.meta().last_log_id.is_some_and(|id| id.index() >= at_least.0);
            let Some(handle) = self.files().latest().await?.filter(covers) else {
                self.raft().trigger().snapshot().await.map_err(DispatchError::raft)?;
                return Ok(None);
            };
            let meta = handle.meta().encode();
            let (length, blocks) = (handle.len(), handle.blocks());
            Ok(Some(SnapshotOut { group: self.id(), vote: Bytes::new(), meta, length, blocks }))
        })
    }
}

/// Returns this replica's `own` vote if that is for the leader that has told the `candidate` to take over. The target of
/// a transfer campaigns in the next term, and a term has at most one leader.
fn transferring_leader(own: Vote, candidate: Vote) -> Option<Vote> {
    let is_previous_term = own.leader_id.term.checked_add(1) == Some(candidate.leader_id.term);
    (own.committed && is_previous_term).then_some(own)
}

/// Fails if the entries of `append` skip an index. openraft would acknowledge them, although nothing shows that the
/// entries before them are the leader's.
fn ensure_consecutive(append: &AppendEntriesRequest<TypeConfig>) -> Result<(), DispatchError> {
    let mut expected = append.prev_log_id.map_or(Some(0), |previous| previous.index.checked_add(1));
    for entry in &append.entries {
        if expected != Some(entry.log_id.index) {
            return Err(DispatchError::NotConsecutive);
        }
        expected = entry.log_id.index.checked_add(1);
    }
    Ok(())
}

/// Removes an append's commit index if it is from a later term than the append.
///
/// An older node that is deposed and elected again can pair entries that have since been replaced with a
/// commit index that covers them. A leader publishes a commit index only at an entry of its own term, so the term
/// reveals every such append.
fn drop_foreign_commit(append: &mut AppendEntriesRequest<TypeConfig>) {
    let term = append.vote.leader_id.term;
    append.leader_commit.take_if(|commit| commit.committed_leader_id().term > term);
}

fn failed<T: Send + 'static>(error: DispatchError) -> BoxFuture<'static, Result<T, String>> {
    into_response(ready(Err(error)))
}

/// Boxes `work` and converts its error to the text that [`Handler`] returns.
fn into_response<T>(
    work: impl Future<Output = Result<T, DispatchError>> + Send + 'static,
) -> BoxFuture<'static, Result<T, String>> {
    // Combinators, here and in `respond`, because an async block would hold `work` twice and copy it when first polled.
    work.map_err(|error| error.to_string()).boxed()
}

/// Encodes the result of `work` as the response.
fn respond<R: Message>(work: impl Future<Output = Result<R, DispatchError>> + Send + 'static) -> ResponseFuture {
    into_response(work.map_ok(|response| response.encode()))
}

/// Like [`respond`], but polls `work` once immediately, so that requests reach Raft in the order of the calls.
fn start_now<R: Message>(work: impl Future<Output = Result<R, DispatchError>> + Send + 'static) -> ResponseFuture {
    let mut response = respond(work);
    match (&mut response).now_or_never() {
        Some(result) => ready(result).boxed(),
        None => response,
    }
}

#[cfg(test)]
mod tests {
    use quorate_core::NodeId;

    use super::*;

    #[test]
    fn transfer_overrides_only_the_lease_of_the_previous_terms_leader() {
        let (candidate, leader) = (Vote::new(5, NodeId(2)), |term| Vote::new_committed(term, NodeId(1)));
        assert_eq!(transferring_leader(leader(4), candidate), Some(leader(4)));
        for own in [leader(3), leader(5), leader(u64::MAX), Vote::new(4, NodeId(1))] {
            assert_eq!(transferring_leader(own, candidate), None, "{own}");
        }
    }
}
