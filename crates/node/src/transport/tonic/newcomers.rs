//! The gRPC calls for bootstrapping and joining a cluster. Each call opens its own connection.

use async_trait::async_trait;
use quorate_proto::v1;
use tonic::{Code, Response, Status};

use super::super::{JoinError, JoinTransport};
use super::{client, dial, status_message};
use crate::caps;

/// The gRPC implementation of [`JoinTransport`].
#[derive(Clone, Copy, Debug, Default)]
pub struct TonicJoinTransport;

#[async_trait]
impl JoinTransport for TonicJoinTransport {
    async fn identify(&self, address: &str) -> Result<v1::IdentifyResponse, String> {
        let asked = async {
            client(dial(address).await?).identify(v1::IdentifyRequest {}).await.map_err(|s| told(address, &s))
        };
        answered(address, tokio::time::timeout(caps::JOIN_PATIENCE, asked).await)
    }

    async fn assign(&self, address: &str, request: v1::AssignRequest) -> Result<(), String> {
        let asked =
            async { client(dial(address).await?).assign(request).await.map_err(|status| told(address, &status)) };
        answered(address, tokio::time::timeout(caps::JOIN_PATIENCE, asked).await).map(|_| ())
    }

    async fn join(&self, address: &str, request: v1::JoinRequest) -> Result<v1::JoinResponse, JoinError> {
        let asked = async {
            let joined = client(dial(address).await.map_err(JoinError::NotNow)?).join(request).await;
            joined.map(Response::into_inner).map_err(|status| JoinError::from_status(address, &status))
        };
        let late = |_| JoinError::NotNow(format!("{address} gave no answer within {:?}", caps::ADMIN_PATIENCE));
        tokio::time::timeout(caps::ADMIN_PATIENCE, asked).await.map_err(late)?
    }
}

impl JoinError {
    /// Classifies the error `status` that the member at `address` returned for a join request.
    pub fn from_status(address: &str, status: &Status) -> JoinError {
        let problem = told(address, status);
        match status.code() {
            Code::AlreadyExists | Code::InvalidArgument => JoinError::Refused(problem),
            Code::NotFound => JoinError::Removed(problem),
            _ => JoinError::NotNow(problem),
        }
    }
}

fn told(address: &str, status: &Status) -> String {
    format!("{address}: {}", status_message(status))
}

fn answered<T>(
    address: &str,
    in_time: Result<Result<Response<T>, String>, tokio::time::error::Elapsed>,
) -> Result<T, String> {
    match in_time {
        Ok(answer) => answer.map(Response::into_inner),
        Err(_) => Err(format!("{address} gave no answer within {:?}", caps::JOIN_PATIENCE)),
    }
}
