//! The gRPC calls for bootstrapping and joining a cluster. Each call opens its own connection.

use std::time::Duration;

use async_trait::async_trait;
use prost::Message as _;
use quorate_proto::v1;
use quorate_proto::v1::peer_client::PeerClient;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use super::connection::{DialError, client, dial, status_message};
use crate::caps;
use crate::tls::NodeTls;
use crate::transport::{JoinError, JoinTransport};

/// The metadata of `Identify` that holds an announcement.
const ANNOUNCEMENT: &str = "quorate-announcement-bin";

/// Returns the announcement that came with a call of `Identify`, if any.
pub(crate) fn announcement_of(metadata: &MetadataMap) -> Option<v1::Announcement> {
    v1::Announcement::decode(metadata.get_bin(ANNOUNCEMENT)?.to_bytes().ok()?).ok()
}

/// The gRPC implementation of [`JoinTransport`], in plaintext.
#[derive(Clone, Copy, Debug, Default)]
pub struct TonicJoinTransport;

#[async_trait]
impl JoinTransport for TonicJoinTransport {
    async fn identify(&self, address: &str) -> Result<v1::IdentifyResponse, String> {
        TlsJoinTransport::default().identify(address).await
    }

    async fn announce(&self, address: &str, announcement: v1::Announcement) {
        TlsJoinTransport::default().announce(address, announcement).await;
    }

    async fn assign(&self, address: &str, request: v1::AssignRequest) -> Result<(), String> {
        TlsJoinTransport::default().assign(address, request).await
    }

    async fn join(&self, address: &str, request: v1::JoinRequest) -> Result<v1::JoinResponse, JoinError> {
        TlsJoinTransport::default().join(address, request).await
    }
}

/// The gRPC implementation of [`JoinTransport`], with the node's certificates if it has any.
#[derive(Clone, Debug, Default)]
pub(crate) struct TlsJoinTransport(NodeTls);

/// The result of looking for a node at an address.
#[derive(Debug)]
#[non_exhaustive]
pub(crate) enum Probe {
    /// A node identified itself.
    Identified(Box<v1::IdentifyResponse>),
    /// A process runs there, but it and the caller do not accept each other's credentials. Holds the reason.
    Refused(String),
    /// Nothing responded.
    Silent,
}

impl TlsJoinTransport {
    /// Creates a transport that connects as `tls` says.
    pub(crate) fn new(tls: NodeTls) -> Self {
        TlsJoinTransport(tls)
    }

    /// Like [`JoinTransport::identify`], but tells a refusal from the absence of a node.
    pub(crate) async fn probe(&self, address: &str) -> Probe {
        match self.call_identify(address, None).await {
            Ok(response) => Probe::Identified(Box::new(response)),
            Err(error) if error.is_refusal() => Probe::Refused(error.to_string()),
            Err(_) => Probe::Silent,
        }
    }

    async fn call_identify(
        &self,
        address: &str,
        announcement: Option<v1::Announcement>,
    ) -> Result<v1::IdentifyResponse, RpcError> {
        let mut request = Request::new(v1::IdentifyRequest {});
        if let Some(announcement) = announcement {
            request.metadata_mut().insert_bin(ANNOUNCEMENT, MetadataValue::from_bytes(&announcement.encode_to_vec()));
        }
        let identify = |mut peer: PeerClient<Channel>| async move { peer.identify(request).await };
        call(&self.0, address, caps::JOIN_TIMEOUT, identify).await
    }
}

#[async_trait]
impl JoinTransport for TlsJoinTransport {
    async fn identify(&self, address: &str) -> Result<v1::IdentifyResponse, String> {
        self.call_identify(address, None).await.map_err(|error| error.to_string())
    }

    async fn announce(&self, address: &str, announcement: v1::Announcement) {
        if let Err(error) = self.call_identify(address, Some(announcement)).await {
            tracing::debug!(%error, "cannot announce the cluster");
        }
    }

    async fn assign(&self, address: &str, request: v1::AssignRequest) -> Result<(), String> {
        let assign = |mut peer: PeerClient<Channel>| async move { peer.assign(request).await };
        call(&self.0, address, caps::JOIN_TIMEOUT, assign).await.map(|_| ()).map_err(|error| error.to_string())
    }

    async fn join(&self, address: &str, request: v1::JoinRequest) -> Result<v1::JoinResponse, JoinError> {
        let join = |mut peer: PeerClient<Channel>| async move { peer.join(request).await };
        call(&self.0, address, caps::ADMIN_TIMEOUT, join).await.map_err(|error| match error {
            RpcError::Status { status, .. } => JoinError::from_status(address, &status),
            RpcError::Dial(_) | RpcError::TimedOut { .. } => JoinError::NotNow(error.to_string()),
        })
    }
}

impl JoinError {
    /// Classifies the error `status` that the member at `address` returned for a join request.
    pub fn from_status(address: &str, status: &Status) -> JoinError {
        let problem = describe(address, status);
        match status.code() {
            Code::AlreadyExists | Code::InvalidArgument => JoinError::Refused(problem),
            Code::NotFound => JoinError::Removed(problem),
            _ => JoinError::NotNow(problem),
        }
    }
}

/// The failure of one call to an address.
#[derive(Debug, thiserror::Error)]
enum RpcError {
    #[error(transparent)]
    Dial(#[from] DialError),
    #[error("{}", describe(.address, .status))]
    Status {
        address: String,
        #[source]
        status: Status,
    },
    #[error("{address} did not respond within {timeout:?}")]
    TimedOut { address: String, timeout: Duration },
}

impl RpcError {
    fn is_refusal(&self) -> bool {
        match self {
            RpcError::Dial(DialError::Tls { source, .. }) => source.is_refusal(),
            RpcError::Dial(DialError::NotANode { .. }) => true,
            RpcError::Status { status, .. } => matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied),
            RpcError::Dial(_) | RpcError::TimedOut { .. } => false,
        }
    }
}

fn describe(address: &str, status: &Status) -> String {
    format!("{address}: {}", status_message(status))
}

/// Connects to `address` and makes the call `rpc`. `timeout` covers both steps.
async fn call<T, F>(
    tls: &NodeTls,
    address: &str,
    timeout: Duration,
    rpc: impl FnOnce(PeerClient<Channel>) -> F,
) -> Result<T, RpcError>
where
    F: Future<Output = Result<Response<T>, Status>>,
{
    let attempt = async {
        let response = rpc(client(dial(address, tls).await?.0)).await;
        response.map(Response::into_inner).map_err(|status| RpcError::Status { address: address.to_owned(), status })
    };
    let result = tokio::time::timeout(timeout, attempt).await;
    result.map_err(|_| RpcError::TimedOut { address: address.to_owned(), timeout })?
}
