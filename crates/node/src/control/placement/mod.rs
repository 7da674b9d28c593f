//! Plans the next moves of replicas and leaderships from the control state and the nodes' status reports.
//!
//! The planner is a pure function. The control group's leader calls it repeatedly and executes the returned steps, so a
//! new leader resumes any move in progress. The priorities are:
//!
//! 1. Finish moves in progress, or redirect them if a target node is leaving.
//! 2. Move replicas off leaving nodes, and forget those nodes once they hold no replica and no vote.
//! 3. Add replicas to shards that are below the target count, if there are enough nodes.
//! 4. Spread each shard's replicas over zones, then balance the share of the ring that each node holds.
//! 5. Move leaderships to nodes that the ranking puts first, and balance the share of the ring that equally good nodes
//!    lead, even while a move waits for an unreachable node. A node that keeps crashing receives leaderships only after
//!    a growing delay. While the `load` allows it, one node leads all shards instead.
//!
//! `pool` plans the bounds of the memory.
//! `growth` decides when to split. A shard that is being split is not moved. `repair` plans the moves away from lost
//! nodes, and priorities 3 and 4 wait for those.
//!
//! While one replica of a shard is down or lagging, the shard's other replicas stay in place unless their node is
//! leaving: the move's target would be one more node that the shard's quorum depends on.
//!
//! Invariant: each step of priorities 4 and 5 either reduces the number of a shard's replicas that share a zone, or
//! keeps that number and evens out two nodes whose load differs by more than the shard's share. The one exception
//! swaps two nodes' loads, and is followed by such a step. Balancing therefore converges and never oscillates.

mod backoff;
pub(crate) mod growth;
pub(crate) mod headroom;
mod leaders;
pub(crate) mod load;
pub(crate) mod pool;
mod rate;
pub(crate) mod repair;

use std::collections::BTreeMap;

use quorate_core::{NodeId, ShardId};
use quorate_proto::v1;

pub(crate) use self::backoff::CrashBackoff;
pub(crate) use self::leaders::ranking;
use self::load::Leaders;
use super::command::{ControlCommand, node_from_wire};
use super::majority::Majority;
use super::state::ControlState;
use super::topology::{MembershipState, NodeInfo, ShardInfo};
use crate::caps;
use crate::fitness::{LINK_DOWN, Ranking};

/// The codes of the warnings that broken links alone can cause.
const LINK_WARNINGS: [&str; 3] = [LINK_DOWN, "isolated", "network_unstable"];

/// An action for the control group's leader to execute.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Step {
    /// Commit this command in the control group.
    Agree(ControlCommand),
    /// Ask the shard's leader to change its Raft membership to `replicas`, then commit the completion of the move.
    GoOver {
        /// The shard to move.
        shard: ShardId,
        /// The shard's current leader.
        leader: NodeId,
        /// The target replicas.
        replicas: Vec<NodeId>,
    },
    /// Ask a group's leader to transfer its leadership.
    HandOver {
        /// The shard, or 0 for the control group.
        shard: ShardId,
        /// The current leader.
        leader: NodeId,
        /// The target of the transfer.
        to: NodeId,
    },
}

/// Returns the steps to execute next, or an empty list if the cluster is balanced. They follow `ranking`, and give no
/// leadership to a node that `backoff` still holds back.
pub(crate) fn next_steps(
    state: &ControlState,
    status: &v1::ClusterStatusResponse,
    backoff: &CrashBackoff,
    leaders: Leaders,
    ranking: &Ranking,
) -> Vec<Step> {
    let planner = Planner::new(state, status, backoff);
    let mut steps: Vec<Step> = planner.moves_in_progress().collect();
    steps.extend(planner.forget_node());
    // A leaderless shard may be stuck forever, so its move does not count toward the limit.
    let moves = state.shards.iter().filter(|shard| shard.moving && planner.leader(shard.id).is_some()).count();
    if moves < caps::CONCURRENT_MOVES {
        steps.extend(
            planner.placement().map(|(shard, replicas)| Step::Agree(ControlCommand::PlaceShard(shard, replicas))),
        );
    }
    if steps.iter().all(|step| planner.is_blocked(step)) {
        steps.extend(planner.leadership(leaders, ranking).or_else(|| planner.control(ranking)));
    }
    steps
}

impl ControlState {
    /// Returns the number of replicas that each shard should have.
    pub(crate) fn wanted_replicas(&self) -> usize {
        (self.replicas as usize).min(self.members().count())
    }

    /// Returns whether every node holds every shard, so that any of them could lead all.
    pub(crate) fn can_gather_leaders(&self) -> bool {
        self.shards.iter().all(|shard| self.nodes.keys().all(|node| shard.replicas.contains(node)))
    }
}

/// The inputs of one planning round.
struct Planner<'a> {
    state: &'a ControlState,
    status: &'a v1::ClusterStatusResponse,
    nodes: BTreeMap<NodeId, &'a v1::NodeStatus>,
    backoff: &'a CrashBackoff,
}

/// Returns whether moving a shard of this `weight` evens out two nodes whose loads differ by `difference`. The margin
/// absorbs the rounding of weights.
fn evens_out(difference: u64, weight: u64) -> bool {
    difference > weight + weight / 16
}

impl<'a> Planner<'a> {
    fn new(state: &'a ControlState, status: &'a v1::ClusterStatusResponse, backoff: &'a CrashBackoff) -> Self {
        Planner { state, status, nodes: status.nodes.iter().map(|node| (NodeId(node.id), node)).collect(), backoff }
    }

    /// Returns whether the shard has a leader, and is neither being moved nor split.
    fn is_at_rest(&self, shard: &ShardInfo) -> bool {
        !shard.moving && !self.state.splits.is_splitting(shard.id) && self.leader(shard.id).is_some()
    }

    /// Returns the next step of each move in progress whose shard has a leader.
    fn moves_in_progress(&self) -> impl Iterator<Item = Step> {
        let moving = self.state.shards.iter().filter(|shard| shard.moving);
        moving.filter_map(|shard| {
            let leader = self.leader(shard.id)?;
            // A leaving node may be dead and never receive the replica, so redirect the move.
            let mut redirect = self.replace_leaving(shard);
            if quorate_core::planted!(MoveWaitsForRemovedNode) {
                redirect = None;
            }
            if let Some((shard, replicas)) = redirect {
                return Some(Step::Agree(ControlCommand::PlaceShard(shard, replicas)));
            }
            Some(Step::GoOver { shard: shard.id, leader, replicas: shard.replicas.clone() })
        })
    }

    /// Returns whether a step cannot succeed until an unreachable or unhealthy node recovers.
    fn is_blocked(&self, step: &Step) -> bool {
        matches!(step, Step::GoOver { replicas, .. } if replicas.iter().any(|node| !self.is_healthy(*node)))
    }

    /// Returns the shard's replicas with one leaving node replaced, if a replacement exists. An unreachable node is
    /// replaced first: there may be only one replacement, and a reachable node can keep serving meanwhile.
    fn replace_leaving(&self, shard: &ShardInfo) -> Option<(ShardId, Vec<NodeId>)> {
        let leaving = shard.replicas.iter().enumerate().filter(|(_, node)| self.is_leaving(**node));
        let (at, node) = leaving.min_by_key(|(_, node)| self.is_reachable(**node))?;
        let heir = self.replacement_for(shard, *node)?;
        // The heir may have joined after the removal was accepted.
        let can_wait = !shard.moving && !self.is_down(*node);
        if can_wait && headroom::ensure_move_fits(self.state, self.status, shard.id, heir).is_err() {
            return None;
        }
        self.replaced(shard, at, heir)
    }

    /// Returns the shard's replicas without a leaving node that no other could replace, if their number is even. One
    /// replica fewer then tolerates as many failures.
    fn drop_leaving(&self, shard: &ShardInfo) -> Option<(ShardId, Vec<NodeId>)> {
        let leaving = *shard.replicas.iter().find(|node| self.is_leaving(**node))?;
        let is_on_all = self.state.nodes.values().all(|node| node.is_leaving() || shard.replicas.contains(&node.id));
        let others: Vec<NodeId> = shard.replicas.iter().copied().filter(|node| *node != leaving).collect();
        let are_others_up = others.iter().all(|node| self.is_reachable(*node));
        (shard.replicas.len().is_multiple_of(2) && is_on_all && are_others_up).then_some((shard.id, others))
    }

    /// Returns a step that forgets a leaving node that holds no replica and no vote.
    fn forget_node(&self) -> Option<Step> {
        let holds = |node: NodeId| self.state.shards_of(node).next().is_some() || self.is_voter(node);
        let gone = self.state.nodes.values().find(|node| node.is_leaving() && !holds(node.id))?;
        Some(Step::Agree(ControlCommand::ForgetNode(gone.id)))
    }

    /// Returns whether any group's leader still lists the node as a voter. Such a node must not be reported as removed,
    /// because the operator may then take down another node.
    fn is_voter(&self, node: NodeId) -> bool {
        let replicas = self.status.control.iter().chain(&self.status.shards).flat_map(|group| &group.replicas);
        let mut sets = replicas.filter(|replica| replica.leader == replica.node).flat_map(|replica| &replica.voters);
        sets.any(|set| set.nodes.contains(&node.0))
    }

    /// Returns the next shard to move and its new replicas.
    fn placement(&self) -> Option<(ShardId, Vec<NodeId>)> {
        // A shard's membership can only change through its leader.
        let movable = || self.state.shards.iter().filter(|shard| self.is_at_rest(shard));
        let leave = movable().find_map(|shard| self.replace_leaving(shard).or_else(|| self.drop_leaving(shard)));
        if leave.is_some() || self.is_repairing() {
            return leave;
        }
        let wanted = self.state.wanted_replicas();
        let grow = || {
            movable().filter(|shard| self.is_fully_healthy(shard, None)).find_map(|shard| {
                let mut replicas = shard.replicas.clone();
                // Nodes that cannot take a replica yet get one in a later round.
                while replicas.len() < wanted
                    && let Some(node) = self.least_loaded(shard, &replicas, &replicas)
                {
                    replicas.push(node);
                }
                (replicas.len() > shard.replicas.len()).then_some((shard.id, replicas))
            })
        };
        grow().or_else(|| self.balance_replicas(movable().collect()))
    }

    /// Returns the best move of a single replica: one that reduces zone sharing within its shard, or else one to a node
    /// with a lower load that does not increase zone sharing.
    fn balance_replicas(&self, movable: Vec<&ShardInfo>) -> Option<(ShardId, Vec<NodeId>)> {
        let mut best: Option<((usize, u64), ShardId, Vec<NodeId>)> = None;
        for shard in movable {
            let replicas = shard.replicas.iter().enumerate();
            for (at, from) in replicas.filter(|(_, from)| self.is_fully_healthy(shard, Some(**from))) {
                let others: Vec<NodeId> = shard.replicas.iter().copied().filter(|node| node != from).collect();
                // An even load is not worth a shard that is short of memory.
                let has_room = |to: &NodeId| self.fits(shard, *to) && self.is_known_to_fit(shard, *to);
                let Some(to) = self.candidates(&shard.replicas, &others).into_iter().find(has_room) else { continue };
                let (before, after) = (self.zone_peers(*from, &others), self.zone_peers(to, &others));
                let gain =
                    (before.saturating_sub(after), self.state.held_by(*from).saturating_sub(self.state.held_by(to)));
                let is_better = before > after || (before == after && evens_out(gain.1, shard.weight()));
                let Some((_, replicas)) = self.replaced(shard, at, to) else { continue };
                if is_better && best.as_ref().is_none_or(|(most, ..)| gain > *most) {
                    best = Some((gain, shard.id, replicas));
                }
            }
        }
        best.map(|(_, shard, replicas)| (shard, replicas))
    }

    /// Returns whether all replicas of the shard are running and caught up, according to their nodes and the leader.
    ///
    /// The replica that is about to be moved (`departing`) only needs a reachable node: a lagging replica should be
    /// moved, whereas a dead node may come back.
    fn is_fully_healthy(&self, shard: &ShardInfo, departing: Option<NodeId>) -> bool {
        let works = |node: &NodeId| {
            let Some(replica) = self.replica(shard.id, *node) else { return false };
            let keep_up = replica.lagging.iter().all(|late| Some(NodeId(*late)) == departing);
            keep_up && (replica.problem.is_empty() || Some(*node) == departing)
        };
        shard.replicas.iter().all(works)
    }

    fn replica(&self, shard: ShardId, node: NodeId) -> Option<&v1::ReplicaStatus> {
        self.nodes.get(&node)?.replicas.iter().find(|replica| replica.shard == shard.0)
    }

    fn leader(&self, shard: ShardId) -> Option<NodeId> {
        self.status.shards.iter().find(|status| status.id == shard.0).and_then(|status| node_from_wire(status.leader))
    }

    fn is_reachable(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|status| status.reachable)
    }

    /// Returns whether the node is reachable and has no warnings.
    fn is_healthy(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|status| status.reachable && status.warnings.is_empty())
    }

    /// Returns whether `node` can hold a replica beside `others`. A broken link is a fact about a pair, so it counts only
    /// if it leads to one of `others` that stays and has no other fault.
    fn can_join(&self, node: NodeId, others: &[NodeId]) -> bool {
        let is_sound = |node: NodeId| self.stays_warning_only_of(node, &[LINK_DOWN]);
        let is_cut_off = |other: &NodeId| is_sound(*other) && (self.misses(node, *other) || self.misses(*other, node));
        is_sound(node) && !others.iter().any(is_cut_off)
    }

    /// Returns whether `node` can take the replica of `shard` that is on `old`, because that node is down. Any node is
    /// better if the leader can call it, whatever its other links are.
    fn can_stand_in(&self, shard: &ShardInfo, old: NodeId, node: NodeId) -> bool {
        self.is_down(old)
            && !shard.replicas.contains(&node)
            && self.stays_warning_only_of(node, &LINK_WARNINGS)
            && self.leader(shard.id).is_some_and(|leader| !self.misses(leader, node))
    }

    /// Returns the members that [can stand in](Self::can_stand_in) for `old`, best first.
    fn stand_ins(&self, shard: &ShardInfo, old: NodeId, others: &[NodeId]) -> Vec<NodeId> {
        self.ranked(others, |node| self.can_stand_in(shard, old, node))
    }

    /// Returns whether `node` is reachable, is not leaving, and has no warnings but those with these `codes`.
    fn stays_warning_only_of(&self, node: NodeId, codes: &[&str]) -> bool {
        self.nodes.get(&node).is_some_and(|status| {
            let allowed = status.warning_details.iter().filter(|warning| codes.contains(&&*warning.code));
            status.reachable && status.warnings.len() <= allowed.count() && !self.is_leaving(node)
        })
    }

    fn misses(&self, from: NodeId, to: NodeId) -> bool {
        self.nodes.get(&from).is_some_and(|from| from.broken_links.contains(&to.0))
    }

    fn is_leaving(&self, node: NodeId) -> bool {
        self.state.nodes.get(&node).is_none_or(NodeInfo::is_leaving)
    }

    /// Returns how many of `others` are in the same zone as `node`.
    fn zone_peers(&self, node: NodeId, others: &[NodeId]) -> usize {
        let Some(node) = self.state.nodes.get(&node) else { return 0 };
        let others = others.iter().filter_map(|other| self.state.nodes.get(other));
        others.filter(|other| other.shares_zone(node)).count()
    }

    /// Selects the node that takes over a leaving node's replica of `shard`, preferring one that does no harm, and then the
    /// designated replacement.
    fn replacement_for(&self, shard: &ShardInfo, leaving: NodeId) -> Option<NodeId> {
        let heir = self.state.nodes.get(&leaving).and_then(|node| match node.standing {
            MembershipState::Leaving { heir } => heir,
            _ => None,
        });
        let others: Vec<NodeId> = shard.replicas.iter().copied().filter(|node| *node != leaving).collect();
        let mut candidates = self.candidates(&shard.replicas, &others);
        candidates.extend(self.stand_ins(shard, leaving, &others));
        let harms = |node: NodeId| {
            let replicas = Vec::from_iter(others.iter().copied().chain([node]));
            Majority::of(self.status, shard.id.into()).is_some_and(|it| it.ensure_can_change_to(&replicas).is_err())
        };
        // A dead node is replaced even if no node has the memory.
        candidates.into_iter().min_by_key(|node| (harms(*node), Some(*node) != heir, !self.fits(shard, *node)))
    }

    /// Selects the best of the [`candidates`](Self::candidates) that has the memory for `shard`.
    fn least_loaded(&self, shard: &ShardInfo, holders: &[NodeId], others: &[NodeId]) -> Option<NodeId> {
        self.candidates(holders, others).into_iter().find(|node| self.fits(shard, *node))
    }

    fn fits(&self, shard: &ShardInfo, node: NodeId) -> bool {
        self.fits_pool(shard, node, 100) != Some(false)
    }

    /// Returns the members that can join `others` and are not in `holders`, best first.
    fn candidates(&self, holders: &[NodeId], others: &[NodeId]) -> Vec<NodeId> {
        self.ranked(others, |node| self.can_join(node, others) && !holders.contains(&node))
    }

    /// Returns the members that pass `filter`: first those whose zone has the fewest of `others`, and among them those
    /// that hold the least of the ring.
    fn ranked(&self, others: &[NodeId], filter: impl Fn(NodeId) -> bool) -> Vec<NodeId> {
        let mut free = Vec::from_iter(self.state.live_members().map(|node| node.id).filter(|node| filter(*node)));
        free.sort_by_cached_key(|node| (self.zone_peers(*node, others), self.state.held_by(*node), *node));
        free
    }

    fn replaced(&self, shard: &ShardInfo, at: usize, to: NodeId) -> Option<(ShardId, Vec<NodeId>)> {
        let mut replicas = shard.replicas.clone();
        *replicas.get_mut(at)? = to;
        Some((shard.id, replicas))
    }
}

#[cfg(test)]
mod tests;
