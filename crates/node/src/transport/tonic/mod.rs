//! The production transport: gRPC between nodes.
//!
//! Each node keeps one connection with one stream to every other node, opened on first use. It starts on gRPC, and moves
//! to the cheaper framing if the peer offers that. Pings detect a silently vanished peer within seconds.

mod connection;
mod framed;
mod join;
mod link;
mod server;
mod snapshot;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt, ready};
use futures::stream::StreamExt as _;
use quorate_client::task;
use quorate_core::{GroupId, Index, NodeId};
use quorate_proto::v1;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};
use tokio::time::Instant;

use self::connection::{add_identity, client, connect, status_message};
use self::snapshot::{snapshot_from_wire, snapshot_to_wire, stalled, while_progressing};
use super::{Call, CallError, Directory, SnapshotOut, Transport};
use crate::caps;
use crate::identity::Identity;
use crate::mutex::locked;
use crate::tls::NodeTls;

pub(crate) use self::join::announcement_of;
pub(crate) use connection::cluster_of;
pub use join::TonicJoinTransport;
pub(crate) use join::{Probe, TlsJoinTransport};
pub(crate) use server::PeerService;

/// The gRPC [`Transport`]: one node's links to all its peers.
pub(crate) struct TonicPeers {
    me: Identity,
    directory: Directory,
    tls: NodeTls,
    links: Mutex<BTreeMap<NodeId, Link>>,
}

/// A handle to the link to one peer.
#[derive(Clone)]
struct Link {
    queue: mpsc::Sender<link::QueuedCall>,
    /// One permit per byte of log entries that may still be put in flight to the peer.
    append_bytes: Arc<Semaphore>,
    /// See [`Transport::busy_at`].
    busy_at: Arc<Mutex<Option<Instant>>>,
}

impl fmt::Debug for TonicPeers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TonicPeers of {}", self.me)
    }
}

impl TonicPeers {
    /// Creates the transport of node `me`, which looks up its peers in `directory`. Connections are opened on first
    /// use.
    pub(crate) fn new(me: Identity, directory: Directory) -> Self {
        TonicPeers { me, directory, tls: NodeTls::default(), links: Mutex::default() }
    }

    /// Connects with the node's certificates.
    #[must_use]
    pub(crate) fn with_tls(self, tls: NodeTls) -> Self {
        TonicPeers { tls, ..self }
    }

    /// Returns the link to `to`, and starts it on first use.
    fn link(&self, to: NodeId) -> Link {
        let mut links = locked(&self.links);
        let link = links.entry(to).or_insert_with(|| {
            let (queue, receiver) = mpsc::channel(caps::LINK_QUEUE_CALLS);
            task::spawn(link::run(self.me, to, self.directory.clone(), self.tls.clone(), receiver));
            Link { queue, append_bytes: Arc::new(Semaphore::new(caps::APPEND_BYTES as usize)), busy_at: Arc::default() }
        });
        link.clone()
    }
}

#[async_trait]
impl Transport for TonicPeers {
    fn call(&self, to: NodeId, call: Call, timeout: Duration) -> BoxFuture<'static, Result<Bytes, CallError>> {
        let (answer, answered) = oneshot::channel();
        let link = self.link(to);
        let has_backlog = link.append_bytes.available_permits() <= (caps::APPEND_BYTES - caps::BACKLOG_BYTES) as usize;
        if let Err(error) = link.queue.try_send(link::QueuedCall { call, answer }) {
            let problem = match error {
                mpsc::error::TrySendError::Full(_) => "the send queue for this peer is full",
                mpsc::error::TrySendError::Closed(_) => "this node is stopping",
            };
            return ready(Err(CallError::Unreachable { node: to, problem: problem.to_owned() })).boxed();
        }
        let busy_at = has_backlog.then_some(link.busy_at);
        async move {
            match tokio::time::timeout(timeout, answered).await {
                Ok(Ok(answer)) => {
                    // A broken link has a backlog too, but no responses.
                    if let (Ok(_), Some(busy_at)) = (&answer, busy_at) {
                        *locked(&busy_at) = Some(Instant::now());
                    }
                    answer
                }
                Ok(Err(_)) => Err(CallError::Lost { node: to, problem: "this node is stopping".to_owned() }),
                Err(_) => Err(CallError::Lost { node: to, problem: format!("timed out after {timeout:?}") }),
            }
        }
        .boxed()
    }

    async fn room(&self, to: NodeId, bytes: usize) -> Option<OwnedSemaphorePermit> {
        // A request above the limit takes all permits, and is sent alone.
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX).min(caps::APPEND_BYTES);
        self.link(to).append_bytes.acquire_many_owned(bytes).await.ok()
    }

    fn busy_at(&self, to: NodeId) -> Option<Instant> {
        *locked(&locked(&self.links).get(&to)?.busy_at)
    }

    async fn send_snapshot(&self, to: NodeId, mut snapshot: SnapshotOut) -> Result<Bytes, CallError> {
        let (channel, _) = connect(&self.directory, to, &self.tls).await?;
        let (busy_at, (progress, progressed)) = (self.link(to).busy_at, watch::channel(()));
        let record_progress = move |_: &_| {
            *locked(&busy_at) = Some(Instant::now());
            progress.send_replace(());
        };
        snapshot.blocks = snapshot.blocks.inspect(record_progress).boxed();
        let mut request = tonic::Request::new(snapshot_to_wire(snapshot));
        add_identity(request.metadata_mut(), self.me, to);
        let lost = |problem: String| CallError::Lost { node: to, problem };
        let response = while_progressing(progressed, client(channel).install_snapshot(request)).await;
        let response = response.ok_or_else(|| {
            lost(format!("the snapshot transfer made no progress for {:?}", caps::SNAPSHOT_TRANSFER_TIMEOUT))
        })?;
        let response = response.map_err(|status| lost(status_message(&status)))?.into_inner();
        match response.error.is_empty() {
            true => Ok(response.body),
            false => Err(CallError::Remote { node: to, problem: response.error }),
        }
    }

    async fn fetch_snapshot(
        &self,
        from: NodeId,
        group: GroupId,
        at_least: Index,
    ) -> Result<Option<SnapshotOut>, CallError> {
        let (channel, _) = connect(&self.directory, from, &self.tls).await?;
        let mut request = tonic::Request::new(v1::FetchSnapshotRequest { group: group.0, at_least: at_least.0 });
        add_identity(request.metadata_mut(), self.me, from);
        let lost = |status: tonic::Status| CallError::Remote { node: from, problem: status_message(&status) };
        let first = async {
            let mut parts = client(channel).fetch_snapshot(request).await?.into_inner();
            Ok::<_, tonic::Status>((parts.message().await?, parts))
        };
        let first = tokio::time::timeout(caps::SNAPSHOT_BLOCK_TIMEOUT, first).await.map_err(|_| lost(stalled()))?;
        match first.map_err(lost)? {
            (None, _) => Ok(None),
            (Some(first), parts) => match snapshot_from_wire(first, parts) {
                Some(snapshot) => Ok(Some(snapshot)),
                None => Err(CallError::Remote {
                    node: from,
                    problem: "the snapshot stream does not start with a header".to_owned(),
                }),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::ClusterId;

    #[tokio::test]
    async fn bytes_in_flight_are_limited_per_peer() {
        let me = Identity { cluster: ClusterId(7), node: NodeId(1) };
        let peers = TonicPeers::new(me, Directory::default());
        let has_capacity = |node| peers.room(NodeId(node), 1).now_or_never().is_some();
        let all = peers.room(NodeId(2), usize::MAX).await;
        assert!(all.is_some() && !has_capacity(2) && has_capacity(3));
        drop(all);
        assert!(has_capacity(2));
    }
}
