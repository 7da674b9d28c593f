//! The admin service's interface to the node that it runs on.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use quorate_core::{GroupId, Index, NodeId, ShardId, Stamp};
use quorate_proto::v1::{self, peer_request::Kind};
use tonic::Status;

use super::turn::Turn;
use crate::control::{ControlAnswer, ControlCommand, ControlState};
use crate::raft::{Leadership, ProposeError};
use crate::transport::{CallError, SnapshotOut};

/// The operations that the admin service needs from the node that it runs on.
#[tonic::async_trait]
pub trait Cluster: Send + Sync + 'static {
    /// Returns this node's ID, or `None` if it is in no cluster.
    fn me(&self) -> Option<NodeId>;
    /// Returns this node's copy of the control state, or `None` until it has applied the genesis command.
    fn state(&self) -> Option<Arc<ControlState>>;
    /// Returns the control group's leadership.
    fn leadership(&self) -> Leadership;
    /// Returns whether this node leads the control group, and has applied all that was committed before this call.
    fn confirm_leadership(&self) -> BoxFuture<'static, bool> {
        Box::pin(std::future::ready(self.leadership().is_self))
    }
    /// Returns whether this node has just started, and has not caught up with the control group yet.
    fn is_starting(&self) -> bool {
        false
    }
    /// Returns false if this node's control state may lack changes that are older than an election timeout.
    fn is_up_to_date(&self) -> bool {
        true
    }
    /// Returns false if calls to `node` are known to fail or to be late.
    fn is_responsive(&self, _node: NodeId) -> bool {
        true
    }
    /// Proposes a command to the control group. Fails unless this node is its leader.
    async fn propose(&self, command: ControlCommand) -> Result<ControlAnswer, ProposeError>;
    /// Calls another node, and waits at most `timeout` for the response.
    fn call(
        &self,
        node: NodeId,
        kind: Kind,
        body: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>>;
    /// Fetches from `node`, which may be this node, a snapshot of `group` that covers the index `at_least`. Returns
    /// `None` if that node has none yet; it then starts to create one.
    fn snapshot(
        &self,
        node: NodeId,
        group: GroupId,
        at_least: Index,
    ) -> BoxFuture<'static, Result<Option<SnapshotOut>, CallError>>;
    /// Returns this node's own status.
    fn status(&self) -> v1::NodeStatus;
    /// Measures this node's disk, so that its next status is recent even if the cluster is idle.
    async fn probe_disk(&self) {}
    /// Returns this node's claim to judge a drain, a removal or a move.
    fn turn(&self) -> &Turn;
    /// Records the number of clients in the whole cluster, and the groups of them that have policy patterns.
    fn record_clients(&self, total: u64, groups: Vec<v1::ClientGroup>);
    /// Returns the cluster clock's current time.
    fn now(&self) -> Stamp;
    /// Changes the membership of a shard that this node leads to `replicas`. Returns whether the change is complete.
    async fn go_over(&self, shard: ShardId, replicas: &[NodeId]) -> Result<bool, String>;
    /// Transfers the leadership of a group that this node leads to its replica on `heir`.
    async fn hand_over_to(&self, group: GroupId, heir: NodeId) -> Result<(), String>;
    /// Sets whether this node's status reports that it is stopping.
    fn say_it_stops(&self, stops: bool);
    /// Starts a graceful shutdown: this node transfers its leaderships and stops.
    fn drain(&self);
    /// Bootstraps a cluster from nodes that are in none.
    async fn found(&self, request: v1::ClusterInitRequest) -> Result<v1::ClusterInitResponse, Status>;
}
