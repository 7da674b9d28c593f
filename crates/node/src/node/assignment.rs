//! Changes a node's assignment to a cluster, in two phases.
//!
//! A node is first *reserved*: it saves its identity in the member file, but has no log and does not vote. It is then
//! *activated*: it creates its log and starts as a member. A reservation can be replaced, but an activation is
//! permanent. Both [`bootstrap`](super::bootstrap) and [`join`](super::join) use these phases.

use std::io;
use std::sync::Arc;

use futures::future::{BoxFuture, FutureExt};
use quorate_client::task;
use quorate_core::NodeId;
use quorate_proto::v1;
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;

use super::Node;
use super::failure::Failure;
use super::member_file::MemberFile;
use crate::caps;
use crate::identity::{ClusterId, Identity};
use crate::settings::is_advertisable;

/// The reason why a node rejected an assignment to a cluster.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AssignError {
    /// The request is malformed or meant for a different node.
    #[error("{0}")]
    Invalid(String),
    /// The node has a conflicting assignment or none to activate, has restarted, or its disk failed.
    #[error("{0}")]
    Taken(String),
}

/// The reason why a node cannot be reserved or activated.
#[derive(Debug, thiserror::Error)]
pub(super) enum MembershipError {
    #[error("{address} is already {current}, and cannot become {requested}")]
    AlreadyMember { address: String, current: Identity, requested: Identity },
    #[error("{address} is already reserved as {current}, and cannot become {requested}")]
    AlreadyReserved { address: String, current: Identity, requested: Identity },
    #[error(
        "{address} is not a member of cluster {cluster}, although that running cluster lists a node at this \
        address: its data directory was emptied or replaced. The node's votes and acknowledged writes are lost, so \
        its ID cannot be reused; the cluster keeps working while each shard has a majority of its replicas. Mount \
        the original data directory if it still exists, but never an older copy; otherwise run \
        `quorate node remove`, and start this node with `--join`"
    )]
    DataLost { address: String, cluster: ClusterId },
    #[error(transparent)]
    Disk(#[from] io::Error),
    #[error(transparent)]
    Start(Failure),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

impl Node {
    /// Handles a bootstrap coordinator's `Assign` call: reserves this node for a cluster, or activates it if
    /// `request.begin` is set.
    ///
    /// # Errors
    ///
    /// Fails if the request is invalid or meant for another node, or conflicts with this node's assignment.
    pub async fn assign(&self, request: v1::AssignRequest) -> Result<(), AssignError> {
        if ![0, self.process].contains(&request.process) {
            return Err(AssignError::Taken(format!("{} has restarted since it was identified", self.advertise())));
        }
        let begin = request.begin;
        let member_file = assign_from_wire(request).map_err(|problem| AssignError::Invalid(problem.to_owned()))?;
        let own = self.advertise();
        let requested = member_file
            .members_with_ids()
            .find(|(node, _)| *node == member_file.identity.node)
            .map(|(_, address)| address);
        if requested != Some(&own) {
            let requested = requested.cloned().unwrap_or_default();
            return Err(AssignError::Invalid(format!(
                "the new cluster lists this node as {requested}, but this node advertises {own}"
            )));
        }
        let done = if begin { self.adopt(member_file).await } else { self.reserve(member_file).await };
        done.map_err(|error| AssignError::Taken(error.to_string()))
    }

    /// Saves `member_file` as the node's reservation. Idempotent.
    ///
    /// An existing reservation is replaced only by one for the same nodes with a lower cluster ID, so that exactly one
    /// of two concurrent bootstraps wins.
    ///
    /// # Errors
    ///
    /// Fails if the node is already a member or has a reservation that takes precedence, or the disk fails.
    pub(super) async fn reserve(&self, member_file: MemberFile) -> Result<(), MembershipError> {
        let guard = Arc::clone(&self.assignment_lock).lock_owned().await;
        match self.member_file() {
            Some(current) if current.is_same_assignment(&member_file) => return Ok(()),
            Some(current)
                if current.began
                    || !current.has_same_members(&member_file)
                    || current.identity.cluster < member_file.identity.cluster =>
            {
                return Err(self.conflict(&current, &member_file));
            }
            _ => {}
        }
        let (disk, reservation) = (self.env.disk.clone(), self.reservation.clone());
        let reserve = async move {
            member_file.save(&disk).await?;
            reservation.send_replace(Some(member_file));
            Ok::<_, MembershipError>(())
        };
        run_to_completion(guard, reserve.boxed()).await
    }

    /// Activates the node's reservation, which must equal `member_file`. During a bootstrap, the caller must have seen
    /// all members reserved.
    ///
    /// # Errors
    ///
    /// Fails if the reservation is missing or has been replaced, or the member cannot start.
    pub(super) async fn begin(&self, member_file: &MemberFile) -> Result<(), MembershipError> {
        let guard = Arc::clone(&self.assignment_lock).lock_owned().await;
        match self.member_file() {
            Some(current) if !current.is_same_assignment(member_file) => Err(self.conflict(&current, member_file)),
            None => Err(self.data_lost(member_file)),
            Some(current) if current.began => Ok(()),
            Some(current) => self.start_member(current, guard).await,
        }
    }

    /// Activates this node in a cluster that is already active elsewhere, replacing any reservation for the same nodes.
    ///
    /// A node without a reservation is rejected: it has lost its data directory, and may have voted before.
    ///
    /// # Errors
    ///
    /// Fails if the node has a conflicting assignment or none, or the member cannot start.
    async fn adopt(&self, member_file: MemberFile) -> Result<(), MembershipError> {
        let guard = Arc::clone(&self.assignment_lock).lock_owned().await;
        match self.member_file() {
            None => Err(self.data_lost(&member_file)),
            Some(current) if current.began && current.is_same_assignment(&member_file) => Ok(()),
            Some(current) if current.began || !current.has_same_members(&member_file) => {
                Err(self.conflict(&current, &member_file))
            }
            Some(_) => self.start_member(member_file, guard).await,
        }
    }

    /// Starts the node as a member, holding the assignment lock until that has finished.
    async fn start_member(&self, member_file: MemberFile, guard: OwnedMutexGuard<()>) -> Result<(), MembershipError> {
        // The caller's reference keeps the `Arc` alive, so the upgrade cannot fail.
        let node = self.me.upgrade().expect("a node is always inside its Arc");
        let start_member = async move { node.become_member(member_file).await.map_err(MembershipError::Start) };
        run_to_completion(guard, start_member.boxed()).await
    }

    /// Handles a call from a member of `cluster` to this node before it is a member itself.
    ///
    /// Only active members make calls, so a bootstrap reservation for that cluster is activated. A joining node is not
    /// activated here: it must send its second `Join` call first, or the cluster would wait for that call forever.
    pub async fn called_by_member_of(&self, cluster: ClusterId) {
        let reservation = self.reservation.borrow().clone();
        if reservation.is_none() {
            self.misdirected.send_replace(Some((cluster, Instant::now())));
        }
        if let Some(member_file) =
            reservation.filter(|reservation| reservation.identity.cluster == cluster && !reservation.joined())
            && let Err(problem) = self.adopt(member_file).await
        {
            tracing::warn!(problem = problem.to_string(), "cannot activate this node's reserved cluster membership");
        }
    }

    fn conflict(&self, current: &MemberFile, requested: &MemberFile) -> MembershipError {
        let is_active = current.began;
        let (address, current, requested) = (self.advertise(), current.identity, requested.identity);
        if is_active {
            MembershipError::AlreadyMember { address, current, requested }
        } else {
            MembershipError::AlreadyReserved { address, current, requested }
        }
    }

    fn data_lost(&self, requested: &MemberFile) -> MembershipError {
        MembershipError::DataLost { address: self.advertise(), cluster: requested.identity.cluster }
    }
}

/// Runs a change of the node's assignment in its own task, which holds the assignment lock until it finishes.
///
/// A slow disk can outlast the caller's timeout. The change then completes anyway, and a retry finds it done.
async fn run_to_completion(
    guard: OwnedMutexGuard<()>,
    change: BoxFuture<'static, Result<(), MembershipError>>,
) -> Result<(), MembershipError> {
    let changed = task::spawn(async move {
        let _guard = guard;
        change.await
    });
    changed.await?
}

/// Builds the `Assign` request that reserves a node, or activates it if `begin` is set.
pub(super) fn assign_to_wire(member_file: &MemberFile, begin: bool) -> v1::AssignRequest {
    v1::AssignRequest {
        cluster_id: member_file.identity.cluster.0.to_be_bytes().to_vec().into(),
        cluster_name: member_file.cluster_name.clone(),
        node_id: member_file.identity.node.0,
        nodes: member_file.members.clone(),
        begin,
        process: 0,
    }
}

/// Validates an `Assign` request and converts it to a member file.
fn assign_from_wire(request: v1::AssignRequest) -> Result<MemberFile, &'static str> {
    let cluster = ClusterId::from_bytes(&request.cluster_id).ok_or("the assigned cluster ID is not 16 bytes long")?;
    let members = request.nodes.len() as u64;
    if !(1..=members).contains(&request.node_id) || request.nodes.len() > caps::NODES {
        return Err("the assigned node ID is not in the new cluster's list of nodes, or the list is too long");
    }
    if !request.nodes.iter().all(|node| is_advertisable(node)) || request.cluster_name.len() > caps::CLUSTER_NAME_BYTES
    {
        return Err("the new cluster's name, or the address of one of its nodes, is invalid");
    }
    Ok(MemberFile {
        identity: Identity { cluster, node: NodeId(request.node_id) },
        cluster_name: request.cluster_name,
        members: request.nodes,
        ids: Vec::new(),
        began: false,
    })
}
