//! [`Topology`]: the public view of the cluster's nodes, shards and leaders.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_core::{Epoch, NodeId, PolicyId, ShardId, Term};

/// The cluster's nodes and shards, as last reported to the client. Returned by
/// [`Client::topology`](crate::Client::topology).
///
/// # Examples
///
/// ```
/// # async fn f(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
/// let topology = client.topology();
/// let (nodes, shards) = (topology.nodes.len(), topology.shards.len());
/// println!("{} ({}): {nodes} nodes, {shards} shards", topology.cluster_name, topology.epoch);
/// # Ok(()) }
/// # quorate_client::testing::example(f);
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Topology {
    /// The cluster's ID: 16 random bytes, chosen when it was created.
    pub cluster_id: Vec<u8>,
    /// The cluster's human-readable name.
    pub cluster_name: String,
    /// The version of this topology. A leader change does not increase it.
    pub epoch: Epoch,
    /// All nodes of the cluster.
    pub nodes: Vec<NodeInfo>,
    /// All shards, sorted by hash range. Together they cover the ring.
    pub shards: Vec<ShardInfo>,
    /// The nodes' estimate of the number of live clients, including this one once it has made a call, or 0 if unknown.
    /// It errs on the high side: a crashed client counts for another hour, and large numbers are rounded up.
    ///
    /// A client with policy patterns counts only under the policies that match. This is then the highest number under
    /// any policy that this client may use.
    pub live_clients: u64,
    /// The number of clients under each policy where it is not `live_clients`.
    pub(crate) policy_clients: Arc<BTreeMap<PolicyId, u64>>,
}

/// A node in a [`Topology`].
///
/// # Examples
///
/// ```
/// # async fn f(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
/// for node in &client.topology().nodes {
///     println!("{} at {} in {}", node.id, node.address, node.zone);
/// }
/// # Ok(()) }
/// # quorate_client::testing::example(f);
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeInfo {
    /// The node's ID.
    pub id: NodeId,
    /// The node's address, as `host:port`.
    pub address: String,
    /// The node's zone, or an empty string if none is set.
    pub zone: String,
}

/// A shard in a [`Topology`].
///
/// # Examples
///
/// ```
/// # async fn f(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
/// for shard in &client.topology().shards {
///     println!("{} is led by {:?}", shard.id, shard.leader);
/// }
/// # Ok(()) }
/// # quorate_client::testing::example(f);
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ShardInfo {
    /// The shard's ID.
    pub id: ShardId,
    /// The first key hash that the shard owns.
    pub first: u64,
    /// The last key hash that the shard owns, inclusive.
    pub last: u64,
    /// The nodes that hold a replica of the shard.
    pub replicas: Vec<NodeId>,
    /// The shard's leader, if the client knows one.
    pub leader: Option<NodeId>,
    /// The Raft term that `leader` refers to.
    pub term: Term,
}

impl Topology {
    /// Returns the number of clients that share `policy` in an outage, or 0 if this client has no share.
    pub(crate) fn clients_of(&self, policy: PolicyId) -> u64 {
        self.policy_clients.get(&policy).map_or(self.live_clients, |clients| self.live_clients.min(*clients))
    }

    /// Returns the shard with the given ID, if there is one.
    pub fn shard(&self, id: ShardId) -> Option<&ShardInfo> {
        self.shards.iter().find(|shard| shard.id == id)
    }

    /// Returns the node with the given ID, if there is one.
    pub fn node(&self, id: NodeId) -> Option<&NodeInfo> {
        self.nodes.iter().find(|node| node.id == id)
    }
}
