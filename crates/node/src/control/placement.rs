//! Plans the next moves of replicas and leaderships from the control state and the nodes' status reports.
//!
//! The planner is a pure function. The control group's leader calls it repeatedly and executes the returned steps, so a
//! new leader resumes any move in progress. The priorities are:
//!
//! 1. Finish moves in progress, or redirect them if a target node is leaving.
//! 2. Move replicas off leaving nodes, and forget those nodes once they hold no replica and no vote.
//! 3. Add replicas to shards that are below the target count, if there are enough nodes.
//! 4. Spread each shard's replicas over zones, then balance the number of replicas per node.
//! 5. Balance the number of leaderships per node, even while a move waits for an unreachable node.
//!
//! While one replica of a shard is down or lagging, the shard's other replicas stay in place unless their node is
//! leaving: the move's target would be one more node that the shard's quorum depends on.
//!
//! Invariant: each step of priorities 4 and 5 either reduces the number of a shard's replicas that share a zone, or
//! keeps that number and evens out two nodes whose load differs by at least two. Balancing therefore converges and
//! never oscillates.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use quorate_core::{NodeId, ShardId};
use quorate_proto::v1;

use super::command::{ControlCommand, some_node};
use super::state::{ControlState, NodeInfo, ShardInfo, Standing};
use crate::caps;

/// An action for the control group's leader to execute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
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

/// Returns the steps to execute next, or an empty list if the cluster is balanced.
pub fn next(state: &ControlState, status: &v1::ClusterStatusResponse) -> Vec<Step> {
    let plan = Plan { state, nodes: status.nodes.iter().map(|node| (NodeId(node.id), node)).collect(), status };
    let mut steps: Vec<Step> = plan.begun().collect();
    steps.extend(plan.version());
    steps.extend(plan.forgotten());
    // A leaderless shard may be stuck forever, so its move does not count toward the limit.
    let moves = state.shards.iter().filter(|shard| shard.moving && plan.leader(shard.id).is_some()).count();
    if moves < caps::CONCURRENT_MOVES {
        steps
            .extend(plan.placement().map(|(shard, replicas)| Step::Agree(ControlCommand::PlaceShard(shard, replicas))));
    }
    if steps.iter().all(|step| plan.waits(step)) {
        steps.extend(plan.leadership().or_else(|| plan.control()));
    }
    steps
}

struct Plan<'a> {
    state: &'a ControlState,
    status: &'a v1::ClusterStatusResponse,
    nodes: BTreeMap<NodeId, &'a v1::NodeStatus>,
}

impl Plan<'_> {
    fn begun(&self) -> impl Iterator<Item = Step> {
        let moving = self.state.shards.iter().filter(|shard| shard.moving);
        moving.filter_map(|shard| {
            let leader = self.leader(shard.id)?;
            // A leaving node may be dead and never receive the replica, so redirect the move.
            if let Some((shard, replicas)) = self.left(shard).filter(|_| !quorate_core::planted!(MoveNeverOverruled)) {
                return Some(Step::Agree(ControlCommand::PlaceShard(shard, replicas)));
            }
            Some(Step::GoOver { shard: shard.id, leader, replicas: shard.replicas.clone() })
        })
    }

    /// Returns whether a step cannot succeed until an unreachable or unhealthy node recovers.
    fn waits(&self, step: &Step) -> bool {
        matches!(step, Step::GoOver { replicas, .. } if replicas.iter().any(|node| !self.is_up(*node)))
    }

    /// Returns the shard's replicas with one leaving node replaced, if a replacement exists. An unreachable node is
    /// replaced first: there may be only one replacement, and a reachable node can keep serving meanwhile.
    fn left(&self, shard: &ShardInfo) -> Option<(ShardId, Vec<NodeId>)> {
        let leaving = shard.replicas.iter().enumerate().filter(|(_, node)| self.leaves(**node));
        let (at, node) = leaving.min_by_key(|(_, node)| self.answers(**node))?;
        self.replaced(shard, at, self.taker(shard, *node)?)
    }

    /// Returns a step that raises the cluster version, if every node supports a newer command version.
    fn version(&self) -> Option<Step> {
        let all = self.state.nodes.values().filter(|node| node.standing != Standing::Joining);
        let known = all.map(|node| self.nodes.get(&node.id).map_or(0, |status| status.commands_version));
        if quorate_core::planted!(RaisedTooSoon) {
            let version = known.max().filter(|version| *version > self.state.cluster_version)?;
            return Some(Step::Agree(ControlCommand::RaiseVersion(version)));
        }
        let version = known.min()?;
        (version > self.state.cluster_version).then_some(Step::Agree(ControlCommand::RaiseVersion(version)))
    }

    /// Returns a step that forgets a leaving node that holds no replica and no vote.
    fn forgotten(&self) -> Option<Step> {
        let holds = |node: NodeId| self.state.shards_of(node).next().is_some() || self.votes(node);
        let gone = self.state.nodes.values().find(|node| node.is_leaving() && !holds(node.id))?;
        Some(Step::Agree(ControlCommand::ForgetNode(gone.id)))
    }

    /// Returns whether any group's leader still lists the node as a voter. Such a node must not be reported as removed,
    /// because the operator may then take down another node.
    fn votes(&self, node: NodeId) -> bool {
        let replicas = self.status.control.iter().chain(&self.status.shards).flat_map(|group| &group.replicas);
        let mut sets = replicas.filter(|replica| replica.leader == replica.node).flat_map(|replica| &replica.voters);
        sets.any(|set| set.nodes.contains(&node.0))
    }

    /// Returns the next shard to move and its new replicas.
    fn placement(&self) -> Option<(ShardId, Vec<NodeId>)> {
        // A shard's membership can only change through its leader.
        let movable = || self.state.shards.iter().filter(|shard| !shard.moving && self.leader(shard.id).is_some());
        let leave = movable().find_map(|shard| self.left(shard));
        let wanted = (self.state.replicas as usize).min(self.state.members().count());
        let grow = || {
            movable().filter(|shard| self.is_whole(shard, None)).find_map(|shard| {
                let mut replicas = shard.replicas.clone();
                // Nodes that cannot take a replica yet get one in a later round.
                while replicas.len() < wanted
                    && let Some(node) = self.fewest(&replicas, None)
                {
                    replicas.push(node);
                }
                (replicas.len() > shard.replicas.len()).then_some((shard.id, replicas))
            })
        };
        leave.or_else(grow).or_else(|| self.levelled(movable().collect()))
    }

    /// Returns the best move of a single replica: one that reduces zone sharing within its shard, or else one to a node
    /// with at least two fewer replicas that does not increase zone sharing.
    fn levelled(&self, movable: Vec<&ShardInfo>) -> Option<(ShardId, Vec<NodeId>)> {
        let mut best: Option<((usize, usize), ShardId, Vec<NodeId>)> = None;
        for shard in movable {
            let replicas = shard.replicas.iter().enumerate();
            for (at, from) in replicas.filter(|(_, from)| self.is_whole(shard, Some(**from))) {
                let others: Vec<NodeId> = shard.replicas.iter().copied().filter(|node| node != from).collect();
                let Some(to) = self.fewest(&shard.replicas, Some(&others)) else { continue };
                let (before, after) = (self.crowd(*from, &others), self.crowd(to, &others));
                let gain = (before.saturating_sub(after), self.held(*from).saturating_sub(self.held(to)));
                let is_better = before > after || (before == after && gain.1 >= 2);
                let Some((_, replicas)) = self.replaced(shard, at, to) else { continue };
                if is_better && best.as_ref().is_none_or(|(most, ..)| gain > *most) {
                    best = Some((gain, shard.id, replicas));
                }
            }
        }
        best.map(|(_, shard, replicas)| (shard, replicas))
    }

    /// Returns a transfer that shifts one leadership from a node to another that leads at least two fewer shards.
    ///
    /// If the two nodes share no shard, a breadth-first search finds a chain of transfers through other nodes. The last
    /// transfer of the chain is returned first.
    fn leadership(&self) -> Option<Step> {
        let leads = |node: NodeId| self.state.shards.iter().filter(|shard| self.leader(shard.id) == Some(node)).count();
        let hops = self.hops();
        let mut best: Option<(usize, std::cmp::Reverse<usize>, Step)> = None;
        for from in self.nodes.keys().copied().filter(|node| leads(*node) > 0) {
            // A node that is leaving or has warnings should lead nothing, so treat its load as infinite.
            let many = if self.leaves(from) || self.is_troubled(from) { usize::MAX } else { leads(from) };
            let (mut reached, mut ways) = (BTreeSet::from([from]), VecDeque::from([(from, 0)]));
            while let Some((at, length)) = ways.pop_front() {
                for &(shard, leader, to) in hops.iter().filter(|(_, leader, _)| *leader == at) {
                    if !reached.insert(to) {
                        continue;
                    }
                    ways.push_back((to, length + 1));
                    let (gain, near) = (many.saturating_sub(leads(to)), std::cmp::Reverse(length));
                    if gain >= 2 && best.as_ref().is_none_or(|(most, nearest, _)| (gain, near) > (*most, *nearest)) {
                        best = Some((gain, near, Step::HandOver { shard, leader, to }));
                    }
                }
            }
        }
        best.map(|(.., step)| step)
    }

    /// Returns a transfer of the control group's leadership from a node with warnings to a healthy node.
    fn control(&self) -> Option<Step> {
        let leader = some_node(self.status.control.as_ref()?.leader).filter(|leader| self.is_troubled(*leader))?;
        let mut others = self.nodes.keys().copied().filter(|node| *node != leader);
        let to = others.find(|node| self.may_lead(ShardId(0), leader, *node))?;
        Some(Step::HandOver { shard: ShardId(0), leader, to })
    }

    /// Returns every currently possible leadership transfer as `(shard, leader, target)`.
    fn hops(&self) -> Vec<(ShardId, NodeId, NodeId)> {
        let mut hops = Vec::new();
        for shard in &self.state.shards {
            let Some(leader) = self.leader(shard.id) else { continue };
            let others = shard.replicas.iter().filter(|to| **to != leader && self.may_lead(shard.id, leader, **to));
            hops.extend(others.map(|to| (shard.id, leader, *to)));
        }
        hops
    }

    /// Returns whether the replica on `to` can take over as leader: its node is eligible, and it is a healthy,
    /// caught-up voter.
    fn may_lead(&self, shard: ShardId, leader: NodeId, to: NodeId) -> bool {
        let replica = |node| self.replica(shard, node);
        let (Some(leader), Some(replica)) = (replica(leader), replica(to)) else { return false };
        let close = replica.applied_index + caps::CAUGHT_UP_LAG_ENTRIES >= leader.applied_index;
        self.is_fit(to) && replica.voter && replica.problem.is_empty() && close
    }

    /// Returns whether the node is healthy, is not leaving, and has been up long enough to receive leaderships.
    fn is_fit(&self, node: NodeId) -> bool {
        let settled =
            self.nodes.get(&node).is_some_and(|node| node.uptime_us >= caps::LEADER_MIN_UPTIME.as_micros() as u64);
        settled && self.is_up(node) && !self.leaves(node) && !quorate_core::planted!(NeverSettled)
    }

    /// Returns whether all replicas of the shard are running and caught up, according to their nodes and the leader.
    ///
    /// The replica that is about to be moved (`departing`) only needs a reachable node: a lagging replica should be
    /// moved, whereas a dead node may come back.
    fn is_whole(&self, shard: &ShardInfo, to_go: Option<NodeId>) -> bool {
        let works = |node: &NodeId| {
            let Some(replica) = self.replica(shard.id, *node) else { return false };
            let keep_up = replica.lagging.iter().all(|late| Some(NodeId(*late)) == to_go);
            keep_up && (replica.problem.is_empty() || Some(*node) == to_go)
        };
        shard.replicas.iter().all(works)
    }

    fn replica(&self, shard: ShardId, node: NodeId) -> Option<&v1::ReplicaStatus> {
        self.nodes.get(&node)?.replicas.iter().find(|replica| replica.shard == shard.0)
    }

    fn leader(&self, shard: ShardId) -> Option<NodeId> {
        self.status.shards.iter().find(|status| status.id == shard.0).and_then(|status| some_node(status.leader))
    }

    fn answers(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|status| status.reachable)
    }

    fn is_up(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|status| status.reachable && status.warnings.is_empty())
    }

    fn is_troubled(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|status| status.reachable && !status.warnings.is_empty())
    }

    fn leaves(&self, node: NodeId) -> bool {
        self.state.nodes.get(&node).is_none_or(NodeInfo::is_leaving)
    }

    /// Returns the number of replicas assigned to a node, including those still moving to it.
    fn held(&self, node: NodeId) -> usize {
        self.state.shards.iter().filter(|shard| shard.replicas.contains(&node)).count()
    }

    /// Returns how many of `others` are in the same zone as `node`.
    fn crowd(&self, node: NodeId, others: &[NodeId]) -> usize {
        let Some(node) = self.state.nodes.get(&node) else { return 0 };
        let others = others.iter().filter_map(|other| self.state.nodes.get(other));
        others.filter(|other| other.shares_zone(node)).count()
    }

    /// Selects the node that takes over a leaving node's replica of `shard`, preferring the designated replacement.
    fn taker(&self, shard: &ShardInfo, leaving: NodeId) -> Option<NodeId> {
        let heir = self.state.nodes.get(&leaving).and_then(|node| match node.standing {
            Standing::Leaving { heir } => heir,
            _ => None,
        });
        let others: Vec<NodeId> = shard.replicas.iter().copied().filter(|node| *node != leaving).collect();
        let can = |heir: &NodeId| !shard.replicas.contains(heir) && !self.leaves(*heir) && self.is_up(*heir);
        heir.filter(can).or_else(|| self.fewest(&shard.replicas, Some(&others)))
    }

    /// Selects a healthy member that is not in `holders`. Prefers the zone with the fewest of `others` (default:
    /// `holders`), then the node with the fewest replicas.
    fn fewest(&self, holders: &[NodeId], others: Option<&[NodeId]>) -> Option<NodeId> {
        let others = others.unwrap_or(holders);
        let free = self.state.members().filter(|node| self.is_up(node.id) && !holders.contains(&node.id));
        free.min_by_key(|node| (self.crowd(node.id, others), self.held(node.id), node.id)).map(|node| node.id)
    }

    fn replaced(&self, shard: &ShardInfo, at: usize, to: NodeId) -> Option<(ShardId, Vec<NodeId>)> {
        let mut replicas = shard.replicas.clone();
        *replicas.get_mut(at)? = to;
        Some((shard.id, replicas))
    }
}

#[cfg(test)]
mod tests {
    use quorate_core::Ring;

    use super::super::command::COMMANDS_VERSION;
    use super::super::state::tests::genesis;
    use super::*;

    /// A model cluster in which every step takes effect immediately.
    struct Played {
        state: ControlState,
        leaders: BTreeMap<ShardId, NodeId>,
        down: BTreeSet<NodeId>,
        troubled: BTreeSet<NodeId>,
        advised: BTreeSet<NodeId>,
        /// Nodes whose replicas lag.
        slow: BTreeSet<NodeId>,
        /// The nodes that actually hold each shard's data.
        held: BTreeMap<ShardId, Vec<NodeId>>,
    }

    fn played(shards: u32, nodes: usize) -> Played {
        played_in(shards, &vec![""; nodes])
    }

    /// Returns a cluster with one node per entry of `zones`.
    fn played_in(shards: u32, zones: &[&str]) -> Played {
        let node = |(id, zone): (u64, &&str)| NodeInfo::new(NodeId(id), format!("node-{id}:7600"), (*zone).to_owned());
        let nodes: Vec<NodeInfo> = (1..).zip(zones).map(node).collect();
        let ring = Ring::even(shards);
        let shards: Vec<ShardInfo> =
            ring.arcs().iter().map(|&(arc, id)| ShardInfo::place(id, arc, &nodes, nodes.len().min(3))).collect();
        let leaders = shards.iter().map(|shard| (shard.id, shard.replicas[0])).collect();
        let held = shards.iter().map(|shard| (shard.id, shard.replicas.clone())).collect();
        let mut state = ControlState::default();
        state.apply(ControlCommand::Genesis(super::super::Genesis { nodes, shards, replicas: 3, ..genesis() }));
        let none = BTreeSet::new;
        Played { state, leaders, down: none(), troubled: none(), advised: none(), slow: none(), held }
    }

    impl Played {
        fn status(&self) -> v1::ClusterStatusResponse {
            let lagging = |shard| {
                let holders = self.state.shard(ShardId(shard)).into_iter().flat_map(|shard| &shard.replicas);
                holders.filter(|node| self.slow.contains(node)).map(|node| node.0).collect()
            };
            let replica =
                |shard| v1::ReplicaStatus { shard, voter: true, lagging: lagging(shard), ..Default::default() };
            let is_up = |node: NodeId| !self.down.contains(&node);
            let held = |node: NodeId| self.state.shards_of(node).map(|shard| shard.id.0).chain([0]);
            let node = |node: &NodeInfo| v1::NodeStatus {
                id: node.id.0,
                reachable: is_up(node.id),
                uptime_us: u64::MAX,
                commands_version: COMMANDS_VERSION,
                replicas: held(node.id).filter(|_| is_up(node.id)).map(replica).collect(),
                warnings: self.troubled.get(&node.id).map(|_| "its disk is slow".to_owned()).into_iter().collect(),
                advice: self.advised.get(&node.id).map(|_| "its zone setting differs".to_owned()).into_iter().collect(),
                ..Default::default()
            };
            let shard = |shard: &ShardInfo| {
                let live = shard.replicas.iter().filter(|node| !self.down.contains(node)).count();
                let leader = if live * 2 > shard.replicas.len() { self.leaders[&shard.id].0 } else { 0 };
                v1::ShardStatus { id: shard.id.0, leader, ..Default::default() }
            };
            v1::ClusterStatusResponse {
                nodes: self.state.nodes.values().map(node).collect(),
                shards: self.state.shards.iter().map(shard).collect(),
                ..Default::default()
            }
        }

        /// Executes steps until none are left, and returns the number of rounds.
        fn settle(&mut self) -> usize {
            for taken in 0..1000 {
                let steps = next(&self.state, &self.status());
                if steps.is_empty() {
                    return taken;
                }
                for step in steps {
                    let command = match step {
                        Step::Agree(command) => command,
                        Step::GoOver { shard, replicas, .. } => {
                            // A node that is down cannot receive a replica.
                            if replicas.iter().any(|to| self.down.contains(to) && !self.held[&shard].contains(to)) {
                                continue;
                            }
                            self.held.insert(shard, replicas.clone());
                            if !replicas.contains(&self.leaders[&shard]) {
                                self.leaders.insert(shard, replicas[0]);
                            }
                            ControlCommand::ShardPlaced(shard, replicas)
                        }
                        Step::HandOver { shard, to, .. } => {
                            self.leaders.insert(shard, to);
                            continue;
                        }
                    };
                    assert!(!matches!(self.state.apply(command), super::super::ControlAnswer::Refused(_)));
                }
            }
            panic!("placement did not converge");
        }

        fn join(&mut self, id: u64) {
            self.join_in("", id);
        }

        fn join_in(&mut self, zone: &str, id: u64) {
            self.state.apply(ControlCommand::AddNode { address: format!("node-{id}:7600"), zone: zone.to_owned() });
            self.state.apply(ControlCommand::NodeArrived(NodeId(id)));
        }

        /// Marks a node as down and elects other replicas for the shards that it led.
        fn kill(&mut self, node: NodeId) {
            self.down.insert(node);
            for (shard, leader) in self.leaders.iter_mut().filter(|(_, leader)| **leader == node) {
                let others = self.held[shard].iter().find(|other| !self.down.contains(other));
                *leader = others.copied().unwrap_or_default();
            }
        }

        fn spread(&self) -> Vec<(u64, usize, usize)> {
            let leads = |node| self.leaders.values().filter(|leader| **leader == node).count();
            self.state.nodes.keys().map(|&node| (node.0, self.state.shards_of(node).count(), leads(node))).collect()
        }
    }

    #[test]
    fn balanced_cluster_needs_no_steps() {
        assert_eq!(played(12, 3).settle(), 0);
    }

    #[test]
    fn replicas_rebalance_when_nodes_join_and_leave() {
        let mut cluster = played(12, 3);
        cluster.join(4);
        cluster.join(5);
        cluster.settle();
        let spread = cluster.spread();
        assert!(spread.iter().all(|(_, held, leads)| (7..=8).contains(held) && (2..=3).contains(leads)), "{spread:?}");
        for node in [NodeId(1), NodeId(4)] {
            cluster.state.apply(ControlCommand::RemoveNode { node, heir: None, undo: false });
        }
        cluster.settle();
        assert_eq!(cluster.spread(), [(2, 12, 4), (3, 12, 4), (5, 12, 4)]);
    }

    #[test]
    fn removed_dead_node_is_replaced_once_a_node_joins() {
        let mut cluster = played(12, 3);
        cluster.down.insert(NodeId(2));
        cluster.leaders.values_mut().filter(|leader| **leader == NodeId(2)).for_each(|leader| *leader = NodeId(1));
        cluster.state.apply(ControlCommand::RemoveNode { node: NodeId(2), heir: None, undo: false });
        cluster.settle();
        assert_eq!(cluster.spread().len(), 3, "no node can take over the replicas yet");
        cluster.join(4);
        cluster.settle();
        assert_eq!(cluster.spread(), [(1, 12, 4), (3, 12, 4), (4, 12, 4)]);
    }

    #[test]
    fn node_joining_during_an_outage_takes_only_the_dead_nodes_replicas() {
        let mut cluster = played(12, 3);
        cluster.kill(NodeId(3));
        cluster.join(4);
        cluster.settle();
        assert_eq!(cluster.state.shards_of(NodeId(4)).count(), 0, "no healthy replica may move while one is down");
        cluster.state.apply(ControlCommand::RemoveNode { node: NodeId(3), heir: Some(NodeId(4)), undo: false });
        cluster.settle();
        assert_eq!(cluster.spread(), [(1, 12, 4), (2, 12, 4), (4, 12, 4)]);
    }

    #[test]
    fn dead_leaving_node_is_replaced_before_a_live_one() {
        let mut cluster = played(12, 3);
        cluster.kill(NodeId(2));
        for node in [2, 3].map(NodeId) {
            cluster.state.apply(ControlCommand::RemoveNode { node, heir: None, undo: false });
        }
        cluster.join(4);
        cluster.settle();
        assert_eq!(cluster.spread(), [(1, 12, 6), (3, 12, 0), (4, 12, 6)]);
    }

    #[test]
    fn new_node_takes_replicas_from_a_lagging_node() {
        let mut cluster = played(12, 3);
        cluster.slow.insert(NodeId(3));
        cluster.join(4);
        cluster.settle();
        let spread = cluster.spread();
        assert!(spread.iter().all(|(_, held, _)| (8..=10).contains(held)), "{spread:?}");
    }

    #[test]
    fn stuck_moves_without_a_quorum_do_not_block_other_moves() {
        let mut cluster = played(5, 5);
        for (shard, replicas) in [(3, [2, 4, 5]), (4, [4, 5, 2])] {
            let replicas = replicas.map(NodeId).to_vec();
            cluster.state.apply(ControlCommand::PlaceShard(ShardId(shard), replicas));
        }
        for node in [4, 5].map(NodeId) {
            cluster.kill(node);
            cluster.state.apply(ControlCommand::RemoveNode { node, heir: None, undo: false });
        }
        cluster.settle();
        for node in [4, 5].map(NodeId) {
            let held: Vec<u32> = cluster.state.shards_of(node).map(|shard| shard.id.0).collect();
            assert_eq!(held, [3, 4], "{node}");
        }
    }

    #[test]
    fn replicas_are_spread_over_zones_again() {
        let zones = |cluster: &Played| {
            let zone = |node: &NodeId| cluster.state.nodes[node].zone.clone();
            let shards = cluster.state.shards.iter();
            shards.map(|shard| shard.replicas.iter().map(zone).collect::<BTreeSet<_>>().len()).min()
        };
        // The only node in zone c loses its disk and rejoins with a new ID.
        let mut cluster = played_in(12, &["a", "a", "b", "c"]);
        cluster.settle();
        assert_eq!(zones(&cluster), Some(3));
        cluster.kill(NodeId(4));
        cluster.state.apply(ControlCommand::RemoveNode { node: NodeId(4), heir: None, undo: false });
        cluster.settle();
        assert_eq!(zones(&cluster), Some(2));
        cluster.join_in("c", 5);
        cluster.settle();
        assert_eq!(zones(&cluster), Some(3));
        // A cluster created in one zone gains nodes in other zones.
        let mut cluster = played_in(12, &["a", "a", "a"]);
        cluster.join_in("b", 4);
        cluster.join_in("c", 5);
        cluster.settle();
        assert_eq!(zones(&cluster), Some(3));
    }

    #[test]
    fn node_with_warnings_loses_leaderships_while_a_move_is_blocked() {
        let mut cluster = played(12, 3);
        cluster.join(4);
        let replicas = [1, 2, 4].map(NodeId).to_vec();
        cluster.state.apply(ControlCommand::PlaceShard(ShardId(1), replicas));
        cluster.kill(NodeId(4));
        cluster.troubled.insert(NodeId(1));
        while let Some(Step::HandOver { shard, to, .. }) = next(&cluster.state, &cluster.status()).pop() {
            cluster.leaders.insert(shard, to);
        }
        assert_eq!(cluster.spread().iter().map(|(.., leads)| *leads).collect::<Vec<_>>(), [0, 6, 6, 0]);
    }

    #[test]
    fn move_to_a_dead_node_is_redirected_once_the_node_is_removed() {
        let mut cluster = played(2, 3);
        cluster.join(4);
        for shard in [ShardId(1), ShardId(2)] {
            let replicas = vec![NodeId(1), NodeId(2), NodeId(4)];
            cluster.state.apply(ControlCommand::PlaceShard(shard, replicas));
        }
        cluster.down.insert(NodeId(4));
        let waits = next(&cluster.state, &cluster.status());
        assert!(waits.iter().all(|step| matches!(step, Step::GoOver { .. })) && waits.len() == 2, "{waits:?}");
        cluster.state.apply(ControlCommand::RemoveNode { node: NodeId(4), heir: None, undo: false });
        cluster.settle();
        assert_eq!(cluster.spread(), [(1, 2, 1), (2, 2, 1), (3, 2, 0)]);
    }

    #[test]
    fn growing_cluster_reaches_its_target_replica_count() {
        let mut cluster = played(2, 1);
        cluster.join(2);
        cluster.join(3);
        cluster.settle();
        assert_eq!(cluster.spread().iter().map(|(_, held, _)| *held).collect::<Vec<_>>(), [2, 2, 2]);
    }

    #[test]
    fn unhealthy_node_does_not_delay_replicas_for_other_nodes() {
        let mut cluster = played(2, 1);
        cluster.join(2);
        cluster.join(3);
        cluster.troubled.insert(NodeId(3));
        cluster.settle();
        let held = |cluster: &Played| cluster.spread().iter().map(|(_, held, _)| *held).collect::<Vec<_>>();
        assert_eq!(held(&cluster), [2, 2, 0]);
        cluster.troubled.clear();
        cluster.settle();
        assert_eq!(held(&cluster), [2, 2, 2]);
    }

    #[test]
    fn node_is_forgotten_once_it_is_in_no_voter_set() {
        let mut cluster = played(4, 4);
        cluster.state.apply(ControlCommand::RemoveNode { node: NodeId(4), heir: None, undo: false });
        cluster.state.shards.iter_mut().for_each(|shard| shard.replicas = vec![NodeId(1), NodeId(2), NodeId(3)]);
        let sets = |sets: &[&[u64]]| sets.iter().map(|set| v1::VoterSet { nodes: set.to_vec() }).collect();
        let forgets = |voters| {
            let leader = v1::ReplicaStatus { node: 1, leader: 1, voters, ..Default::default() };
            let control = v1::ShardStatus { leader: 1, replicas: vec![leader], ..Default::default() };
            let status = v1::ClusterStatusResponse { control: Some(control), ..cluster.status() };
            next(&cluster.state, &status).contains(&Step::Agree(ControlCommand::ForgetNode(NodeId(4))))
        };
        assert!(!forgets(sets(&[&[1, 2, 3, 4]])) && !forgets(sets(&[&[1, 2, 3, 4], &[1, 2, 3]])));
        assert!(forgets(sets(&[&[1, 2, 3]])));
        let mut status = cluster.status();
        let voters = sets(&[&[1, 2, 3, 4]]);
        status.shards[0].replicas = vec![v1::ReplicaStatus { node: 2, leader: 2, voters, ..Default::default() }];
        assert!(!next(&cluster.state, &status).contains(&Step::Agree(ControlCommand::ForgetNode(NodeId(4)))));
    }

    #[test]
    fn leaderships_balance_through_intermediate_nodes() {
        let mut cluster = played(4, 5);
        let place = |cluster: &mut Played, shard: u32, replicas: [u64; 3]| {
            let replicas = replicas.map(NodeId).to_vec();
            cluster.state.apply(ControlCommand::PlaceShard(ShardId(shard), replicas.clone()));
            cluster.state.apply(ControlCommand::ShardPlaced(ShardId(shard), replicas.clone()));
            cluster.leaders.insert(ShardId(shard), replicas[0]);
        };
        // Node 1 leads two shards and node 4 none, and they have no shard in common.
        for (shard, replicas) in [(1, [1, 2, 3]), (2, [1, 2, 5]), (3, [2, 4, 3]), (4, [5, 4, 3])] {
            place(&mut cluster, shard, replicas);
        }
        let leads = |cluster: &Played| cluster.spread().iter().map(|(.., leads)| *leads).max();
        assert_eq!(leads(&cluster), Some(2));
        cluster.settle();
        assert_eq!(leads(&cluster), Some(1));
    }

    #[test]
    fn node_with_warnings_leads_nothing_if_another_node_can() {
        let mut cluster = played(12, 3);
        cluster.troubled.insert(NodeId(2));
        cluster.settle();
        assert_eq!(cluster.spread(), [(1, 12, 6), (2, 12, 0), (3, 12, 6)]);
        cluster.troubled.extend([NodeId(1), NodeId(3)]);
        assert_eq!(cluster.settle(), 0, "no transfer helps if all nodes have warnings");
        cluster.troubled.clear();
        cluster.settle();
        assert_eq!(cluster.spread(), [(1, 12, 4), (2, 12, 4), (3, 12, 4)]);
    }

    #[test]
    fn control_leadership_leaves_a_node_with_warnings_if_a_healthy_node_exists() {
        let mut cluster = played(3, 3);
        let steps = |cluster: &Played| {
            let control = v1::ShardStatus { leader: 2, ..Default::default() };
            next(&cluster.state, &v1::ClusterStatusResponse { control: Some(control), ..cluster.status() })
        };
        assert_eq!(steps(&cluster), []);
        cluster.troubled.extend([1, 2].map(NodeId));
        cluster.leaders.values_mut().for_each(|leader| *leader = NodeId(3));
        assert_eq!(steps(&cluster), [Step::HandOver { shard: ShardId(0), leader: NodeId(2), to: NodeId(3) }]);
        cluster.troubled.insert(NodeId(3));
        assert_eq!(steps(&cluster), []);
    }

    #[test]
    fn node_with_only_advice_still_receives_replicas() {
        let mut cluster = played(12, 3);
        cluster.join(4);
        cluster.advised.extend([1, 2, 3, 4].map(NodeId));
        cluster.down.insert(NodeId(2));
        cluster.leaders.values_mut().filter(|leader| **leader == NodeId(2)).for_each(|leader| *leader = NodeId(1));
        cluster.state.apply(ControlCommand::RemoveNode { node: NodeId(2), heir: None, undo: false });
        cluster.settle();
        assert_eq!(cluster.spread(), [(1, 12, 4), (3, 12, 4), (4, 12, 4)]);
    }

    #[test]
    fn nothing_moves_without_a_majority() {
        let mut cluster = played(3, 3);
        cluster.down.extend([NodeId(1), NodeId(2)]);
        cluster.join(4);
        assert_eq!(next(&cluster.state, &cluster.status()), []);
    }
}
