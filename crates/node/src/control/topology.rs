//! The control state's entries for nodes and shards, and the initial placement of a shard's replicas.

use quorate_core::{HashRange, NodeId, ShardId};
use quorate_proto::v1;

/// A node's entry in the control state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeInfo {
    /// The node's ID.
    pub id: NodeId,
    /// The `host:port` that clients and other nodes connect to.
    pub address: String,
    /// The node's zone, or empty if it has none.
    pub zone: String,
    /// Whether the node is joining, a member or leaving.
    pub standing: MembershipState,
}

impl NodeInfo {
    /// Creates the entry of an active member.
    pub fn new(id: NodeId, address: String, zone: String) -> NodeInfo {
        NodeInfo { id, address, zone, standing: MembershipState::Member }
    }

    /// Returns whether both nodes are in the same zone. Nodes without a zone share none.
    pub(super) fn shares_zone(&self, other: &NodeInfo) -> bool {
        !self.zone.is_empty() && self.zone == other.zone
    }
}

/// A node's stage in the membership life cycle.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MembershipState {
    /// The node is an active member and may hold replicas.
    #[default]
    Member,
    /// The node has been assigned an ID but has not completed its join.
    Joining,
    /// The node's replicas are moving to other nodes, after which it is removed.
    Leaving {
        /// The preferred target for the node's replicas. If `None`, each goes to the node with the fewest replicas.
        heir: Option<NodeId>,
    },
}

impl MembershipState {
    /// Returns the protobuf enum value and the ID of the replacement node (0 if none).
    pub(crate) fn to_wire(self) -> (i32, u64) {
        match self {
            MembershipState::Member => (v1::node::Standing::Member.into(), 0),
            MembershipState::Joining => (v1::node::Standing::Joining.into(), 0),
            MembershipState::Leaving { heir } => (v1::node::Standing::Leaving.into(), heir.map_or(0, |heir| heir.0)),
        }
    }
}

/// A shard's entry in the control state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardInfo {
    /// The shard's ID.
    pub id: ShardId,
    /// The range of the ring that the shard owns.
    pub arc: HashRange,
    /// The nodes assigned to hold the shard. For a new shard, the first one initializes the Raft group and becomes its
    /// leader.
    pub replicas: Vec<NodeId>,
    /// Previous replicas, which keep running until the Raft membership equals `replicas`.
    pub leaving: Vec<NodeId>,
    /// Whether the Raft membership change to `replicas` is still pending.
    pub moving: bool,
    /// Whether the shard has ever been moved, or comes from a split. If so, its Raft group exists and must never be initialized again.
    pub moved: bool,
}

impl ShardInfo {
    /// Creates the entry of a shard that has never moved.
    pub fn new(id: ShardId, arc: HashRange, replicas: Vec<NodeId>) -> ShardInfo {
        ShardInfo { id, arc, replicas, leaving: Vec::new(), moving: false, moved: false }
    }

    /// Returns the nodes that hold a replica or are about to receive one.
    pub fn holders(&self) -> impl Iterator<Item = NodeId> {
        self.replicas.iter().chain(&self.leaving).copied()
    }

    /// Returns the shard's share of the ring, as a fraction of 2^24 that is at least 1.
    pub(crate) fn weight(&self) -> u64 {
        ((self.arc.end_inclusive - self.arc.start) >> 40) + 1
    }

    /// Chooses a new shard's replicas round-robin, starting at an offset given by the shard ID and spreading them over
    /// zones.
    pub(crate) fn place(id: ShardId, arc: HashRange, nodes: &[NodeInfo], replicas: usize) -> ShardInfo {
        let turn = (id.0 as usize - 1) % nodes.len();
        let round = nodes[turn..].iter().chain(&nodes[..turn]).collect();
        ShardInfo::new(id, arc, spread(round, replicas).into_iter().map(|node| node.id).collect())
    }
}

/// Selects `count` nodes. Each pick is the earliest node whose zone has the fewest nodes selected so far.
pub(super) fn spread(mut nodes: Vec<&NodeInfo>, count: usize) -> Vec<&NodeInfo> {
    let mut chosen: Vec<&NodeInfo> = Vec::new();
    while chosen.len() < count && !nodes.is_empty() {
        let zone_peers = |at: &usize| chosen.iter().filter(|other| other.shares_zone(nodes[*at])).count();
        let next = (0..nodes.len()).min_by_key(zone_peers).unwrap_or(0);
        chosen.push(nodes.remove(next));
    }
    chosen
}
