//! The `Admin` gRPC service: cluster bootstrap and status, policies, backups, node removal, replica moves and
//! leadership transfers.
//!
//! Any node accepts these calls. Changes are forwarded to the control group's leader. Calls to other nodes have a
//! timeout, and responses name the nodes that were unreachable.

pub(crate) mod audit;
mod backup;
pub(crate) mod catch_up;
mod certificates;
pub(crate) mod change;
mod cluster;
mod credits;
pub(super) mod drain;
pub(crate) mod evidence;
mod history;
pub(crate) mod members;
mod plans;
pub(super) mod replies;
mod security;
#[cfg(test)]
mod security_tests;
mod shards;
mod status;
mod teams;
#[cfg(test)]
pub(super) mod tests;
mod turn;
mod upgrade;

use std::sync::Arc;

use quorate_core::{GroupId, NodeId};
use quorate_proto::capabilities::Capabilities;
use quorate_proto::convert::{def_to_wire, defs_to_wire};
use quorate_proto::v1::backups_server::{Backups, BackupsServer};
use quorate_proto::v1::certificates_server::CertificatesServer;
use quorate_proto::v1::policy_history_server::PolicyHistoryServer;
use quorate_proto::v1::security_server::SecurityServer;
use quorate_proto::v1::shards_server::ShardsServer;
use quorate_proto::v1::{self, admin_server};
use tokio::time::Instant;
use tonic::service::Routes;
use tonic::{Code, Request, Response, Status};

use audit::PendingEntry;
pub(crate) use audit::write_audit_log;
use catch_up::Freshness;
pub use cluster::Cluster;
use security::Security;
use status::StatusQueries;
pub use status::assemble;
pub(crate) use status::cluster_status;
pub(crate) use turn::Turn;

use super::errors::{JOINING, NO_CLUSTER, check_cluster_id};
use super::keys::Keys;
use super::timeout::handler_timeout;
use crate::auth::{Access, Action};
use crate::caps;
use crate::control::ControlState;
use crate::random::Random;
use crate::server::memory_budget::remote_address;
use crate::server::per_address::PerAddressBudget;

/// The `Admin` gRPC service.
#[derive(Debug)]
pub struct Admin<C> {
    cluster: Arc<C>,
    status_queries: StatusQueries,
    /// The slots for backups in progress, limited per client address.
    backup_slots: PerAddressBudget,
    /// Reads the keys of plans, and balances. Without it, no plan and no `credits` can be removed.
    keys: Option<Keys<C>>,
}

/// Adds the `Security`, `Certificates`, `Shards`, `Backups` and `PolicyHistory` services to `routes`.
pub(crate) fn add_services<C: Cluster>(
    routes: Routes,
    admin: impl Fn() -> Admin<C>,
    random: Arc<dyn Random>,
) -> Routes {
    routes
        .add_service(SecurityServer::new(Security { admin: admin(), random }))
        .add_service(CertificatesServer::new(admin()).max_decoding_message_size(caps::CLIENT_MESSAGE_BYTES))
        .add_service(ShardsServer::new(admin()))
        .add_service(BackupsServer::new(admin()))
        .add_service(PolicyHistoryServer::new(admin()).max_decoding_message_size(caps::ADMIN_MESSAGE_BYTES))
}

impl<C: Cluster> Admin<C> {
    /// Creates the service for the node behind `cluster`.
    pub fn new(cluster: Arc<C>) -> Admin<C> {
        Admin {
            cluster,
            status_queries: StatusQueries::default(),
            backup_slots: PerAddressBudget::new(caps::BACKUP_SLOTS),
            keys: None,
        }
    }

    /// Lets the service ask the shards through `keys`.
    pub(crate) fn with_keys(self, keys: Keys<C>) -> Admin<C> {
        Admin { keys: Some(keys), ..self }
    }

    /// Returns the control state. Fails if this node has none yet, or if the request is meant for a different cluster.
    fn state<Q>(&self, request: &Request<Q>) -> Result<Arc<ControlState>, Status> {
        match (self.cluster.state(), self.cluster.me()) {
            (Some(state), _) => check_cluster_id(&state.name, state.cluster(), request.metadata()).map(|()| state),
            (None, None) => Err(Status::failed_precondition(NO_CLUSTER)),
            (None, Some(_)) => Err(Status::unavailable(JOINING)),
        }
    }

    /// Like [`state`](Self::state), after trying to catch up with the leader, so that a caller reads its own writes. The
    /// outcome of a read must be [labeled](Freshness::label).
    async fn read_state<Q: Sync>(&self, request: &Request<Q>) -> Result<(Arc<ControlState>, Freshness), Status> {
        self.state(request)?;
        // A silent leader must not use up the caller's deadline.
        let limit = handler_timeout(request.metadata(), 2 * caps::CATCH_UP_TIMEOUT) / 2;
        let freshness = catch_up::before_read(&*self.cluster, &Access::of(request.extensions()), limit).await?;
        Ok((self.state(request)?, freshness))
    }

    /// Like [`read_state`](Self::read_state), for a change, which the control group validates again.
    async fn current_state<Q: Sync>(&self, request: &Request<Q>) -> Result<Arc<ControlState>, Status> {
        Ok(self.read_state(request).await?.0)
    }

    /// Like [`state`](Self::state), for a change: also fails unless the control group confirms the caller's credentials.
    async fn confirmed_state<Q: Sync>(&self, request: &Request<Q>) -> Result<Arc<ControlState>, Status> {
        self.state(request)?;
        let limit = handler_timeout(request.metadata(), caps::ADMIN_TIMEOUT) / 2;
        catch_up::before_change(&*self.cluster, &Access::of(request.extensions()), limit).await?;
        self.state(request)
    }

    /// Returns `refusal`, unless it says that a node or replica does not exist, and this node's state may be out of date.
    fn unless_stale(&self, refusal: Status) -> Status {
        let is_from_state = matches!(refusal.code(), Code::NotFound | Code::InvalidArgument);
        if is_from_state && !self.cluster.is_up_to_date() { catch_up::unconfirmed(&refusal) } else { refusal }
    }

    /// Returns the audit entry of an action that `request` asks for.
    fn entry<Q>(&self, request: &Request<Q>, action: Action, target: String, detail: String) -> v1::AuditEntry {
        Access::of(request.extensions()).entry(action, target, detail, self.cluster.now())
    }

    /// Like [`entry`](Self::entry), for an action that does not commit together with its entry.
    fn pending_entry<Q>(&self, request: &Request<Q>, action: Action, target: String, detail: String) -> PendingEntry {
        PendingEntry::new(Access::of(request.extensions()), self.entry(request, action, target, detail))
    }

    /// Applies policies. `message` is the author's reason.
    async fn apply(
        &self,
        request: Request<v1::PolicyApplyRequest>,
        message: String,
    ) -> Result<Response<v1::PolicyApplyResponse>, Status> {
        let access = Access::of(request.extensions());
        request.get_ref().policies.iter().try_for_each(|policy| access.permit_policy(&policy.name))?;
        let (mut state, mut freshness) = (self.confirmed_state(&request).await?, Freshness::Current);
        // A dry run does not reach the control group, and only an authenticated caller has been confirmed by it.
        if request.get_ref().dry_run && !access.is_authenticated() {
            (state, freshness) = self.read_state(&request).await?;
        }
        let timeout = handler_timeout(request.metadata(), caps::ADMIN_TIMEOUT);
        let caller = Capabilities::of(request.metadata());
        let entry = self.entry(&request, Action::PolicyApply, String::new(), message);
        let done = change::apply(self, state, &caller, &access.scope(), request.into_inner(), entry, timeout).await;
        freshness.label(done.map(|done| self.respond(done)))
    }

    /// Removes policies. `message` is the author's reason.
    async fn remove(
        &self,
        request: Request<v1::PolicyRemoveRequest>,
        message: String,
    ) -> Result<Response<v1::PolicyApplyResponse>, Status> {
        let access = Access::of(request.extensions());
        request.get_ref().names.iter().try_for_each(|name| access.permit_policy(name))?;
        self.confirmed_state(&request).await?;
        let timeout = handler_timeout(request.metadata(), caps::ADMIN_TIMEOUT);
        let entry = self.entry(&request, Action::PolicyRemove, String::new(), message);
        let deadline = Instant::now() + timeout;
        let time_left = || deadline.saturating_duration_since(Instant::now());
        let discards_credits = request.get_ref().discard_credits;
        let put = change::remove_from_wire(request.into_inner(), self.cluster.now())?;
        self.ensure_plans_in_use_stay(&put, timeout).await?;
        if !discards_credits {
            self.ensure_balances_stay(&put, time_left()).await?;
        }
        change::put_policies(&*self.cluster, put, entry, time_left()).await.map(|done| self.respond(done))
    }

    /// Collects the status of the whole cluster, sharing the work with concurrent callers.
    async fn query_status(&self) -> v1::ClusterStatusResponse {
        self.status_queries.run(status::cluster_status(&*self.cluster)).await
    }

    /// Like [`query_status`](Self::query_status), with only what `caller` may see.
    async fn status_for(&self, caller: &Access) -> v1::ClusterStatusResponse {
        let mut status = self.query_status().await;
        status.nodes.iter_mut().for_each(|node| status::restrict(node, caller));
        status
    }

    /// Wraps `message` in a response whose metadata has this cluster's ID.
    fn respond<A>(&self, message: A) -> Response<A> {
        let mut response = Response::new(message);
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
        let (is_new, access) = (self.cluster.state().is_none(), Access::of(request.extensions()));
        let name = || request.get_ref().name.clone();
        let pending = is_new.then(|| self.pending_entry(&request, Action::ClusterInit, name(), String::new()));
        let created = self.cluster.found(request.into_inner()).await;
        pending.into_iter().for_each(PendingEntry::cancel);
        let is_committed =
            created.as_ref().err().is_none_or(|status| status.metadata().contains_key(quorate_proto::AGREED));
        if let Some(state) = self.cluster.state().filter(|_| is_new && is_committed) {
            let detail = format!("nodes: {}, shards: {}", state.nodes.len(), state.shards.len());
            let entry = access.entry(Action::ClusterInit, state.name.clone(), detail, self.cluster.now());
            audit::record(self.cluster.clone(), entry).await;
        }
        created.map(|created| self.respond(created))
    }

    async fn cluster_status(
        &self,
        request: Request<v1::ClusterStatusRequest>,
    ) -> Result<Response<v1::ClusterStatusResponse>, Status> {
        if let Some(state) = self.cluster.state() {
            check_cluster_id(&state.name, state.cluster(), request.metadata())?;
        }
        let status = self.status_for(&Access::of(request.extensions())).await;
        Freshness::of_status(&*self.cluster, &status).label(Ok(self.respond(status)))
    }

    async fn policy_apply(
        &self,
        request: Request<v1::PolicyApplyRequest>,
    ) -> Result<Response<v1::PolicyApplyResponse>, Status> {
        self.apply(request, String::new()).await
    }

    async fn policy_list(
        &self,
        request: Request<v1::PolicyListRequest>,
    ) -> Result<Response<v1::PolicyListResponse>, Status> {
        let (state, freshness) = self.read_state(&request).await?;
        let access = Access::of(request.extensions());
        let policies = access.scope().restrict(defs_to_wire(state.policy_defs()));
        let policies = Capabilities::of(request.metadata()).adapt_set(policies);
        let shared_plans = teams::shared_plans(state.policy_defs(), &access.scope());
        let mut list = v1::PolicyListResponse { policies: Some(policies), shared_plans, ..Default::default() };
        if request.into_inner().false_positives {
            (list.false_positives, list.unheard) = status::false_positives(&state, self.status_for(&access).await);
        }
        freshness.label(Ok(self.respond(list)))
    }

    async fn policy_get(
        &self,
        request: Request<v1::PolicyGetRequest>,
    ) -> Result<Response<v1::PolicyGetResponse>, Status> {
        Access::of(request.extensions()).permit_policy(&request.get_ref().name)?;
        let caller = Capabilities::of(request.metadata());
        let (state, freshness) = self.read_state(&request).await?;
        let name = request.into_inner().name;
        let Some(policy) = state.policy_defs().named(&name) else {
            let shown: String = name.chars().take(quorate_core::caps::POLICY_NAME_BYTES).collect();
            let missing = format!("no policy is named {shown:?}; list the policies to see their names");
            return freshness.label(Err(Status::not_found(missing)));
        };
        let policy = Some(caller.adapt(def_to_wire(policy)));
        freshness.label(Ok(self.respond(v1::PolicyGetResponse { policy, version: state.policy_defs().version().0 })))
    }

    async fn policy_remove(
        &self,
        request: Request<v1::PolicyRemoveRequest>,
    ) -> Result<Response<v1::PolicyApplyResponse>, Status> {
        self.remove(request, String::new()).await
    }

    async fn policy_log(
        &self,
        request: Request<v1::PolicyLogRequest>,
    ) -> Result<Response<v1::PolicyLogResponse>, Status> {
        let (state, freshness) = self.read_state(&request).await?;
        let records = history::records(&state, &Access::of(request.extensions()).scope());
        freshness.label(Ok(self.respond(v1::PolicyLogResponse { records })))
    }

    async fn node_remove(
        &self,
        request: Request<v1::NodeRemoveRequest>,
    ) -> Result<Response<v1::NodeRemoveResponse>, Status> {
        self.confirmed_state(&request).await?;
        let timeout = handler_timeout(request.metadata(), caps::ADMIN_TIMEOUT);
        let v1::NodeRemoveRequest { node, heir, undo } = *request.get_ref();
        let action = if undo { Action::NodeKeep } else { Action::NodeRemove };
        let detail = if heir == 0 { String::new() } else { format!("replaced by {}", NodeId(heir)) };
        let entry = self.entry(&request, action, NodeId(node).to_string(), detail);
        Ok(self.respond(members::remove(&*self.cluster, request.into_inner(), &entry, timeout).await?))
    }

    async fn node_drain(
        &self,
        request: Request<v1::NodeDrainRequest>,
    ) -> Result<Response<v1::NodeDrainResponse>, Status> {
        let timeout = handler_timeout(request.metadata(), caps::ADMIN_TIMEOUT);
        let (mut state, mut order) = (self.state(&request)?, *request.get_ref());
        let (access, node) = (Access::of(request.extensions()), NodeId(order.node));
        if access.is_authenticated() && self.cluster.me() == Some(node) && drain::is_cut_off(&*self.cluster, &state) {
            // Nobody can confirm the caller, so it may stop this node only if no group needs it.
            access.ensure_still_valid()?;
            order.force = false;
        } else {
            state = self.confirmed_state(&request).await?;
        }
        let detail = if order.force { "forced" } else { "" }.to_owned();
        let pending = self.pending_entry(&request, Action::NodeDrain, node.to_string(), detail);
        // This node stops only after the audit entry. Without a majority, the wait for that would outlast its port.
        let (_stopping, outcome) = match drain::drain(&*self.cluster, &state, &order, timeout).await {
            Ok(stopping) => (stopping, Ok(())),
            Err(refusal) => (None, Err(self.unless_stale(refusal))),
        };
        pending.finish(self.cluster.clone(), outcome, Code::Unknown).await?;
        Ok(self.respond(v1::NodeDrainResponse {}))
    }

    async fn shard_move(
        &self,
        request: Request<v1::ShardMoveRequest>,
    ) -> Result<Response<v1::ShardMoveResponse>, Status> {
        let state = self.confirmed_state(&request).await?;
        let timeout = handler_timeout(request.metadata(), caps::ADMIN_TIMEOUT);
        let v1::ShardMoveRequest { shard, from, to } = *request.get_ref();
        let detail = format!("from {} to {}", NodeId(from), NodeId(to));
        let entry = self.entry(&request, Action::ShardMove, members::group_name(GroupId(shard)), detail);
        members::move_shard(&*self.cluster, &state, &request.into_inner(), &entry, timeout)
            .await
            .map_err(|it| self.unless_stale(it))?;
        Ok(self.respond(v1::ShardMoveResponse {}))
    }

    async fn leader_transfer(
        &self,
        request: Request<v1::LeaderTransferRequest>,
    ) -> Result<Response<v1::LeaderTransferResponse>, Status> {
        self.confirmed_state(&request).await?;
        let v1::LeaderTransferRequest { shard, to } = *request.get_ref();
        let detail = format!("to {}", NodeId(to));
        let pending = self.pending_entry(&request, Action::LeaderTransfer, members::group_name(GroupId(shard)), detail);
        let outcome =
            members::transfer(&*self.cluster, &request.into_inner()).await.map_err(|it| self.unless_stale(it));
        pending.finish(self.cluster.clone(), outcome, Code::Aborted).await?;
        Ok(self.respond(v1::LeaderTransferResponse {}))
    }

    type SnapshotSaveStream = backup::BackupStream;

    async fn snapshot_save(
        &self,
        request: Request<v1::SnapshotSaveRequest>,
    ) -> Result<Response<Self::SnapshotSaveStream>, Status> {
        self.confirmed_state(&request).await?;
        // Once the stream has started, the caller can no longer go to another node.
        let is_suspect = !self.cluster.is_up_to_date() || self.cluster.status().broken_links.len() > 1;
        if is_suspect && self.query_status().await.control.is_some_and(|control| control.leader == 0) {
            return Err(Status::unavailable(
                "cannot back up the cluster: this node reaches no quorum of the control group; ask another node, or start \
                 the others",
            ));
        }
        let timeout = handler_timeout(request.metadata(), caps::BACKUP_QUORUM_TIMEOUT);
        let slot = self.backup_slots.take(remote_address(request.extensions())).ok_or_else(|| {
            // UNAVAILABLE makes a client with other endpoints try those next.
            Status::unavailable(
                "backup limit reached: this node is already sending a backup to your address, or as many backups as \
                 it can; wait for one to finish, or ask another node",
            )
        })?;
        // The entry comes first, so that no part of a backup leaves unrecorded, and the backup includes it.
        audit::record(self.cluster.clone(), self.entry(&request, Action::BackupSave, String::new(), String::new()))
            .await;
        Ok(self.respond(backup::save(self.cluster.clone(), timeout, slot)))
    }
}

#[tonic::async_trait]
impl<C: Cluster> Backups for Admin<C> {
    async fn confirm(
        &self,
        request: Request<v1::BackupConfirmRequest>,
    ) -> Result<Response<v1::BackupConfirmResponse>, Status> {
        self.confirmed_state(&request).await?;
        audit::record(self.cluster.clone(), self.entry(&request, Action::BackupStored, String::new(), String::new()))
            .await;
        Ok(self.respond(v1::BackupConfirmResponse {}))
    }
}
