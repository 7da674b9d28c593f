//! The production transport: gRPC between nodes.
//!
//! Each node keeps one connection with one stream to every other node, opened on first use. HTTP/2 pings detect a
//! silently vanished peer within seconds.

mod link;
mod newcomers;
mod server;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt, ready};
use futures::stream::{self, Stream, StreamExt};
use quorate_core::{GroupId, Index, NodeId};
use quorate_proto::v1::peer_client::PeerClient;
use quorate_proto::{CLUSTER, v1};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};
use tonic::transport::{Channel, Endpoint};

use super::{Call, CallError, Directory, SnapshotOut, Transport};
use crate::caps;
use crate::identity::Identity;
use crate::locked;

pub use newcomers::TonicJoinTransport;
pub use server::PeerService;

/// The metadata key for the calling node's ID. Only older nodes read it.
const FROM: &str = "quorate-from";
/// The metadata key for the node ID that the caller expects the receiver to have.
const TO: &str = "quorate-to";

/// The gRPC [`Transport`]: one node's links to all its peers.
pub struct TonicPeers {
    me: Identity,
    directory: Directory,
    links: Mutex<BTreeMap<NodeId, Link>>,
}

/// A handle to the link to one peer.
#[derive(Clone)]
struct Link {
    queue: mpsc::Sender<link::QueuedCall>,
    /// One permit per byte of log entries that may still be put in flight to the peer.
    append_bytes: Arc<Semaphore>,
}

impl fmt::Debug for TonicPeers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TonicPeers of {}", self.me)
    }
}

impl TonicPeers {
    /// Creates the transport of node `me`, which looks up its peers in `directory`. Connections are opened on first
    /// use.
    pub fn new(me: Identity, directory: Directory) -> Self {
        TonicPeers { me, directory, links: Mutex::default() }
    }

    /// Returns the link to `to`, and starts it on first use.
    fn link(&self, to: NodeId) -> Link {
        let mut links = locked(&self.links);
        let link = links.entry(to).or_insert_with(|| {
            let (queue, receiver) = mpsc::channel(caps::LINK_QUEUE);
            tokio::spawn(link::run(self.me, to, self.directory.clone(), receiver));
            Link { queue, append_bytes: Arc::new(Semaphore::new(caps::APPEND_BYTES as usize)) }
        });
        link.clone()
    }
}

#[async_trait]
impl Transport for TonicPeers {
    fn call(&self, to: NodeId, call: Call, timeout: Duration) -> BoxFuture<'static, Result<Bytes, CallError>> {
        let (answer, answered) = oneshot::channel();
        if let Err(error) = self.link(to).queue.try_send(link::QueuedCall { call, answer }) {
            let problem = match error {
                mpsc::error::TrySendError::Full(_) => "the send queue for this peer is full",
                mpsc::error::TrySendError::Closed(_) => "this node is stopping",
            };
            return ready(Err(CallError::Unreachable { node: to, problem: problem.to_owned() })).boxed();
        }
        async move {
            match tokio::time::timeout(timeout, answered).await {
                Ok(Ok(answer)) => answer,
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

    async fn send_snapshot(&self, to: NodeId, snapshot: SnapshotOut) -> Result<Bytes, CallError> {
        let channel = connect(&self.directory, to).await?;
        let mut request = tonic::Request::new(snapshot_to_wire(snapshot));
        add_identity(request.metadata_mut(), self.me, to);
        let lost = |problem: String| CallError::Lost { node: to, problem };
        let response = tokio::time::timeout(caps::SNAPSHOT_TRANSFER, client(channel).install_snapshot(request)).await;
        let response = response
            .map_err(|_| lost(format!("the snapshot transfer timed out after {:?}", caps::SNAPSHOT_TRANSFER)))?;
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
        let channel = connect(&self.directory, from).await?;
        let mut request = tonic::Request::new(v1::FetchSnapshotRequest { group: group.0, at_least: at_least.0 });
        add_identity(request.metadata_mut(), self.me, from);
        let lost = |status: tonic::Status| CallError::Remote { node: from, problem: status_message(&status) };
        let first = async {
            let mut parts = client(channel).fetch_snapshot(request).await?.into_inner();
            Ok::<_, tonic::Status>((parts.message().await?, parts))
        };
        let first = tokio::time::timeout(caps::SNAPSHOT_SILENCE, first).await.map_err(|_| lost(stalled()))?;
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

/// Returns the next part of a snapshot stream, or fails if the sender stalls. Waiting longer is pointless: other
/// replicas have a snapshot too, and a stalled transfer blocks snapshot writes on this node.
async fn next_part(
    parts: &mut (impl Stream<Item = Result<v1::SnapshotPart, tonic::Status>> + Unpin),
) -> Result<Option<v1::SnapshotPart>, tonic::Status> {
    tokio::time::timeout(caps::SNAPSHOT_SILENCE, parts.next()).await.map_err(|_| stalled())?.transpose()
}

fn stalled() -> tonic::Status {
    tonic::Status::deadline_exceeded(format!("no snapshot data received for {:?}", caps::SNAPSHOT_SILENCE))
}

/// Wraps an incoming snapshot stream. Returns `None` if `first` is not a header.
fn snapshot_from_wire(
    first: v1::SnapshotPart,
    parts: impl Stream<Item = Result<v1::SnapshotPart, tonic::Status>> + Send + Unpin + 'static,
) -> Option<SnapshotOut> {
    let Some(v1::snapshot_part::Part::Head(head)) = first.part else { return None };
    let block = |part: Result<v1::SnapshotPart, tonic::Status>| match part {
        Ok(v1::SnapshotPart { part: Some(v1::snapshot_part::Part::Block(block)) }) => Ok(block),
        Ok(_) => Err(std::io::Error::other("expected a data block after the snapshot's header")),
        Err(status) => Err(std::io::Error::other(status_message(&status))),
    };
    let parts = stream::unfold(parts, |mut parts| async move {
        let part = next_part(&mut parts).await.transpose()?;
        Some((part, parts))
    });
    Some(SnapshotOut {
        group: GroupId(head.group),
        vote: head.vote,
        meta: head.meta,
        length: head.length,
        blocks: parts.map(block).boxed(),
    })
}

/// Converts a snapshot to a stream of protobuf parts. A read error ends the stream early, which the receiver detects
/// from the length.
fn snapshot_to_wire(snapshot: SnapshotOut) -> ReceiverStream<v1::SnapshotPart> {
    let SnapshotOut { group, vote, meta, length, mut blocks } = snapshot;
    let head = v1::SnapshotHead { group: group.0, vote, meta, length };
    let (sender, receiver) = mpsc::channel(caps::LINK_MESSAGES);
    let feed = async move {
        let mut next = Some(v1::snapshot_part::Part::Head(head));
        while let Some(part) = next {
            if sender.send(v1::SnapshotPart { part: Some(part) }).await.is_err() {
                return;
            }
            next = match blocks.next().await {
                Some(Ok(block)) => Some(v1::snapshot_part::Part::Block(block)),
                Some(Err(error)) => {
                    tracing::warn!(%error, "snapshot transfer aborted: failed to read the local snapshot");
                    None
                }
                None => None,
            };
        }
    };
    tokio::spawn(feed);
    ReceiverStream::new(receiver)
}

/// Opens a new connection to node `to`.
async fn connect(directory: &Directory, to: NodeId) -> Result<Channel, CallError> {
    let unreachable = |problem: String| CallError::Unreachable { node: to, problem };
    let address = directory.address(to).ok_or_else(|| unreachable("no address is known for the node".to_owned()))?;
    dial(&address).await.map_err(unreachable)
}

/// Opens a connection to `address`, with the timeouts and window sizes used between nodes.
async fn dial(address: &str) -> Result<Channel, String> {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(|error| format!("{address}: {error}"))?;
    let endpoint = endpoint
        .tcp_nodelay(true)
        .connect_timeout(caps::CONNECT)
        .http2_keep_alive_interval(caps::LINK_PING)
        .keep_alive_timeout(caps::LINK_PATIENCE)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(caps::STREAM_WINDOW)
        .initial_connection_window_size(caps::CONNECTION_WINDOW);
    endpoint.connect().await.map_err(|error| format!("{address}: {}", error_chain(&error)))
}

/// Returns a client of the peer service on `channel`.
fn client(channel: Channel) -> PeerClient<Channel> {
    PeerClient::new(channel).max_decoding_message_size(caps::PEER_MESSAGE).max_encoding_message_size(caps::PEER_MESSAGE)
}

/// Adds the metadata that identifies the cluster, the caller and the intended receiver.
fn add_identity(metadata: &mut MetadataMap, me: Identity, to: NodeId) {
    let ascii = |value: String| AsciiMetadataValue::try_from(value).expect("digits are ASCII");
    metadata.insert(CLUSTER, ascii(me.cluster.to_string()));
    metadata.insert(FROM, ascii(me.node.0.to_string()));
    metadata.insert(TO, ascii(to.0.to_string()));
}

/// Returns the cluster ID that the caller claims in its metadata, or an empty string.
pub(crate) fn cluster_of(metadata: &MetadataMap) -> &str {
    metadata_value(metadata, CLUSTER)
}

fn metadata_value<'m>(metadata: &'m MetadataMap, name: &str) -> &'m str {
    metadata.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

/// Returns a status's message, or the description of its code if the message is empty.
fn status_message(status: &tonic::Status) -> String {
    match status.message() {
        "" => status.code().description().to_owned(),
        message => message.to_owned(),
    }
}

/// Formats an error with all its sources, because tonic's top-level errors are uninformative.
fn error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        text = format!("{text}: {cause}");
        source = cause.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::ClusterId;

    #[tokio::test(start_paused = true)]
    async fn stalled_snapshot_stream_times_out() {
        let part = |part| v1::SnapshotPart { part: Some(part) };
        let head = part(v1::snapshot_part::Part::Head(v1::SnapshotHead::default()));
        let block = part(v1::snapshot_part::Part::Block(Bytes::from_static(b"some")));
        let mut blocks = snapshot_from_wire(head, stream::iter([Ok(block)]).chain(stream::pending())).unwrap().blocks;
        assert_eq!(blocks.next().await.unwrap().unwrap(), "some");
        let next = tokio::time::timeout(2 * caps::SNAPSHOT_SILENCE, blocks.next()).await;
        assert!(next.expect("the stalled stream should time out by itself").unwrap().is_err());
    }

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
