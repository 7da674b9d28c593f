//! The operator's calls: making a cluster, looking at it, its policies and backups, nodes that go, and replicas and leaderships that move.
//!
//! Any node answers: what changes the cluster is proposed by the control group's leader, wherever that is; what is asked of
//! other nodes is asked for a bounded time, and who does not answer is named.

pub(crate) mod change;
pub(crate) mod members;
mod save;
mod status;
#[cfg(test)]
pub(in crate::services) mod tests;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use quorate_core::{GroupId, Index, NodeId, ShardId, Stamp};
use quorate_proto::convert::{policy_set_to_wire, policy_to_wire};
use quorate_proto::v1::peer_request::Kind;
use quorate_proto::v1::{self, admin_server};
use tonic::{Request, Response, Status};

pub use status::{assemble, cluster_status};

use status::Looks;

use super::arrivals::sender;
use super::patience::patience;
use super::shares::Shares;
use crate::caps;
use crate::control::parts::record_to_wire;
use crate::control::{ControlAnswer, ControlCommand, ControlState};
use crate::raft::{Leadership, ProposeError};
use crate::transport::{CallError, SnapshotOut};

/// What the operator's calls need of the node that they come to.
#[tonic::async_trait]
pub trait Cluster: Send + Sync + 'static {
    /// Which node this is; none while it is in no cluster.
    fn me(&self) -> Option<NodeId>;
    /// What the cluster has agreed on, as far as it is known here; none before its genesis is.
    fn state(&self) -> Option<Arc<ControlState>>;
    /// Who leads the control group.
    fn leadership(&self) -> Leadership;
    /// Proposes to the control group, if this node leads it.
    async fn propose(&self, command: ControlCommand) -> Result<ControlAnswer, ProposeError>;
    /// Asks another node.
    fn call(
        &self,
        node: NodeId,
        kind: Kind,
        body: Bytes,
        patience: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>>;
    /// A snapshot of a group that holds `at_least`, from that node, this one or another; none if it has none, and is making one.
    fn snapshot(
        &self,
        node: NodeId,
        group: GroupId,
        at_least: Index,
    ) -> BoxFuture<'static, Result<Option<SnapshotOut>, CallError>>;
    /// What this node says of itself.
    fn status(&self) -> v1::NodeStatus;
    /// So many clients all nodes have together.
    fn hear_of_clients(&self, all: u64);
    /// The cluster's time.
    fn now(&self) -> Stamp;
    /// Has a shard that this node leads go over to these replicas; whether it has.
    async fn go_over(&self, shard: ShardId, replicas: &[NodeId]) -> Result<bool, String>;
    /// Hands the leadership of a group that this node leads to another of its replicas.
    async fn hand_over_to(&self, group: GroupId, heir: NodeId) -> Result<(), String>;
    /// Whether this node says that it is about to stop.
    fn say_it_stops(&self, stops: bool);
    /// Has this node hand over what it leads, and stop.
    fn drain(&self);
    /// Makes a cluster of nodes that are in none.
    async fn found(&self, request: v1::ClusterInitRequest) -> Result<v1::ClusterInitResponse, Status>;
}

/// The service.
#[derive(Debug)]
pub struct Admin<C> {
    cluster: Arc<C>,
    looks: Looks,
    /// For backups that are under way, by address.
    places: Shares,
}

impl<C: Cluster> Admin<C> {
    /// The service on that node.
    pub fn new(cluster: Arc<C>) -> Admin<C> {
        Admin { cluster, looks: Looks::default(), places: Shares::new(caps::SAVES) }
    }

    /// The state of the cluster that the call is for, or what to do to have one.
    fn state<Q>(&self, request: &Request<Q>) -> Result<Arc<ControlState>, Status> {
        match (self.cluster.state(), self.cluster.me()) {
            (Some(state), _) => super::is_meant(&state.name, state.cluster(), request.metadata()).map(|()| state),
            (None, None) => Err(Status::failed_precondition(super::NO_CLUSTER)),
            (None, Some(_)) => Err(Status::unavailable(super::JOINING)),
        }
    }

    /// How the whole cluster is.
    async fn look(&self) -> v1::ClusterStatusResponse {
        self.looks.next(status::cluster_status(&*self.cluster)).await
    }

    /// The answer, with the cluster that gives it.
    fn answer<A>(&self, answer: A) -> Response<A> {
        let mut response = Response::new(answer);
        if let Some(state) = self.cluster.state()
            && let Ok(cluster) = state.cluster().to_string().parse()
        {
            response.metadata_mut().insert(quorate_proto::CLUSTER, cluster);
        }
        response
    }
}

#[tonic::async_trait]
impl<C: Cluster> admin_server::Admin for Admin<C> {
    async fn cluster_init(
        &self,
        request: Request<v1::ClusterInitRequest>,
    ) -> Result<Response<v1::ClusterInitResponse>, Status> {
        self.cluster.found(request.into_inner()).await.map(|made| self.answer(made))
    }

    async fn cluster_status(
        &self,
        request: Request<v1::ClusterStatusRequest>,
    ) -> Result<Response<v1::ClusterStatusResponse>, Status> {
        if let Some(state) = self.cluster.state() {
            super::is_meant(&state.name, state.cluster(), request.metadata())?;
        }
        Ok(self.answer(self.look().await))
    }

    async fn policy_apply(
        &self,
        request: Request<v1::PolicyApplyRequest>,
    ) -> Result<Response<v1::PolicyApplyResponse>, Status> {
        let state = self.state(&request)?;
        let patience = patience(request.metadata(), caps::ADMIN_PATIENCE);
        let request = request.into_inner();
        let dry_run = request.dry_run;
        let put = change::apply_from_wire(request, self.cluster.now())?;
        if dry_run {
            return change::preview(&state, &put).map(|answer| self.answer(answer));
        }
        change::put_policies(&*self.cluster, put, patience).await.map(|answer| self.answer(answer))
    }

    async fn policy_list(
        &self,
        request: Request<v1::PolicyListRequest>,
    ) -> Result<Response<v1::PolicyListResponse>, Status> {
        let state = self.state(&request)?;
        let mut list =
            v1::PolicyListResponse { policies: Some(policy_set_to_wire(&state.policies)), ..Default::default() };
        if request.into_inner().false_positives {
            (list.false_positives, list.unheard) = status::false_positives(&state, self.look().await);
        }
        Ok(self.answer(list))
    }

    async fn policy_get(
        &self,
        request: Request<v1::PolicyGetRequest>,
    ) -> Result<Response<v1::PolicyGetResponse>, Status> {
        let (state, name) = (self.state(&request)?, request.into_inner().name);
        let Some(policy) = state.policies.policies.iter().find(|policy| policy.name == name) else {
            let shown: String = name.chars().take(quorate_core::caps::POLICY_NAME_BYTES).collect();
            return Err(Status::not_found(format!(
                "no policy is named {shown:?}; list the policies to see their names"
            )));
        };
        let policy = Some(policy_to_wire(policy));
        Ok(self.answer(v1::PolicyGetResponse { policy, version: state.policies.version.0 }))
    }

    async fn policy_remove(
        &self,
        request: Request<v1::PolicyRemoveRequest>,
    ) -> Result<Response<v1::PolicyApplyResponse>, Status> {
        self.state(&request)?;
        let patience = patience(request.metadata(), caps::ADMIN_PATIENCE);
        let put = change::remove_from_wire(request.into_inner(), self.cluster.now())?;
        change::put_policies(&*self.cluster, put, patience).await.map(|answer| self.answer(answer))
    }

    async fn policy_log(
        &self,
        request: Request<v1::PolicyLogRequest>,
    ) -> Result<Response<v1::PolicyLogResponse>, Status> {
        let state = self.state(&request)?;
        Ok(self.answer(v1::PolicyLogResponse { records: state.history.iter().map(record_to_wire).collect() }))
    }

    async fn node_remove(
        &self,
        request: Request<v1::NodeRemoveRequest>,
    ) -> Result<Response<v1::NodeRemoveResponse>, Status> {
        self.state(&request)?;
        let patience = patience(request.metadata(), caps::ADMIN_PATIENCE);
        members::remove(&*self.cluster, request.into_inner(), patience).await?;
        Ok(self.answer(v1::NodeRemoveResponse {}))
    }

    async fn node_drain(
        &self,
        request: Request<v1::NodeDrainRequest>,
    ) -> Result<Response<v1::NodeDrainResponse>, Status> {
        let state = self.state(&request)?;
        members::drain(&*self.cluster, &state, &request.into_inner()).await?;
        Ok(self.answer(v1::NodeDrainResponse {}))
    }

    async fn shard_move(
        &self,
        request: Request<v1::ShardMoveRequest>,
    ) -> Result<Response<v1::ShardMoveResponse>, Status> {
        let state = self.state(&request)?;
        let patience = patience(request.metadata(), caps::ADMIN_PATIENCE);
        members::move_shard(&*self.cluster, &state, &request.into_inner(), patience).await?;
        Ok(self.answer(v1::ShardMoveResponse {}))
    }

    async fn leader_transfer(
        &self,
        request: Request<v1::LeaderTransferRequest>,
    ) -> Result<Response<v1::LeaderTransferResponse>, Status> {
        self.state(&request)?;
        members::transfer(&*self.cluster, &request.into_inner()).await?;
        Ok(self.answer(v1::LeaderTransferResponse {}))
    }

    type SnapshotSaveStream = save::Pieces;

    async fn snapshot_save(
        &self,
        request: Request<v1::SnapshotSaveRequest>,
    ) -> Result<Response<Self::SnapshotSaveStream>, Status> {
        self.state(&request)?;
        let patience = patience(request.metadata(), caps::SAVE_UNHEARD);
        let place = self.places.take(sender(request.extensions())).ok_or_else(|| {
            // Whoever has other endpoints asks those next.
            Status::unavailable(
                "this node gives a backup to your address already, or as many as it can at once; wait until one is taken, or ask \
                 another node",
            )
        })?;
        Ok(self.answer(save::save(Arc::clone(&self.cluster), patience, place)))
    }
}
