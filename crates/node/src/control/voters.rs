//! Selects the control group's voters. All other nodes are learners.
//!
//! The target voter set depends only on the control state:
//!
//! - The count is odd: an even count tolerates no more failures than one voter fewer, and needs a larger quorum. The
//!   exception is a cluster of two, where both nodes vote so that committed state is on two disks.
//! - Voters are spread evenly over zones, and their count is reduced if one zone would otherwise hold a majority. Ties
//!   go to the lowest node IDs, so that a joining node changes little.
//! - A leaving node stays a voter while it holds replicas and has no replacement, so that the control group never
//!   tolerates fewer failures than the shards do.
//! - A lost node stays a voter only if too few others are left.
//!
//! The leader moves toward the target with [`ControlState::next_voters`], which takes reachability into account. The
//! target may be reached late or never, so code that needs a majority, such as the cluster clock, must ask the Raft
//! group for its current voters.
//!
//! Invariant: the voter set changes only if a majority of the new set is reachable. If reachability stays the same, one
//! step reaches a fixed point.

use std::collections::BTreeSet;

use quorate_core::NodeId;

use super::state::ControlState;
use super::topology::{NodeInfo, spread};
use crate::caps;

impl ControlState {
    /// Returns the control group's target voter set.
    pub fn control_voters(&self) -> BTreeSet<NodeId> {
        self.voters_among(|_| true)
    }

    /// Returns the next voter set, given the `current` voters and a test for whether a node is reachable.
    ///
    /// An unreachable node is never promoted. An unreachable voter keeps its vote unless it is leaving or lost, because
    /// it may be back soon.
    pub fn next_voters(&self, current: &BTreeSet<NodeId>, is_reachable: impl Fn(NodeId) -> bool) -> BTreeSet<NodeId> {
        let next = self.voters_among(|node| current.contains(&node) || is_reachable(node));
        let live = next.iter().filter(|node| is_reachable(**node)).count();
        let stays = |node: &NodeId| self.live_members().any(|member| member.id == *node);
        // If no voter is leaving and the set does not grow, postpone the change until all new voters are reachable.
        // Otherwise the quorum would depend on one more specific node.
        let can_wait = next.len() <= current.len() && current.iter().all(stays);
        let required_live = if can_wait { next.len() } else { next.len() / 2 + 1 };
        let min_voters = self.control_voters().len().min(caps::DEFAULT_REPLICAS as usize);
        if live >= required_live && next.len() >= min_voters { next } else { current.clone() }
    }

    /// Returns the target voter set, considering only the nodes that pass the filter.
    fn voters_among(&self, is_candidate: impl Fn(NodeId) -> bool) -> BTreeSet<NodeId> {
        let members: Vec<&NodeInfo> = self.live_members().filter(|node| is_candidate(node.id)).collect();
        let replica_target = self.replicas.max(caps::DEFAULT_REPLICAS) as usize;
        let missing = replica_target.saturating_sub(members.len());
        let leaving = self.nodes.values().filter(|node| node.is_leaving() && is_candidate(node.id));
        let lost = self.members().filter(|node| self.lost.contains(&node.id) && is_candidate(node.id));
        let still_needed: Vec<&NodeInfo> =
            leaving.filter(|node| self.shards_of(node.id).next().is_some()).chain(lost).take(missing).collect();
        let count = match (members.len() + still_needed.len()).min(caps::CONTROL_VOTERS) {
            even if even > 2 && even.is_multiple_of(2) => even - 1,
            count => count,
        };
        let mut voters: Vec<&NodeInfo> = spread(members, count).into_iter().chain(still_needed).take(count).collect();
        if is_in_one_zone(&voters) && !is_in_one_zone(&voters[..replica_target.min(count)]) {
            voters.truncate(replica_target);
        }
        voters.into_iter().map(|node| node.id).collect()
    }
}

/// Returns whether a majority of `nodes` is in a single zone.
fn is_in_one_zone(nodes: &[&NodeInfo]) -> bool {
    nodes.iter().any(|node| nodes.iter().filter(|other| other.shares_zone(node)).count() * 2 > nodes.len())
}

#[cfg(test)]
mod tests {
    use super::super::MembershipState;
    use quorate_core::{HashRange, ShardId};

    use super::super::topology::ShardInfo;
    use super::*;

    /// Builds a state from a list of nodes: `1` is a member, `2b` is a member in zone b, `3-` is leaving, and `4.` is
    /// leaving and holds no replica.
    fn cluster(nodes: &str, replicas: u32) -> ControlState {
        let mut state = ControlState { replicas, ..ControlState::default() };
        let mut held = Vec::new();
        for node in nodes.split_whitespace() {
            let (id, rest) = node.split_at(1);
            let (id, zone) = (NodeId(id.parse().unwrap()), rest.trim_end_matches(['-', '.']));
            let mut info = NodeInfo::new(id, format!("node-{}:7600", id.0), zone.to_owned());
            if zone != rest {
                info.standing = MembershipState::Leaving { heir: None };
            }
            if !rest.ends_with('.') {
                held.push(id);
            }
            state.nodes.insert(id, info);
        }
        state.shards.push(ShardInfo::new(ShardId(1), HashRange::WHOLE, held));
        state
    }

    fn ids(text: &str) -> BTreeSet<NodeId> {
        text.split_whitespace().map(|id| NodeId(id.parse().unwrap())).collect()
    }

    #[test]
    fn voter_count_is_odd_and_spread_over_zones() {
        let cases = [
            ("1", 3, "1"),
            ("1 2", 3, "1 2"),
            ("1 2 3", 3, "1 2 3"),
            ("1 2 3 4", 3, "1 2 3"),
            ("1 2 3 4", 5, "1 2 3"),
            ("1 2 3 4 5", 3, "1 2 3 4 5"),
            ("1 2 3 4 5 6", 3, "1 2 3 4 5"),
            // With three zones, no zone holds a majority of the voters, unless it also holds a majority of each shard's
            // replicas.
            ("1a 2a 3b 4c", 3, "1 3 4"),
            ("1a 2a 3a 4b 5c", 3, "1 4 5"),
            ("1a 2a 3a 4b 5c", 5, "1 2 3 4 5"),
            ("1a 2a 3a 4b 5b", 3, "1 2 3 4 5"),
            ("1a 2a 3a 4b 5b 6c 7c", 3, "1 2 4 5 6"),
            ("1a 2a 3a 4b 5b 6b 7c 8c 9c", 3, "1 2 4 5 7"),
            // A leaving node votes until it is replaced or holds no replica.
            ("1 2 3-", 3, "1 2 3"),
            ("1 2 3- 4", 3, "1 2 4"),
            ("1 2 3.", 3, "1 2"),
            ("1 2- 3-", 3, "1 2 3"),
            ("1 2 3 4-", 3, "1 2 3"),
            ("1 2 3 4 5-", 3, "1 2 3"),
            // With five replicas, the shards tolerate two failures, so the control group must too.
            ("1 2 3 4 5-", 5, "1 2 3 4 5"),
            ("1 2 3 4 5- 6", 5, "1 2 3 4 6"),
            ("1 2 3 4-", 5, "1 2 3"),
        ];
        for (nodes, replicas, voters) in cases {
            assert_eq!(cluster(nodes, replicas).control_voters(), ids(voters), "{nodes}, {replicas} replicas");
        }
    }

    #[test]
    fn reachable_voter_is_never_replaced_by_an_unreachable_node() {
        // Columns: nodes, current voters, unreachable nodes, expected next voters.
        let cases = [
            // An optional change is postponed while one of the new voters is unreachable.
            ("1 2 3 4", "1 2 3", "3", "1 2 3"),
            ("1a 2a 3b 4c", "1 2 3", "3", "1 2 3"),
            ("1a 2a 3b 4c", "1 2 3", "", "1 3 4"),
            ("1a 2a 3a 4b 5c", "1 2 3 4 5", "4", "1 2 3 4 5"),
            // With five nodes, promoting the two new ones improves fault tolerance.
            ("1 2 3 4 5", "1 2 3", "3", "1 2 3 4 5"),
            ("1 2 3 4 5", "1 2 3", "3 5", "1 2 3"),
            // A dead, leaving voter is replaced, unless its replacement is unreachable too.
            ("1 2 3- 4", "1 2 3", "3", "1 2 4"),
            ("1 2 3- 4", "1 2 3", "3 4", "1 2 3"),
            ("1 2 3. 4", "1 2 3", "3 4", "1 2 3"),
            ("1 2 3 4 5- 6", "1 2 3 4 5", "5 6", "1 2 3"),
            // A node is removed while another voter is unreachable.
            ("1 2 3- 4", "1 2 3", "1", "1 2 4"),
            ("1 2 3- 4", "1 2 3", "1 4", "1 2 3"),
            ("1 2 3 4 5-", "1 2 3 4 5", "1 2", "1 2 3 4 5"),
            // A node is promoted only once it is reachable.
            ("1 2", "1", "2", "1"),
            ("1 2", "1", "", "1 2"),
            // A node that returns regains its vote, and a restarting voter keeps its vote.
            ("1 2 3 4", "1 2 4", "", "1 2 3"),
            ("1 2 3 4 5 6", "1 2 3 4 5", "2", "1 2 3 4 5"),
        ];
        for (nodes, current, unreachable, next) in cases {
            let unreachable = ids(unreachable);
            let voters = cluster(nodes, 3).next_voters(&ids(current), |node| !unreachable.contains(&node));
            assert_eq!(voters, ids(next), "{nodes}: voters {current}, unreachable {unreachable:?}");
        }
    }

    #[test]
    fn next_voters_converges_and_keeps_a_reachable_majority() {
        for nodes in ["1a 2a 3b 4c", "1 2 3- 4 5", "1a 2a 3a 4b 5- 6c", "1a 2a 3a 4b 5c", "1 2- 3. 4-"] {
            for replicas in [3, 5] {
                let state = cluster(nodes, replicas);
                let all: Vec<NodeId> = state.nodes.keys().copied().collect();
                let some = |bits: u32| all.iter().enumerate().filter(move |(at, _)| (bits >> *at) & 1 == 1);
                let sets: Vec<BTreeSet<NodeId>> =
                    (0..1 << all.len()).map(|bits| some(bits).map(|(_, node)| *node).collect()).collect();
                for (current, live) in sets.iter().flat_map(|current| sets.iter().map(move |live| (current, live))) {
                    let is_reachable = |node: NodeId| live.contains(&node);
                    let next = state.next_voters(current, is_reachable);
                    let case = format!(
                        "{nodes}, {replicas} replicas: voters {current:?} and reachable {live:?} gave {next:?}"
                    );
                    assert!(next == *current || next.intersection(live).count() * 2 > next.len(), "{case}");
                    assert_eq!(state.next_voters(&next, is_reachable), next, "{case}");
                    assert!(live.len() < all.len() || next == state.control_voters(), "{case}");
                }
            }
        }
    }
}
