//! The `Versions` gRPC service, through which an operator raises the cluster version.
//!
//! ```text
//! request ─► all nodes ready? ─► the control group's leader checks again, ─► every node has applied it ─► done
//!                                and commits the raise                       (polled until the deadline)
//! ```
//!
//! Only the leader's check is authoritative. The first one serves dry runs, and names a leader that is too old to
//! decode the command.

use quorate_core::{NodeId, PolicyDef};
use quorate_proto::v1::{self, versions_server};
use tokio::time::{Instant, sleep};
use tonic::{Code, Request, Response, Status};

use super::change::{put_policies, unfinished};
use super::members::commit_idempotent;
use super::status::query_status;
use super::{Admin, Cluster};
use crate::auth::Action;
use crate::caps;
use crate::control::{ControlCommand, ControlState, Feature, PutPolicies};
use crate::services::timeout::handler_timeout;

#[tonic::async_trait]
impl<C: Cluster> versions_server::Versions for Admin<C> {
    async fn cluster_upgrade(
        &self,
        request: Request<v1::ClusterUpgradeRequest>,
    ) -> Result<Response<v1::ClusterUpgradeResponse>, Status> {
        let state = self.confirmed_state(&request).await?;
        let deadline = Instant::now() + handler_timeout(request.metadata(), caps::ADMIN_TIMEOUT);
        let v1::ClusterUpgradeRequest { version, dry_run } = *request.get_ref();
        let nodes = self.query_status().await.nodes;
        // Another node may have applied a raise that this one has not.
        let previous_version = nodes.iter().map(|node| node.cluster_version).fold(state.cluster_version, u32::max);
        let newest = nodes.iter().map(|node| node.commands_version).fold(previous_version, u32::max);
        let version = if version == 0 { newest } else { version };
        if version < previous_version {
            return Err(Status::invalid_argument(format!(
                "the cluster is at version {previous_version}, and cannot return to version {version}"
            )));
        }
        if version > previous_version {
            let ready = state.ensure_nodes_support(version, &nodes);
            ready.map_err(|error| Status::failed_precondition(error.to_string()))?;
        }
        let completed = if version < Feature::RETENTION.version() { Vec::new() } else { with_defaults(&state) };
        // Every node knows these fields, and a raise before them could leave a cluster that never gets them.
        if !dry_run && !completed.is_empty() {
            let (expected_version, at) = (Some(state.policy_defs().version()), self.cluster.now());
            let put = PutPolicies { expected_version, at, ..PutPolicies::new(&completed) };
            let message = "the default final_after and keep_usage".to_owned();
            let entry = self.entry(&request, Action::PolicyApply, String::new(), message);
            put_policies(&*self.cluster, put, entry, deadline.saturating_duration_since(Instant::now())).await?;
        }
        if !dry_run && version > previous_version {
            let detail = format!("from version {previous_version} to {version}");
            let pending = self.pending_entry(&request, Action::ClusterUpgrade, state.name.clone(), detail);
            let raised = commit_idempotent(&*self.cluster, &ControlCommand::RaiseVersion(version), deadline).await;
            let applied =
                if raised.is_ok() { wait_until_applied(&*self.cluster, version, deadline).await } else { Ok(()) };
            pending.finish(self.cluster.clone(), raised, Code::Unknown).await.and(applied)?;
        } else if !dry_run {
            wait_until_applied(&*self.cluster, version, deadline).await?;
        }
        let completed_policies = completed.into_iter().map(|policy| policy.name).collect();
        Ok(self.respond(v1::ClusterUpgradeResponse { previous_version, version, completed_policies }))
    }
}

/// Returns the policies that were stored without `final_after` or `keep_usage`, with the defaults.
fn with_defaults(state: &ControlState) -> Vec<PolicyDef> {
    let completed = |stored: &PolicyDef| Some(stored.clone().with_any_retention()).filter(|new| new != stored);
    state.policy_defs().iter().filter_map(completed).collect()
}

/// Waits until every reachable node has applied `version`, so that the caller can use its features through any of them.
async fn wait_until_applied(cluster: &dyn Cluster, version: u32, deadline: Instant) -> Result<(), Status> {
    loop {
        let nodes = query_status(cluster).await.nodes;
        let behind = nodes.iter().filter(|node| node.reachable && node.cluster_version < version);
        let behind: Vec<String> = behind.map(|node| NodeId(node.id).to_string()).collect();
        if behind.is_empty() {
            return Ok(());
        }
        if Instant::now() + caps::STATUS_TIMEOUT >= deadline {
            return Err(unfinished(format!(
                "the cluster is at version {version}, but these nodes have not applied that yet: {}; check the \
                 cluster's status, or repeat the request to wait for them",
                behind.join(", ")
            )));
        }
        sleep(caps::ADMIN_RETRY_DELAY).await;
    }
}
