//! The transport trait through which the client reaches nodes, so that the simulator can run the real client on an
//! in-memory network.
//!
//! Production always uses the gRPC implementation.

use std::fmt;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _};
use quorate_core::Stamp;
use quorate_proto::v1;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tonic::metadata::MetadataMap;

pub use super::dial::Connector;
pub use super::grpc::error_chain;
pub use super::resolve::lookup;
use crate::caps;

/// A failure to connect to a node, or the reason why a stream broke.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub struct WireError(pub Arc<str>);

/// The way in which a node refused this client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// One side rejected the other in the TLS handshake. The node's own certificate or settings may be at fault.
    Handshake,
    /// The node rejected the credentials, or their role.
    Denied,
}

impl Refusal {
    const ALL: [Refusal; 2] = [Refusal::Handshake, Refusal::Denied];

    /// Returns the start of the message. It carries the kind, because [`WireError`] cannot get another field.
    fn prefix(self) -> &'static str {
        match self {
            Refusal::Handshake => "TLS handshake failed: ",
            Refusal::Denied => "access refused: ",
        }
    }
}

impl WireError {
    /// Creates an error with the given message. It is never a refusal, even if it quotes one.
    pub fn new(text: impl AsRef<str>) -> Self {
        let error = WireError(text.as_ref().into());
        if error.is_refusal() { WireError(format!("the node reports: {error}").into()) } else { error }
    }

    /// Creates the error for a framed connection that the node has closed. The node starts `reason` like a denial if it
    /// no longer accepts the credentials.
    pub fn closed(reason: &str) -> Self {
        let denial = reason.strip_prefix(Refusal::Denied.prefix());
        denial.map_or_else(|| WireError::new(reason), |why| WireError::refused(Refusal::Denied, why))
    }

    /// Creates the error for a node that rejects the credentials, or their role.
    #[doc(hidden)]
    pub fn denied(why: String) -> Self {
        WireError::refused(Refusal::Denied, why)
    }

    pub(crate) fn refused(refusal: Refusal, why: impl fmt::Display) -> Self {
        WireError(format!("{}{why}", refusal.prefix()).into())
    }

    pub(crate) fn refusal(&self) -> Option<Refusal> {
        Refusal::ALL.into_iter().find(|refusal| self.0.starts_with(refusal.prefix()))
    }

    /// Returns whether a certificate or token was rejected, or the sides disagree about using TLS.
    pub fn is_refusal(&self) -> bool {
        self.refusal().is_some()
    }
}

/// The reason why a false-positive report was not counted, or may not have been.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ReportError {
    /// The report did not reach the node, so it is safe to send to another.
    #[error("{0}")]
    NotReached(#[from] WireError),
    /// The node rejected the report with this message.
    #[error("{0}")]
    Refused(WireError),
    /// The report may or may not have been counted.
    #[error("{0}")]
    Unknown(WireError),
}

/// A stream of messages from a node. It ends with an error if it breaks, and without one if the node closes it.
pub type Incoming<T> = BoxStream<'static, Result<T, WireError>>;

/// An open stream of frames to one node. The engine drives it, so it needs no task of its own.
pub trait FrameStream: Send {
    /// Queues `frame`, or returns false if the send buffer is full. The frame may stay queued until the next call of
    /// [`poll_answer`](Self::poll_answer).
    fn send(&mut self, frame: &v1::Frame) -> bool;

    /// Returns the next response, or the reason why the stream has ended.
    fn poll_answer(&mut self, cx: &mut Context<'_>) -> Poll<Result<v1::FrameAnswer, WireError>>;
}

/// A node that runs in the client's own process.
pub trait LocalNode: fmt::Debug + Send + Sync {
    /// Opens a stream of frames without a connection, as for a call of `Checks/Frames` with `metadata`. Returns `None` if
    /// `address` is another node's, or if the node refuses the call.
    fn open(&self, address: &str, metadata: MetadataMap) -> BoxFuture<'static, Option<Box<dyn FrameStream>>>;
}

/// A [`FrameStream`] whose frames go through a channel to the transport's own task.
pub(super) struct ChannelStream {
    pub(super) frames: mpsc::Sender<v1::Frame>,
    pub(super) answers: Incoming<v1::FrameAnswer>,
}

impl FrameStream for ChannelStream {
    fn send(&mut self, frame: &v1::Frame) -> bool {
        self.frames.try_reserve().map(|permit| permit.send(frame.clone())).is_ok()
    }

    fn poll_answer(&mut self, cx: &mut Context<'_>) -> Poll<Result<v1::FrameAnswer, WireError>> {
        self.answers.poll_next_unpin(cx).map(|answer| answer.unwrap_or_else(|| Err(closed_by_node())))
    }
}

pub(super) fn closed_by_node() -> WireError {
    WireError::new("the node closed the stream")
}

/// A transport that reaches nodes by address (`host:port`).
///
/// An open stream neither loses nor reorders messages. If it breaks, frames that were already passed to it may or may
/// not have arrived.
pub trait Wire: Send + Sync + 'static {
    /// Opens a stream that yields the current topology and every change. An update includes the policies only if they
    /// are newer than the version in `request`.
    fn watch(
        &self,
        address: &str,
        request: v1::WatchTopologyRequest,
    ) -> BoxFuture<'static, Result<Incoming<v1::TopologyUpdate>, WireError>>;

    /// Opens a stream that sends `frames` to the node and yields its responses, until `frames` ends. The node rejects
    /// the stream unless its cluster has the ID `cluster`, because it would misinterpret another cluster's policy IDs,
    /// keys and receipts.
    fn frames(
        &self,
        address: &str,
        cluster: &[u8],
        frames: mpsc::Receiver<v1::Frame>,
    ) -> BoxFuture<'static, Result<Incoming<v1::FrameAnswer>, WireError>>;

    /// Opens the stream that the engine uses. By default, that is the one of [`frames`](Self::frames).
    fn open(&self, address: &str, cluster: &[u8]) -> BoxFuture<'static, Result<Box<dyn FrameStream>, WireError>> {
        let (frames, receiver) = mpsc::channel(caps::STREAM_FRAMES);
        let opening = self.frames(address, cluster, receiver);
        async move { Ok(Box::new(ChannelStream { frames, answers: opening.await? }) as _) }.boxed()
    }

    /// Sends a false-positive report to the node.
    fn report(&self, address: &str, report: v1::FalsePositiveReport) -> BoxFuture<'static, Result<(), ReportError>>;

    /// Makes one attempt of a unary call, in place of gRPC. Returns `None` if the transport carries no such calls.
    fn call(
        &self,
        _address: &str,
        _call: v1::BatchedCall,
    ) -> Option<BoxFuture<'static, Result<v1::BatchedResult, tonic::Status>>> {
        None
    }

    /// Returns whether connections to `address` are waiting for a name lookup.
    fn is_resolving(&self, _address: &str) -> bool {
        false
    }

    /// Maps the local time `now` to the clock by which cached denials age. This is the identity, except for a fake
    /// cluster with a manual clock.
    fn at(&self, now: Instant) -> Instant {
        now
    }

    /// Reads a monotonic clock that includes suspension, by which leases end. If it is `None`, they end by
    /// [`at`](Self::at).
    fn boot_time(&self) -> Option<Duration> {
        None
    }

    /// Returns the local wall-clock time, which stands in for the cluster's time until the first response. Returns 0 if
    /// there is no wall clock.
    fn wall(&self) -> Stamp {
        Stamp(0)
    }
}
