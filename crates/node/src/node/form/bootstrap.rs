//! Bootstraps the cluster of the initial members, in two parts.
//!
//! The initial member with the lowest address reserves all of them, and activates itself. From then on the cluster
//! exists, and any active member can finish the work: activate the others and commit the genesis command. So the
//! cluster forms even if that coordinator, or another minority, loses its data directory in between.

use std::sync::Arc;

use futures::future::join_all;
use quorate_core::NodeId;
use quorate_proto::v1;
use tokio::time::timeout;

use super::survey::{Wait, all_answered};
use super::{ask, report};
use crate::auth::{Access, Action};
use crate::caps;
use crate::control::{ControlCommand, Genesis};
use crate::identity::Identity;
use crate::node::Node;
use crate::node::bootstrap::steps::{assign, genesis, member_files, reserve_all};
use crate::node::candidate::Candidate;
use crate::node::member_file::{MemberFile, same_nodes};
use crate::node::spec::{ClusterSpec, parse_spec};
use crate::services::Cluster as _;
use crate::services::admin::audit::record;
use crate::services::admin::change::propose;

fn not_yet(problem: impl ToString) -> Wait {
    Wait::Bootstrap(problem.to_string())
}

fn spec_of(node: &Node) -> Result<ClusterSpec, Wait> {
    let settings = &node.forming.settings;
    let request = v1::ClusterInitRequest {
        nodes: settings.initial_members.clone(),
        shards: settings.initial_shards,
        replicas: settings.initial_replicas,
        ..v1::ClusterInitRequest::default()
    };
    parse_spec(request).map_err(not_yet)
}

/// Reserves all initial members and activates this node, if it is the coordinator and all of them agree. `contacts` are
/// the answers of the survey that ended this node's quiet period.
pub(super) async fn begin(node: &Node, mut contacts: Vec<Candidate>) -> Result<(), Wait> {
    let spec = spec_of(node)?;
    if let Some(coordinator) = spec.nodes.iter().min().filter(|coordinator| **coordinator != node.advertise()) {
        return Err(Wait::Coordinator(coordinator.clone()));
    }
    contacts.retain(|one| spec.nodes.contains(&one.address));
    let agrees = |one: &&Candidate| one.address == node.advertise() || one.forming.as_ref().is_some_and(|it| it.agrees);
    if let Some(undecided) = contacts.iter().find(|one| !agrees(one)) {
        return Err(Wait::Agreement(undecided.address.clone()));
    }
    let _guard = node.bootstrap_lock.lock().await;
    let member_files = member_files(node, &spec, &contacts).map_err(|status| not_yet(status.message()))?;
    tracing::info!(members = spec.nodes.join(","), shards = spec.shards, "founding a new cluster");
    reserve_all(node, &member_files, &contacts).await.map_err(not_yet)
}

/// Repeats the remaining steps until this member has the cluster's state. Returns at once unless the node is one of the
/// initial members that its settings name.
pub(super) async fn finish(node: &Arc<Node>) {
    let (Some(member), Ok(spec)) = (node.member(), spec_of(node)) else { return };
    let file = member.member_file();
    if file.joined() || !same_nodes(&file.members, &spec.nodes) {
        return;
    }
    let (mut states, mut proposed) = (member.watch_state(), None);
    // The coordinator goes first. The others step in only if it fails.
    let is_coordinator = spec.nodes.iter().min() == Some(&node.advertise());
    let mut delay = if is_coordinator { caps::ADMIN_RETRY_DELAY } else { caps::FORM_TAKEOVER_DELAY };
    while timeout(delay, states.wait_for(|state| state.is_initialized())).await.is_err() {
        delay = caps::FORM_SURVEY_INTERVAL;
        if let Err(reason) = initialize(node, &spec, file, &mut proposed).await {
            report(node, &reason);
        }
    }
    let state = member.state();
    // Several members may have proposed a genesis. The secrets show whose was committed.
    if proposed.is_some_and(|genesis| genesis.ring_secret == state.ring_secret().0) {
        let detail = format!("nodes: {}, shards: {}", spec.nodes.len(), state.shards.len());
        let entry = Access::default().entry(Action::ClusterInit, state.name.clone(), detail, node.now());
        record(node.clone(), v1::AuditEntry { principal: "initial_members".to_owned(), ..entry }).await;
    }
}

/// Activates the members that are only reserved, and proposes the genesis command, which it keeps in `proposed`.
async fn initialize(
    node: &Node,
    spec: &ClusterSpec,
    own: &MemberFile,
    proposed: &mut Option<Genesis>,
) -> Result<(), Wait> {
    let (cluster, members) = (own.identity.cluster, all_answered(ask(node, &own.members).await)?);
    if let Some(other) = members.iter().find(|one| one.began && one.cluster != Some(cluster)) {
        return Err(Wait::TwoClusters(node.advertise(), other.address.clone()));
    }
    // A member without a reservation has lost its data. Its ID stays in the cluster until the node is replaced.
    let reserved = (1..).zip(&members).filter(|(_, one)| one.cluster.is_some() && !one.began && !one.joined);
    let activations = reserved.map(|(id, member)| async move {
        let file = MemberFile { identity: Identity { cluster, node: NodeId(id) }, began: false, ..own.clone() };
        assign(node, &file, member, true).await
    });
    join_all(activations).await.into_iter().collect::<Result<(), _>>().map_err(not_yet)?;
    let genesis =
        proposed.get_or_insert_with(|| genesis(node, spec, cluster, own.cluster_name.clone(), &own.members, &members));
    // The caller retries until the state arrives, and the readiness probe says that it is missing.
    let reply = propose(node, &ControlCommand::Genesis(genesis.clone())).await;
    tracing::debug!(?reply, "proposed the genesis command");
    Ok(())
}
