//! Operator calls that change cluster membership, the shards, their placement and their leadership.

use quorate_core::{NodeId, ShardId};
use quorate_proto::{rpc, v1};

use super::Admin;
use super::call::Idempotency;
use crate::error::Error;

/// A request to remove a node from the cluster, for [`Admin::node_remove`].
///
/// ```
/// use quorate_client::{NodeId, admin::NodeRemoval};
/// let removal = NodeRemoval { node: NodeId(3), heir: Some(NodeId(4)), ..NodeRemoval::default() };
/// assert!(!removal.undo);
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeRemoval {
    /// The node to remove. It does not have to be running.
    pub node: NodeId,
    /// The node that takes over the replicas. By default each goes to the node with the fewest.
    pub heir: Option<NodeId>,
    /// Cancels a removal in progress, so that the node stays in the cluster.
    pub undo: bool,
}

/// The result of [`Admin::start_node_removal`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StartedRemoval {
    /// A node that takes over replicas although it has too little memory for them. Only the removal of a node that is down
    /// goes ahead in that case.
    pub short_of_memory: Option<NodeId>,
}

impl Admin {
    /// Removes a node from the cluster, and returns once the removal is committed. The node's replicas then move to
    /// other nodes in the background, provided that there are nodes to take them. When it has no replicas left, the
    /// node disappears from the [status](Self::status) and its process exits.
    ///
    /// ```no_run
    /// # async fn f(admin: quorate_client::admin::Admin) -> Result<(), quorate_client::Error> {
    /// use quorate_client::{NodeId, admin::NodeRemoval};
    /// admin.node_remove(NodeRemoval { node: NodeId(3), ..NodeRemoval::default() }).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// - [`ErrorKind::NotFound`](crate::ErrorKind::NotFound) if the node does not exist.
    /// - [`ErrorKind::Invalid`](crate::ErrorKind::Invalid) if `heir` is not another member of the cluster.
    /// - [`ErrorKind::Conflict`](crate::ErrorKind::Conflict) if the node is the only one, or a Raft group would serve
    ///   worse whichever node took its place, or the node is running and the others lack the memory for its replicas.
    pub async fn node_remove(&self, removal: NodeRemoval) -> Result<(), Error> {
        self.start_node_removal(removal).await.map(drop)
    }

    /// Like [`node_remove`](Self::node_remove), and returns the cluster's warnings.
    ///
    /// # Errors
    /// Fails like [`node_remove`](Self::node_remove).
    pub async fn start_node_removal(&self, removal: NodeRemoval) -> Result<StartedRemoval, Error> {
        let request = v1::NodeRemoveRequest {
            node: removal.node.0,
            heir: removal.heir.map_or(0, |heir| heir.0),
            undo: removal.undo,
        };
        let node = self.call(Idempotency::Idempotent, request, rpc::admin::NODE_REMOVE).await?.short_of_memory;
        Ok(StartedRemoval { short_of_memory: (node != 0).then_some(NodeId(node)) })
    }

    /// Shuts a node down gracefully, as SIGTERM does: it transfers its leaderships, finishes the requests in flight and
    /// exits. With `force`, it does so even if a shard then serves worse.
    ///
    /// ```no_run
    /// # async fn f(admin: quorate_client::admin::Admin) -> Result<(), quorate_client::Error> {
    /// admin.node_drain(quorate_client::NodeId(3), false).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// - [`ErrorKind::NotFound`](crate::ErrorKind::NotFound) if the node does not exist.
    /// - [`ErrorKind::Conflict`](crate::ErrorKind::Conflict) if a shard would lose its quorum, or depend on a sick node.
    pub async fn node_drain(&self, node: NodeId, force: bool) -> Result<(), Error> {
        let request = v1::NodeDrainRequest { node: node.0, force };
        // Not idempotent: a supervisor may have restarted the node before a retry arrives.
        self.call(Idempotency::NonIdempotent, request, rpc::admin::NODE_DRAIN).await?;
        Ok(())
    }

    /// Moves a shard's replica from one node to another, and returns once the move is committed. The move has finished
    /// when [`moving_to`](super::ShardStatus::moving_to) is empty.
    ///
    /// ```no_run
    /// # async fn f(admin: quorate_client::admin::Admin) -> Result<(), quorate_client::Error> {
    /// use quorate_client::{NodeId, ShardId};
    /// admin.shard_move(ShardId(7), NodeId(1), NodeId(4)).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// - [`ErrorKind::NotFound`](crate::ErrorKind::NotFound) if the shard does not exist.
    /// - [`ErrorKind::Invalid`](crate::ErrorKind::Invalid) if `from` has no replica of the shard, or `to` already has
    ///   one.
    /// - [`ErrorKind::Conflict`](crate::ErrorKind::Conflict) if the shard is already moving, if `to` is not a member or
    ///   is unreachable, or if the shard would lose its quorum or depend on a sick node.
    pub async fn shard_move(&self, shard: ShardId, from: NodeId, to: NodeId) -> Result<(), Error> {
        let request = v1::ShardMoveRequest { shard: shard.0, from: from.0, to: to.0 };
        self.call(Idempotency::NonIdempotent, request, rpc::admin::SHARD_MOVE).await?;
        Ok(())
    }

    /// Gives half of a shard's keys to a new shard, and returns once clients can use that shard. Its ID, `new_shard`,
    /// must be [`next_shard`](super::ClusterStatus::next_shard), so a repeated call splits only once. Shards cannot be
    /// merged again.
    ///
    /// ```no_run
    /// # async fn f(admin: quorate_client::admin::Admin) -> Result<(), quorate_client::Error> {
    /// admin.shard_split(quorate_client::ShardId(2), admin.status().await?.next_shard()).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// - [`ErrorKind::NotFound`](crate::ErrorKind::NotFound) if the shard does not exist.
    /// - [`ErrorKind::Conflict`](crate::ErrorKind::Conflict) if another split is in progress or
    ///   has taken the ID, and while the shard is moving or has a replica that is down or behind.
    ///
    /// After any other error, the split may have started. It then finishes by itself.
    pub async fn shard_split(&self, shard: ShardId, new_shard: ShardId) -> Result<(), Error> {
        if new_shard.0 == 0 {
            return Err(Error::invalid("the ID of the new shard cannot be 0"));
        }
        let request = v1::ShardSplitRequest { shard: shard.0, child: new_shard.0 };
        self.call(Idempotency::Idempotent, request, rpc::shards::SPLIT).await?;
        Ok(())
    }

    /// Transfers the leadership of a shard to its replica on node `to`, and returns once that replica leads. Shard 0 is
    /// the control group.
    ///
    /// ```no_run
    /// # async fn f(admin: quorate_client::admin::Admin) -> Result<(), quorate_client::Error> {
    /// use quorate_client::{NodeId, ShardId};
    /// admin.transfer_leader(ShardId(7), NodeId(2)).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// - [`ErrorKind::NotFound`](crate::ErrorKind::NotFound) if the shard does not exist.
    /// - [`ErrorKind::Invalid`](crate::ErrorKind::Invalid) if `to` has no replica of the shard, or is not a member.
    /// - [`ErrorKind::Conflict`](crate::ErrorKind::Conflict) if `to` does not become the leader.
    pub async fn transfer_leader(&self, shard: ShardId, to: NodeId) -> Result<(), Error> {
        let request = v1::LeaderTransferRequest { shard: shard.0, to: to.0 };
        self.call(Idempotency::Idempotent, request, rpc::admin::LEADER_TRANSFER).await?;
        Ok(())
    }
}
