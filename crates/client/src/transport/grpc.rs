//! The gRPC implementation of [`Wire`], with one connection per node for frames and one for the topology. The
//! frames move to [a framed connection](super::handover) if the node offers one.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _};
use quorate_core::Stamp;
use quorate_proto::framing::{self, Framed};
use quorate_proto::v1::checks_client::ChecksClient;
use quorate_proto::v1::topology_client::TopologyClient;
use quorate_proto::{CLUSTER, capabilities, v1};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::{AsciiMetadataValue, MetadataMap, MetadataValue};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};

use super::connection::Connection;
use super::credentials::{Credentials, Version};
use super::dial::Dialed;
use super::framing_support::FramingSupport;
use super::handover::Upgrade;
use super::wire::{ChannelStream, FrameStream, Incoming, LocalNode, Refusal, ReportError, Wire, WireError};
use super::{handover, resolve, rpc, wall};
use crate::caps;

/// The interval and the timeout of keepalive pings, which detect a dead peer.
pub(super) const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// The same for a framed connection that has carried no frame. The node's own pings, every 5 s, then suffice.
const STANDBY_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// The error of an address whose name lookup outlasted the caller's timeout.
pub(crate) const STILL_RESOLVING: &str = "the name lookup has not finished";
/// Maximum size of a received message: enough for a topology with 4,096 shards and 4,096 policies.
pub(crate) const MESSAGE_BYTES: usize = 16 << 20;

/// The transport that connects to nodes over gRPC.
#[derive(Clone, Debug, Default)]
pub(crate) struct Grpc {
    /// Whether frames stay on gRPC even if a node offers the framing.
    pub(crate) grpc_only: bool,
    pub(crate) credentials: Credentials,
    pub(crate) framing: FramingSupport,
    pub(crate) local_node: Option<Arc<dyn LocalNode>>,
}

impl Grpc {
    fn request<T>(&self, message: T) -> Result<Request<T>, WireError> {
        let mut request = request(message);
        self.credentials.authorize(&mut request)?;
        Ok(request)
    }

    /// Like [`request`](Self::request), for a node of `cluster` only.
    fn request_to<T>(&self, cluster: &[u8], message: T) -> Result<Request<T>, WireError> {
        let mut request = self.request(message)?;
        if let Some(cluster) = cluster_header(cluster) {
            request.metadata_mut().insert(CLUSTER, cluster);
        }
        Ok(request)
    }

    /// Calls `Checks/Frames` on a node of `cluster`. Returns the responses and, if the node offers the framing, the
    /// call's metadata.
    async fn call_frames(
        &self,
        address: &str,
        cluster: &[u8],
        frames: mpsc::Receiver<v1::Frame>,
    ) -> Result<(Incoming<v1::FrameAnswer>, Option<MetadataMap>), WireError> {
        let request = self.request_to(cluster, ReceiverStream::new(frames))?;
        let (metadata, dialed) = (request.metadata().clone(), dial(address, &self.credentials).await?);
        let mut client = ChecksClient::new(dialed.channel.clone()).max_decoding_message_size(MESSAGE_BYTES);
        let response = client.frames(request).await.map_err(|e| call_error(dialed, &e))?;
        let is_offered = framing::is_offered(response.metadata());
        let answers = response.into_inner().map(|answer| answer.map_err(|e| wire_error(&e))).boxed();
        Ok((answers, is_offered.then_some(metadata)))
    }

    /// Opens a frame stream with the latest credentials, and returns it with their version.
    async fn open_once(&self, address: &str, cluster: &[u8]) -> Result<(Box<dyn FrameStream>, Version), WireError> {
        self.credentials.refresh().await;
        let version = self.credentials.version();
        // If the node refuses, gRPC reports the reason.
        if let Some(node) = &self.local_node
            && let Some(stream) = node.open(address, self.request_to(cluster, ())?.into_parts().0).await
        {
            return Ok((stream, version));
        }
        if !self.grpc_only && self.framing.take_guess(address) {
            let (metadata, ..) = self.request_to(cluster, ())?.into_parts();
            // If this fails, gRPC reports the reason.
            if let Ok(framed) = self.clone().dial_framed(address.to_owned(), metadata).await {
                return Ok((Box::new(Upgrade::Framed(framed)), version));
            }
        }
        let (frames, receiver) = mpsc::channel(caps::STREAM_FRAMES);
        let (answers, offer) = self.call_frames(address, cluster, receiver).await?;
        let grpc = ChannelStream { frames, answers };
        let Some(metadata) = offer.filter(|_| !self.grpc_only) else { return Ok((Box::new(grpc), version)) };
        let framed = self.clone().dial_framed(address.to_owned(), metadata).boxed();
        Ok((Box::new(handover::upgrading(grpc, framed)), version))
    }

    /// Waits until the credentials differ from `known` and the node accepts them, and returns a stream that uses them.
    async fn reopen(&self, address: &str, cluster: &[u8], known: Version) -> (Box<dyn FrameStream>, Version) {
        let mut has_warned = false;
        loop {
            self.credentials.changed(known).await;
            match timeout(caps::DIAL_TIMEOUT_MAX, self.open_once(address, cluster)).await {
                Ok(Ok(opened)) => return opened,
                Ok(Err(why)) if why.is_refusal() && !std::mem::replace(&mut has_warned, true) => {
                    tracing::warn!(address, %why, "this node refuses the new credentials; keeping the old connection");
                }
                Ok(Err(_)) | Err(_) => {}
            }
        }
    }

    /// Opens a framed connection to the node at `address`, with the `metadata` of a call of `Checks/Frames`.
    async fn dial_framed(self, address: String, metadata: MetadataMap) -> Result<Framed<Connection>, WireError> {
        let dial = async {
            let connecting = self.credentials.connector()?.connect(&address);
            let connection = connecting.await.map_err(|e| WireError::new(error_chain(&*e)))?;
            let mut framed = Framed::new(connection, MESSAGE_BYTES, STANDBY_KEEPALIVE_INTERVAL);
            framed.request(&metadata.into_headers()).await.map_err(|e| WireError::new(e.to_string()))?;
            self.framing.record_success(&address);
            Ok(framed)
        };
        let silent = |_| WireError::new(format!("no response within {:?}", caps::DIAL_TIMEOUT_MAX));
        timeout(caps::DIAL_TIMEOUT_MAX, dial).await.map_err(silent)?
    }
}

/// Returns the value of the header with which a node refuses a call that is meant for another cluster.
pub(crate) fn cluster_header(id: &[u8]) -> Option<AsciiMetadataValue> {
    id.iter().map(|byte| format!("{byte:02x}")).collect::<String>().parse().ok()
}

/// Creates a request that announces this client's capabilities.
pub(crate) fn request<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(capabilities::HEADER, MetadataValue::from_static(capabilities::CURRENT));
    request
}

/// Like [`dial`], but also waits until the node has responded on the connection. The kernel accepts connections for a
/// hung process, and a request that was sent to it could not be sent to another node safely.
pub(crate) async fn responsive_channel(address: &str, credentials: &Credentials) -> Result<Channel, WireError> {
    Ok(dial(address, credentials).await?.responded().await?.0)
}

/// Opens a connection to the node at `address`. The caller bounds the wait, because the name lookup has no timeout.
async fn dial(address: &str, credentials: &Credentials) -> Result<Dialed, WireError> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(|e| WireError::new(error_chain(&e)))?
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_INTERVAL)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(4 << 20)
        .initial_connection_window_size(8 << 20);
    Box::pin(credentials.connector()?.dial(endpoint)).await
}

impl Wire for Grpc {
    fn watch(
        &self,
        address: &str,
        request: v1::WatchTopologyRequest,
    ) -> BoxFuture<'static, Result<Incoming<v1::TopologyUpdate>, WireError>> {
        let (grpc, address) = (self.clone(), address.to_owned());
        async move {
            grpc.credentials.refresh().await;
            let (request, dialed) = (grpc.request(request)?, dial(&address, &grpc.credentials).await?);
            let mut client = TopologyClient::new(dialed.channel.clone()).max_decoding_message_size(MESSAGE_BYTES);
            let updates = client.watch(request).await.map_err(|e| call_error(dialed, &e))?;
            Ok(updates.into_inner().map(|update| update.map_err(|e| wire_error(&e))).boxed())
        }
        .boxed()
    }

    fn frames(
        &self,
        address: &str,
        cluster: &[u8],
        frames: mpsc::Receiver<v1::Frame>,
    ) -> BoxFuture<'static, Result<Incoming<v1::FrameAnswer>, WireError>> {
        let (grpc, address, cluster) = (self.clone(), address.to_owned(), cluster.to_owned());
        async move {
            grpc.credentials.refresh().await;
            Ok(grpc.call_frames(&address, &cluster, frames).await?.0)
        }
        .boxed()
    }

    fn open(&self, address: &str, cluster: &[u8]) -> BoxFuture<'static, Result<Box<dyn FrameStream>, WireError>> {
        let (grpc, address, cluster) = (self.clone(), address.to_owned(), cluster.to_owned());
        async move {
            let (first, version) = grpc.open_once(&address, &cluster).await?;
            if !grpc.credentials.can_change() {
                return Ok(first);
            }
            let successors = futures::stream::unfold((grpc, address, cluster, version), |state| async move {
                let (grpc, address, cluster, known) = state;
                let (stream, version) = grpc.reopen(&address, &cluster, known).await;
                Some((stream, (grpc, address, cluster, version)))
            });
            Ok(Box::new(handover::rotating(first, successors.boxed())) as _)
        }
        .boxed()
    }

    fn report(&self, address: &str, report: v1::FalsePositiveReport) -> BoxFuture<'static, Result<(), ReportError>> {
        let report = rpc::encode(quorate_proto::rpc::checks::REPORT_FALSE_POSITIVE, &report);
        let (credentials, address, mut report) = (self.credentials.clone(), address.to_owned(), request(report));
        async move {
            credentials.refresh().await;
            credentials.authorize(&mut report).map_err(ReportError::Refused)?;
            let dialed = timeout(caps::TCP_CONNECT_TIMEOUT, responsive_channel(&address, &credentials)).await;
            let silent = |_| WireError::new(format!("no response within {:?}", caps::TCP_CONNECT_TIMEOUT));
            rpc::unary(dialed.map_err(silent)??, report).await.map(drop).map_err(|status| report_error(&status))
        }
        .boxed()
    }

    fn is_resolving(&self, address: &str) -> bool {
        resolve::SYSTEM.is_resolving(address)
    }

    fn boot_time(&self) -> Option<std::time::Duration> {
        crate::time::boot_time()
    }

    fn wall(&self) -> Stamp {
        Stamp(i64::try_from(wall::now().as_micros()).unwrap_or(i64::MAX))
    }
}

fn report_error(status: &Status) -> ReportError {
    match connection_error(status) {
        Some(_) => ReportError::Unknown(wire_error(status)),
        None if status.code() == Code::FailedPrecondition => ReportError::NotReached(wire_error(status)),
        None => ReportError::Refused(wire_error(status)),
    }
}

/// Returns the error of the first call on a connection.
fn call_error(dialed: Dialed, status: &Status) -> WireError {
    dialed.failure().unwrap_or_else(|| wire_error(status))
}

fn wire_error(status: &Status) -> WireError {
    match status.code() {
        Code::Unauthenticated | Code::PermissionDenied if connection_error(status).is_none() => {
            WireError::refused(Refusal::Denied, status_message(status))
        }
        _ => WireError::new(status_message(status)),
    }
}

/// Returns the text to show for `status`: the connection error if the connection broke, and otherwise the node's
/// message.
pub(crate) fn status_message(status: &Status) -> String {
    match (connection_error(status), status.message()) {
        (Some(how), _) => how,
        (None, "") => format!("the node returned status {:?} without a message", status.code()),
        (None, message) => message.to_owned(),
    }
}

/// Returns the connection error behind `status`, if there is one. A status with a source was created by this side, not
/// sent by the node.
pub(crate) fn connection_error(status: &Status) -> Option<String> {
    std::error::Error::source(status).map(error_chain)
}

/// Formats `error` and its chain of sources without repetition. Tonic's own message is only "transport error", so it is
/// skipped.
pub fn error_chain(error: &(dyn std::error::Error + 'static)) -> String {
    let mut parts: Vec<String> = Vec::new();
    let mut next = Some(error);
    while let Some(error) = next {
        let part = error.to_string();
        if part != "transport error" && parts.last().is_none_or(|last| !last.contains(&part)) {
            parts.push(part);
        }
        next = error.source();
    }
    if parts.is_empty() { "the connection broke".to_owned() } else { parts.join(": ") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("{0}")]
    struct Layer(&'static str, #[source] Option<Box<Layer>>);

    #[test]
    fn error_chain_lists_each_cause_once() {
        let reset = || Some(Box::new(Layer("Connection reset by peer (os error 104)", None)));
        let read = Layer("connection error: Connection reset by peer (os error 104)", reset());
        assert_eq!(
            error_chain(&Layer("transport error", Some(Box::new(read)))),
            "connection error: Connection reset by peer (os error 104)"
        );
        let closed = Layer("error sending request", reset());
        assert_eq!(error_chain(&closed), "error sending request: Connection reset by peer (os error 104)");
        assert_eq!(error_chain(&Layer("transport error", None)), "the connection broke");
    }

    #[test]
    fn node_status_is_distinguished_from_connection_error() {
        let sent = Status::unavailable("no majority");
        assert_eq!((connection_error(&sent), status_message(&sent).as_str()), (None, "no majority"));
        assert_eq!(status_message(&Status::internal("")), "the node returned status Internal without a message");
        let own = Status::from_error(Box::new(Layer("broken pipe", None)));
        assert_eq!(
            (connection_error(&own).as_deref(), status_message(&own).as_str()),
            (Some("broken pipe"), "broken pipe")
        );
    }
}
