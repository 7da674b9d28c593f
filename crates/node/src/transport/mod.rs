//! Communication between nodes: calls and snapshot transfers, behind traits that the simulator also implements.
//!
//! ```text
//!  raft, control, services ─► Transport::call ──────────► one shared stream per peer, batched ─► Handler::handle
//!                             Transport::send_snapshot ─► a separate stream of blocks ─────────► Handler::install
//!                             Transport::fetch_snapshot ◄─ a separate stream of blocks ◄──────── Handler::snapshot
//! ```
//!
//! Invariants: while the stream to a node stays up, calls reach that node's handler in the order of the
//! [`Transport::call`] invocations. If the stream breaks, every call on it fails. The transport never retries a call.

mod directory;
pub(crate) mod relay;
pub(crate) mod tonic;

use std::fmt;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use quorate_core::{GroupId, Index, NodeId};
use quorate_proto::v1::{self, peer_request::Kind};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

pub use self::tonic::TonicJoinTransport;
pub(crate) use self::tonic::{Probe, TlsJoinTransport, TonicPeers};
pub use directory::Directory;

use crate::caps;

/// A request to another node.
#[derive(Clone, Debug)]
pub struct Call {
    /// The Raft group that the call is for. Calls to the node itself use [`GroupId::CONTROL`].
    pub group: GroupId,
    /// The type of the request.
    pub kind: Kind,
    /// The payload. Its encoding depends on `kind`.
    pub body: Bytes,
}

impl Call {
    /// Returns whether the call is an append small enough to be treated as a heartbeat. A heartbeat is useful even if
    /// the caller no longer waits for the response.
    fn is_heartbeat(&self) -> bool {
        self.kind == Kind::Append && self.body.len() <= caps::SMALL_APPEND_BYTES
    }
}

/// The reason why a call failed. Unless the error is `Unreachable` or `WrongPeer`, it may have been handled anyway.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The node is unreachable. The call was not sent.
    #[error("node {node} is unreachable: {problem}")]
    Unreachable {
        /// The node that was called.
        node: NodeId,
        /// The cause.
        problem: String,
    },
    /// The stream broke, or the response did not arrive in time.
    #[error("no response from node {node}: {problem}")]
    Lost {
        /// The node that was called.
        node: NodeId,
        /// The cause.
        problem: String,
    },
    /// The node responded with an error.
    #[error("node {node} returned an error: {problem}")]
    Remote {
        /// The node that was called.
        node: NodeId,
        /// The node's error message.
        problem: String,
    },
    /// The process at the node's address is not that node. The call was not sent.
    #[error("node {node} is unreachable: {problem}")]
    WrongPeer {
        /// The node that was called.
        node: NodeId,
        /// True if the process is a different member of some cluster, and false if it is in no cluster.
        is_member: bool,
        /// The process's error message.
        problem: String,
    },
}

impl CallError {
    /// Returns the cause without the node's ID, for contexts that already name the node.
    pub fn into_problem(self) -> String {
        match self {
            CallError::Unreachable { problem, .. }
            | CallError::WrongPeer { problem, .. }
            | CallError::Lost { problem, .. }
            | CallError::Remote { problem, .. } => problem,
        }
    }
}

/// A snapshot in transfer: its header, and its data as a stream of blocks.
pub struct SnapshotOut {
    /// The Raft group that the snapshot belongs to.
    pub group: GroupId,
    /// The sender's encoded Raft vote. Empty for a fetched snapshot.
    pub vote: Bytes,
    /// The snapshot's encoded Raft metadata.
    pub meta: Bytes,
    /// The total size of the blocks, in bytes.
    pub length: u64,
    /// The snapshot's data. An error ends the stream.
    pub blocks: BoxStream<'static, std::io::Result<Bytes>>,
}

/// Sends calls and snapshots to the other members of the cluster.
#[async_trait]
pub trait Transport: Send + Sync + fmt::Debug {
    /// Queues the call on the stream to `to` immediately, and returns a future for the response, which fails after
    /// `timeout`.
    fn call(&self, to: NodeId, call: Call, timeout: Duration) -> BoxFuture<'static, Result<Bytes, CallError>>;

    /// Waits until `bytes` more bytes may be in flight to a node. They count as in flight until the permit is dropped.
    /// Returns `None` if the transport has no such limit.
    async fn room(&self, _to: NodeId, _bytes: usize) -> Option<OwnedSemaphorePermit> {
        None
    }

    /// Returns the last time at which a snapshot, or a backlog of log entries, made progress toward a node. Other calls
    /// are slow meanwhile, although the link works. The default returns `None`.
    fn busy_at(&self, _to: NodeId) -> Option<Instant> {
        None
    }

    /// Sends a whole snapshot, and returns the receiver's response.
    async fn send_snapshot(&self, to: NodeId, snapshot: SnapshotOut) -> Result<Bytes, CallError>;

    /// Fetches a node's latest snapshot of `group`. Returns `None` if the node has none that covers `at_least`; it then
    /// starts to create one.
    async fn fetch_snapshot(
        &self,
        from: NodeId,
        group: GroupId,
        at_least: Index,
    ) -> Result<Option<SnapshotOut>, CallError>;
}

/// Calls nodes by address, for bootstrapping and joining a cluster, when one side is not a member yet.
#[async_trait]
pub trait JoinTransport: Send + Sync + fmt::Debug {
    /// Returns the identity of the node at `address`.
    ///
    /// # Errors
    /// Fails if the node does not respond. The message includes the address.
    async fn identify(&self, address: &str) -> Result<v1::IdentifyResponse, String>;

    /// Tells the node at `address` that a cluster exists. Failures are ignored, because the caller repeats the call.
    /// The default sends nothing.
    async fn announce(&self, _address: &str, _announcement: v1::Announcement) {}

    /// Assigns a cluster and a node ID to the node at `address`. Idempotent.
    ///
    /// # Errors
    /// Fails if the node does not respond or already has a different identity. The message includes the address.
    async fn assign(&self, address: &str, request: v1::AssignRequest) -> Result<(), String>;

    /// Asks the member at `address` to add this node to its cluster. Idempotent.
    ///
    /// # Errors
    /// Fails if the member rejects the request or does not respond. The message includes the address.
    async fn join(&self, address: &str, request: v1::JoinRequest) -> Result<v1::JoinResponse, JoinError>;
}

/// The reason why a node could not join a cluster.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JoinError {
    /// The request was rejected, and a retry would be rejected too.
    #[error("{0}")]
    Refused(String),
    /// The node was a member of that cluster, but has been removed.
    #[error("{0}")]
    Removed(String),
    /// A temporary failure. Retry later, or through another member.
    #[error("{0}")]
    NotNow(String),
}

/// Handles calls and snapshot requests from other nodes.
pub trait Handler: Send + Sync + 'static {
    /// Accepts a call. Work whose order matters must be queued before this returns; the future only waits for the
    /// result. An error is sent to the caller as text.
    fn handle(&self, call: Call) -> BoxFuture<'static, Result<Bytes, String>>;

    /// Installs a snapshot received from another node.
    fn install(&self, snapshot: SnapshotOut) -> BoxFuture<'static, Result<Bytes, String>>;

    /// Returns the latest snapshot of `group` if it covers `at_least`. Otherwise starts to create one, and returns
    /// `None`.
    fn snapshot(&self, group: GroupId, at_least: Index) -> BoxFuture<'static, Result<Option<SnapshotOut>, String>>;
}
