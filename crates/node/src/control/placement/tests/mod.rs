//! Tests of the placement planner against a model cluster.

mod fitness;
mod pools;
mod repairs;
mod trials;

use std::collections::BTreeSet;

use quorate_core::Ring;

use super::*;
use crate::control::command::COMMANDS_VERSION;
use crate::control::state::tests::genesis;

/// Returns the next steps of a cluster that spreads its leaders, and whose nodes have not crashed.
fn next(state: &ControlState, status: &v1::ClusterStatusResponse) -> Vec<Step> {
    let ranking = ranking(Ranking::default(), state, status, None);
    next_steps(state, status, &CrashBackoff::default(), Leaders::Spread, &ranking)
}

/// A model cluster in which every step takes effect immediately.
struct ModelCluster {
    state: ControlState,
    leaders: BTreeMap<ShardId, NodeId>,
    down: BTreeSet<NodeId>,
    with_warnings: BTreeSet<NodeId>,
    with_advice: BTreeSet<NodeId>,
    /// Nodes whose replicas lag.
    slow: BTreeSet<NodeId>,
    /// The nodes that actually hold each shard's data.
    held: BTreeMap<ShardId, Vec<NodeId>>,
}

fn model(shards: u32, nodes: usize) -> ModelCluster {
    model_in_zones(shards, &vec![""; nodes])
}

/// Returns a cluster with one node per entry of `zones`.
fn model_in_zones(shards: u32, zones: &[&str]) -> ModelCluster {
    let node = |(id, zone): (u64, &&str)| NodeInfo::new(NodeId(id), format!("node-{id}:7600"), (*zone).to_owned());
    let nodes: Vec<NodeInfo> = (1..).zip(zones).map(node).collect();
    let ring = Ring::even(shards);
    let shards: Vec<ShardInfo> =
        ring.arcs().iter().map(|&(arc, id)| ShardInfo::place(id, arc, &nodes, nodes.len().min(3))).collect();
    let leaders = shards.iter().map(|shard| (shard.id, shard.replicas[0])).collect();
    let held = shards.iter().map(|shard| (shard.id, shard.replicas.clone())).collect();
    let mut state = ControlState::default();
    state.apply(ControlCommand::Genesis(crate::control::Genesis { nodes, shards, replicas: 3, ..genesis() }));
    let none = BTreeSet::new;
    ModelCluster { state, leaders, down: none(), with_warnings: none(), with_advice: none(), slow: none(), held }
}

impl ModelCluster {
    fn status(&self) -> v1::ClusterStatusResponse {
        let lagging = |shard| {
            let holders = self.state.shard(ShardId(shard)).into_iter().flat_map(|shard| &shard.replicas);
            holders.filter(|node| self.slow.contains(node)).map(|node| node.0).collect()
        };
        let replica = |shard| v1::ReplicaStatus { shard, voter: true, lagging: lagging(shard), ..Default::default() };
        let is_healthy = |node: NodeId| !self.down.contains(&node);
        let held = |node: NodeId| self.state.shards_of(node).map(|shard| shard.id.0).chain([0]);
        let node = |node: &NodeInfo| v1::NodeStatus {
            id: node.id.0,
            reachable: is_healthy(node.id),
            uptime_us: u64::MAX,
            commands_version: COMMANDS_VERSION,
            replicas: held(node.id).filter(|_| is_healthy(node.id)).map(replica).collect(),
            warnings: self.with_warnings.get(&node.id).map(|_| "its disk is slow".to_owned()).into_iter().collect(),
            warning_details: Vec::from_iter(
                self.with_warnings
                    .get(&node.id)
                    .map(|_| v1::NodeProblem { code: "disk_slow".to_owned(), ..Default::default() }),
            ),
            advice: self.with_advice.get(&node.id).map(|_| "its zone setting differs".to_owned()).into_iter().collect(),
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

    fn plan(
        &self,
        status: &v1::ClusterStatusResponse,
        leaders: Leaders,
        zone: Option<&str>,
        observed: Ranking,
    ) -> Vec<Step> {
        let ranking = ranking(observed, &self.state, status, zone);
        next_steps(&self.state, status, &CrashBackoff::default(), leaders, &ranking)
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
                assert!(!matches!(self.state.apply(command), crate::control::ControlAnswer::Refused(_)));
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
    assert_eq!(model(12, 3).settle(), 0);
}

#[test]
fn replicas_rebalance_when_nodes_join_and_leave() {
    let mut cluster = model(12, 3);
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
    let mut cluster = model(12, 3);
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
    let mut cluster = model(12, 3);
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
    let mut cluster = model(12, 3);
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
    let mut cluster = model(12, 3);
    cluster.slow.insert(NodeId(3));
    cluster.join(4);
    cluster.settle();
    let spread = cluster.spread();
    assert!(spread.iter().all(|(_, held, _)| (8..=10).contains(held)), "{spread:?}");
}

#[test]
fn stuck_moves_without_a_quorum_do_not_block_other_moves() {
    let mut cluster = model(5, 5);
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
fn replicas_rebalance_across_zones() {
    let zones = |cluster: &ModelCluster| {
        let zone = |node: &NodeId| cluster.state.nodes[node].zone.clone();
        let shards = cluster.state.shards.iter();
        shards.map(|shard| shard.replicas.iter().map(zone).collect::<BTreeSet<_>>().len()).min()
    };
    // The only node in zone c loses its disk and rejoins with a new ID.
    let mut cluster = model_in_zones(12, &["a", "a", "b", "c"]);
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
    let mut cluster = model_in_zones(12, &["a", "a", "a"]);
    cluster.join_in("b", 4);
    cluster.join_in("c", 5);
    cluster.settle();
    assert_eq!(zones(&cluster), Some(3));
}

#[test]
fn node_with_warnings_loses_leaderships_while_a_move_is_blocked() {
    let mut cluster = model(12, 3);
    cluster.join(4);
    let replicas = [1, 2, 4].map(NodeId).to_vec();
    cluster.state.apply(ControlCommand::PlaceShard(ShardId(1), replicas));
    cluster.kill(NodeId(4));
    cluster.with_warnings.insert(NodeId(1));
    while let Some(Step::HandOver { shard, to, .. }) = next(&cluster.state, &cluster.status()).pop() {
        cluster.leaders.insert(shard, to);
    }
    assert_eq!(cluster.spread().iter().map(|(.., leads)| *leads).collect::<Vec<_>>(), [0, 6, 6, 0]);
}

#[test]
fn move_to_a_dead_node_is_redirected_once_the_node_is_removed() {
    let mut cluster = model(2, 3);
    cluster.join(4);
    for shard in [ShardId(1), ShardId(2)] {
        let replicas = vec![NodeId(1), NodeId(2), NodeId(4)];
        cluster.state.apply(ControlCommand::PlaceShard(shard, replicas));
    }
    cluster.down.insert(NodeId(4));
    let is_blocked = next(&cluster.state, &cluster.status());
    assert!(
        is_blocked.iter().all(|step| matches!(step, Step::GoOver { .. })) && is_blocked.len() == 2,
        "{is_blocked:?}"
    );
    cluster.state.apply(ControlCommand::RemoveNode { node: NodeId(4), heir: None, undo: false });
    cluster.settle();
    assert_eq!(cluster.spread(), [(1, 2, 1), (2, 2, 1), (3, 2, 0)]);
}

#[test]
fn growing_cluster_reaches_its_target_replica_count() {
    let mut cluster = model(2, 1);
    cluster.join(2);
    cluster.join(3);
    cluster.settle();
    assert_eq!(cluster.spread().iter().map(|(_, held, _)| *held).collect::<Vec<_>>(), [2, 2, 2]);
}

#[test]
fn unhealthy_node_does_not_delay_replicas_for_other_nodes() {
    let mut cluster = model(2, 1);
    cluster.join(2);
    cluster.join(3);
    cluster.with_warnings.insert(NodeId(3));
    cluster.settle();
    let held = |cluster: &ModelCluster| cluster.spread().iter().map(|(_, held, _)| *held).collect::<Vec<_>>();
    assert_eq!(held(&cluster), [2, 2, 0]);
    cluster.with_warnings.clear();
    cluster.settle();
    assert_eq!(held(&cluster), [2, 2, 2]);
}

#[test]
fn node_is_forgotten_once_it_is_in_no_voter_set() {
    let mut cluster = model(4, 4);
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
    let mut cluster = model(4, 5);
    let place = |cluster: &mut ModelCluster, shard: u32, replicas: [u64; 3]| {
        let replicas = replicas.map(NodeId).to_vec();
        cluster.state.apply(ControlCommand::PlaceShard(ShardId(shard), replicas.clone()));
        cluster.state.apply(ControlCommand::ShardPlaced(ShardId(shard), replicas.clone()));
        cluster.leaders.insert(ShardId(shard), replicas[0]);
    };
    // Node 1 leads two shards and node 4 none, and they have no shard in common.
    for (shard, replicas) in [(1, [1, 2, 3]), (2, [1, 2, 5]), (3, [2, 4, 3]), (4, [5, 4, 3])] {
        place(&mut cluster, shard, replicas);
    }
    let leads = |cluster: &ModelCluster| cluster.spread().iter().map(|(.., leads)| *leads).max();
    assert_eq!(leads(&cluster), Some(2));
    cluster.settle();
    assert_eq!(leads(&cluster), Some(1));
}

#[test]
fn node_with_warnings_leads_nothing_if_another_node_can() {
    let mut cluster = model(12, 3);
    cluster.with_warnings.insert(NodeId(2));
    cluster.settle();
    assert_eq!(cluster.spread(), [(1, 12, 6), (2, 12, 0), (3, 12, 6)]);
    cluster.with_warnings.extend([NodeId(1), NodeId(3)]);
    assert_eq!(cluster.settle(), 0, "no transfer helps if all nodes have warnings");
    cluster.with_warnings.clear();
    cluster.settle();
    assert_eq!(cluster.spread(), [(1, 12, 4), (2, 12, 4), (3, 12, 4)]);
}

#[test]
fn control_leadership_leaves_a_node_with_warnings_if_a_healthy_node_exists() {
    let mut cluster = model(3, 3);
    let steps = |cluster: &ModelCluster| {
        let control = v1::ShardStatus { leader: 2, ..Default::default() };
        next(&cluster.state, &v1::ClusterStatusResponse { control: Some(control), ..cluster.status() })
    };
    assert_eq!(steps(&cluster), []);
    cluster.with_warnings.extend([1, 2].map(NodeId));
    cluster.leaders.values_mut().for_each(|leader| *leader = NodeId(3));
    assert_eq!(steps(&cluster), [Step::HandOver { shard: ShardId(0), leader: NodeId(2), to: NodeId(3) }]);
    cluster.with_warnings.insert(NodeId(3));
    assert_eq!(steps(&cluster), []);
}

#[test]
fn node_with_only_advice_still_receives_replicas() {
    let mut cluster = model(12, 3);
    cluster.join(4);
    cluster.with_advice.extend([1, 2, 3, 4].map(NodeId));
    cluster.down.insert(NodeId(2));
    cluster.leaders.values_mut().filter(|leader| **leader == NodeId(2)).for_each(|leader| *leader = NodeId(1));
    cluster.state.apply(ControlCommand::RemoveNode { node: NodeId(2), heir: None, undo: false });
    cluster.settle();
    assert_eq!(cluster.spread(), [(1, 12, 4), (3, 12, 4), (4, 12, 4)]);
}

#[test]
fn nothing_moves_without_a_majority() {
    let mut cluster = model(3, 3);
    cluster.down.extend([NodeId(1), NodeId(2)]);
    cluster.join(4);
    assert_eq!(next(&cluster.state, &cluster.status()), []);
}

#[test]
fn leaderships_do_not_move_to_a_disk_that_is_turning_slow() {
    let mut cluster = model(3, 3);
    cluster.with_warnings.insert(NodeId(1));
    let mut status = cluster.status();
    assert!(matches!(next(&cluster.state, &status)[..], [Step::HandOver { leader: NodeId(1), .. }]));
    for node in &mut status.nodes[1..] {
        node.advice_details.push(v1::NodeProblem::new("disk_slow", "its disk is slow", ""));
    }
    assert_eq!(next(&cluster.state, &status), []);
}

#[test]
fn node_that_keeps_crashing_receives_leaderships_only_after_its_backoff() {
    let (mut cluster, mut backoff) = (model(12, 3), CrashBackoff::default());
    cluster.kill(NodeId(2));
    cluster.settle();
    cluster.down.clear();
    for (crash, wait_seconds) in [(1, 5), (2, 10), (3, 20)] {
        let mut steps_at = |uptime_us| {
            let mut status = cluster.status();
            (status.nodes[1].crash_id, status.nodes[1].uptime_us) = (Some(crash), uptime_us);
            backoff.observe(&status.nodes);
            let ranking = ranking(Ranking::default(), &cluster.state, &status, None);
            next_steps(&cluster.state, &status, &backoff, Leaders::Spread, &ranking)
        };
        assert_eq!(steps_at(wait_seconds * 1_000_000 - 1), []);
        assert!(matches!(steps_at(wait_seconds * 1_000_000)[..], [Step::HandOver { to: NodeId(2), .. }]));
    }
}

#[test]
fn leaderships_are_balanced_by_their_share_of_the_ring() {
    let mut cluster = model(4, 3);
    // The shards own a half, a quarter and two eighths. Their number per node is already as even as it can be.
    let eighths = [(0, 3), (4, 5), (6, 6), (7, 7)];
    for (shard, (first, last)) in cluster.state.shards.iter_mut().zip(eighths) {
        shard.arc = quorate_core::HashRange { start: first << 61, end_inclusive: (last << 61) | (u64::MAX >> 3) };
    }
    cluster.leaders = (1..).map(ShardId).zip([1, 2, 3, 1].map(NodeId)).collect();
    assert_eq!(cluster.settle(), 1);
    assert_eq!(cluster.leaders.values().map(|leader| leader.0).collect::<Vec<_>>(), [1, 2, 3, 3]);
}

#[test]
fn grown_cluster_leaves_no_node_far_above_an_even_share_of_the_leaderships() {
    for steps in [&[6, 9][..], &[9], &[4, 5, 6, 7, 8, 9], &[5], &[7], &[10, 16]] {
        let mut cluster = model(3, 3);
        for &nodes in steps {
            (cluster.state.nodes.len() as u64 + 1..=nodes).for_each(|id| cluster.join(id));
            cluster.settle();
            while let Some((shard, _)) = growth::next_split(&cluster.state, &cluster.status(), true) {
                let child = cluster.state.next_shard();
                cluster.state.apply(ControlCommand::SplitShard { shard, child });
                cluster.state.apply(ControlCommand::ShardSplit(child));
                cluster.held.insert(child, cluster.held[&shard].clone());
                cluster.leaders.insert(child, cluster.leaders[&shard]);
                if growth::next_split(&cluster.state, &cluster.status(), true).is_none() {
                    cluster.settle();
                }
            }
            let led_by = |node: &NodeId| {
                let led = cluster.state.shards.iter().filter(|shard| cluster.leaders[&shard.id] == *node);
                led.map(ShardInfo::weight).sum::<u64>()
            };
            let loads: Vec<u64> = cluster.state.nodes.keys().map(led_by).collect();
            let even = loads.iter().sum::<u64>() / nodes;
            let shards = cluster.state.shards.iter().map(|it| (it.weight(), cluster.leaders[&it.id], &it.replicas));
            let shards = Vec::from_iter(shards);
            assert!(loads.iter().all(|load| load * 100 <= even * 145), "{nodes} nodes of {steps:?}: {shards:?}");
        }
    }
}

#[test]
fn second_of_two_nodes_can_be_removed_again() {
    let mut cluster = model(3, 1);
    cluster.join(2);
    cluster.settle();
    cluster.state.apply(ControlCommand::RemoveNode { node: NodeId(2), heir: None, undo: false });
    cluster.settle();
    assert_eq!(cluster.spread(), [(1, 3, 3)]);
}

#[test]
fn leaders_gather_on_a_healthy_node_only_while_every_node_holds_every_shard() {
    let hosts = |cluster: &mut ModelCluster| {
        for _ in 0..10 {
            match cluster.plan(&cluster.status(), Leaders::Together, None, Ranking::default())[..] {
                [Step::HandOver { shard, to, .. }] => cluster.leaders.insert(shard, to),
                _ => return Vec::from_iter(BTreeSet::from_iter(cluster.leaders.values().map(|node| node.0))),
            };
        }
        panic!("the leaders keep moving")
    };
    let mut cluster = model(6, 3);
    cluster.settle();
    assert_eq!(hosts(&mut cluster), [1]);
    cluster.with_warnings.insert(NodeId(1));
    assert_eq!(hosts(&mut cluster), [2]);
    cluster.with_warnings.clear();
    assert_eq!(hosts(&mut cluster), [2]);
    cluster.join(4);
    cluster.settle();
    assert_eq!(hosts(&mut cluster), [1, 2, 3, 4]);
}

#[test]
fn saturated_leader_is_told_the_shards_that_would_help() {
    let remedy = |shards, load_percent, leader, threads| {
        let replicas = vec![v1::ReplicaStatus { shard: 1, leader, ..Default::default() }];
        let node = v1::NodeStatus { id: 1, load_percent, replicas, ..Default::default() };
        growth::advice(&model(shards, 3).state, &node, threads).map(|advice| advice.remedy)
    };
    assert!(remedy(1, 85, 1, 1).is_some_and(|remedy| remedy.contains("reshard --shards 3`")));
    assert!(remedy(3, 85, 1, 8).is_some_and(|remedy| remedy.contains("reshard --shards 8`")));
    assert_eq!([remedy(1, 84, 1, 1), remedy(1, 99, 2, 1), remedy(3, 99, 1, 1)], [None, None, None]);
}
