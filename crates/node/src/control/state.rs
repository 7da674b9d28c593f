//! What the control group holds, and how a command changes it.
//!
//! Pure: no I/O, no clock, no randomness. What a command does depends on the state and the command alone, so every node comes
//! to the same. Secrets and ids were drawn by whoever proposed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::sync;

use quorate_core::{Arc, Epoch, NodeId, PolicyId, PolicySet, PolicyVersion, Ring, RingSecret, ShardId, TableSecret};
use quorate_proto::v1;

use super::command::{ControlCommand, FIRST_EPOCH, Genesis, PutPolicies};
use super::policies::{Change, PolicyRecord, next_set};
use crate::caps;
use crate::identity::ClusterId;

/// A node as the cluster knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeInfo {
    /// Its number.
    pub id: NodeId,
    /// `host:port`, for clients and nodes.
    pub address: String,
    /// Where it stands; empty: nowhere in particular.
    pub zone: String,
    /// Whether it comes or goes.
    pub standing: Standing,
}

impl NodeInfo {
    /// A member.
    pub fn new(id: NodeId, address: String, zone: String) -> NodeInfo {
        NodeInfo { id, address, zone, standing: Standing::Member }
    }

    /// Whether both stand in the same zone, if they stand in any.
    pub(super) fn shares_zone(&self, other: &NodeInfo) -> bool {
        !self.zone.is_empty() && self.zone == other.zone
    }
}

/// What a node is to its cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Standing {
    /// It holds replicas, or may.
    #[default]
    Member,
    /// It was given its number, and has not taken it up.
    Joining,
    /// Its replicas go to others; then it is forgotten.
    Leaving {
        /// Who takes them; none: whoever has the fewest.
        heir: Option<NodeId>,
    },
}

impl Standing {
    /// As the wire has it, with the heir's number.
    pub(crate) fn to_wire(self) -> (i32, u64) {
        match self {
            Standing::Member => (v1::node::Standing::Member.into(), 0),
            Standing::Joining => (v1::node::Standing::Joining.into(), 0),
            Standing::Leaving { heir } => (v1::node::Standing::Leaving.into(), heir.map_or(0, |heir| heir.0)),
        }
    }
}

/// A shard as the cluster places it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardInfo {
    /// Its number.
    pub id: ShardId,
    /// What it owns.
    pub arc: Arc,
    /// Who is to hold it. The first initialises it at its birth, and leads it then.
    pub replicas: Vec<NodeId>,
    /// Who else holds a replica, until the shard's group consists of `replicas`.
    pub leaving: Vec<NodeId>,
    /// Whether the group has yet to go over to `replicas`.
    pub moving: bool,
    /// Whether these are others than it was born with: then its group is there, and is never begun anew.
    pub moved: bool,
}

impl ShardInfo {
    /// A new one.
    pub fn new(id: ShardId, arc: Arc, replicas: Vec<NodeId>) -> ShardInfo {
        ShardInfo { id, arc, replicas, leaving: Vec::new(), moving: false, moved: false }
    }

    /// Who holds a replica, or is about to.
    pub fn holders(&self) -> impl Iterator<Item = NodeId> {
        self.replicas.iter().chain(&self.leaving).copied()
    }

    /// Places a shard: it starts at the node whose turn it is, and goes round, so that zones share its replicas.
    pub(crate) fn place(id: ShardId, arc: Arc, nodes: &[NodeInfo], replicas: usize) -> ShardInfo {
        let turn = (id.0 as usize - 1) % nodes.len();
        let round = nodes[turn..].iter().chain(&nodes[..turn]).collect();
        ShardInfo::new(id, arc, spread(round, replicas).into_iter().map(|node| node.id).collect())
    }
}

/// So many of these nodes, in their order, but for this: first comes whoever has the fewest in its zone of those that came before.
pub(super) fn spread(mut nodes: Vec<&NodeInfo>, count: usize) -> Vec<&NodeInfo> {
    let mut chosen: Vec<&NodeInfo> = Vec::new();
    while chosen.len() < count && !nodes.is_empty() {
        let crowd = |at: &usize| chosen.iter().filter(|other| other.shares_zone(nodes[*at])).count();
        let next = (0..nodes.len()).min_by_key(crowd).unwrap_or(0);
        chosen.push(nodes.remove(next));
    }
    chosen
}

/// Everything that the cluster has agreed on.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct ControlState {
    /// All zeros until the genesis.
    pub cluster_id: [u8; 16],
    /// For people.
    pub name: String,
    /// The topology's number; 0 until the genesis.
    pub epoch: Epoch,
    /// The members.
    pub nodes: BTreeMap<NodeId, NodeInfo>,
    /// By arc, ascending.
    pub shards: Vec<ShardInfo>,
    /// What is in force.
    pub policies: sync::Arc<PolicySet>,
    /// The last policy id that was given.
    pub last_policy: PolicyId,
    /// The latest changes of the policies, oldest first; at most [`caps::POLICY_HISTORY`].
    pub history: VecDeque<PolicyRecord>,
    /// The version of commands that every node knows.
    pub cluster_version: u32,
    /// The last number that was given to a node: none is given twice.
    pub last_node: NodeId,
    /// Replicas that each shard is to have, once there are as many nodes.
    pub replicas: u32,
    pub(super) ring_secret: [u8; 16],
    pub(super) table_secret: [u8; 16],
}

/// Why the control group refused a command. Nothing changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ControlRefusal {
    /// The command itself is wrong.
    #[error("{0}")]
    Invalid(String),
    /// It names something that is not there.
    #[error("{0}")]
    NotFound(String),
    /// It does not fit what is there.
    #[error("{0}")]
    Conflict(String),
}

/// The control group's answer to a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ControlAnswer {
    /// It was done, or had been.
    Done,
    /// The number that a node was given.
    Node(NodeId),
    /// The policies are now at that version.
    Policies {
        /// The version in force.
        version: PolicyVersion,
        /// What became of each policy named.
        changes: Vec<Change>,
    },
    /// It was refused.
    Refused(ControlRefusal),
}

impl fmt::Debug for ControlState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The secrets stay out of logs.
        f.debug_struct("ControlState")
            .field("name", &self.name)
            .field("epoch", &self.epoch)
            .field("nodes", &self.nodes)
            .field("shards", &self.shards)
            .field("policies", &self.policies.version)
            .finish_non_exhaustive()
    }
}

impl ControlState {
    /// Whether the cluster was born.
    pub fn is_born(&self) -> bool {
        self.epoch >= FIRST_EPOCH
    }

    /// Which cluster it is of.
    pub fn cluster(&self) -> ClusterId {
        ClusterId(u128::from_be_bytes(self.cluster_id))
    }

    /// Places keys on the ring.
    pub fn ring_secret(&self) -> RingSecret {
        RingSecret(self.ring_secret)
    }

    /// Places keys in tables.
    pub fn table_secret(&self) -> TableSecret {
        TableSecret(self.table_secret)
    }

    /// Who owns which arc; none before the genesis.
    pub fn ring(&self) -> Option<Ring> {
        Ring::new(self.shards.iter().map(|shard| (shard.arc, shard.id))).ok()
    }

    /// The shard of that number.
    pub fn shard(&self, id: ShardId) -> Option<&ShardInfo> {
        self.shards.iter().find(|shard| shard.id == id)
    }

    /// The shards that a node holds a replica of.
    pub fn shards_of(&self, node: NodeId) -> impl Iterator<Item = &ShardInfo> {
        self.shards.iter().filter(move |shard| shard.holders().any(|holder| holder == node))
    }

    /// The nodes that may hold replicas.
    pub fn members(&self) -> impl Iterator<Item = &NodeInfo> {
        self.nodes.values().filter(|node| node.standing == Standing::Member)
    }

    /// What another cluster begins with that goes on where this one stood, but for its id: its policies, shards and secrets, on other nodes.
    /// Each shard is to have so many replicas, once there are as many.
    pub(crate) fn moved(&self, name: String, nodes: Vec<NodeInfo>, replicas: u32) -> ControlState {
        let place = |shard: &ShardInfo| ShardInfo::place(shard.id, shard.arc, &nodes, replicas as usize);
        let shards = self.shards.iter().map(place).collect();
        ControlState {
            name,
            epoch: Epoch(self.epoch.0 + 1),
            shards,
            last_node: nodes.iter().map(|node| node.id).max().unwrap_or_default(),
            replicas,
            nodes: nodes.into_iter().map(|node| (node.id, node)).collect(),
            ..self.clone()
        }
    }

    /// Applies the next command. Cannot fail: a command that does not fit is refused, the same on every node.
    pub fn apply(&mut self, command: ControlCommand) -> ControlAnswer {
        match command {
            ControlCommand::Genesis(genesis) => self.be_born(genesis),
            ControlCommand::PutPolicies(put) => self.put_policies(&put),
            ControlCommand::RaiseVersion(version) => {
                self.cluster_version = self.cluster_version.max(version);
                ControlAnswer::Done
            }
            change => match self.change_members(change) {
                Ok(answer) => {
                    self.epoch = Epoch(self.epoch.0 + 1);
                    answer
                }
                Err(refusal) => ControlAnswer::Refused(refusal),
            },
        }
    }

    fn be_born(&mut self, genesis: Genesis) -> ControlAnswer {
        if self.is_born() {
            return ControlAnswer::Done;
        }
        if let Err(problem) = check_genesis(&genesis) {
            return ControlAnswer::Refused(ControlRefusal::Invalid(problem));
        }
        let mut shards = genesis.shards;
        shards.sort_by_key(|shard| shard.arc.start);
        let replicas = shards.first().map_or(0, |shard| shard.replicas.len() as u32).max(genesis.replicas);
        *self = ControlState {
            cluster_id: genesis.cluster_id,
            name: genesis.name,
            epoch: FIRST_EPOCH,
            last_node: genesis.nodes.iter().map(|node| node.id).max().unwrap_or_default(),
            replicas,
            nodes: genesis.nodes.into_iter().map(|node| (node.id, node)).collect(),
            shards,
            cluster_version: genesis.version,
            ring_secret: genesis.ring_secret,
            table_secret: genesis.table_secret,
            ..ControlState::default()
        };
        ControlAnswer::Done
    }

    fn put_policies(&mut self, put: &PutPolicies) -> ControlAnswer {
        let (set, last_policy, changes) = match next_set(&self.policies, self.last_policy, put) {
            Ok(next) => next,
            Err(refusal) => return ControlAnswer::Refused(refusal),
        };
        let version = set.version;
        if version > self.policies.version {
            self.history.push_back(PolicyRecord::new(version, put.at, &changes));
            while self.history.len() > caps::POLICY_HISTORY {
                self.history.pop_front();
            }
            self.policies = sync::Arc::new(set);
            self.last_policy = last_policy;
        }
        ControlAnswer::Policies { version, changes }
    }

    /// What a change would do, without doing it.
    ///
    /// # Errors
    /// Why it would be refused.
    pub fn preview(&self, put: &PutPolicies) -> Result<Vec<Change>, ControlRefusal> {
        next_set(&self.policies, self.last_policy, put).map(|(_, _, changes)| changes)
    }
}

/// What is wrong with a genesis, if anything is.
fn check_genesis(genesis: &Genesis) -> Result<(), String> {
    let nodes: BTreeSet<NodeId> = genesis.nodes.iter().map(|node| node.id).collect();
    if nodes.is_empty() || nodes.len() != genesis.nodes.len() || nodes.contains(&NodeId(0)) {
        return Err("the nodes of a new cluster are numbered from 1, each once".to_owned());
    }
    check_ring(&genesis.shards)?;
    for shard in &genesis.shards {
        let replicas: BTreeSet<NodeId> = shard.replicas.iter().copied().collect();
        if replicas.is_empty() || replicas.len() != shard.replicas.len() || !replicas.is_subset(&nodes) {
            return Err(format!("the replicas of {} are not nodes of the cluster, each once", shard.id));
        }
    }
    Ok(())
}

/// What is wrong with the arcs and the ids of the shards that a cluster begins with, if anything is.
pub(crate) fn check_ring(shards: &[ShardInfo]) -> Result<(), String> {
    Ring::new(shards.iter().map(|shard| (shard.arc, shard.id)))
        .map_err(|error| format!("the shards do not make a ring: {error}"))?;
    let ids: BTreeSet<ShardId> = shards.iter().map(|shard| shard.id).collect();
    if ids.len() != shards.len() || ids.contains(&ShardId(0)) {
        return Err("the shards of a new cluster are numbered from 1, each once".to_owned());
    }
    Ok(())
}

#[cfg(test)]
pub(crate) mod tests {
    use quorate_core::{Algorithm, Policy, Span};

    use super::super::command::COMMANDS_VERSION;
    use super::*;

    /// Three nodes and two shards.
    pub(crate) fn genesis() -> Genesis {
        let node = |id| NodeInfo::new(NodeId(id), format!("node-{id}:7600"), format!("z{id}"));
        let half = u64::MAX / 2;
        let shard = |id, start, end_inclusive| {
            ShardInfo::new(ShardId(id), Arc { start, end_inclusive }, (1..=3).map(NodeId).collect())
        };
        Genesis {
            version: COMMANDS_VERSION,
            cluster_id: [5; 16],
            name: "quorate".into(),
            nodes: (1..=3).map(node).collect(),
            shards: vec![shard(1, 0, half), shard(2, half + 1, u64::MAX)],
            ring_secret: [77; 16],
            table_secret: [88; 16],
            replicas: 3,
        }
    }

    /// A born state with a few policies and their history.
    pub(crate) fn lived() -> ControlState {
        let mut state = ControlState::default();
        assert_eq!(state.apply(ControlCommand::Genesis(genesis())), ControlAnswer::Done);
        for i in 0..3 {
            let policy = Policy::new(format!("p{i}"), Algorithm::FixedWindow { limit: i, window: Span(1_000_000) });
            let put = PutPolicies { policies: vec![policy], ..PutPolicies::default() };
            assert!(matches!(state.apply(ControlCommand::PutPolicies(put)), ControlAnswer::Policies { .. }));
        }
        state
    }

    #[test]
    fn a_cluster_is_born_once() {
        let mut state = ControlState::default();
        assert!(!state.is_born() && state.ring().is_none());
        state.apply(ControlCommand::Genesis(genesis()));
        assert!(state.is_born() && state.ring().is_some());
        let other = Genesis { name: "other".into(), ring_secret: [1; 16], ..genesis() };
        let before = state.clone();
        assert_eq!(state.apply(ControlCommand::Genesis(other)), ControlAnswer::Done);
        assert_eq!(state, before);
    }

    #[test]
    fn a_genesis_that_cannot_be_is_refused() {
        let mut bad = vec![Genesis { nodes: vec![], ..genesis() }, Genesis { shards: vec![], ..genesis() }];
        let mut twins = genesis();
        twins.nodes[1].id = NodeId(1);
        let mut stranger = genesis();
        stranger.shards[0].replicas.push(NodeId(9));
        let mut twice = genesis();
        twice.shards[0].replicas.push(NodeId(1));
        let mut same = genesis();
        same.shards[1].id = ShardId(1);
        bad.extend([twins, stranger, twice, same]);
        for genesis in bad {
            let mut state = ControlState::default();
            let answer = state.apply(ControlCommand::Genesis(genesis));
            assert!(matches!(answer, ControlAnswer::Refused(ControlRefusal::Invalid(_))), "{answer:?}");
            assert!(!state.is_born());
        }
    }

    #[test]
    fn the_history_is_bounded() {
        let mut state = lived();
        for i in 0..2 * caps::POLICY_HISTORY as u64 {
            let policy = Policy::new("p", Algorithm::FixedWindow { limit: i, window: Span(1_000_000) });
            let put = PutPolicies { policies: vec![policy], ..PutPolicies::default() };
            state.apply(ControlCommand::PutPolicies(put));
        }
        assert_eq!(state.history.len(), caps::POLICY_HISTORY);
        assert_eq!(state.history.back().unwrap().version, state.policies.version);
    }

    #[test]
    fn replicas_go_round_and_spread_over_zones() {
        let node = |id, zone: &str| NodeInfo::new(NodeId(id), format!("n{id}:1"), zone.into());
        let nodes = [node(1, "a"), node(2, "a"), node(3, "b"), node(4, "c")];
        let ring = Ring::even(4);
        let placed: Vec<Vec<u64>> = ring
            .arcs()
            .iter()
            .map(|&(arc, id)| ShardInfo::place(id, arc, &nodes, 3).replicas.iter().map(|node| node.0).collect())
            .collect();
        assert_eq!(placed, [vec![1, 3, 4], vec![2, 3, 4], vec![3, 4, 1], vec![4, 1, 3]]);
        let two_zones = ["a", "a", "a", "b", "b"].into_iter().zip(1..).map(|(zone, id)| node(id, zone));
        let shard = ShardInfo::place(ShardId(1), Arc::WHOLE, &two_zones.collect::<Vec<_>>(), 4);
        assert_eq!(shard.replicas, [1, 4, 2, 5].map(NodeId), "neither zone has more than it must");
        let two = [node(1, "a"), node(2, "a")];
        assert_eq!(
            ShardInfo::place(ShardId(2), Arc { start: 0, end_inclusive: 1 }, &two, 2).replicas,
            [NodeId(2), NodeId(1)]
        );
    }

    #[test]
    fn a_cluster_that_goes_on_on_fewer_nodes_still_wants_its_replicas() {
        let alone = lived().moved("other".into(), vec![NodeInfo::new(NodeId(1), "a:1".into(), String::new())], 3);
        assert_eq!((alone.replicas, alone.shards[0].replicas.clone()), (3, vec![NodeId(1)]));
    }

    #[test]
    fn secrets_do_not_print() {
        assert!(!format!("{:?}", lived()).contains("77, 77"));
    }
}
