//! The node's `Peer` gRPC service: Raft traffic between members, and the bootstrap and join calls.

use std::sync::Arc;

use futures::stream::BoxStream;
use quorate_core::NodeId;
use quorate_proto::v1;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status, Streaming};

use super::Node;
use super::admission::admit;
use super::assignment::AssignError;
use crate::auth::{Access, Action};
use crate::identity::ClusterId;
use crate::services::admin::{Cluster as _, catch_up};
use crate::transport::tonic::{PeerService, announcement_of, cluster_of};

/// The error for a member that calls this node although it is in no cluster. Released tools match the text `in no
/// cluster`.
const NOT_IN_CLUSTER: &str = "it is in no cluster: its data directory was emptied or replaced";

/// The implementation of the `Peer` service.
pub(super) struct Peers {
    node: Arc<Node>,
}

impl Peers {
    pub(super) fn new(node: Arc<Node>) -> Peers {
        Peers { node }
    }

    /// Returns the service for calls between members. A call from the cluster that this node is reserved for activates
    /// the node; otherwise this fails until the node is a member.
    async fn members(&self, caller: &MetadataMap) -> Result<PeerService, Status> {
        if self.node.member().is_none()
            && let Some(cluster) = ClusterId::parse(cluster_of(caller))
        {
            self.node.called_by_member_of(cluster).await;
        }
        let member = self.node.member().ok_or_else(|| Status::failed_precondition(NOT_IN_CLUSTER))?;
        Ok(PeerService::new(member.identity(), member.dispatch()))
    }
}

#[tonic::async_trait]
impl v1::peer_server::Peer for Peers {
    type ExchangeStream = ReceiverStream<Result<v1::PeerResponses, Status>>;
    type FetchSnapshotStream = BoxStream<'static, Result<v1::SnapshotPart, Status>>;

    async fn exchange(
        &self,
        request: Request<Streaming<v1::PeerRequests>>,
    ) -> Result<Response<Self::ExchangeStream>, Status> {
        self.members(request.metadata()).await?.exchange(request)
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<v1::SnapshotPart>>,
    ) -> Result<Response<v1::PeerResponse>, Status> {
        self.members(request.metadata()).await?.install_snapshot(request).await
    }

    async fn fetch_snapshot(
        &self,
        request: Request<v1::FetchSnapshotRequest>,
    ) -> Result<Response<Self::FetchSnapshotStream>, Status> {
        self.members(request.metadata()).await?.fetch_snapshot(request).await
    }

    async fn identify(&self, request: Request<v1::IdentifyRequest>) -> Result<Response<v1::IdentifyResponse>, Status> {
        if let Some(announcement) = announcement_of(request.metadata()) {
            self.node.announced(&announcement);
        }
        Ok(Response::new(self.node.identify()))
    }

    async fn assign(&self, request: Request<v1::AssignRequest>) -> Result<Response<v1::AssignResponse>, Status> {
        self.node.assign(request.into_inner()).await.map_err(|error| match error {
            AssignError::Invalid(problem) => Status::invalid_argument(problem),
            AssignError::Taken(problem) => Status::already_exists(problem),
        })?;
        Ok(Response::new(v1::AssignResponse {}))
    }

    async fn join(&self, request: Request<v1::JoinRequest>) -> Result<Response<v1::JoinResponse>, Status> {
        let (access, request) = (Access::of(request.extensions()), request.into_inner());
        let new_address = (request.node_id == 0).then(|| request.address.clone());
        if self.node.state().is_some() {
            catch_up::before_change(&*self.node, &access, crate::caps::CONFIRM_TIMEOUT).await?;
        }
        let admitted = admit(&self.node, request, &access).await?;
        if let Some(address) = new_address {
            access.audit(Action::NodeJoin, &NodeId(admitted.node_id).to_string(), b"", &address);
        }
        Ok(Response::new(admitted))
    }
}
