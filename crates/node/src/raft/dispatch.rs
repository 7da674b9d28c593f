//! Routes requests from other nodes to the Raft group that they address.
//!
//! Appends from one node to one group must be processed in arrival order, so each is passed to Raft before
//! [`Dispatch::handle`] returns its future. All other requests may be reordered.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::{Arc, PoisonError, RwLock};

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt, ready};
use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest, VoteRequest};
use openraft::storage::RaftStateMachine;
use quorate_core::{GroupId, Index};
use quorate_proto::v1::peer_request::Kind;

use super::group::Group;
use super::messages::{Appended, Message, MessageError};
use super::types::{Snapshot, SnapshotMeta, TypeConfig, Vote};
use crate::snapshot_files::SnapshotHandle;
use crate::transport::{Call, Handler, SnapshotOut};

type Answer = BoxFuture<'static, Result<Bytes, String>>;

/// The handler of requests addressed to the node rather than to one of its groups. It accepts the request
/// synchronously; the returned future only waits for the response.
pub type NodeCalls = Box<dyn Fn(Kind, Bytes) -> Answer + Send + Sync>;

/// Routes incoming peer requests to this node's groups.
pub struct Dispatch {
    groups: RwLock<BTreeMap<GroupId, Arc<dyn GroupCalls>>>,
    node: NodeCalls,
}

impl Dispatch {
    /// Creates a dispatcher without groups. Requests addressed to the node itself go to `node`.
    pub fn new(node: NodeCalls) -> Dispatch {
        Dispatch { groups: RwLock::default(), node }
    }

    /// Starts routing requests for `group` to it.
    pub fn add<M>(&self, group: &Group<M>)
    where
        M: RaftStateMachine<TypeConfig, SnapshotData = SnapshotHandle>,
    {
        let calls = Arc::new(group.clone());
        self.groups.write().unwrap_or_else(PoisonError::into_inner).insert(group.id(), calls);
    }

    /// Stops routing requests to `group`. Call this before stopping its replica on this node.
    pub fn remove(&self, group: GroupId) {
        self.groups.write().unwrap_or_else(PoisonError::into_inner).remove(&group);
    }

    /// Stops routing requests to all groups. Call this before stopping them.
    pub fn remove_all(&self) {
        self.groups.write().unwrap_or_else(PoisonError::into_inner).clear();
    }

    fn group(&self, group: GroupId) -> Option<Arc<dyn GroupCalls>> {
        self.groups.read().unwrap_or_else(PoisonError::into_inner).get(&group).cloned()
    }
}

impl Handler for Dispatch {
    fn handle(&self, call: Call) -> Answer {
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
            | Kind::Clients => (self.node)(call.kind, call.body),
            Kind::Unspecified => failed(DispatchError::UnknownKind),
        }
    }

    fn install(&self, snapshot: SnapshotOut) -> Answer {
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

fn failed(problem: String) -> Answer {
    ready(Err(problem)).boxed()
}

/// The requests that a group serves, as an object-safe trait that hides the type of its state machine.
trait GroupCalls: Send + Sync {
    fn handle(self: Arc<Self>, kind: Kind, body: Bytes) -> Answer;
    fn install(self: Arc<Self>, snapshot: SnapshotOut) -> Answer;
    fn snapshot(self: Arc<Self>, at_least: Index) -> BoxFuture<'static, Result<Option<SnapshotOut>, String>>;
}

impl<M> GroupCalls for Group<M>
where
    M: RaftStateMachine<TypeConfig, SnapshotData = SnapshotHandle>,
{
    fn handle(self: Arc<Self>, kind: Kind, body: Bytes) -> Answer {
        match kind {
            // A leader may still rely on a lease that this node granted before it restarted.
            Kind::Vote | Kind::PreVote if self.is_silent() => {
                failed("this node has just started, and grants no vote yet".to_owned())
            }
            Kind::Append => started(async move {
                let request = read::<AppendEntriesRequest<TypeConfig>>(body)?;
                let entries = request.entries.iter().map(|entry| entry.log_id);
                self.agrees(&request.vote, request.prev_log_id.into_iter().chain(entries))?;
                let response = self.raft().append_entries(request).await.map_err(words)?;
                Ok(Appended { response, patience: Some(self.patience()) }.encode())
            }),
            Kind::Vote => {
                answer(async move { self.raft().vote(read::<VoteRequest<TypeConfig>>(body)?).await.map_err(words) })
            }
            Kind::PreVote => {
                answer(async move { self.raft().pre_vote(read::<VoteRequest<TypeConfig>>(body)?).await.map_err(words) })
            }
            _ => answer(async move {
                let request = read::<TransferLeaderRequest<TypeConfig>>(body)?;
                self.raft().handle_transfer_leader(request).await.map(|taken| taken.is_ok()).map_err(words)
            }),
        }
    }

    fn install(self: Arc<Self>, snapshot: SnapshotOut) -> Answer {
        answer(async move {
            let (vote, meta) = (read::<Vote>(snapshot.vote)?, read::<SnapshotMeta>(snapshot.meta)?);
            self.agrees(&vote, meta.last_log_id)?;
            let handle = self.files().receive(meta.clone(), snapshot.length, snapshot.blocks).await.map_err(words)?;
            self.raft().install_full_snapshot(vote, Snapshot { meta, snapshot: handle }).await.map_err(words)
        })
    }

    fn snapshot(self: Arc<Self>, at_least: Index) -> BoxFuture<'static, Result<Option<SnapshotOut>, String>> {
        async move {
            let covers = |handle: &SnapshotHandle| handle.meta().last_log_id.is_some_and(|id| id.index() >= at_least.0);
            let Some(handle) = self.files().latest().await.map_err(words)?.filter(covers) else {
                self.raft().trigger().snapshot().await.map_err(words)?;
                return Ok(None);
            };
            let meta = handle.meta().encode();
            let (length, blocks) = (handle.len(), handle.blocks());
            Ok(Some(SnapshotOut { group: self.id(), vote: Bytes::new(), meta, length, blocks }))
        }
        .boxed()
    }
}

fn answer<A: Message>(work: impl Future<Output = Result<A, String>> + Send + 'static) -> Answer {
    async move { work.await.map(|answer| answer.encode()) }.boxed()
}

/// Polls `work` once immediately, so that requests reach Raft in the order of the calls.
fn started(work: impl Future<Output = Result<Bytes, String>> + Send + 'static) -> Answer {
    let mut work = work.boxed();
    match (&mut work).now_or_never() {
        Some(done) => ready(done).boxed(),
        None => work,
    }
}

fn read<T: Message>(bytes: Bytes) -> Result<T, String> {
    T::decode(bytes).map_err(|error: MessageError| error.to_string())
}

fn words(error: impl std::fmt::Display) -> String {
    error.to_string()
}
