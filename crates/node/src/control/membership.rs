//! Applies the commands that add and remove nodes and move shards.
//!
//! ```text
//!  node:   AddNode ─► joining ─ NodeArrived ─► member ─ RemoveNode ─► leaving ─ ForgetNode ─► removed (ID retired)
//!          member ─ NodeLost ─► member whose replicas are rebuilt elsewhere ─ NodeReturned ─► member
//!  shard:  stable ─ PlaceShard ─► moving: old and new replicas run ─ ShardPlaced ─► stable: old replicas stop
//! ```
//!
//! Every command is idempotent: the node that drives a change may crash partway, and its successor repeats the current
//! step.

use std::collections::BTreeSet;

use quorate_core::{NodeId, ShardId};

use super::command::ControlCommand;
use super::refusal::ControlRefusal;
use super::state::{ControlAnswer, ControlState};
use super::topology::{MembershipState, NodeInfo, ShardInfo};
use crate::caps;

type Answer = Result<ControlAnswer, ControlRefusal>;

impl ControlState {
    pub(super) fn change_members(&mut self, command: ControlCommand) -> Answer {
        match command {
            ControlCommand::AddNode { address, zone } => self.add_node(address, zone),
            ControlCommand::NodeArrived(node) => {
                let info = self.node_mut(node)?;
                if info.standing == MembershipState::Joining {
                    info.standing = MembershipState::Member;
                }
                Ok(ControlAnswer::Done)
            }
            ControlCommand::RemoveNode { node, heir, undo } => self.remove_node(node, heir, undo),
            ControlCommand::ForgetNode(node) => self.forget_node(node),
            ControlCommand::NodeLost(node) => {
                if self.node_mut(node)?.standing != MembershipState::Joining {
                    self.lost.insert(node);
                }
                Ok(ControlAnswer::Done)
            }
            ControlCommand::NodeReturned(node) => {
                self.lost.remove(&node);
                Ok(ControlAnswer::Done)
            }
            ControlCommand::PlaceShard(shard, replicas) => self.place_shard(shard, replicas),
            ControlCommand::ShardPlaced(shard, replicas) => {
                let info = self.shard_mut(shard)?;
                // Ignore the completion of a move that a newer `PlaceShard` has superseded.
                if info.replicas == replicas {
                    info.leaving.clear();
                    info.moving = false;
                }
                Ok(ControlAnswer::Done)
            }
            ControlCommand::SplitShard { shard, child } => self.start_split(shard, child),
            ControlCommand::ShardSplit(child) => {
                if self.splits.pending.is_some_and(|split| split.child == child) {
                    self.finish_split();
                }
                Ok(ControlAnswer::Done)
            }
            _ => Err(ControlRefusal::Invalid("the command is not a membership change".to_owned())),
        }
    }

    fn add_node(&mut self, address: String, zone: String) -> Answer {
        if !self.is_initialized() {
            return Err(ControlRefusal::Conflict("the cluster is not initialized yet".to_owned()));
        }
        if self.nodes.len() >= caps::NODES {
            return Err(ControlRefusal::Conflict(format!("a cluster has at most {} nodes", caps::NODES)));
        }
        // Ignore leaving nodes: one may be dead, and its replacement may reuse its address.
        match self.nodes.values_mut().find(|node| node.address == address && !node.is_leaving()) {
            Some(node) if node.standing == MembershipState::Joining => {
                node.zone = zone;
                return Ok(ControlAnswer::Node(node.id));
            }
            Some(node) => {
                let id = node.id;
                return Err(ControlRefusal::Conflict(format!(
                    "{address} is {id}'s address, and the node there has an empty data directory. It has lost {id}'s \
                     votes and acknowledged writes, so it cannot rejoin as {id}: mount the original data directory \
                     (never an older copy) if it still exists, or run `quorate node remove {id}`; this node then \
                     joins with a new ID. The setting `rejoin` does that by itself"
                )));
            }
            None => {}
        }
        let exhausted = || ControlRefusal::Conflict("node IDs are exhausted: create a new cluster".to_owned());
        let mut last = self.last_node;
        if quorate_core::planted!(NodeIdReused) {
            last = self.nodes.keys().next_back().copied().unwrap_or_default();
        }
        let id = NodeId(last.0.checked_add(1).ok_or_else(exhausted)?);
        self.last_node = id;
        self.nodes.insert(id, NodeInfo { standing: MembershipState::Joining, ..NodeInfo::new(id, address, zone) });
        Ok(ControlAnswer::Node(id))
    }

    fn remove_node(&mut self, node: NodeId, heir: Option<NodeId>, undo: bool) -> Answer {
        if let Some(heir) = heir
            && (heir == node || !self.members().any(|member| member.id == heir))
        {
            return Err(ControlRefusal::Invalid(format!(
                "{heir} cannot take over {node}'s replicas: the replacement must be a different, active member"
            )));
        }
        let others = self.members().filter(|member| member.id != node).count();
        let info = self.node_mut(node)?;
        match (info.standing, undo) {
            (MembershipState::Joining, true) => {}
            (MembershipState::Joining, false) => self.delete_node(node),
            (_, true) => info.standing = MembershipState::Member,
            (_, false) if others == 0 => {
                return Err(ControlRefusal::Conflict(format!(
                    "cannot remove {node}: it is the only member; start another node with `--join` first"
                )));
            }
            (_, false) => info.standing = MembershipState::Leaving { heir },
        }
        Ok(ControlAnswer::Done)
    }

    fn forget_node(&mut self, node: NodeId) -> Answer {
        let Some(info) = self.nodes.get(&node) else { return Ok(ControlAnswer::Done) };
        if !info.is_leaving() || self.shards_of(node).next().is_some() {
            return Err(ControlRefusal::Conflict(format!(
                "cannot forget {node}: it is not leaving, or still holds replicas"
            )));
        }
        self.delete_node(node);
        Ok(ControlAnswer::Done)
    }

    fn delete_node(&mut self, node: NodeId) {
        self.nodes.remove(&node);
        self.lost.remove(&node);
    }

    fn place_shard(&mut self, shard: ShardId, replicas: Vec<NodeId>) -> Answer {
        let chosen: BTreeSet<NodeId> = replicas.iter().copied().collect();
        if chosen.is_empty() || chosen.len() != replicas.len() {
            return Err(ControlRefusal::Invalid(format!(
                "{shard} needs at least one replica, and each must be on a different node"
            )));
        }
        if self.splits.is_splitting(shard) {
            return Err(ControlRefusal::Conflict(format!("{shard} is being split; move it when that has finished")));
        }
        let members: BTreeSet<NodeId> = self.members().map(|node| node.id).collect();
        let info = self.shard_mut(shard)?;
        if let Some(outsider) = replicas.iter().find(|node| !members.contains(node) && !info.replicas.contains(node)) {
            return Err(ControlRefusal::Conflict(format!(
                "{outsider} is not an active member, so it cannot hold {shard}"
            )));
        }
        if info.replicas == replicas {
            return Ok(ControlAnswer::Done);
        }
        info.leaving = info.holders().filter(|node| !chosen.contains(node)).collect();
        info.replicas = replicas;
        (info.moving, info.moved) = (true, true);
        Ok(ControlAnswer::Done)
    }

    fn node_mut(&mut self, node: NodeId) -> Result<&mut NodeInfo, ControlRefusal> {
        let none = || ControlRefusal::NotFound(format!("the cluster has no {node}; list the nodes to see their IDs"));
        self.nodes.get_mut(&node).ok_or_else(none)
    }

    pub(super) fn shard_mut(&mut self, shard: ShardId) -> Result<&mut ShardInfo, ControlRefusal> {
        let none = || ControlRefusal::NotFound(format!("the cluster has no {shard}; list the shards to see their IDs"));
        self.shards.iter_mut().find(|info| info.id == shard).ok_or_else(none)
    }
}

impl NodeInfo {
    /// Returns whether the node is being removed from the cluster.
    pub fn is_leaving(&self) -> bool {
        matches!(self.standing, MembershipState::Leaving { .. })
    }
}

#[cfg(test)]
mod tests {
    use super::super::command::COMMANDS_VERSION;
    use super::super::state::tests::sample_state;
    use super::*;

    fn add(state: &mut ControlState, address: &str) -> ControlAnswer {
        state.apply(ControlCommand::AddNode { address: address.into(), zone: String::new() })
    }

    fn remove(state: &mut ControlState, node: u64) -> ControlAnswer {
        state.apply(ControlCommand::RemoveNode { node: NodeId(node), heir: None, undo: false })
    }

    #[test]
    fn node_ids_are_never_reused() {
        let mut state = sample_state();
        assert_eq!(add(&mut state, "node-4:7600"), ControlAnswer::Node(NodeId(4)));
        assert_eq!(add(&mut state, "node-4:7600"), ControlAnswer::Node(NodeId(4)), "an unfinished join keeps its ID");
        assert!(!state.members().any(|node| node.id == NodeId(4)));
        state.apply(ControlCommand::NodeArrived(NodeId(4)));
        assert_eq!(state.members().count(), 4);
        assert!(matches!(add(&mut state, "node-4:7600"), ControlAnswer::Refused(ControlRefusal::Conflict(_))));
        // Once a node is leaving, a new node may reuse its address.
        remove(&mut state, 4);
        assert_eq!(add(&mut state, "node-4:7600"), ControlAnswer::Node(NodeId(5)));
        assert_eq!(state.apply(ControlCommand::ForgetNode(NodeId(4))), ControlAnswer::Done);
        assert_eq!(add(&mut state, "node-6:7600"), ControlAnswer::Node(NodeId(6)));
        assert_eq!(ControlState::decode(&state.encode(), COMMANDS_VERSION), Ok(state));
    }

    #[test]
    fn shard_moves_in_two_steps() {
        let mut state = sample_state();
        add(&mut state, "node-4:7600");
        let to = vec![NodeId(4), NodeId(2), NodeId(3)];
        let place = ControlCommand::PlaceShard(ShardId(1), to.clone());
        assert!(matches!(state.apply(place.clone()), ControlAnswer::Refused(_)), "node 4 has not completed its join");
        state.apply(ControlCommand::NodeArrived(NodeId(4)));
        let epoch = state.epoch;
        assert_eq!(state.apply(place), ControlAnswer::Done);
        assert!(state.epoch > epoch);
        let shard = state.shard(ShardId(1)).unwrap();
        assert_eq!((shard.holders().count(), shard.moving, shard.moved), (4, true, true));
        // Completing a different placement does not end this move.
        let before = vec![NodeId(1), NodeId(2), NodeId(3)];
        state.apply(ControlCommand::ShardPlaced(ShardId(1), before));
        assert!(state.shard(ShardId(1)).unwrap().moving);
        state.apply(ControlCommand::ShardPlaced(ShardId(1), to.clone()));
        let shard = state.shard(ShardId(1)).unwrap();
        assert_eq!((shard.replicas.clone(), shard.holders().count(), shard.moving), (to, 3, false));
    }

    #[test]
    fn node_is_forgotten_only_when_it_holds_no_replicas() {
        let mut state = sample_state();
        assert_eq!(remove(&mut state, 3), ControlAnswer::Done);
        assert!(matches!(state.apply(ControlCommand::ForgetNode(NodeId(3))), ControlAnswer::Refused(_)));
        assert_eq!(state.control_voters(), [1, 2, 3].map(NodeId).into(), "two voters would tolerate no failure");
        let mut others = state.clone();
        add(&mut others, "node-4:7600");
        others.apply(ControlCommand::NodeArrived(NodeId(4)));
        assert_eq!(others.control_voters(), [1, 2, 4].map(NodeId).into());
        state.apply(ControlCommand::RemoveNode { node: NodeId(3), heir: None, undo: true });
        assert_eq!(state.control_voters().len(), 3);
        assert!(matches!(remove(&mut state, 9), ControlAnswer::Refused(ControlRefusal::NotFound(_))));
        remove(&mut state, 1);
        remove(&mut state, 2);
        assert!(matches!(remove(&mut state, 3), ControlAnswer::Refused(ControlRefusal::Conflict(_))));
    }
}
