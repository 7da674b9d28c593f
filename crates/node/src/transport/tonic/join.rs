//! The gRPC calls for bootstrapping and joining a cluster. Each call opens its own connection.

use std::time::Duration;

use async_trait::async_trait;
use quorate_proto::v1;
use quorate_proto::v1::peer_client::PeerClient;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use super::connection::{DialError, client, dial, status_message};
use crate::caps;
use crate::transport::{JoinError, JoinTransport};

/// The gRPC implementation of [`JoinTransport`].
#[derive(Clone, Copy, Debug, Default)]
pub struct TonicJoinTransport;

#[async_trait]
impl JoinTransport for TonicJoinTransport {
    async fn identify(&self, address: &str) -> Result<v1::IdentifyResponse, String> {
        let identify = |mut peer: PeerClient<Channel>| async move { peer.identify(v1::IdentifyRequest {}).await };
        call(address, caps::JOIN_TIMEOUT, identify).await.map_err(|error| error.to_string())
    }

    async fn assign(&self, address: &str, request: v1::AssignRequest) -> Result<(), String> {
        let assign = |mut peer: PeerClient<Channel>| async move { peer.assign(request).await };
        call(address, caps::JOIN_TIMEOUT, assign).await.map(|_| ()).map_err(|error| error.to_string())
    }

    async fn join(&self, address: &str, request: v1::JoinRequest) -> Result<v1::JoinResponse, JoinError> {
        let join = |mut peer: PeerClient<Channel>| async move { peer.join(request).await };
        call(address, caps::ADMIN_TIMEOUT, join).await.map_err(|error| match error {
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

fn describe(address: &str, status: &Status) -> String {
    format!("{address}: {}", status_message(status))
}

/// Connects to `address` and makes the call `rpc`. `timeout` covers both steps.
async fn call<T, F>(address: &str, timeout: Duration, rpc: impl FnOnce(PeerClient<Channel>) -> F) -> Result<T, RpcError>
where
    F: Future<Output = Result<Response<T>, Status>>,
{
    let attempt = async {
        let response = rpc(client(dial(address).await?)).await;
        response.map(Response::into_inner).map_err(|status| RpcError::Status { address: address.to_owned(), status })
    };
    let result = tokio::time::timeout(timeout, attempt).await;
    result.map_err(|_| RpcError::TimedOut { address: address.to_owned(), timeout })?
}
