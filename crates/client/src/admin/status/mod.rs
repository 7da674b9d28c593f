//! The status of a cluster, its nodes, shards and replicas, converted from protobuf to plain Rust types.

mod partition;
mod security;

use std::time::Duration;

use quorate_core::{Epoch, Index, NodeId, PolicyVersion, ShardId, ShardVersion, Stamp, Term};
use quorate_proto::{rpc, v1};
use tokio::time::Instant;

pub use self::security::{AuthMode, InsecureCaller, SecurityStatus};
use super::Admin;
use super::call::{Answer, Idempotency, hedge_delay};
use super::memory::{BudgetStatus, MemoryPressure};
use super::problem::{NodeProblem, UnreachableCause};
use crate::error::Error;
use crate::transport::grpc;
use crate::transport::rpc::encode;

/// The cluster's status.
///
/// ```no_run
/// # async fn f(admin: quorate_client::admin::Admin) -> Result<(), quorate_client::Error> {
/// let status = admin.status().await?;
/// let without: Vec<_> = status.shards.iter().filter(|shard| shard.leader.is_none()).collect();
/// println!("{} shards, {} without a leader", status.shards.len(), without.len());
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClusterStatus {
    /// The cluster ID, 16 bytes.
    pub cluster_id: Vec<u8>,
    /// The cluster name.
    pub name: String,
    /// The version of the topology.
    pub epoch: Epoch,
    /// The version of the policy set, according to the control group.
    pub policy_version: PolicyVersion,
    /// The status of every node.
    pub nodes: Vec<NodeStatus>,
    /// The status of every shard.
    pub shards: Vec<ShardStatus>,
    /// The status of the control group, whose shard ID is 0.
    pub control: Option<ShardStatus>,
    /// The cluster version, which [`Admin::cluster_upgrade`] raises. 0 if the responding node has no cluster state.
    pub cluster_version: u32,
    /// The time at which the last backup was confirmed, if there has been one.
    pub last_backup: Option<Stamp>,
}

/// A node's status.
///
/// ```no_run
/// # fn f(status: quorate_client::admin::ClusterStatus) {
/// for node in status.nodes.iter().filter(|node| !node.reachable) {
///     println!("{} is down: {}", node.id, node.problem);
/// }
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeStatus {
    /// The node ID.
    pub id: NodeId,
    /// The node's `host:port`.
    pub address: String,
    /// The node's zone, or empty if none is configured.
    pub zone: String,
    /// Whether the node responded, to its peers or to this client. If not, the fields after `problem` are empty.
    pub reachable: bool,
    /// The reason why the node is unreachable, or empty if it is reachable.
    pub problem: String,
    /// The software version that the node runs.
    pub version: String,
    /// The time since the node started.
    pub uptime: Duration,
    /// The number of shards that the node leads.
    pub leads: u32,
    /// The node's local clock minus the cluster clock, in microseconds.
    pub clock_offset_us: i64,
    /// The size of the node's log in bytes, for all Raft groups together.
    pub log_bytes: u64,
    /// The status of every replica on the node.
    pub replicas: Vec<ReplicaStatus>,
    /// Whether the node is a full member, joining or leaving.
    pub standing: MembershipState,
    /// The newest cluster version that the node supports.
    pub commands_version: u32,
    /// Problems that need an operator's attention, such as a nearly full disk or clock skew.
    pub warnings: Vec<String>,
    /// Notices for the operator that do not affect the node's health, such as a zone that was changed only in the
    /// node's settings.
    pub advice: Vec<String>,
    /// Whether the node is shutting down and transferring its leaderships.
    pub stops: bool,
    /// The cause behind `problem`. `None` if the node is reachable.
    pub unreachable_cause: Option<UnreachableCause>,
    /// The entries of `warnings` with their codes.
    pub warning_details: Vec<NodeProblem>,
    /// The entries of `advice` with their codes, like `warning_details`.
    pub advice_details: Vec<NodeProblem>,
    /// The state of TLS and authentication. `None` if the node has no certificate or is unreachable.
    pub security: Option<SecurityStatus>,
    /// The policies and principals that are at or near their share of a memory budget in the node's replicas: for each
    /// budget, up to 8 of the most urgent.
    pub memory_pressure: Vec<MemoryPressure>,
    /// The number of entries that `memory_pressure` omits.
    pub memory_pressure_unlisted: u32,
    /// The time that a sync of the node's log takes, apart from single stalls, if the node reports it.
    pub sync_latency: Option<Duration>,
    /// The usual deadline of the checks that the node has recently decided, if there were any and it reports them.
    pub usual_deadline: Option<Duration>,
}

/// A node's membership state in its cluster.
///
/// ```
/// use quorate_client::admin::MembershipState;
/// assert_eq!(MembershipState::Leaving.as_str(), "leaving");
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum MembershipState {
    /// The node is a full member.
    #[default]
    Member,
    /// The node has been assigned an ID but has not finished joining.
    Joining,
    /// The node's replicas are moving to other nodes, after which it is removed.
    Leaving,
}

impl MembershipState {
    /// Returns the variant's name in lowercase.
    pub fn as_str(self) -> &'static str {
        match self {
            MembershipState::Member => "member",
            MembershipState::Joining => "joining",
            MembershipState::Leaving => "leaving",
        }
    }
}

/// A shard's status.
///
/// ```no_run
/// # fn f(status: quorate_client::admin::ClusterStatus) {
/// for shard in &status.shards {
///     println!("{}: {:?} leads in {}", shard.id, shard.leader, shard.term);
/// }
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ShardStatus {
    /// The shard ID.
    pub id: ShardId,
    /// The first hash of the shard's range on the ring.
    pub first: u64,
    /// The last hash of the shard's range, inclusive.
    pub last: u64,
    /// The shard's leader, if one is known.
    pub leader: Option<NodeId>,
    /// The leader's Raft term.
    pub term: Term,
    /// The status of every replica of the shard.
    pub replicas: Vec<ReplicaStatus>,
    /// The nodes that will hold the shard's replicas when the current move finishes. Empty if the shard is not moving.
    pub moving_to: Vec<NodeId>,
    /// The new shard that a split in progress will add.
    pub splitting_into: Option<ShardId>,
    /// The shard that this one was split from.
    pub parent: Option<ShardId>,
}

/// A replica's status.
///
/// ```no_run
/// # fn f(replica: quorate_client::admin::ReplicaStatus) {
/// println!("{} entries behind", replica.last_index.0 - replica.applied_index.0);
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReplicaStatus {
    /// The shard ID, or 0 for the control group.
    pub shard: ShardId,
    /// The node that holds the replica.
    pub node: NodeId,
    /// The leader, according to this replica.
    pub leader: Option<NodeId>,
    /// The replica's current Raft term.
    pub term: Term,
    /// The index of the last entry in the replica's log.
    pub last_index: Index,
    /// The highest index that the replica knows to be committed.
    pub commit_index: Index,
    /// The highest index that the replica has applied.
    pub applied_index: Index,
    /// The last index included in the replica's latest snapshot.
    pub snapshot_index: Index,
    /// The size of the replica's log in bytes.
    pub log_bytes: u64,
    /// The number of keys for which the replica holds state.
    pub keys: u64,
    /// The version of the policy set that the replica enforces.
    pub policy_version: PolicyVersion,
    /// The replica's logical time.
    pub stamp: Stamp,
    /// A 16-byte digest of the replica's state. Replicas with the same applied index have the same digest.
    pub digest: Vec<u8>,
    /// The number of open sessions.
    pub sessions: u64,
    /// Whether the replica is a voter rather than a learner.
    pub voter: bool,
    /// On the leader: the other voters that have not responded recently or are far behind in the log.
    pub lagging: Vec<NodeId>,
    /// The reason why the replica is not working, or empty if it is healthy.
    pub problem: String,
    /// The used share of the key capacity, in percent. A policy reaches [its share](MemoryPressure) below 100.
    pub keys_percent: u32,
    /// The used share of the memory budget for sliding logs and reservations, in percent.
    pub sliding_logs_percent: u32,
    /// The used share of the fuller budget of records, in percent: request IDs and idempotency keys, or handles.
    pub idempotency_percent: u32,
    /// The memory budgets.
    pub budgets: Vec<BudgetStatus>,
    /// The total number of keys of enforced policies that were evicted because the shard was full. Each may have been
    /// granted its full limit again.
    pub evicted: u64,
}

/// Decodes an optional node ID, where 0 means none.
fn node(id: u64) -> Option<NodeId> {
    (id != 0).then_some(NodeId(id))
}

impl Admin {
    /// Returns the status of every node and shard.
    ///
    /// A node in a minority partition reports all the others as down, so the status is that of a node which knows the
    /// control group's leader, if an endpoint does. If that node cannot reach another, the remaining endpoints are asked
    /// too. A node that responds there has the [warning](NodeStatus::warnings) `partitioned`, and its replicas count as
    /// down.
    ///
    /// # Errors
    /// [`ErrorKind::Unavailable`](crate::ErrorKind::Unavailable) if no node responds.
    pub async fn status(&self) -> Result<ClusterStatus, Error> {
        let deadline = Instant::now() + self.deadline;
        let mut status = self.majority_status(deadline).await?;
        if has_control_leader(&status) {
            self.add_partitioned_nodes(&mut status, deadline).await;
        }
        Ok(ClusterStatus::from_proto(status))
    }

    /// Returns the status of a node that knows the control group's leader, or else of any node.
    async fn majority_status(&self, deadline: Instant) -> Result<v1::ClusterStatusResponse, Error> {
        let call = || grpc::request(encode(rpc::admin::CLUSTER_STATUS, &v1::ClusterStatusRequest {}));
        let first = self.run_rounds(Idempotency::ReadOnly, call()).await?;
        let answered = first.address;
        let mut first: v1::ClusterStatusResponse = first.decode()?;
        if has_control_leader(&first) {
            return Ok(first);
        }
        let mut others = self.endpoints_in_order();
        others.retain(|address| *address != answered);
        while let Some(address) = others.pop_front() {
            // Limit each attempt, so that a hanging node leaves time for the rest.
            let until = Instant::now() + hedge_delay(deadline, others.len());
            let Some(Ok(other)) = self.attempt(address, until, until, call()).await.map(Answer::decode) else {
                continue;
            };
            if has_control_leader(&other) {
                return Ok(other);
            }
            if first.cluster_id.is_empty() && !other.cluster_id.is_empty() {
                first = other;
            }
        }
        Ok(first)
    }
}

/// Returns whether the reporting node reaches a majority of the control group that has a leader.
fn has_control_leader(status: &v1::ClusterStatusResponse) -> bool {
    status.control.as_ref().is_some_and(|control| control.leader != 0)
}

impl ClusterStatus {
    /// Returns the ID that the next [split](super::Admin::shard_split), or the one in progress, gives to its new shard.
    pub fn next_shard(&self) -> ShardId {
        ShardId(self.shards.iter().map(|shard| shard.id.0).max().unwrap_or_default().saturating_add(1))
    }

    /// Converts a node's response. Not part of the public API: it exists for this repository's own tools.
    #[doc(hidden)]
    pub fn from_proto(status: v1::ClusterStatusResponse) -> Self {
        let cluster_version = cluster_version(&status);
        let version = ShardVersion::for_cluster(cluster_version);
        ClusterStatus {
            cluster_version,
            last_backup: status.nodes.iter().map(|node| node.last_backup_us).max().filter(|us| *us > 0).map(Stamp),
            cluster_id: status.cluster_id.to_vec(),
            name: status.name,
            epoch: Epoch(status.epoch),
            policy_version: PolicyVersion(status.policy_version),
            nodes: status.nodes.into_iter().map(|node| NodeStatus::from_proto(node, version)).collect(),
            shards: status.shards.into_iter().map(|shard| ShardStatus::from_proto(shard, version)).collect(),
            control: status.control.map(|shard| ShardStatus::from_proto(shard, version)),
        }
    }
}

/// Returns the highest cluster version that any node has applied, or 0 if the responding node is in no cluster.
fn cluster_version(status: &v1::ClusterStatusResponse) -> u32 {
    let nodes = status.nodes.iter().filter(|node| node.reachable && !status.cluster_id.is_empty());
    nodes.map(|node| node.cluster_version).max().unwrap_or(0)
}

impl MembershipState {
    fn from_proto(standing: v1::node::Standing) -> Self {
        match standing {
            v1::node::Standing::Member => MembershipState::Member,
            v1::node::Standing::Joining => MembershipState::Joining,
            v1::node::Standing::Leaving => MembershipState::Leaving,
        }
    }
}

impl NodeStatus {
    fn from_proto(status: v1::NodeStatus, version: ShardVersion) -> Self {
        NodeStatus {
            standing: MembershipState::from_proto(status.standing()),
            id: NodeId(status.id),
            address: status.address,
            zone: status.zone,
            reachable: status.reachable,
            problem: status.problem,
            version: status.version,
            uptime: Duration::from_micros(status.uptime_us),
            leads: status.leads,
            clock_offset_us: status.clock_offset_us,
            log_bytes: status.log_bytes,
            replicas: status.replicas.into_iter().map(|replica| ReplicaStatus::from_proto(replica, version)).collect(),
            commands_version: status.commands_version,
            warnings: status.warnings,
            advice: status.advice,
            stops: status.stops,
            security: status.security.and_then(SecurityStatus::from_proto),
            memory_pressure: status.memory_pressure.into_iter().filter_map(MemoryPressure::from_proto).collect(),
            sync_latency: (status.sync_us > 0).then(|| Duration::from_micros(status.sync_us)),
            usual_deadline: (status.deadline_us > 0).then(|| Duration::from_micros(status.deadline_us)),
            memory_pressure_unlisted: status.memory_pressure_unlisted,
            unreachable_cause: UnreachableCause::from_code(&status.problem_code),
            warning_details: status.warning_details.into_iter().map(NodeProblem::from_proto).collect(),
            advice_details: status.advice_details.into_iter().map(NodeProblem::from_proto).collect(),
        }
    }
}

impl ShardStatus {
    fn from_proto(status: v1::ShardStatus, version: ShardVersion) -> Self {
        ShardStatus {
            id: ShardId(status.id),
            first: status.first,
            last: status.last,
            leader: node(status.leader),
            term: Term(status.term),
            replicas: status.replicas.into_iter().map(|replica| ReplicaStatus::from_proto(replica, version)).collect(),
            moving_to: status.moving_to.into_iter().map(NodeId).collect(),
            splitting_into: (status.splitting_into > 0).then_some(ShardId(status.splitting_into)),
            parent: (status.parent > 0).then_some(ShardId(status.parent)),
        }
    }
}

impl ReplicaStatus {
    fn from_proto(status: v1::ReplicaStatus, version: ShardVersion) -> Self {
        ReplicaStatus {
            shard: ShardId(status.shard),
            node: NodeId(status.node),
            leader: node(status.leader),
            term: Term(status.term),
            last_index: Index(status.last_index),
            commit_index: Index(status.commit_index),
            applied_index: Index(status.applied_index),
            snapshot_index: Index(status.snapshot_index),
            log_bytes: status.log_bytes,
            keys: status.keys,
            policy_version: PolicyVersion(status.policy_version),
            stamp: Stamp(status.stamp_us),
            digest: status.digest.to_vec(),
            sessions: status.sessions,
            voter: status.voter,
            lagging: status.lagging.into_iter().map(NodeId).collect(),
            problem: status.problem,
            keys_percent: status.keys_percent,
            sliding_logs_percent: status.sliding_logs_percent,
            idempotency_percent: status.idempotency_percent,
            budgets: BudgetStatus::from_proto(&status.budgets, version),
            evicted: status.evicted,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_version_is_the_highest_that_a_node_reports() {
        let node = |cluster_version| v1::NodeStatus { reachable: true, cluster_version, ..Default::default() };
        let nodes = vec![node(7), node(8)];
        let status = v1::ClusterStatusResponse { cluster_id: vec![1; 16].into(), nodes, ..Default::default() };
        assert_eq!(ClusterStatus::from_proto(status).cluster_version, 8);
        assert_eq!(ClusterStatus::from_proto(v1::ClusterStatusResponse::default()).cluster_version, 0);
    }
}
