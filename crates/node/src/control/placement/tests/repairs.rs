//! Repairs in the model cluster.

use super::*;
use crate::control::placement::repair::{Move, Obstacle};
use crate::memory;

impl ModelCluster {
    fn lose(&mut self, node: u64) {
        self.kill(NodeId(node));
        self.state.apply(ControlCommand::NodeLost(NodeId(node)));
    }

    /// Plans a repair while each shard uses `keys_percent` of its capacity.
    fn next_repair(&self, keys_percent: u32) -> Result<Option<Move>, Obstacle> {
        let mut status = self.status();
        for replica in status.nodes.iter_mut().flat_map(|node| &mut node.replicas) {
            let held = self.held.get(&ShardId(replica.shard)).into_iter().flatten();
            replica.voters = vec![v1::VoterSet { nodes: held.map(|node| node.0).collect() }];
            replica.keys_percent = keys_percent;
        }
        repair::next(&self.state, &status, &|state, shard| memory::shard_bounds(1 << 30, state, shard))
    }

    fn start_repair(&mut self) -> Option<Move> {
        let planned = self.next_repair(0).unwrap()?;
        self.state.apply(ControlCommand::PlaceShard(planned.shard, planned.replicas.clone()));
        Some(planned)
    }

    fn repair(&mut self) {
        while self.start_repair().is_some() {
            assert_eq!(self.next_repair(0), Ok(None), "one replica at a time");
            assert!(matches!(next(&self.state, &self.status())[..], [Step::GoOver { .. }]));
            self.settle();
        }
    }

    fn replica_counts(&self) -> Vec<usize> {
        self.spread().into_iter().map(|(_, held, _)| held).collect()
    }
}

#[test]
fn lost_nodes_give_up_their_replicas_and_votes_and_get_them_back() {
    let mut cluster = model(5, 5);
    cluster.kill(NodeId(1));
    assert_eq!(cluster.next_repair(0), Ok(None), "a node that is only down keeps its replicas");
    for (node, voters) in [(1, [2, 3, 4]), (2, [3, 4, 5])] {
        cluster.lose(node);
        cluster.repair();
        assert_eq!(cluster.state.control_voters(), voters.map(NodeId).into());
    }
    assert_eq!(cluster.replica_counts(), [0, 0, 5, 5, 5]);
    assert_eq!(ControlState::decode(&cluster.state.encode(), COMMANDS_VERSION).as_ref(), Ok(&cluster.state));
    for node in std::mem::take(&mut cluster.down) {
        cluster.state.apply(ControlCommand::NodeReturned(node));
    }
    cluster.settle();
    assert_eq!((cluster.replica_counts(), cluster.state.control_voters().len()), (vec![3; 5], 5));
}

#[test]
fn repair_keeps_one_replica_in_each_zone() {
    let mut cluster = model_in_zones(6, &["a", "b", "c", "a", "b", "c"]);
    cluster.lose(1);
    cluster.repair();
    assert_eq!(cluster.replica_counts(), [0, 3, 3, 6, 3, 3]);
}

#[test]
fn repair_waits_for_a_node_with_enough_memory() {
    let mut cluster = model(4, 4);
    cluster.lose(4);
    // The target would hold four shards in place of three.
    assert!(cluster.next_repair(59).unwrap().is_some());
    assert!(cluster.next_repair(61).unwrap_err().lacks_memory);
    cluster.join(5);
    assert_eq!(cluster.next_repair(100).unwrap().unwrap().to, NodeId(5));
}

#[test]
fn three_nodes_keep_a_lost_one_until_another_joins() {
    let mut cluster = model(3, 3);
    cluster.lose(3);
    assert_eq!(cluster.next_repair(0), Err(Obstacle { shard: ShardId(1), lost: NodeId(3), lacks_memory: false }));
    assert_eq!(cluster.state.control_voters(), [1, 2, 3].map(NodeId).into());
    cluster.join(4);
    cluster.repair();
    assert_eq!(cluster.replica_counts(), [3, 3, 0, 3]);
    assert_eq!(cluster.state.control_voters(), [1, 2, 4].map(NodeId).into());
}

#[test]
fn repair_is_redirected_if_its_target_is_lost_too() {
    let mut cluster = model(1, 5);
    cluster.lose(1);
    let target = cluster.start_repair().unwrap().to;
    cluster.lose(target.0);
    cluster.repair();
    assert_eq!(cluster.replica_counts(), [0, 1, 1, 0, 1]);
}
